//! Applies a request that starts groups or adds parts to one: its ack, its messages and their roles take effect together.

use std::sync::Arc;

use millpond_protocol::ack_and_publish::{AckAndPublishResult, OutputRun};
use millpond_protocol::call::task_in;
use millpond_protocol::{ErrorCode, MessageView, Offset, TopicId};

use super::claims::{Placed, appended_runs};
use crate::effect::{AppendedRun, Applied};
use crate::level::Level;
use crate::queue::{Queue, RecordMeta};
use crate::record::{GroupId, GroupRecord, KeyCheck, Member, NOT_STORED, Parent, Wait, views};
use crate::rules::jobs::duplicates::{Duplicate, listed_messages};
use crate::state::groups::{
    Group, KeyHolder, Link, Part, PartId, PartState, QueueName, key_in_group,
};
use crate::state::topic::claims::Claim;
use crate::table::shared_text;

/// The number of serial numbers that one record can give to groups. The last number is reserved for
/// a group whose start was in lost log entries.
const SERIALS_PER_RECORD: u64 = 1_024;
const _: () = assert!((millpond_protocol::limits::ACK_OUTPUTS_MAX as u64) < SERIALS_PER_RECORD);

impl Queue {
    pub(in crate::apply) fn publish_group(
        &mut self,
        at: RecordMeta,
        record: &GroupRecord<'_>,
    ) -> Applied {
        for (publish, _) in record.publishes() {
            self.release_reservation(&publish);
        }
        if let Err(error) = self.legacy_require(Level::Outages, ErrorCode::InvalidPolicy) {
            return Applied::Error(error);
        }
        let publishes = record.publishes().map(|(publish, _)| publish);
        if let Some(outcome) = self.begin_outputs(at, record.ack, record.count(), publishes) {
            return outcome;
        }
        let listed = listed_messages(record);
        let (mut places, appended) = self.store_outputs(at, record, &listed);

        // The group that each member has started.
        let mut started: Vec<Option<GroupId>> = Vec::with_capacity(record.members.len());
        for member in &record.members {
            let (topic, message) = listed[member.output as usize];
            let place = places[member.output as usize];
            let outer = match member.parent {
                Some(Parent::Listed(parent)) => started[parent as usize],
                Some(Parent::Joined(group)) => Some(group),
                None => None,
            };
            let id = (topic, place.offset);
            if !place.is_repeat {
                self.add_member(id, member, outer, &message);
            }
            started.push(member.wait.filter(|_| !place.is_repeat).map(|_| id));
        }

        if record.ack.is_none() {
            for (&(topic, message), place) in listed.iter().zip(&mut places) {
                let one = Placed { message, offset: place.offset.0, is_repeat: place.is_repeat };
                place.is_repeat = self.note_send(at, topic, one);
            }
        }
        let runs = merged(places);
        if let Some(ack) = record.ack {
            self.remember_outputs(at, ack, runs.clone());
        }
        let result = AckAndPublishResult::Done { runs, is_resent: false };
        Applied::AckAndPublish { result, appended }
    }

    /// Appends the messages that are not duplicates. Returns a run for each message, and the runs
    /// that were appended.
    fn store_outputs(
        &mut self,
        at: RecordMeta,
        record: &GroupRecord<'_>,
        listed: &[(TopicId, MessageView<'_>)],
    ) -> (Vec<OutputRun>, Vec<AppendedRun>) {
        let duplicates = self.find_duplicates(record, listed);
        let mut places = Vec::with_capacity(listed.len());
        let mut appended = Vec::new();
        for (publish, check) in record.publishes() {
            let skip = places.len();
            let own = (0..publish.count).zip(&duplicates[skip..]);
            let repeats = own.filter_map(|(index, it)| it.map(|it| (index, it.offset())));
            let check = KeyCheck { next: check.next, repeats: repeats.collect() };
            let messages = (0..).zip(views(publish.messages));
            let placed = self.store_keyed(at, publish.topic, messages, &check);
            appended.extend(appended_runs(publish.topic, skip as u32, &placed));
            places.extend(placed.iter().map(|one| OutputRun {
                offset: Offset(one.offset),
                count: 1,
                is_repeat: one.is_repeat,
            }));
        }
        for (nth, duplicate) in duplicates.into_iter().enumerate() {
            if let Some(Duplicate::OfOutput(first)) = duplicate {
                places[nth].offset = if listed[first as usize].0 == listed[nth].0 {
                    places[first as usize].offset
                } else {
                    NOT_STORED
                };
            }
        }
        (places, appended)
    }

    /// Records the roles of the message that has just been stored at `id`, as a part, a follow-up
    /// or both.
    ///
    /// Its subscription may have been deleted since admission. If that subscription left other
    /// members for a successor, the message joins them. Otherwise it ends at once.
    fn add_member(
        &mut self,
        id: (TopicId, Offset),
        member: &Member,
        outer: Option<GroupId>,
        message: &MessageView<'_>,
    ) {
        let sub = member.subscription;
        let offset = id.1.0;
        let mut queue = QueueName {
            id: member.subscription,
            topic_id: id.0,
            topic: Arc::clone(&self.topics[&id.0].name),
            subscription: Arc::default(),
        };
        let mut state = PartState::Removed;
        if let Some(sub) = self.runner_mut(sub) {
            queue.id = sub.groups.known_as;
            sub.groups.all.insert(offset);
            queue.subscription = Arc::clone(&sub.name);
            if !sub.is_finished(offset) {
                state = PartState::Unfinished;
            }
        } else if let Some(deleted) = self.groups.deleted.get(sub.0.into()) {
            queue.subscription = Arc::clone(&deleted.name);
            state = PartState::Unfinished;
        }
        let part = outer.and_then(|group| {
            let part = Part {
                subscription: queue.id,
                task: shared_text(task_in(message).unwrap_or_default()),
                state,
                offset,
                key: member.key.map(|key| key_in_group(group, key)),
                body: None,
                is_erased: false,
            };
            self.add_part(group, &queue, part)
        });
        let link = Link { is_follow_up: member.wait.is_some(), part };
        self.groups.links.insert_new((queue.id, offset), link);
        if let Some(wait) = member.wait {
            let serial = self.serial(member.output.into());
            self.start_group(id, queue, wait, serial, outer);
            self.extend_unique_key(id, message, wait);
        }
    }

    fn add_part(&mut self, id: GroupId, queue: &QueueName, part: Part) -> Option<PartId> {
        if !self.groups.rows.contains(id) {
            // The record that started the group was in lost log entries. Recreate the group,
            // because it must still recognize the keys of its parts.
            let group = Group {
                is_released: true,
                visit_at: self.last,
                serial: self.serial(SERIALS_PER_RECORD - 1),
                ..Group::default()
            };
            self.groups.insert(id, group);
            self.arm_group_timer(self.last);
        }
        let (index, mut outer) = self.groups.rows.edit(id, |group| {
            let index = group.counts.total();
            *group.counts.of(part.state) += 1;
            let is_new = group.note_queue(queue, true);
            (index, group.outer.filter(|_| is_new))
        })?;
        // A cancel or a redrive of an enclosing group reaches this subscription too.
        while let Some(id) = outer {
            let note = |it: &mut Group| it.note_queue(queue, false).then_some(it.outer)?;
            outer = self.groups.rows.edit(id, note).flatten();
        }
        if let Some(key) = part.key {
            let holder = KeyHolder(queue.topic_id, Offset(part.offset));
            self.groups.keys.insert(key, holder);
        }
        let part_id = PartId { group: id, index };
        self.groups.parts.insert_new(part_id, part);
        Some(part_id)
    }

    /// Starts a group: makes its follow-up wait in its own subscription, and hides the follow-up
    /// from the other queues of its topic.
    fn start_group(
        &mut self,
        id: GroupId,
        home: QueueName,
        wait: Wait,
        serial: u64,
        outer: Option<GroupId>,
    ) {
        let own = self.runner(home.id).map(|sub| sub.id);
        let offset = id.1.0;
        if let Some(outer) = outer.filter(|_| self.has_level(Level::Failures)) {
            self.groups.rows.edit(outer, |it| it.has_nested = true);
        }
        let is_left = self.groups.deleted.contains(home.id.0.into());
        let enclosing = outer.and_then(|outer| self.groups.get(outer));
        let group = Group {
            home,
            wait,
            depth: enclosing.map_or(0, |it| it.depth + 1),
            outer,
            deadline: self.last.plus_ms(wait.timeout_ms),
            // Visit the group right away, because it may have no parts.
            visit_at: self.last,
            serial,
            ..Group::default()
        };
        self.groups.insert(id, group);
        self.arm_group_timer(self.last);
        match own.and_then(|own| self.subscriptions.get_mut(&own)) {
            Some(sub) => sub.groups.unreleased.insert(offset, ()),
            None if is_left => {}
            None => self.cancel_for_topic(id.0, offset),
        }
        if let Some(own) = own.filter(|own| !self.subscriptions[own].is_finished(offset)) {
            self.move_due(own, offset, self.last);
        }
        self.keep_from_other_queues(id.0, offset, own);
    }

    /// Extends the claim on a follow-up's unique key by the group's timeout, as if the follow-up
    /// were delayed until the deadline.
    fn extend_unique_key(&mut self, (id, offset): GroupId, message: &MessageView<'_>, wait: Wait) {
        let key = message.idempotency_key().filter(|key| key.is_unique);
        if let Some((key, topic)) = key.zip(self.topics.get_mut(&id))
            && let Some(claim) = topic.claim_on(key.bytes).filter(|it| it.offset == offset.0)
        {
            let expires_at = claim.expires_at.plus_ms(wait.timeout_ms);
            let claim = Claim { expires_at, ..claim };
            topic.claim(key.bytes, claim, u64::MAX);
        }
    }

    fn serial(&self, nth: u64) -> u64 {
        let first = self.last.0.wrapping_mul(SERIALS_PER_RECORD);
        first.wrapping_add(nth)
    }
}

/// Joins the runs that continue each other.
fn merged(places: Vec<OutputRun>) -> Vec<OutputRun> {
    let mut runs: Vec<OutputRun> = Vec::new();
    for place in places {
        match runs.last_mut() {
            Some(run)
                if run.is_repeat == place.is_repeat
                    && run.offset.0.checked_add(run.count.into()) == Some(place.offset.0) =>
            {
                run.count += 1;
            }
            _ => runs.push(place),
        }
    }
    runs
}
