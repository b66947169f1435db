//! Reports what a record has done to groups: the messages that it stored, and the parts and counts that have changed.

use std::collections::BTreeMap;

use millpond_protocol::ack_and_publish::AckAndPublishResult;
use millpond_protocol::call::{
    Explanation, ListParts, MessageOutcome, PartCounts, PartPage, PartState, TokenLimits,
};
use millpond_protocol::control::{MessageState, RedriveTarget};
use millpond_protocol::{MessageView, Offset, SubscriptionId};
use millpond_queue::{Applied, Change, EditRecord, GroupRecord, Queue, Record, Report};

use super::{Asked, Witness, is_changed, send_of};
use crate::tasks::event::{Event, GroupRequest, JobNo, PartFacts, Place, job_of};
use crate::tasks::plan::{idle_target, target};

impl Witness {
    /// Returns the subscription and the offset of a job or a part, unless that subscription is deleted.
    pub fn locate(&self, place: Place) -> Option<(SubscriptionId, Offset)> {
        match place {
            Place::Job(job) => Some((self.ids()?.1, Offset(job as u64))),
            Place::Idle(number) => {
                let (topic, offset) = self.idle_parts[number]?;
                let id = self.queue.subscription_id(topic, &idle_target().subscription)?;
                Some((id, offset))
            }
        }
    }

    /// Returns where a job is in a copy of this queue, in which a bulk action may have redriven it to its topic.
    pub fn place_in(&self, copy: &Queue, place: Place) -> Place {
        let dead = place.job().filter(|job| self.jobs[*job].has_letter);
        let Some((job, (topic, _))) = dead.zip(self.ids()) else {
            return place;
        };
        let body = self.queue.body_of(topic, Offset(job as u64));
        let newest = copy.present_offset(body, None).0 as JobNo;
        if newest >= self.jobs.len() && self.state_in(copy, place) == MessageState::Acked {
            Place::Job(newest)
        } else {
            place
        }
    }

    /// Explains a job or a part in this queue or in a copy of it. Returns `None` if its subscription is deleted.
    pub fn explain_in(&self, queue: &Queue, place: Place) -> Option<Explanation> {
        let (id, offset) = self.locate(place)?;
        queue.explain(id, offset, queue.last_timestamp())
    }

    pub fn state_in(&self, queue: &Queue, place: Place) -> MessageState {
        let status = |(id, offset)| queue.message_status(id, offset, queue.last_timestamp())?.state;
        self.locate(place).and_then(status).unwrap_or(MessageState::Gone)
    }

    /// Describes a part by its own explanation. `before` stands in for a history that has ended.
    pub fn part_facts(&self, queue: &Queue, part: Place, before: &PartFacts) -> PartFacts {
        let (is_open, has_letter) = self.glance(queue, part, before);
        let mut found = self.explain_in(queue, part).unwrap_or_default();
        let mut result = before.result.clone();
        let state = match found.outcome.filter(|_| !is_open) {
            Some(MessageOutcome::Acked) => {
                let (id, offset) = self.locate(part).expect("it has an explanation");
                queue.explain_reports(id, offset, queue.last_timestamp(), &mut found);
                result = found.result;
                PartState::Succeeded
            }
            // Excuse: failed repeat.
            _ if before.state == PartState::Succeeded => before.state,
            _ if is_open => PartState::Unfinished,
            Some(MessageOutcome::Dead) => PartState::Dead,
            None if !before.is_open => before.state,
            _ => PartState::Removed,
        };
        PartFacts { state, is_open, has_letter, result }
    }

    /// Returns whether a part is unfinished, and whether it has a dead letter.
    fn glance(&self, queue: &Queue, part: Place, before: &PartFacts) -> (bool, bool) {
        if let (Place::Idle(number), None) = (part, self.locate(part))
            && let Some((topic, offset)) = self.idle_parts[number].filter(|_| before.is_open)
        {
            // Its topic may be keeping it for the next subscription.
            let found = queue.explain_unsubscribed(topic, offset, queue.last_timestamp());
            return (!found.state.is_none_or(is_finished), false);
        }
        let state = self.state_in(queue, part);
        // A deletion in steps skips the parts that it leaves to the next subscription. No seek moves the idle queue.
        let is_left = || {
            let outcome = self.explain_in(queue, part).and_then(|it| it.outcome);
            self.locate(part).is_some() && outcome.is_none_or(|it| it == MessageOutcome::Skipped)
        };
        let may_be_left = part.job().is_none() && before.is_open && queue.has_bulk_operations();
        (!is_finished(state) || may_be_left && is_left(), state == MessageState::Dead)
    }

    /// Returns all parts of a follow-up with their results, unless its group is forgotten.
    pub fn list_in(&self, queue: &Queue, follow_up: JobNo) -> Option<PartPage> {
        let mut all = ListParts::new("");
        all.limit = 1_000;
        all.results = true;
        let id = (self.ids()?.0, Offset(follow_up as u64));
        queue.list_parts(id, &all, &TokenLimits::default()).ok()
    }

    /// Returns the jobs whose dead letters a record is about to copy, in the order of their copies.
    pub(super) fn copied_by(&self, record: &Record<'_>, asked: Option<&Asked>) -> Vec<JobNo> {
        let at = target();
        let own = self.queue.dead_topic(&at.topic, &at.subscription);
        let letters = match (record, asked) {
            (Record::Edit(edit), None) => match **edit {
                EditRecord::Resent { letter, .. } if Some(letter.0) == own => vec![letter.1.0],
                _ => return Vec::new(),
            },
            (_, Some(Asked(Change::Redrive(RedriveTarget::Topic), _, letters))) => letters.clone(),
            _ => return Vec::new(),
        };
        let dead = (0..self.jobs.len()).filter(|job| self.jobs[*job].has_letter);
        let dead = dead.filter_map(|job| Some((self.explain(job).dead_letter?.0, job)));
        let dead = BTreeMap::from_iter(dead);
        letters.iter().filter_map(|it| dead.get(it).copied()).collect()
    }

    /// Reports the copies that have replaced the dead letters of these jobs. They are the last jobs.
    pub(super) fn follow_copies(&mut self, mut copied: Vec<JobNo>, events: &mut Vec<Event>) {
        copied.retain(|job| !self.jobs[*job].has_letter);
        for (to, from) in (self.jobs.len() - copied.len()..).zip(copied) {
            if let Some(facts) = self.parts.remove(&Place::Job(from)) {
                self.parts.insert(Place::Job(to), facts);
            }
            if let Some(counts) = self.follow_ups.remove(&from) {
                self.follow_ups.insert(to, counts);
            }
            events.push(Event::Moved { from, to });
        }
    }

    /// Reports the follow-ups that a cancel or a retry has named without ending or returning them.
    pub(super) fn follow_edits(
        &self,
        asked: Option<&Asked>,
        outcome: &Applied,
        events: &mut Vec<Event>,
    ) {
        let Some(Asked(
            change @ (Change::Cancel | Change::CancelRunning | Change::RunAgain),
            jobs,
            _,
        )) = asked
        else {
            return;
        };
        let is_cancel = *change != Change::RunAgain;
        for &follow_up in jobs.iter().filter(|job| self.follow_ups.contains_key(job)) {
            if self.jobs[follow_up].is_finished == is_cancel && is_changed(outcome, follow_up) {
                let is_accepted = matches!(outcome, Applied::Edited(_));
                events.push(Event::PartsEdited { follow_up, is_cancel, is_accepted });
            }
        }
    }

    /// Reports the messages that a request has stored. Their roles are those that its sender has noted.
    pub(super) fn add_members(
        &mut self,
        record: &GroupRecord<'_>,
        outcome: &Applied,
        events: &mut Vec<Event>,
    ) {
        let Applied::AckAndPublish {
            result: AckAndPublishResult::Done { runs, is_resent: false },
            ..
        } = outcome
        else {
            return;
        };
        let mut rest = record.messages;
        let mut stored = Vec::new();
        for (run, nth) in runs.iter().flat_map(|run| (0..run.count).map(move |nth| (run, nth))) {
            let (message, others) = MessageView::split(rest).expect("the message is intact");
            let offset = (!run.is_repeat).then(|| Offset(run.offset.0 + u64::from(nth)));
            stored.push((send_of(&message), offset));
            rest = others;
        }
        let exists = |id| self.queue.topic_of_subscription(id).is_some();
        let is_deleted = !record.members.iter().all(|it| exists(it.subscription));
        let request = self.requests.range(..=stored[0].0).next_back();
        let (&first, roles) = request.expect("its sender has noted it");
        let mut members = Vec::from_iter(roles.iter().map(|role| (*role, None)));
        for (send, offset) in stored {
            let (Some(offset), (role, found)) = (offset, &mut members[send - first]) else {
                continue;
            };
            let place = if role.is_idle {
                let mut topics = record.outputs.iter().map(|it| it.topic);
                let topic = topics.rfind(|it| Some(*it) != self.ids().map(|ids| ids.0));
                self.idle_parts.push(topic.map(|topic| (topic, offset)));
                Place::Idle(self.idle_parts.len() - 1)
            } else {
                self.stored.remove(&send);
                events.push(self.add_job(offset.0 as JobNo, send));
                Place::Job(offset.0 as JobNo)
            };
            *found = Some(place);
            if role.part_of.is_some() || role.joins {
                self.parts.insert(place, PartFacts::NEW);
            }
            if let Some(job) = place.job().filter(|_| role.wait.is_some()) {
                self.follow_ups.insert(job, PartCounts::default());
            }
        }
        for (_, place) in &members {
            if let Some(Place::Idle(number)) = *place
                && !self.is_listed_as_unfinished(number)
            {
                // Excuse: deleted meanwhile.
                self.idle_parts[number].take_if(|_| is_deleted);
            }
        }
        events.push(Event::Grouped(GroupRequest {
            first,
            acked: record.ack.map(|ack| job_of(ack.lease)),
            members,
        }));
    }

    fn is_listed_as_unfinished(&self, number: usize) -> bool {
        let id = self.idle_parts[number].map(|it| self.queue.message_id(it).to_string());
        let pages = self.follow_ups.keys().filter_map(|job| self.list_in(&self.queue, *job));
        let mut parts = pages.flat_map(|page| page.parts);
        parts.any(|it| Some(it.id) == id && it.state == PartState::Unfinished)
    }

    /// Notes the results that a record has for the acks of the next one.
    pub(super) fn note_results(&mut self, record: &Record<'_>) {
        self.reported.clear();
        if let Record::Reports(reports) = record {
            for (lease, report) in &reports.items {
                if let Report::Result(json) = report {
                    self.reported.insert(job_of(*lease), json.clone());
                }
            }
        }
    }

    /// Reports the parts and the counts that have changed.
    pub(super) fn follow_groups(&mut self, events: &mut Vec<Event>) {
        // A deletion leaves a copy of a redriven part, to which its ID leads.
        for place in self.idle_parts.iter_mut().flatten() {
            place.1 = (self.queue)
                .present_offset(self.queue.body_of(place.0, place.1), None)
                .max(place.1);
        }
        let mut parts = std::mem::take(&mut self.parts);
        for (place, seen) in &mut parts {
            // A replay can return a part in the record of its ack.
            let is_ack =
                |it: &Event| matches!(it, Event::Succeeded(job) if Some(*job) == place.job());
            let has_succeeded = events.iter().any(is_ack);
            if has_succeeded {
                seen.state = PartState::Succeeded;
                seen.result = place.job().and_then(|job| self.reported.remove(&job));
            }
            // An explanation is expensive, so it is read only after a change of the state.
            if has_succeeded
                || self.glance(&self.queue, *place, seen) != (seen.is_open, seen.has_letter)
            {
                *seen = self.part_facts(&self.queue, *place, seen);
                events.push(Event::Explained(*place, seen.clone()));
            }
        }
        self.parts = parts;

        let Some((_, id)) = self.ids() else { return };
        for (job, shown) in std::mem::take(&mut self.follow_ups) {
            let Some(counts) = self.queue.part_counts(id, Offset(job as u64)) else {
                let found = self.explain(job);
                // A purged job has an outcome, but is no longer stored.
                let is_kept = found.state != Some(MessageState::Acked)
                    || found.outcome.is_some_and(|it| it != MessageOutcome::Purged);
                events.push(Event::Forgotten { follow_up: job, is_kept });
                continue;
            };
            if counts != shown {
                let parts = self.list_in(&self.queue, job).unwrap_or_default().parts;
                let listed = parts.iter().map(|it| it.index).collect();
                events.push(Event::Counted(job, counts.clone(), listed));
            }
            self.follow_ups.insert(job, counts);
        }
    }
}

pub(super) fn is_finished(state: MessageState) -> bool {
    matches!(state, MessageState::Acked | MessageState::Dead | MessageState::Gone)
}
