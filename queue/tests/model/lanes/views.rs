//! Compares what the queue reports about its lanes with the oracle.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use millpond_protocol::{Offset, Timestamp};
use millpond_queue::Queue;

use super::oracle::{Label, State, Sub, reasons};

impl Sub {
    /// Checks the reasons that the lanes give for each waiting message.
    pub fn check_explanations(&self, core: &Queue, now: Timestamp) {
        let waiting =
            (0..).zip(&self.messages).filter(|(_, message)| message.state == State::Waiting);
        for (offset, message) in waiting {
            let key = self.key(message);
            let reasons = reasons(core, self.id, offset, now);
            let leases = self.leases(key);
            let is_sorted = message.is_sorted && !message.is_behind_replay;
            let is_holder = self.holders.get(&key) == Some(&offset);
            let awaits_lease = *leases.end() > 0 && !is_holder;
            let is_behind = self.next_in_order(key) != Some(offset) || awaits_lease;
            let is_at_limit = if reasons.contains("key_limit") {
                *leases.end() >= self.key_limit()
            } else {
                *leases.start() >= self.key_limit()
            };
            for (code, is_true) in [
                ("unsorted", self.sorts() && !is_sorted),
                ("behind_key", is_sorted && self.orders(key) && is_behind),
                ("key_dead", is_sorted && self.blockers(key) > 0 && !is_holder),
                ("key_limit", is_sorted && is_at_limit),
            ] {
                assert_eq!(
                    reasons.contains(code),
                    is_true,
                    "I16: {code} for {offset}: {reasons:?} {self:?}"
                );
            }
        }
    }

    /// Checks the counts by priority and the listing of keys, once every message is sorted.
    pub fn check_counts(
        &self,
        core: &Queue,
        now: Timestamp,
        bodies: &BTreeMap<Offset, (Label, Bytes)>,
    ) {
        let status = core.lane_status(self.id);
        assert_eq!(status.is_some(), self.sorts());
        let unfinished = self.messages.iter().filter(|message| message.is_unfinished());
        let Some(status) = status.filter(|_| {
            unfinished.clone().all(|message| {
                message.is_sorted && (self.takes_turns() || !message.is_behind_replay)
            })
        }) else {
            return;
        };
        let mut priorities = [0; 10];
        for message in unfinished {
            priorities[usize::from(self.priority(message))] += 1;
        }
        assert_eq!((status.unsorted, status.priorities), (0, priorities));
        if !self.uses_keys() {
            return;
        }

        let keys: BTreeSet<_> = self.messages.iter().map(|message| self.key(message)).collect();
        let expected = keys.into_iter().map(|key| {
            let backlog =
                self.of_key(key).filter(|(_, message)| message.is_unfinished()).count() as u64;
            (key, (backlog, *self.leases(key).end(), self.blockers(key)))
        });
        let expected: BTreeMap<_, _> =
            expected.filter(|(_, counts)| *counts != (0, 0, 0)).collect();
        let mut listed = BTreeMap::new();
        let mut from = Some(0);
        while let Some(page) = from.and_then(|from| core.keys(self.id, from, false, 2, now)) {
            for view in page.keys {
                assert!(
                    view.body.is_none_or(|(topic, at)| core.is_live(topic, at)),
                    "a key is named by a message that is gone: {view:?} {self:?}"
                );
                let key = view.body.and_then(|(_, body)| bodies.get(&body)?.0.key);
                let holder = self.holders.get(&key).map(|offset| Offset(*offset));
                assert!(holder.is_none() || view.holder == holder, "{view:?} {self:?}");
                listed.insert(key, (view.backlog, u64::from(view.leases), view.dead_letters));
            }
            from = page.next;
        }
        assert_eq!(
            listed, expected,
            "backlog, leases and blocking dead letters of each key: {self:?}"
        );
    }
}
