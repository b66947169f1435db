//! Checks that each subscription's ledger balances, and that no crash or failover lowers its counts (I7).

use std::collections::BTreeMap;

use millpond_protocol::call::Ledger;
use millpond_protocol::{SubscriptionId, Timestamp};

use crate::observe::{self, SimShard};
use crate::oracle::{Invariant, Violation};
use crate::plan::Plan;

#[derive(Default)]
pub struct Ledgers {
    /// The latest ledger of each subscription, with the time of the state that had it.
    latest: BTreeMap<SubscriptionId, (Timestamp, Ledger)>,
    /// The first fault.
    pub violation: Option<Violation>,
}

impl Ledgers {
    pub fn check(&mut self, shard: &SimShard, plan: &Plan) {
        let queue = shard.queue();
        let at = shard.queue().last_timestamp();
        for (_, id) in (0..plan.subs.len()).filter_map(|sub| observe::ids(queue, plan, sub)) {
            let ledger = queue.ledger(id).expect("every world is at the newest level");
            let (latest_at, latest) = self.latest.entry(id).or_default();
            let finished: u64 = ledger.finished().iter().map(|(_, count)| count).sum();
            let mut pairs = latest.finished().into_iter().zip(ledger.finished());
            // A deposed leader shows an older state.
            let is_newer = at >= *latest_at;
            let has_fallen = is_newer && pairs.any(|(before, now)| now.1 < before.1);
            if has_fallen || ledger.entered != ledger.unfinished + finished {
                self.violation.get_or_insert_with(|| Violation {
                    invariant: Invariant::I7,
                    description: format!("the ledger went from {latest:?} to {ledger:?}"),
                });
            }
            if is_newer {
                *latest_at = at;
                *latest = ledger;
            }
        }
    }
}
