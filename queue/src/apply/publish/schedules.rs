//! Stores the results that `plan/schedule/mod.rs` has planned. A schedule's message is appended by a record of its own.

use millpond_protocol::{Offset, TopicId};

use crate::apply::unknown_topic;
use crate::effect::Applied;
use crate::level::Level;
use crate::planted::{self, Bug};
use crate::queue::{Queue, RecordMeta};
use crate::record::{DeclaredObject, ScheduleChange, ScheduleRecord};
use crate::rules::errors::unknown_schedule;
use crate::state::topic::last_job::LastJob;
use crate::state::topic::schedule::{MessageRow, ScheduleRow};

/// The maximum number of unfinished messages that a schedule remembers besides its latest one.
/// Replaying a log depends on it.
const EARLIER_RUNS_MAX: usize = 100;

impl Queue {
    pub(crate) fn apply_schedule(&mut self, at: RecordMeta, record: &ScheduleRecord) -> Applied {
        let outcome = self.store_schedule(at, record);
        // Nothing is planned during a replay or on a follower.
        let planned = &mut self.scheduler.schedules.planned;
        if let Some(entry) = planned.get_mut(&record.name) {
            entry.records -= 1;
            if entry.records == 0 {
                planned.remove(&record.name);
            }
        }
        self.arm_schedule(&record.name);
        outcome
    }

    fn store_schedule(&mut self, at: RecordMeta, record: &ScheduleRecord) -> Applied {
        let name = record.name.as_str();
        if !self.topics.contains_key(&record.topic) {
            return unknown_topic();
        }
        let found = self.schedule_names.get(name);
        let found = found.filter(|(topic, _)| *topic == record.topic);
        let id = match (found, &record.change) {
            (Some((_, id)), _) => *id,
            (None, ScheduleChange::Put { message, .. }) if message.is_some() => {
                // Another topic has the name only if the record of a deletion was lost.
                self.remove_schedule(name);
                let id = at.timestamp.0;
                self.schedule_names.insert(name.into(), (record.topic, id));
                id
            }
            (None, _) => return Applied::Error(unknown_schedule(name)),
        };
        let unfinished = self.unfinished_runs(record, id);
        let new_job = self.new_job(record);
        let knows_jobs = self.has_level(Level::Tasks);
        let topic = self.topics.get_mut(&record.topic).expect("checked above");
        let tables = &mut topic.schedules;
        let totals = &mut self.stats.slot_counts;
        match &record.change {
            ScheduleChange::Put { schedule, message } => {
                let old = tables.rows.remove(id);
                let before = old.as_ref().map(|row| row.schedule.progress.counts);
                totals.add_growth(before.unwrap_or_default(), schedule.progress.counts);
                let mut row = ScheduleRow {
                    name: name.to_owned(),
                    schedule: schedule.clone(),
                    last_offset: old.as_ref().and_then(|row| row.last_offset),
                    outdated_end: old.as_ref().map_or(0, |row| row.outdated_end),
                    last_job: old.as_ref().and_then(|row| row.last_job.clone()),
                    earlier_offsets: old.map(|row| row.earlier_offsets).unwrap_or_default(),
                };
                if let Some(message) = message
                    && knows_jobs
                    && tables.messages.get(id).is_some_and(|old| old.0 != message)
                {
                    row.outdated_end = topic.next;
                }
                // Keep the order of these two inserts, because it decides the numbers of their
                // pages in a snapshot.
                tables.rows.insert_new(id, row);
                if let Some(message) = message {
                    tables.messages.insert(id, MessageRow(message.clone()));
                }
            }
            ScheduleChange::Advance { progress, has_published } => {
                let offset = topic.next.checked_sub(1).filter(|_| *has_published);
                tables.rows.edit(id, |row| {
                    totals.add_growth(row.schedule.progress.counts, progress.counts);
                    row.schedule.progress = *progress;
                    if let Some(offset) = offset {
                        if let Some(before) = row.last_offset.replace(Offset(offset)) {
                            tables.last_offsets.remove(&(before.0, id));
                        }
                        tables.last_offsets.insert((offset, id));
                        row.last_job = new_job.filter(|_| knows_jobs);
                    }
                    if let Some(unfinished) = unfinished {
                        row.earlier_offsets = unfinished;
                    }
                });
            }
            ScheduleChange::Delete => self.remove_schedule(name),
        }
        Applied::Done
    }

    /// Returns the job that the previous record appended for this schedule, or `None` if the
    /// schedule has not just published one.
    fn new_job(&self, record: &ScheduleRecord) -> Option<LastJob> {
        let ScheduleChange::Advance { has_published: true, .. } = record.change else {
            return None;
        };
        let topic = self.topics.get(&record.topic)?;
        let offset = topic.next.checked_sub(1)?;
        // Filters ran when the message was appended, so one may already have excluded it.
        let mut subs = self.subscriptions_of(topic);
        let is_filtered = subs.any(|sub| sub.rules.filter.is_some() && sub.is_finished(offset));
        Some(LastJob { filtered_at: is_filtered.then_some(self.last), ..LastJob::new(self.last) })
    }

    /// If the record adds a message, returns the schedule's earlier messages that are still
    /// unfinished. They must be tracked because the new message may finish before they do.
    fn unfinished_runs(&self, record: &ScheduleRecord, id: u64) -> Option<Vec<Offset>> {
        let ScheduleChange::Advance { has_published: true, .. } = record.change else {
            return None;
        };
        let topic = self.topics.get(&record.topic);
        let row = topic.filter(|_| self.has_level(Level::Accounting))?.schedules.rows.get(id)?;
        let unfinished = row.offsets().filter(|at| self.is_unfinished(record.topic, *at));
        let mut unfinished: Vec<_> = unfinished.collect();
        if unfinished.len() > EARLIER_RUNS_MAX {
            // Drop an entry from the middle. The last message to finish is usually either the
            // newest or an old one that is stuck.
            unfinished.remove(EARLIER_RUNS_MAX / 2);
        }
        Some(unfinished)
    }

    fn remove_schedule(&mut self, name: &str) {
        self.forget_declared(&DeclaredObject::Schedule(name.to_owned()));
        if let Some((topic, id)) = self.schedule_names.remove(name)
            && let Some(topic) = self.topics.get_mut(&topic)
        {
            let row = topic.schedules.rows.remove(id);
            if let Some(offset) = row.and_then(|row| row.last_offset) {
                topic.schedules.last_offsets.remove(&(offset.0, id));
            }
            topic.schedules.messages.remove(id);
        }
    }

    /// Forgets the schedules of a topic that is being deleted. Its tables go with it.
    pub(in crate::apply) fn forget_schedules(&mut self, id: TopicId) {
        let topic = self.topics.get(&id);
        if topic.is_none_or(|topic| topic.schedules.rows.is_empty()) {
            return;
        }
        let work = &mut self.scheduler.schedules;
        let mut removed = Vec::new();
        self.schedule_names.retain(|name, (topic, _)| {
            if *topic == id {
                work.set_wakeup(name, None);
                work.blocked.remove(name);
                work.paused.remove(name);
                removed.push(DeclaredObject::Schedule(name.to_string()));
            }
            *topic != id
        });
        for object in &removed {
            self.forget_declared(object);
        }
    }

    /// Sets each schedule to wake at its next slot, after a restart or a failover.
    pub(in crate::apply) fn arm_schedules(&mut self) {
        if planted::is(Bug::RestartForgetsSchedules) {
            return;
        }
        for name in self.schedule_names.keys().cloned().collect::<Vec<_>>() {
            self.arm_schedule(&name);
        }
    }

    fn arm_schedule(&mut self, name: &str) {
        let row = self.schedule_row(name).map(|(_, row)| row);
        let is_paused = row.as_ref().is_some_and(|row| row.schedule.is_paused);
        let next = row.and_then(|row| row.schedule.progress.next);
        let work = &mut self.scheduler.schedules;
        work.set_wakeup(name, next.filter(|_| !is_paused));
        work.blocked.remove(name);
        work.refused.remove(name);
        match next.filter(|_| is_paused) {
            Some(at) => work.paused.insert(name.into(), at),
            None => work.paused.remove(name),
        };
    }
}
