//! Proposes the removal of expired claims, a bounded step at a time. `state/topic/claims/mod.rs` has the schedule.

use millpond_protocol::{Timestamp, TopicId};

use crate::effect::Proposal;
use crate::limits::{SWEEP_PAUSE_MS, SWEEP_STEP_MAX, TABLES_FULL_RETRY_MS};
use crate::queue::Queue;
use crate::record::{ClaimRecord, Record};
use crate::state::topic::claims::Sweep;

impl Queue {
    pub(super) fn on_claims_timer(&mut self, id: TopicId, now: Timestamp, out: &mut Vec<Proposal>) {
        let level = self.rule_level();
        let Some(topic) = self.topics.get_mut(&id) else {
            return;
        };
        let claims = &mut topic.claims;
        if claims.sweep_at().is_none_or(|at| at > now) {
            return self.arm_sweep(id, now);
        }
        // A removal is a change like any other, so it waits while the tables are full. The steps of different topics
        // are spaced as well, so that a round of dispatch reads only about one step's rows.
        if self.store.is_full() || now < self.scheduler.sweep_paused_until {
            let pause_ms = if self.store.is_full() { TABLES_FULL_RETRY_MS } else { 0 };
            return self.arm_sweep(id, now.plus_ms(pause_ms));
        }
        let (from, mut sweep) = match claims.sweep.cursor {
            Some(cursor) => (cursor, std::mem::take(&mut claims.sweep)),
            None => (0, Sweep::idle()),
        };
        let mut rows = 0;
        let mut through = from;
        let mut has_expired = false;
        for (digest, claim) in topic.claims.rows.range(from..).take(SWEEP_STEP_MAX) {
            rows += 1;
            through = digest;
            match topic.keeps_claim_until(&claim, now, level, &self.pins) {
                Some(until) => sweep.keep(until),
                None => has_expired = true,
            }
        }
        sweep.cursor = through.checked_add(1).filter(|_| rows == SWEEP_STEP_MAX);
        topic.claims.sweep = sweep;
        if has_expired {
            let topic = id;
            out.push(Proposal::Log(Record::Claims(Box::new(ClaimRecord::Sweep {
                topic,
                from,
                through,
            }))));
        }
        if rows > SWEEP_STEP_MAX / 16 {
            self.scheduler.sweep_paused_until = now.plus_ms(SWEEP_PAUSE_MS);
        }
        self.arm_sweep(id, now);
    }
}
