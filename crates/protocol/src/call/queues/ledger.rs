//! The ledger of a subscription.

use crate::basics::ids::Timestamp;
use crate::wire::fields::tagged;

tagged! {
    /// The counts of a subscription's messages, by outcome. `entered` is the sum of the other counts.
    ///
    /// A topic's ledger counts each message once, under its first outcome in any subscription.
    ///
    /// The counts survive restarts and failovers, and all but `unfinished` only rise.
    #[non_exhaustive]
    pub struct Ledger {
        /// When counting began: at the subscription's creation, or when its broker or cluster was upgraded.
        1 => since: Timestamp,
        /// The messages that were unfinished at `since`, and all that have arrived since. A redrive or a seek back makes
        /// a message enter again.
        2 => entered: u64,
        /// Ready, leased, delayed, or waiting for a retry.
        3 => unfinished: u64,
        /// Acknowledged by a consumer, or committed in stream mode.
        4 => acked: u64,
        /// Made dead letters, for any reason.
        5 => dead_lettered: u64,
        /// Cancelled by an operator.
        6 => cancelled: u64,
        /// Excluded by the filter.
        7 => filtered: u64,
        /// Past their TTL or max age, in a subscription that drops expired messages.
        8 => expired: u64,
        /// Evicted by the topic's limit without a dead letter.
        9 => dropped: u64,
        /// Removed by a purge of the topic, or of the dead letters that the subscription reads.
        10 => purged: u64,
        /// Passed by a seek, or taken away by a move task, a redrive or a resend.
        11 => skipped: u64,
        /// Replaced by a newer message with the same coalesce key.
        12 => replaced: u64,
    }
}

impl Ledger {
    /// Returns the number of finished messages for each cause, under the name of its field.
    #[must_use]
    pub fn finished(&self) -> Vec<(&'static str, u64)> {
        vec![
            ("acked", self.acked),
            ("dead_lettered", self.dead_lettered),
            ("cancelled", self.cancelled),
            ("filtered", self.filtered),
            ("expired", self.expired),
            ("dropped", self.dropped),
            ("purged", self.purged),
            ("skipped", self.skipped),
            ("replaced", self.replaced),
        ]
    }
}
