//! Checks the invariants that span several parts of the state.

mod groups;

use std::collections::BTreeSet;

use crate::level::Level;
use crate::queue::Queue;
use crate::state::subscription::Subscription;
use crate::state::topic::Topic;
use crate::state::topic::active_subscriptions::ActiveSubscriptions;
use crate::state::topic::usage::UsageCache;
use crate::table::AnyTable;

impl Queue {
    /// Panics if an invariant is violated. It visits the whole state, so it is meant for tests and debugging.
    pub fn check_invariants(&self) {
        self.producers.check_invariants();
        assert!(self.tables().all(AnyTable::is_consistent), "tables are consistent");
        // The tables of one owner are listed together.
        let ids = Vec::from_iter(self.tables().map(AnyTable::id));
        for of_owner in ids.chunk_by(|a, b| a.0 == b.0) {
            let numbers = BTreeSet::from_iter(of_owner.iter().map(|id| id.1));
            assert_eq!(numbers.len(), of_owner.len(), "no two tables share an id");
        }
        for topic in self.topics.values() {
            self.check_topic(topic);
            topic.by_task.check_invariants();
        }
        for sub in self.subscriptions.values() {
            sub.leases.check_invariants();
            sub.retries.check_invariants();
            sub.history.check_invariants();
            sub.check_outcomes(&self.topics[&sub.topic]);
            sub.check_saved_values();
            sub.check_siblings();
            assert!(
                sub.kept_by_hook.iter().all(|at| sub.parked.contains(at)),
                "a dead letter that a hook has kept is parked"
            );
            assert!(
                sub.history.is_empty() || self.keeps_history(sub.id),
                "only a topic that is to keep a history has one"
            );
            sub.check_lanes(&self.topics[&sub.topic], self.rule_level());
            let next = self.topics.get(&sub.topic).map_or(0, |topic| topic.next);
            self.check_ledger(sub, next);
            let mut running = self.resets.values().filter_map(|it| it.progress.as_ref());
            let holder = running.find(|progress| progress.held.contains(&sub.id));
            assert_eq!(
                sub.held_from,
                holder.map(|progress| progress.needed_from()),
                "a subscription is held exactly while an operation runs on it"
            );
            assert!(
                sub.is_held() || sub.dispatch.revoked.count() == 0,
                "revoked leases are reported before the operation ends"
            );
            assert!(
                sub.ack_floor <= sub.cursor && sub.cursor <= next,
                "ack_floor <= cursor <= next"
            );
            assert!(
                !sub.done.contains(sub.ack_floor),
                "the message at the ack floor is unfinished"
            );
            assert!(
                sub.done.next_present(0).is_none_or(|at| at > sub.ack_floor),
                "`done` has only offsets above the ack floor"
            );
            for run in sub.leases.iter() {
                assert!(run.end <= next, "leased offsets exist in the topic");
                assert_ne!(
                    self.sessions.contains_key(&run.session),
                    run.term.is_some(),
                    "a lease has either a session or a term"
                );
                for offset in run.first..run.end {
                    assert!(!sub.is_finished(offset), "a leased message is unfinished");
                    assert!(
                        !sub.ready_set.contains(offset),
                        "a leased message is not in `ready_set`"
                    );
                    let retry = sub.retries.get(offset);
                    assert!(
                        retry.is_none_or(|retry| retry.due().is_none()),
                        "a leased message has no due time"
                    );
                }
            }
            for (offset, retry) in sub.retries.iter() {
                assert!(!sub.is_finished(offset), "a message with a retry entry is unfinished");
                let is_leased = sub.leases.get(offset).is_some();
                assert!(
                    is_leased == retry.due().is_none() || (sub.is_held() && !sub.is_seeking),
                    "a retry is leased exactly if it has no due time, unless a step is to remove it"
                );
                assert!(
                    retry.record_id().is_none_or(|at| self.pins.has_record(at)),
                    "a retry's failure record is pinned"
                );
            }
            for offset in sub.ready_set.iter() {
                assert!(
                    !sub.is_finished(offset) && offset < next,
                    "`ready_set` has only unfinished messages"
                );
            }
            assert!(
                sub.overtaken.iter().all(|at| !sub.is_finished(at)),
                "an overtaken message is unfinished"
            );
            for offset in sub.dead.keys(..) {
                assert!(sub.is_finished(offset), "a dead message is finished");
                let letter = self.dead_letter_of(sub, offset);
                assert!(letter.is_some(), "a dead message has a dead letter");
            }
        }
        self.check_groups();
        for session in self.sessions.values() {
            let sub = self.subscriptions.get(&session.subscription);
            let held = sub.map(|sub| sub.leases.of(session.id)).unwrap_or_default();
            let held: u64 = held.iter().map(|run| run.end - run.first).sum();
            assert_eq!(held, session.leases, "the lease count matches the runs");
        }
    }

    fn check_ledger(&self, sub: &Subscription, next: u64) {
        assert_eq!(sub.ledger.is_some(), self.has_level(Level::Accounting));
        assert!(
            sub.ledger.is_none_or(|ledger| ledger.is_balanced(sub.backlog(next), next)),
            "I7: every message that entered is unfinished or has a cause: {:?}",
            self.ledger(sub.id)
        );
        assert!(
            sub.arrivals.offsets().iter().all(|at| !sub.is_finished(at)),
            "a message with an arrival time is unfinished"
        );
        assert!(
            sub.closed.iter().all(|at| sub.is_finished(at)) || sub.is_held(),
            "closed messages are finished"
        );
    }

    fn check_topic_ledger(&self, topic: &Topic) {
        assert_eq!(topic.ledger.is_some(), self.has_level(Level::Causes));
        let Some(ledger) = &topic.ledger else {
            return;
        };
        assert!(
            topic.first <= ledger.head.floor
                && topic.reclaimed.iter().all(|at| ledger.is_handled(at)),
            "I25: no message is removed without a cause"
        );
        assert!(
            ledger.head.counts.is_balanced(ledger.count_unhandled(0..topic.next), topic.next),
            "I25: every message is unhandled or counted under one cause"
        );
    }

    fn check_usage(&self, topic: &Topic) {
        let returned = &topic.returned;
        assert!(
            returned.offsets().iter().all(|at| self.is_reopened(topic.id, at)),
            "a returned message is unfinished below an ack floor"
        );
        assert_eq!(
            (returned.sum(0..topic.first), returned.sum(0..u64::MAX).messages),
            (returned.trimmed(), returned.offsets().len()),
            "the sums of the returned messages are up to date"
        );
        let letters = &topic.dead_letters;
        letters.check_invariants();
        assert!(
            letters.unseen.keys(..).all(|at| letters.get(at).is_some()),
            "only dead letters are unseen"
        );
        let stored = topic.sizes.span();
        assert!(
            stored.is_empty() || topic.first <= stored.start && stored.end <= topic.next,
            "only messages that are kept have sizes"
        );
        for (key, block) in topic.sizes.blocks(stored) {
            let reclaimed = block.sum(&topic.reclaimed.mask(key));
            assert_eq!(reclaimed.messages, 0, "reclaimed messages have no size");
        }
        let mut fresh = UsageCache::default();
        self.refresh(topic, &mut fresh);
        let cached = self.measured(topic);
        assert_eq!(
            (&cached.blocks, &cached.sum),
            (&fresh.blocks, &fresh.sum),
            "every change invalidates the usage cache"
        );
    }

    fn check_topic(&self, topic: &Topic) {
        assert!(topic.first <= topic.next, "first <= next");
        let rows = &topic.index.rows;
        assert!(
            topic.first == topic.next || rows.front().is_some_and(|row| row.first <= topic.first),
            "the index covers the first offset"
        );
        topic.delays.check_invariants();
        topic.coalesced.check_invariants();
        assert!(
            topic.delays.ended.keys(..).all(|at| topic.retains(at)),
            "no due time outlives its message"
        );
        let in_periods = topic.finished.used().map(|(_, it)| it.offsets.len());
        assert_eq!(
            in_periods.sum::<u64>(),
            topic.finished.offsets().len(),
            "a finished message is in one period"
        );
        let aliases = topic.aliases.keys(..topic.first);
        let rows = aliases.chain(topic.overrides.keys(..topic.first));
        let mut trimmed = rows.chain(topic.coalesced.keys(0..topic.first));
        assert!(
            trimmed.all(|at| topic.remembers(at) || self.is_reopened(topic.id, at)),
            "no alias, override or coalesce key outlives its message"
        );
        let counts = topic.dead_letters.sources().map(|(_, source)| source.count);
        assert_eq!(
            counts.sum::<u64>(),
            topic.dead_letters.len(),
            "every dead letter has its source"
        );
        for (_, letter) in topic.dead_letters.range(..) {
            assert!(self.pins.has_body(letter.body), "a dead letter's body is pinned");
            assert!(self.pins.has_record(letter.place), "a dead letter's failure record is pinned");
        }
        for sub in topic.subscriptions.values() {
            let first_needed =
                self.subscriptions.get(sub).map_or(u64::MAX, |sub| sub.first_needed(topic));
            assert!(topic.first <= first_needed, "the topic keeps unfinished messages");
            let sub = self.subscriptions.get(sub);
            let mut reclaimed = topic.reclaimed.iter();
            let finished = |at| sub.is_none_or(|sub| sub.is_finished(at));
            assert!(reclaimed.all(finished), "reclaimed messages are finished");
        }
        self.check_usage(topic);
        self.check_topic_ledger(topic);
        let mut expected = ActiveSubscriptions::default();
        let ids = topic.subscriptions.values();
        for sub in ids.filter_map(|id| self.subscriptions.get(id)) {
            expected.note(sub);
        }
        assert_eq!(
            (&topic.active_subscriptions.with_consumers, &topic.active_subscriptions.with_max_age),
            (&expected.with_consumers, &expected.with_max_age),
            "`active_subscriptions` is up to date"
        );
        if let Some(head) = topic.delays.head() {
            assert!(
                self.delay_heads.contains(&(head, topic.id)),
                "the earliest delay is in `delay_heads`"
            );
        }
    }
}
