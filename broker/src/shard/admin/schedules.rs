//! Logs the firings of schedules and the changes to them, which the queue plans.

use millpond_protocol::call::{
    CreateSchedule, ListSchedules, ScheduleDeleted, ScheduleDetails, ScheduleName, SchedulePage,
    ScheduleSettings, TokenLimits, UpdateSchedule,
};
use millpond_protocol::scope::Action;
use millpond_protocol::{Timestamp, WireError};
use millpond_queue::{Queue, Record, SchedulePlan};
use millpond_wal::storage::Storage;
use serde_json::{Value, json};

use super::properties::{given, properties};
use super::{Plan, Planned, topics};
use crate::host::clock::Clock;
use crate::shard::respond::Origin;
use crate::shard::time::calendar::CronCalendar;
use crate::shard::{GROUP_BYTES_TARGET, Shard};

properties! {
    CreateSchedule(c) => {
        action("schedule.create", &[&c.name], Need::Publishing(&c.topic)).with(schedule_settings(Some(&c.topic), &c.settings))
    };
    UpdateSchedule(UpdateSchedule { schedule, settings }) => {
        let (name, need) = match settings.paused {
            Some(true) if *settings == ScheduleSettings::new().paused(true) => ("schedule.pause", Need::Schedule(Admin, schedule)),
            Some(false) if *settings == ScheduleSettings::new().paused(false) => ("schedule.resume", Need::SchedulePublishing(schedule)),
            _ => ("schedule.update", Need::SchedulePublishing(schedule)),
        };
        action(name, &[&schedule.name], need).with(schedule_settings(None, settings))
    };
    RunSchedule(c) => action("schedule.run_now", &[&c.schedule.name], Need::SchedulePublishing(&c.schedule));
    DeleteSchedule(c) => action("schedule.delete", &[&c.schedule.name], Need::Schedule(Admin, &c.schedule)).previews();
    ListSchedules(c) => {
        let topic = c.topic.as_deref();
        query("schedule.list", topic.as_slice(), topic.map_or(Nothing, |topic| On(Read, topic))).lists()
    };
    ShowSchedule(c) => query("schedule.show", &[&c.schedule.name], Need::Schedule(Read, &c.schedule)).lists();
}

/// Maximum number of schedules that one dispatch examines.
const EXAMINED_MAX: usize = 256;
/// The approximate maximum number of bytes of firings that one dispatch adds. This leaves room in
/// the group for clients, however many schedules are due.
const FIRING_GROUP_BYTES_MAX: usize = GROUP_BYTES_TARGET / 2;

impl<S: Storage, C: Clock> Shard<S, C> {
    /// Fires the schedules that are due. If some are left for the next round, [`Self::next_wakeup`]
    /// stays in the past.
    pub(in crate::shard) fn fire_schedules(&mut self, now: Timestamp) {
        let is_due = |queue: &Queue| queue.next_firing().is_some_and(|at| at <= now);
        if !is_due(&self.queue) {
            return;
        }
        let refusal = self.refuse_writes();
        // Limit only the bytes that are added here. A limit on the group's total size could starve
        // the schedules, because the group may always contain other records.
        let bytes_max = self.group.bytes() + FIRING_GROUP_BYTES_MAX;
        for _ in 0..EXAMINED_MAX {
            if !is_due(&self.queue) || self.group.bytes() >= bytes_max || self.is_group_full() {
                break;
            }
            if let Some(plan) = self.queue.plan_firing::<CronCalendar>(now, refusal.as_ref()) {
                let record = self.push_message(&plan);
                self.push(record, Origin::Own);
            }
        }
    }

    /// Returns the next time at which dispatch may have work.
    pub(in crate::shard) fn next_wakeup(&self, now: Timestamp) -> Option<Timestamp> {
        let wakeups = [self.queue.next_wakeup(now), self.queue.next_firing()];
        wakeups.into_iter().flatten().min()
    }

    pub(super) fn create_schedule<'a>(
        &mut self,
        create: &CreateSchedule,
        now: Timestamp,
    ) -> Planned<'a, ScheduleDetails> {
        self.refuse_writes().map_or(Ok(()), Err)?;
        let topic = topics::id(&self.queue, &create.topic)?;
        let plan = self.queue.plan_schedule::<CronCalendar>(create, topic, now)?;
        Ok(self.then_show(&plan, &create.name))
    }

    pub(super) fn update_schedule<'a>(
        &mut self,
        update: &UpdateSchedule,
        now: Timestamp,
    ) -> Planned<'a, ScheduleDetails> {
        if Queue::changes_message(&update.settings) {
            self.refuse_writes().map_or(Ok(()), Err)?;
        }
        let plan = self.queue.plan_schedule_update::<CronCalendar>(update, now)?;
        Ok(self.then_show(&plan, &update.schedule.name))
    }

    pub(super) fn run_schedule<'a>(
        &mut self,
        schedule: &ScheduleName,
        now: Timestamp,
    ) -> Planned<'a, ScheduleDetails> {
        self.refuse_writes().map_or(Ok(()), Err)?;
        let plan = self.queue.plan_schedule_run::<CronCalendar>(schedule, now)?;
        Ok(self.then_show(&plan, &schedule.name))
    }

    pub(super) fn delete_schedule<'a>(
        &mut self,
        schedule: &ScheduleName,
    ) -> Planned<'a, ScheduleDeleted> {
        let plan = self.queue.plan_schedule_deletion(schedule)?;
        let record = self.push_message(&plan).clone();
        Ok(Plan::new(record, |_, _, _| Ok(ScheduleDeleted {})))
    }

    /// Returns a plan whose reply describes the schedule. The reply omits the schedule's message,
    /// so it is small enough to need no reserved memory.
    fn then_show<'a>(&mut self, plan: &SchedulePlan, name: &str) -> Plan<'a, ScheduleDetails> {
        let record = self.push_message(plan).clone();
        let name = name.to_owned();
        Plan::new(record, move |queue, now, _| {
            let target = ScheduleName { name, topic: None };
            let mut details = queue.schedule::<CronCalendar>(&target, now)?;
            complete(&mut details, queue);
            Ok(details)
        })
    }

    pub(super) fn show_schedule(
        &self,
        schedule: &ScheduleName,
        now: Timestamp,
    ) -> Result<ScheduleDetails, WireError> {
        let mut details = show(&self.queue, schedule, now)?;
        complete(&mut details, &self.queue);
        Ok(details)
    }

    pub(super) fn list_schedules(
        &self,
        list: &ListSchedules,
        limits: &TokenLimits,
        now: Timestamp,
    ) -> Result<SchedulePage, WireError> {
        let queue = &self.queue;
        let only = list.topic.as_deref();
        only.map(|name| topics::id(queue, name)).transpose()?;
        let is_listed = |topic: &str| {
            only.is_none_or(|only| only == topic) && limits.allows(Action::Read, Some(topic))
        };
        let mut page = queue.schedules::<CronCalendar>(list.after.as_deref(), is_listed, now);
        for details in &mut page.schedules {
            complete(details, queue);
        }
        Ok(page)
    }

    /// Logs the message of a plan, if it has one, and returns the record that must follow.
    fn push_message<'p>(&mut self, plan: &'p SchedulePlan) -> &'p Record<'static> {
        if let Some(append) = plan.append() {
            self.push(&append, Origin::Own);
        }
        plan.record()
    }
}

pub(super) fn show(
    queue: &Queue,
    schedule: &ScheduleName,
    now: Timestamp,
) -> Result<ScheduleDetails, WireError> {
    let mut details = queue.schedule::<CronCalendar>(schedule, now)?;
    details.message = Some(queue.schedule_message(&schedule.name)?);
    Ok(details)
}

/// Adds the task that the schedule's message names, and the last job's ID.
fn complete(details: &mut ScheduleDetails, queue: &Queue) {
    if let Some((job, topic)) = details.last_job.as_mut().zip(queue.topic_id(&details.topic)) {
        job.id = queue.message_id((topic, job.offset)).to_string();
    }
    let message = queue.schedule_message(&details.name);
    details.task = message.ok().and_then(|it| it.task().map(str::to_owned));
}

/// Returns the settings that are given. The message is left out: it is the user's data.
fn schedule_settings(topic: Option<&str>, settings: &ScheduleSettings) -> Value {
    given(json!({
        "topic": topic,
        "cron": settings.cron,
        "time_zone": settings.time_zone,
        "every_ms": settings.every_ms,
        "missed": settings.missed.map(|missed| missed.as_str()),
        "overlap": settings.overlap.map(|overlap| overlap.as_str()),
        "paused": settings.paused,
        "message_changed": Queue::changes_message(settings).then_some(true),
    }))
}
