//! Carries quoted conditions through clients that have no quotes, and would fail to decode a whole reply because of one.
//!
//! In a reply, `team=="Sales, EMEA"` becomes `mp-quoted!=team=="Sales, EMEA"`. To such a client that is a plain condition on a
//! header which no message has. It can show the condition, and send it back. The operator is `!=` so that the condition
//! discards nothing if it reaches a broker that has no quotes either.
//!
//! Calls and the log use the quoted spelling, which an older broker refuses. The log is never unwrapped.

use super::{Condition, FILTER_BYTES_MAX, Filter};

const WRAPPER: &str = "mp-quoted!=";

impl Filter {
    /// Returns the form for a reply, which every client can decode. Use it for nothing else, as it matches other messages.
    #[doc(hidden)]
    #[must_use]
    pub fn wrapped(&self) -> Self {
        let wrapped: Vec<_> = self.0.iter().map(Condition::wrapped).collect();
        match wrapped.iter().map(|one| one.text.len()).sum() {
            0..=FILTER_BYTES_MAX => Self(wrapped),
            _ => Self(self.0.iter().map(Condition::without_quotes).collect()),
        }
    }

    /// Reverses [`wrapped`](Self::wrapped).
    #[doc(hidden)]
    #[must_use]
    pub fn unwrapped(&self) -> Self {
        let unwrap = |condition: &Condition| {
            let inner = condition.text.strip_prefix(WRAPPER);
            let inner = inner.and_then(Condition::parse);
            inner.filter(Condition::has_quotes).unwrap_or_else(|| condition.clone())
        };
        Self(self.0.iter().map(unwrap).collect())
    }
}

impl Condition {
    /// Returns the shortest form that every client can decode. Its length is what counts towards the filter's limit.
    pub(super) fn without_quotes(&self) -> Self {
        self.plain().unwrap_or_else(|| self.wrapped())
    }

    fn wrapped(&self) -> Self {
        match self.has_quotes() {
            true => Self::parse(&format!("{WRAPPER}{}", self.text))
                .expect("a condition starts with neither a space nor `=`"),
            false => self.clone(),
        }
    }
}
