//! Checks a subscription's lanes against its leases, retries and delays.

use std::collections::BTreeMap;

use super::{Lanes, Layout, Line, Place, Stage, Turn, place};
use crate::level::Level;
use crate::record::{KeyHash, LaneId, PRIORITIES};
use crate::state::subscription::Subscription;
use crate::state::subscription::flow::Bucket;
use crate::state::subscription::redelivery::NEVER;
use crate::state::subscription::sorting::Sorting;
use crate::state::topic::Topic;

impl Subscription {
    /// Panics if an invariant of the lanes is violated.
    pub fn check_lanes(&self, topic: &Topic, level: Level) {
        let layout = self.lanes.as_ref().map(|lanes| lanes.layout);
        assert_eq!(
            (self.sorting.is_some(), layout),
            (
                Sorting::is_needed(&self.rules) || self.tasks().is_some(),
                Layout::of(&self.rules, level, self.tasks().is_some())
            ),
            "sorting and the lanes follow the rules"
        );
        let Some(lanes) = &self.lanes else {
            return;
        };
        let mut sorted = 0;
        let mut offset = self.next_unfinished(0);
        while offset < topic.next {
            if !self.is_unsorted(offset) {
                self.check_member(lanes, topic, offset);
                sorted += 1;
            }
            offset = self.next_unfinished(offset + 1);
        }
        assert_eq!(sorted, lanes.members.len(), "only sorted messages are members");
        let mut stragglers = lanes.stragglers.keys(..);
        assert!(stragglers.all(|at| !self.is_finished(at)), "stragglers are unfinished");
        assert!(
            lanes.dead.keys(..).all(|at| self.dead.contains(at)),
            "only dead letters are remembered"
        );
        let mut blockers = lanes.blockers.keys(..);
        assert!(blockers.all(|(_, at)| lanes.dead.contains(at)), "only dead letters block keys");
        lanes.check_keys();
        if let Some(tasks) = &lanes.tasks {
            tasks.check(lanes.members.starting_at(0));
            let mut dead = tasks.dead.keys(..);
            assert!(dead.all(|at| self.dead.contains(at)), "only dead letters are counted");
        }
        let has_members = |key| lanes.keys.contains(key);
        lanes.rates.check(Bucket::per_key(&self.rules), has_members);
    }

    fn check_member(&self, lanes: &Lanes, topic: &Topic, offset: u64) {
        let member = lanes.members.get(offset).expect("a sorted message is a member");
        let due = self.retries.get(offset).and_then(|retry| retry.due());
        let is_right = match due {
            _ if self.leases.get(offset).is_some() => member.stage() == Stage::Leased,
            Some(NEVER) => member.stage() == Stage::Delayed,
            Some(due) if self.retries.is_set_apart((due, offset)) => {
                member.stage() == Stage::Isolated
            }
            Some(due) if member.stage() == Stage::Backoff => {
                (due, offset) > lanes.progress.woken_to
            }
            Some(_) => matches!(member.stage(), Stage::Due(_) | Stage::Aside(Some(_))),
            None if topic.delays.contains(offset) => member.stage() == Stage::Delayed,
            None => matches!(member.stage(), Stage::New | Stage::Aside(None)),
        };
        assert!(is_right, "message {offset} is not {:?}", member.stage());
    }
}

impl Lanes {
    /// Returns the number of rows that hold members, keys, lines and turns.
    #[cfg(test)]
    pub fn rows(&self) -> u64 {
        let blocks = self.members.blocks.len() + self.tails.blocks.len() + self.turns.blocks.len();
        let legacy = self.members.legacy.len() + self.turns.legacy.len();
        self.keys.len() + blocks + legacy + self.tails.legacy.table.len()
    }

    fn check_keys(&self) {
        let mut by_key = BTreeMap::<KeyHash, Vec<_>>::new();
        let mut by_priority = [0; PRIORITIES];
        for (offset, member) in self.members.starting_at(0) {
            by_key.entry(member.lane().key).or_default().push((offset, member));
            by_priority[usize::from(member.lane().priority)] += 1;
        }
        assert_eq!(by_priority, self.progress.members, "members are counted by priority");
        assert_eq!(by_key.len() as u64, self.keys.len(), "a key has a row while it has members");
        let all_turns = BTreeMap::from_iter(self.turns_from(Turn::default()));
        assert_eq!(all_turns.len() as u64, self.turn_count(), "turns are counted");
        let mut turns = 0;
        let mut tails = 0;
        let mut unordered = 0;
        for (key, members) in by_key {
            let row = self.keys.get(key).expect("a key with members has a row");
            let is_ordered = self.layout.orders(key);
            let leased = members.iter().filter(|(_, member)| member.stage() == Stage::Leased);
            assert_eq!((row.members, row.leases), (members.len() as u64, leased.count() as u32));
            assert!(row.holder.is_none_or(|holder| members.iter().any(|(at, _)| *at == holder)));
            let mut in_line = 0;
            for (offset, member) in &members {
                let Some(place) = place(member.stage(), *offset, is_ordered) else {
                    continue;
                };
                let lane = row.lane(member.lane().priority).expect("a member's lane exists");
                let (main, retries) = member.lane().lines();
                let (found, position) = match place {
                    Place::Main(at) => (lane.main.starting_at(main, at, &self.tails).next(), at),
                    Place::Retries(at) => {
                        (lane.retries.starting_at(retries, at, &self.tails).next(), at)
                    }
                };
                assert_eq!(found, Some((position, *offset)), "a member is in its line");
                in_line += 1;
            }
            assert_eq!(row.lines().map(Line::len).sum::<u64>(), in_line, "lines hold only members");
            tails += row.lines().map(Line::stored_len).sum::<u64>();
            unordered += if is_ordered { 0 } else { in_line };
            let next = row.next_in_order().and_then(|next| self.members.get(next));
            let is_servable = !is_ordered
                || (self.is_free(&row, key) && next.is_some_and(|next| next.stage().is_ready()));
            let is_servable = is_servable && !self.rates.is_resting(key);
            for lane in &row.lanes {
                let priority = lane.priority;
                assert!(LaneId { key, priority }.is_valid() && !lane.is_empty());
                let turn = lane.ticket.map(|ticket| Turn::new(priority, row.leases, ticket));
                let owner = turn.and_then(|turn| all_turns.get(&turn)).copied();
                assert_eq!(
                    owner,
                    is_servable.then_some(key),
                    "a lane has a turn while it can be served"
                );
                turns += u64::from(is_servable);
            }
        }
        assert_eq!(
            (turns, tails, unordered),
            (self.turn_count(), self.tails.count(), self.progress.unordered_ready),
            "the tables have no other rows"
        );
    }
}
