//! Refuses a record that is newer than the level at which it was logged.

use millpond_protocol::rules::{SubscriptionRules, TaskOrder};
use millpond_protocol::{ErrorCode, WireError};

use crate::level::Level;
use crate::queue::Queue;

impl Queue {
    pub(in crate::apply) fn legacy_check_rules(
        &self,
        rules: &SubscriptionRules,
    ) -> Result<(), WireError> {
        let is_below_hourly = |per_day: Option<u64>| matches!(per_day, Some(1..24));
        let level = if rules.expire_after_ms > Some(0) {
            Level::Holds
        } else if rules.task_order.is_some_and(|order| order != TaskOrder::Auto)
            || is_below_hourly(rules.rate_per_day)
            || is_below_hourly(rules.rate_per_key_per_day)
        {
            Level::Tasks
        } else if rules.daily_rate_per_key() > Some(0) || rules.burst_per_key > Some(0) {
            Level::Causes
        } else if rules.mentions_push() {
            Level::Accounting
        } else {
            Level::First
        };
        self.legacy_require(level, ErrorCode::InvalidPolicy)
    }

    pub(in crate::apply) fn legacy_require(
        &self,
        level: Level,
        code: ErrorCode,
    ) -> Result<(), WireError> {
        if self.has_level(level) {
            return Ok(());
        }
        Err(WireError::new(code, format!("the record needs feature level {}", level.number())))
    }
}
