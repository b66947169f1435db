//! Read-only views of schedules.

use std::ops::Bound;

use millpond_protocol::call::{MissedSlots, Overlap, ScheduleDetails, ScheduleName, SchedulePage};
use millpond_protocol::{Timestamp, WireError};

use super::drop_passed;
use super::slots::{Calendar, Slots};
use crate::queue::Queue;
use crate::record::{SlotCounts, Timing};
use crate::rules::errors::unknown_schedule;

/// The number of schedules in a page of a listing.
const PAGE_SCHEDULES_MAX: usize = 100;
/// The number of coming slots that the view of one schedule lists.
const UPCOMING_MAX: usize = 5;

/// The figures of all schedules together.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ScheduleTotals {
    pub schedules: usize,
    /// The schedules whose due slot cannot be published.
    pub blocked: usize,
    /// Since this process started. The slots of a pause are counted when it ends.
    pub slots: SlotCounts,
}

/// The timing of a schedule that has a cron expression.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct CronSchedule<'a> {
    pub name: &'a str,
    pub topic: &'a str,
    pub expression: String,
    pub zone: String,
}

impl Queue {
    /// Returns a schedule with its coming slots, but without its message.
    pub fn schedule<C: Calendar>(
        &self,
        target: &ScheduleName,
        now: Timestamp,
    ) -> Result<ScheduleDetails, WireError> {
        let unknown = || unknown_schedule(&target.name);
        let found = self.schedule_row(&target.name);
        let found = found.filter(|(topic, _)| self.is_topic_of(target, *topic));
        let (_, row) = found.ok_or_else(unknown)?;
        let mut details = self.details::<C>(&target.name, now).ok_or_else(unknown)?;
        if let Ok(slots) = Slots::<C>::new(&row.schedule.timing) {
            let coming = std::iter::successors(details.next_at, |slot| slots.after(*slot));
            details.upcoming = coming.take(UPCOMING_MAX).collect();
        }
        Ok(details)
    }

    /// Returns the schedules whose names follow `after`, of the topics for which `is_listed` holds.
    pub fn schedules<C: Calendar>(
        &self,
        after: Option<&str>,
        is_listed: impl Fn(&str) -> bool,
        now: Timestamp,
    ) -> SchedulePage {
        let start = after.map_or(Bound::Unbounded, Bound::Excluded);
        let all = self.schedule_names.range::<str, _>((start, Bound::Unbounded));
        let mut listed = all.filter(|(name, _)| self.schedule_topic(name).is_some_and(&is_listed));
        let mut page = SchedulePage::default();
        for (name, _) in listed.by_ref().take(PAGE_SCHEDULES_MAX) {
            page.schedules.extend(self.details::<C>(name, now));
        }
        page.more = listed.next().is_some();
        page
    }

    /// Returns the names of the schedules that follow `after`, in order.
    pub fn schedule_names_after<'a>(
        &'a self,
        after: Option<&str>,
    ) -> impl Iterator<Item = &'a str> + use<'a> {
        let start = after.map_or(Bound::Unbounded, Bound::Excluded);
        let names = self.schedule_names.range::<str, _>((start, Bound::Unbounded));
        names.map(|(name, _)| &**name)
    }

    /// Returns a schedule if it has a cron expression.
    #[must_use]
    pub fn cron_schedule<'a>(&'a self, name: &'a str) -> Option<CronSchedule<'a>> {
        let (_, row) = self.schedule_row(name)?;
        let Timing::Cron { expression, zone } = row.into_owned().schedule.timing else {
            return None;
        };
        let topic = self.schedule_topic(name)?;
        Some(CronSchedule { name, topic, expression, zone })
    }

    /// Returns the name of the topic to which a schedule publishes.
    #[must_use]
    pub fn schedule_topic(&self, name: &str) -> Option<&str> {
        let (topic, _) = self.schedule_names.get(name)?;
        Some(&self.topics.get(topic)?.name)
    }

    /// Returns the figures of all schedules together.
    #[must_use]
    pub fn schedule_totals(&self) -> ScheduleTotals {
        ScheduleTotals {
            schedules: self.schedule_names.len(),
            blocked: self.scheduler.schedules.blocked.len(),
            slots: self.stats.slot_counts,
        }
    }

    fn details<C: Calendar>(&self, name: &str, now: Timestamp) -> Option<ScheduleDetails> {
        let (topic, row) = self.schedule_row(name)?;
        let topic = self.topics.get(&topic)?;
        let schedule = &row.schedule;
        let mut details = ScheduleDetails::default();
        let mut progress = schedule.progress;
        details.blocked = self.scheduler.schedules.blocked.get(name).cloned();
        if schedule.is_paused {
            // The slots of a pause are logged only when it ends.
            let dropped = drop_passed::<C>(schedule, &mut progress, now);
            details.blocked = dropped.err().map(|error| error.message);
            progress.next = None;
        } else {
            details.overlapping = self.overlap_reason(topic, &row, now);
        }
        details.name = name.to_owned();
        details.topic = topic.name.to_string();
        match schedule.timing.clone() {
            Timing::Every { ms } => details.every_ms = Some(ms),
            Timing::Cron { expression, zone } => {
                details.cron = Some(expression);
                details.time_zone = Some(zone);
            }
        }
        details.missed =
            if schedule.skips_missed { MissedSlots::Skip } else { MissedSlots::Latest };
        details.overlap = if schedule.skips_overlap { Overlap::Skip } else { Overlap::Allow };
        details.paused = schedule.is_paused;
        details.created_at = Timestamp(self.schedule_names.get(name)?.1);
        details.next_at = progress.next;
        details.last_slot = progress.last_fired;
        details.last_offset = row.last_offset;
        details.last_job = self.last_job(topic, &row, now);
        details.fired = progress.counts.fired;
        details.dropped_missed = progress.counts.missed;
        details.dropped_overlap = progress.counts.overlap;
        details.dropped_paused = progress.counts.paused;
        details.message_bytes = schedule.message_bytes.into();
        Some(details)
    }
}
