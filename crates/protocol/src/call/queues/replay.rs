//! The call that delivers finished messages again, and skips none.

use crate::wire::fields::{postcard_values, tagged};
use crate::wire::policy::StartAt;

postcard_values!(StartAt);

tagged! {
    /// Delivers a subscription's finished messages again, from a position on. Unlike a seek, it skips no message.
    /// [`DryRun`](crate::call::DryRun) previews it.
    #[non_exhaustive]
    pub struct Replay {
        1 => topic: String,
        2 => subscription: String,
        /// Required.
        3 => from: Option<StartAt>,
    }
}

impl Replay {
    /// Returns the replay of a subscription from a position on.
    #[must_use]
    pub fn new(topic: &str, subscription: &str, from: StartAt) -> Self {
        Self { topic: topic.to_owned(), subscription: subscription.to_owned(), from: Some(from) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Offset;
    use crate::call::Value;

    #[test]
    fn a_replay_has_stable_bytes() {
        let call = Replay::new("t", "s", StartAt::Offset(Offset(7)));
        assert_eq!(call.encode(), [3, 1, 2, 1, b't', 2, 2, 1, b's', 3, 4, 1, 2, 2, 7]);
    }
}
