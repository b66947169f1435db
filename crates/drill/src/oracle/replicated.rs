//! The cluster's part of the oracle. It checks C1 and C2, and that a failover keeps the cluster's time (I5). The other
//! parts compare only broker timestamps, so they cannot notice a leader whose clock makes every retry early.

use super::Invariant::{C1, C2, I5};
use super::Violations;
use crate::history::Event;

/// Broker time may gain one microsecond in this many by slewing toward the wall clock.
const SLEW_DIVISOR: u64 = 2_000;
/// Broker time may also gain this much, because records in the same microsecond get consecutive timestamps.
const SLACK_US: u64 = 10_000;

#[derive(Debug, Default)]
pub struct Replicated {
    /// The most that any leader's time has been ahead of the real time since the start of the run.
    ahead_us: u64,
}

impl Replicated {
    pub fn observe(&mut self, now: usize, event: &Event, violations: &mut Violations) {
        match event {
            Event::LeaderClock { at, real_us, is_inherited } => {
                let latest = self.ahead_us + real_us + real_us / SLEW_DIVISOR + SLACK_US;
                violations.check(!is_inherited || *at <= latest, I5, || {
                    format!("event {now}: a failover moved the time forward by {} us", at - latest)
                });
                self.ahead_us = self.ahead_us.max(at.saturating_sub(*real_us));
            }
            Event::TimestampFell { last, at } => violations.report(I5, || {
                format!("event {now}: a leader proposed timestamp {at} after {last} was committed")
            }),
            Event::Diverged { member, index, how } => violations.report(C1, || {
                format!("event {now}: member {member} differs at entry {index}: {how}")
            }),
            Event::ResponseWithoutMajority { member, why } => violations
                .report(C2, || format!("event {now}: member {member} responded, but {why}")),
            _ => {}
        }
    }
}
