//! Plans the records of schedules: which slots fire, which are dropped, and what an operator's change leads to.
//!
//! A firing is an ordinary `Append` record followed by an `Advance` record. Both go into one log entry, so a crash
//! keeps both or neither. As with admission, every decision is made before they are logged, and `apply` repeats none.
//! A plan must therefore never be stale. Two rules ensure that:
//!
//! - Each plan starts from the schedule as it will be after all earlier plans, which `ScheduleWork::planned` holds.
//! - The caller logs every plan, in order, or else applies a `Start` record before it asks for another.
//!
//! Invariants: a slot fires only once broker time has reached it, and `next` then moves past the current time. A change
//! of timing also starts after the current time. No slot can therefore come up twice.

mod jobs;
mod settings;
mod silent;
mod slots;
mod view;

use bytes::{Bytes, BytesMut};
use millpond_protocol::call::{
    CreateSchedule, RUN_NOW_HEADER, SCHEDULE_HEADER, SCHEDULED_FOR_HEADER, ScheduleName,
    ScheduleSettings, ScheduledMessage, UnknownTags, UpdateSchedule, Value,
};
use millpond_protocol::limits::SCHEDULES_MAX;
use millpond_protocol::message::PRIORITY_HEADER;
use millpond_protocol::name::check_topic;
use millpond_protocol::{ErrorCode, Message, Sequence, Timestamp, TopicId, WireError};

pub use self::settings::check_schedule;
pub use self::silent::SilentSchedule;
pub use self::slots::Calendar;
use self::slots::Slots;
pub use self::view::{CronSchedule, ScheduleTotals};
use crate::planted::{self, Bug};
use crate::queue::Queue;
use crate::record::{
    PublishRecord, Record, Schedule, ScheduleChange, ScheduleProgress, ScheduleRecord,
};
use crate::rules::errors::unknown_schedule;
use crate::state::topic::schedule::ScheduleRow;

/// Tells a library that a scheduled job must not run without a field that its worker lacks.
const CHECKED_HEADER: &str = "millpond-checked";
use crate::state::topic::usage::Usage;

/// Under `--missed skip`, a slot is dropped once it is older than this.
const LATE_MS_MAX: u64 = 60_000;
/// A blocked schedule is tried again after an eighth of the time for which it is overdue, within these bounds.
const RETRY_MS_MIN: u64 = 1_000;
const RETRY_MS_MAX: u64 = 10_000;

/// The records of one change to a schedule. They must be logged in this order, in the same entry.
#[derive(Debug)]
#[must_use]
pub struct SchedulePlan {
    message: Option<(TopicId, Bytes)>,
    record: Record<'static>,
}

impl SchedulePlan {
    /// Returns the record that publishes the schedule's message, if the plan has one.
    #[must_use]
    pub fn append(&self) -> Option<Record<'_>> {
        let (topic, message) = self.message.as_ref()?;
        let publish = PublishRecord::without_producer(*topic, 1, message);
        Some(Record::Append(publish))
    }

    /// Returns the record that changes the schedule.
    #[must_use]
    pub fn record(&self) -> &Record<'static> {
        &self.record
    }
}

impl Queue {
    /// Returns the next time at which [`Self::plan_firing`] has a schedule to examine.
    #[must_use]
    pub fn next_firing(&self) -> Option<Timestamp> {
        self.scheduler.schedules.next_wakeup()
    }

    /// Examines one schedule that is due at `now`, and returns its records unless it has to wait. `refusal` is the
    /// reason why the caller accepts no publishes at the moment.
    pub fn plan_firing<C: Calendar>(
        &mut self,
        now: Timestamp,
        refusal: Option<&WireError>,
    ) -> Option<SchedulePlan> {
        let name = self.scheduler.schedules.pop_due(now)?;
        // Applying its records will arm it again.
        if self.scheduler.schedules.planned.contains_key(&*name) {
            return None;
        }
        let (topic, row) = self.schedule_row(&name)?;
        let row = row.into_owned();
        let overdue_ms = now.ms_since(row.schedule.progress.next?);
        let size = (1, row.schedule.message_bytes as usize);
        let result = match refusal {
            Some(error) => Err(error.clone()),
            None => self.fire::<C>(topic, row, now),
        };
        let block = |error: WireError| {
            self.note_refusal(topic, size, &error, now);
            let work = &mut self.scheduler.schedules;
            let wait_ms = (overdue_ms / 8).clamp(RETRY_MS_MIN, RETRY_MS_MAX);
            work.set_wakeup(&name, Some(now.plus_ms(wait_ms)));
            work.blocked.insert(name.clone(), error.message);
        };
        result.map_err(block).ok()
    }

    /// Fires or drops the newest slot that has passed, and drops those before it.
    fn fire<C: Calendar>(
        &mut self,
        topic: TopicId,
        row: ScheduleRow,
        now: Timestamp,
    ) -> Result<SchedulePlan, WireError> {
        let overlaps = self.overlapped_job(topic, &row, now).is_some();
        let mut schedule = row.schedule;
        let progress = &mut schedule.progress;
        let mut message = None;
        let slots = Slots::<C>::new(&schedule.timing)?;
        if let Some((count, slot)) = slots.pass(&mut progress.next, now) {
            let counts = &mut progress.counts;
            if !planted::is(Bug::MissedSlotsUncounted) {
                counts.missed += count - 1;
            }
            if schedule.skips_missed && now > slot.plus_ms(LATE_MS_MAX) {
                counts.missed += 1;
            } else if overlaps {
                counts.overlap += 1;
            } else {
                // A full topic is found out before the message is read from disk.
                let usage = Usage::of(1, schedule.message_bytes.into());
                crate::admit::check_size(&self.topics[&topic], usage.bytes)?;
                self.check_capacity(&self.topics[&topic], usage)?;
                message = Some(self.admit_scheduled::<C>(&row.name, topic, slot, &[])?);
                counts.fired += 1;
                progress.last_fired = Some(slot);
            }
        }
        Ok(self.plan_advance(&row.name, topic, schedule, message))
    }

    /// Plans a new schedule. Its first slot is after `now`.
    pub fn plan_schedule<C: Calendar>(
        &mut self,
        call: &CreateSchedule,
        topic: TopicId,
        now: Timestamp,
    ) -> Result<SchedulePlan, WireError> {
        let name = &call.name;
        let settings = &call.settings;
        check_topic(name).map_err(|e| WireError::new(ErrorCode::InvalidName, e.to_string()))?;
        let timing = settings::timing(None, settings)?;
        let next = Some(Slots::<C>::new(&timing)?.first_after(now)?);
        let message = settings::message(ScheduledMessage::default(), settings)?;
        self.check_fits::<C>(name, topic, &message, now)?;
        let mut schedule = Schedule {
            timing,
            skips_missed: false,
            skips_overlap: false,
            is_paused: false,
            message_bytes: message.bytes() as u32,
            progress: ScheduleProgress { next, ..ScheduleProgress::default() },
        };
        settings::set_policies(&mut schedule, settings)?;
        if self.planned_schedule(name).is_some() {
            let text =
                format!("schedule {name:?} already exists; update it or choose another name");
            return Err(WireError::new(ErrorCode::AlreadyExists, text));
        }
        let planned = self.scheduler.schedules.planned.keys();
        let new = planned.filter(|name| !self.schedule_names.contains_key(name.as_str()));
        if self.schedule_names.len() + new.count() >= SCHEDULES_MAX {
            self.note_refused_schedule(name, topic, now);
            let text =
                format!("the limit of {SCHEDULES_MAX} schedules is reached; delete one first");
            return Err(WireError::new(ErrorCode::LimitReached, text));
        }
        Ok(self.plan_put(name, topic, schedule, Some(&message)))
    }

    /// Plans a change of settings, a pause or a resumption. Only a new timing or a resumption moves the next slot.
    pub fn plan_schedule_update<C: Calendar>(
        &mut self,
        call: &UpdateSchedule,
        now: Timestamp,
    ) -> Result<SchedulePlan, WireError> {
        let name = &call.schedule.name;
        let settings = &call.settings;
        let (topic, old) = self.find_planned(&call.schedule)?;
        let mut schedule =
            Schedule { timing: settings::timing(Some(&old.timing), settings)?, ..old.clone() };
        settings::set_policies(&mut schedule, settings)?;
        let progress = &mut schedule.progress;
        if schedule.timing != old.timing {
            // A timing that this version cannot read must still be replaceable.
            let _ = drop_passed::<C>(&old, progress, now);
            progress.next = Some(Slots::<C>::new(&schedule.timing)?.first_after(now)?);
        } else if old.is_paused && !schedule.is_paused {
            drop_passed::<C>(&old, progress, now)?;
        }
        let mut message = None;
        if Self::changes_message(settings) {
            let new = settings::message(self.planned_message(name)?, settings)?;
            self.check_fits::<C>(name, topic, &new, now)?;
            schedule.message_bytes = new.bytes() as u32;
            message = Some(new);
        }
        Ok(self.plan_put(name, topic, schedule, message.as_ref()))
    }

    /// Returns whether settings store a message, which needs as much space as a publish.
    #[must_use]
    pub fn changes_message(settings: &ScheduleSettings) -> bool {
        settings.payload.is_some()
            || settings.key.is_some()
            || settings.headers.is_some()
            || settings.priority.is_some()
    }

    /// Plans a message outside the schedule's slots.
    pub fn plan_schedule_run<C: Calendar>(
        &mut self,
        target: &ScheduleName,
        now: Timestamp,
    ) -> Result<SchedulePlan, WireError> {
        let (topic, schedule) = self.find_planned(target)?;
        let mark = [(RUN_NOW_HEADER, "true")];
        let message = self.admit_scheduled::<C>(&target.name, topic, now, &mark)?;
        Ok(self.plan_advance(&target.name, topic, schedule, Some(message)))
    }

    /// Plans the deletion of a schedule.
    pub fn plan_schedule_deletion(
        &mut self,
        target: &ScheduleName,
    ) -> Result<SchedulePlan, WireError> {
        let (topic, _) = self.find_planned(target)?;
        Ok(self.plan(&target.name, topic, None, ScheduleChange::Delete))
    }

    fn plan_put(
        &mut self,
        name: &str,
        topic: TopicId,
        schedule: Schedule,
        message: Option<&ScheduledMessage>,
    ) -> SchedulePlan {
        let change = ScheduleChange::Put {
            schedule: schedule.clone(),
            message: message.map(|message| message.encode().into()),
        };
        self.plan(name, topic, Some(schedule), change)
    }

    fn plan_advance(
        &mut self,
        name: &str,
        topic: TopicId,
        schedule: Schedule,
        message: Option<Bytes>,
    ) -> SchedulePlan {
        let change = ScheduleChange::Advance {
            progress: schedule.progress,
            has_published: message.is_some(),
        };
        SchedulePlan {
            message: message.map(|message| (topic, message)),
            ..self.plan(name, topic, Some(schedule), change)
        }
    }

    /// Builds a record, and notes the schedule that it leads to.
    fn plan(
        &mut self,
        name: &str,
        topic: TopicId,
        after: Option<Schedule>,
        change: ScheduleChange,
    ) -> SchedulePlan {
        let name = name.to_owned();
        let all = &mut self.scheduler.schedules.planned;
        let planned = all.entry(name.clone()).or_default();
        planned.records += 1;
        planned.schedule = after.map(|schedule| (topic, schedule));
        if let ScheduleChange::Put { message, .. } = &change
            && message.is_some()
        {
            planned.message.clone_from(message);
        }
        let record = ScheduleRecord { name, topic, change };
        SchedulePlan { message: None, record: Record::Schedule(Box::new(record)) }
    }

    /// Builds a schedule's message for a slot, and reserves its share of the topic's limit.
    fn admit_scheduled<C: Calendar>(
        &mut self,
        name: &str,
        topic: TopicId,
        slot: Timestamp,
        marks: &[(&str, &str)],
    ) -> Result<Bytes, WireError> {
        let mut stored = self.planned_message(name)?;
        if stored.task().is_some() && self.has_strict_fields(name) {
            stored.headers.retain(|(name, _)| name != CHECKED_HEADER);
            stored.headers.push((CHECKED_HEADER.to_owned(), Bytes::from_static(b"1")));
        }
        let message = build::<C>(name, stored, slot, marks);
        let mut encoded = BytesMut::new();
        message.encode(Sequence(1), &mut encoded);
        self.admit_append(PublishRecord::without_producer(topic, 1, &encoded))?;
        Ok(encoded.freeze())
    }

    /// Returns whether a schedule was created at `Level::Holds` or later.
    fn has_strict_fields(&self, name: &str) -> bool {
        let created_at = self.schedule_names.get(name).map(|(_, id)| Timestamp(*id));
        created_at.is_none_or(|at| at >= self.strict_fields_from)
    }

    /// Refuses a message that is larger than its topic may ever hold.
    fn check_fits<C: Calendar>(
        &self,
        name: &str,
        topic: TopicId,
        message: &ScheduledMessage,
        now: Timestamp,
    ) -> Result<(), WireError> {
        let size = build::<C>(name, message.clone(), now, &[]).encoded_bytes() as u64;
        let topic = self.topics.get(&topic);
        topic.map_or(Ok(()), |topic| crate::admit::check_size(topic, size))
    }

    fn find_planned(&self, target: &ScheduleName) -> Result<(TopicId, Schedule), WireError> {
        let found = self.planned_schedule(&target.name);
        let found = found.filter(|(topic, _)| self.is_topic_of(target, *topic));
        found.ok_or_else(|| unknown_schedule(&target.name))
    }

    fn is_topic_of(&self, target: &ScheduleName, topic: TopicId) -> bool {
        let wanted = target.topic.as_deref();
        wanted.is_none_or(|name| self.topic_id(name) == Some(topic))
    }

    /// Returns a schedule as it will be once the records planned so far are applied.
    fn planned_schedule(&self, name: &str) -> Option<(TopicId, Schedule)> {
        match self.scheduler.schedules.planned.get(name) {
            Some(planned) if !planted::is(Bug::SchedulePlannedFromStale) => {
                planned.schedule.clone()
            }
            _ => self.schedule_row(name).map(|(topic, row)| (topic, row.schedule.clone())),
        }
    }

    fn planned_message(&self, name: &str) -> Result<ScheduledMessage, WireError> {
        let planned = self.scheduler.schedules.planned.get(name);
        match planned.and_then(|planned| planned.message.as_ref()) {
            Some(fields) => decode_message(fields),
            None => self.schedule_message(name),
        }
    }

    /// Returns the message that a schedule publishes.
    pub fn schedule_message(&self, name: &str) -> Result<ScheduledMessage, WireError> {
        let row = self.schedule_names.get(name).and_then(|(topic, id)| {
            let topic = self.topics.get(topic)?;
            topic.schedules.messages.get(*id)
        });
        decode_message(&row.ok_or_else(|| unknown_schedule(name))?.0)
    }
}

/// Drops the slots of `schedule` that have passed, and counts them in `progress`.
fn drop_passed<C: Calendar>(
    schedule: &Schedule,
    progress: &mut ScheduleProgress,
    now: Timestamp,
) -> Result<(), WireError> {
    let passed = Slots::<C>::new(&schedule.timing)?.pass(&mut progress.next, now);
    let count = passed.map_or(0, |(count, _)| count);
    if schedule.is_paused {
        progress.counts.paused += count
    } else {
        progress.counts.missed += count
    }
    Ok(())
}

/// Returns the message for a slot. The broker's headers come first.
fn build<C: Calendar>(
    name: &str,
    stored: ScheduledMessage,
    slot: Timestamp,
    marks: &[(&str, &str)],
) -> Message {
    let mut message = Message::new(stored.payload)
        .header(SCHEDULE_HEADER, name)
        .header(SCHEDULED_FOR_HEADER, C::format(slot));
    for (name, value) in marks {
        message = message.header(*name, value);
    }
    if let Some(priority) = stored.priority {
        message = message.header(PRIORITY_HEADER, priority.to_string());
    }
    message.headers.extend(stored.headers);
    message.key = stored.key;
    message
}

fn decode_message(fields: &[u8]) -> Result<ScheduledMessage, WireError> {
    Ok(ScheduledMessage::decode(fields, UnknownTags::Refuse)?)
}
