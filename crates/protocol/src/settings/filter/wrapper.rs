//! Reads the wrapped form in which a broker of 0.6.0 sends a quoted condition.
//!
//! In its replies, `team=="Sales, EMEA"` is `mp-quoted!=team=="Sales, EMEA"`. That form also defines a filter's size. The log
//! has the quoted spelling, and is never unwrapped.

use super::{Condition, Filter};

const WRAPPER: &str = "mp-quoted!=";

impl Filter {
    /// Returns the filter with its wrapped conditions in their quoted spelling.
    pub(super) fn unwrapped(&self) -> Self {
        let unwrap = |condition: &Condition| {
            let inner = condition.text.strip_prefix(WRAPPER);
            let inner = inner.and_then(Condition::parse);
            inner.filter(Condition::has_quotes).unwrap_or_else(|| condition.clone())
        };
        Self(self.0.iter().map(unwrap).collect())
    }
}

impl Condition {
    /// Returns the shortest form that has no quotes. Its length is what counts towards the filter's limit.
    pub(super) fn without_quotes(&self) -> Self {
        self.plain().unwrap_or_else(|| self.wrapped())
    }

    fn wrapped(&self) -> Self {
        if self.has_quotes() {
            Self::parse(&format!("{WRAPPER}{}", self.text))
                .expect("a condition starts with neither a space nor `=`")
        } else {
            self.clone()
        }
    }
}
