//! Checks that groups agree with their parts and with the subscriptions that run them.

use millpond_protocol::{Offset, SubscriptionId};

use crate::queue::Queue;
use crate::record::GroupId;
use crate::state::groups::{Counts, Group, Part, PartState, parts_from};
use crate::state::subscription::Subscription;
use crate::state::subscription::redelivery::NEVER;

impl Queue {
    pub(super) fn check_groups(&self) {
        let groups = &self.groups;
        for (id, group) in groups.rows.range(..) {
            self.check_group(id, &group);
        }
        assert_eq!(groups.agenda.len(), groups.rows.len(), "only groups are visited");
        let mut keys = 0;
        for (id, part) in groups.parts.range(..) {
            assert!(groups.rows.contains(id.group), "a part has a group");
            let link = groups.link((part.subscription, part.offset));
            assert_eq!(link.and_then(|it| it.part), Some(id), "a part is linked");
            assert!(part.key.is_none_or(|key| groups.keys.contains(key)), "a part holds its key");
            keys += u64::from(part.key.is_some());
            self.check_part(&part);
        }
        assert_eq!(groups.keys.len(), keys, "only parts hold keys");
        let has_succeeded = |id| groups.parts.get(id).is_some_and(|it| it.state.has_succeeded());
        assert!(
            groups.results.keys(..).all(has_succeeded),
            "only a part that has succeeded has a result"
        );
        for (_, link) in groups.links.range(..) {
            assert!(
                link.part.map_or(link.is_follow_up, |id| groups.parts.contains(id)),
                "a link leads to a group"
            );
        }
        for (place, copy) in groups.copies.range(..) {
            assert!(groups.rows.contains((place.0, copy.origin)), "a copy has a group");
        }
        for id in groups.deleted.keys(..) {
            let mut members = groups.members(SubscriptionId(id as u32));
            assert!(members.next().is_some(), "a deleted subscription is kept for its members");
        }
        for sub in self.subscriptions.values() {
            self.check_members(sub);
        }
    }

    fn check_group(&self, id: GroupId, group: &Group) {
        let visited = self.groups.agenda.get((group.visit_at, group.serial));
        assert_eq!(visited.as_deref(), Some(&id), "a group has a next visit");
        if group.is_forgotten() {
            return;
        }
        let mut counts = Counts::default();
        for (key, part) in self.groups.parts.range(parts_from(id, 0)) {
            assert_eq!(key.index, counts.total(), "parts are numbered in order");
            assert!(
                group.queue(part.subscription).is_some(),
                "a group lists the subscriptions of its parts"
            );
            *counts.of(part.state) += 1;
        }
        assert_eq!(group.counts, counts, "I28: the counts are those of the parts");
        if let Some(sub) = self.runner(group.home.id) {
            assert_eq!(
                sub.groups.is_unreleased(group.offset(id)),
                !group.is_released,
                "a subscription knows which follow-ups it must hold"
            );
        }
        if self.is_waiting(id, group) {
            let soon = self.last.plus_ms(crate::limits::GROUP_PAUSE_MS);
            let is_decided = counts.open() == 0 || group.cascade.is_some();
            let latest = if is_decided { soon } else { soon.max(group.deadline) };
            assert!(group.visit_at <= latest, "I29: no follow-up waits for ever");
        }
    }

    fn check_part(&self, part: &Part) {
        let review = self.groups.reviews.get(part.subscription.0.into());
        if review.is_some_and(|it| (it.from..it.end).contains(&part.offset)) {
            return;
        }
        let sub = self.runner(part.subscription);
        let is_left = sub.is_none() && self.groups.deleted.contains(part.subscription.0.into());
        let is_unfinished = sub.is_some_and(|sub| !sub.is_finished(part.offset));
        let is_right = match part.state {
            PartState::Unfinished | PartState::Repeating => is_unfinished || is_left,
            PartState::Succeeded => true,
            PartState::Dead => !is_unfinished,
            PartState::Removed | PartState::LeftOut => {
                !is_unfinished && sub.is_none_or(|sub| !sub.dead.contains(part.offset))
            }
        };
        assert!(is_right, "I28: a part has the state of its message: {part:?}");
    }

    fn check_members(&self, sub: &Subscription) {
        assert!(
            self.groups.members(sub.groups.known_as).eq(sub.groups.all.iter()),
            "a subscription lists its members"
        );
        sub.groups.unreleased.check_invariants();
        let mut waiting = 0;
        for offset in sub.groups.unreleased.offsets().iter() {
            assert!(self.is_unreleased((sub.topic, Offset(offset))), "only follow-ups are held");
            let is_held = sub.retries.get(offset).and_then(|it| it.due()) == Some(NEVER);
            // A deletion in steps drops retry entries before it finishes their messages.
            assert!(
                is_held || sub.is_finished(offset) || (sub.is_held() && !sub.is_seeking),
                "I29: no follow-up starts before it is released"
            );
            waiting += u64::from(is_held);
        }
        assert_eq!(sub.retries.awaiting_parts(), waiting, "only follow-ups are never due");
    }
}
