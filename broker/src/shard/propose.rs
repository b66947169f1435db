//! What the queue proposes, carried out: leases and expiries become records, deliveries leave.
//!
//! A delivery leaves at once, before its lease is durable: the message is, and nobody waits for the lease.

use std::collections::BTreeMap;

use millpond_protocol::{Offset, SessionId};
use millpond_queue::{Proposal, Record};
use millpond_wal::storage::Storage;

use super::io::{Handout, Output};
use super::{DISPATCH_BUDGET, Outbox, Shard};
use crate::clock::Clock;

/// Most subscriptions that are named when consumers are lost together.
const LOST_LINES_MAX: usize = 10;

impl<S: Storage, C: Clock> Shard<S, C> {
    /// Lets the queue propose leases, expiries and whatever time asks for, and hands out.
    pub fn dispatch(&mut self, out: &mut Outbox<S>) {
        if self.gates.read_only || self.held_until_us.is_some() {
            return;
        }
        let now = self.stamper.now();
        let mut proposals = std::mem::take(&mut self.proposals);
        self.more_to_dispatch = self.queue.dispatch(now, DISPATCH_BUDGET, &mut proposals);
        let mut lost = Vec::new();
        for proposal in proposals.drain(..) {
            if let Proposal::Log(Record::SessionEnd { session, begun, .. }) = &proposal
                && let Some(run) = begun.first()
            {
                lost.push((*session, run.offset));
            }
            self.propose(proposal, out);
        }
        self.proposals = proposals;
        self.tell_of_lost(&lost);
    }

    /// One line for each subscription, however many it lost: a message that ends its consumers is found by it. Those of
    /// one process end together, whichever subscription it came from.
    fn tell_of_lost(&self, lost: &[(SessionId, Offset)]) {
        let mut lines = BTreeMap::new();
        for (session, offset) in lost {
            if let Some(consumed) = self.queue.consumed_by(*session) {
                let (_, consumers) = lines.entry(consumed).or_insert((offset.0, 0_u32));
                *consumers += 1;
            }
        }
        let left_out = lines.len().saturating_sub(LOST_LINES_MAX);
        for ((topic, subscription), (offset, consumers)) in lines.into_iter().take(LOST_LINES_MAX) {
            tracing::info!(
                topic,
                subscription,
                offset,
                consumers,
                "consumers were lost while they worked on messages"
            );
        }
        if left_out > 0 {
            tracing::info!(
                subscriptions = left_out,
                "consumers of more subscriptions were lost while they worked on messages"
            );
        }
    }

    /// The same before the open group is committed: what a consumer has just asked for is on its way during
    /// the sync, and its leases are in this group. Not if what the group holds might make them void.
    pub fn dispatch_early(&mut self, out: &mut Outbox<S>) {
        if self.is_commit_wanted() && !self.upsets {
            self.dispatch(out);
        }
    }

    fn propose(&mut self, proposal: Proposal, out: &mut Outbox<S>) {
        match proposal {
            Proposal::Lease {
                record,
                session,
                topic,
                ranges,
                ..
            } => {
                self.push_unawaited(&record);
                for range in ranges {
                    let run = Handout {
                        topic,
                        offset: range.offset,
                        count: range.count,
                        delivery: range.delivery,
                        attempt: range.attempt,
                        elsewhere: None,
                    };
                    self.deliver(session, run, out);
                }
            }
            Proposal::Log(record) => self.push_unawaited(&record),
            Proposal::Stream {
                session,
                topic,
                offset,
                count,
                ..
            } => {
                let run = Handout {
                    topic,
                    offset,
                    count,
                    delivery: Default::default(),
                    attempt: 1,
                    elsewhere: None,
                };
                self.deliver(session, run, out);
            }
        }
    }

    /// Sends a run to its session; where bodies stand elsewhere, one by one with the place.
    fn deliver(&mut self, session: SessionId, run: Handout, out: &mut Outbox<S>) {
        if !self.queue.has_references(run.topic) {
            self.tell(session, Output::Deliver(run), out);
            return;
        }
        for offset in (run.offset.0..).take(run.count as usize).map(Offset) {
            let elsewhere = self.elsewhere(run.topic, offset).map(Box::new);
            let one = Handout {
                offset,
                count: 1,
                elsewhere,
                ..run.clone()
            };
            self.tell(session, Output::Deliver(one), out);
        }
    }

    pub(super) fn tell(&self, session: SessionId, output: Output, out: &mut Outbox<S>) {
        if let Some(attachment) = self.attached.get(&session) {
            out.replies.push((attachment.deliveries, output));
        }
    }
}
