//! Calls that manage schedules, which publish a message at the times of a cron expression or at an interval.

use std::time::Duration;

use bytes::Bytes;

use super::task_counts::task_among;
use crate::basics::ids::{Offset, Timestamp};
use crate::settings::cron;
use crate::wire::fields::{named, tagged};

/// The header that holds the name of the schedule that published a message.
pub const SCHEDULE_HEADER: &str = "mp-schedule";
/// The header that holds the slot for which a message was published, in RFC 3339 and UTC.
pub const SCHEDULED_FOR_HEADER: &str = "mp-scheduled-for";
/// The header that marks a message as published on request. Its value is `true`.
pub const RUN_NOW_HEADER: &str = "mp-run-now";

named! {
    /// The treatment of slots that passed while the broker was down or the topic was full.
    pub enum MissedSlots {
        /// Publish one message, for the newest slot. This is the default.
        Latest = "latest",
        /// The same, unless that slot is more than a minute old.
        Skip = "skip",
    }
}

named! {
    /// The treatment of a slot at which the schedule's previous message is unfinished.
    pub enum Overlap {
        /// Publish anyway. This is the default.
        Allow = "allow",
        /// Drop the slot.
        Skip = "skip",
    }
}

tagged! {
    /// The settings of a new schedule, or the changes to an existing one. An update keeps whatever is `None`.
    ///
    /// A new schedule needs either [`cron`](Self::cron) or [`every`](Self::every).
    #[non_exhaustive]
    #[must_use]
    pub struct ScheduleSettings {
        1 => cron: Option<String>,
        2 => time_zone: Option<String>,
        3 => every_ms: Option<u64>,
        4 => missed: Option<MissedSlots>,
        5 => overlap: Option<Overlap>,
        6 => paused: Option<bool>,
        7 => payload: Option<Bytes>,
        /// Empty for no key.
        8 => key: Option<Bytes>,
        /// Replaces all headers.
        9 => headers: Option<Vec<(String, Bytes)>>,
        /// `Some(None)` removes the priority.
        10 => priority: Option<Option<u32>>,
    }
}

impl ScheduleSettings {
    /// Returns settings that set nothing.
    pub fn new() -> Self {
        Self::default()
    }

    /// Fires at the times of a cron expression with five fields, such as `0 9 * * 1-5`.
    pub fn cron(mut self, expression: impl Into<String>) -> Self {
        self.cron = Some(expression.into());
        self
    }

    /// Sets the IANA time zone of the cron expression, such as `Europe/Berlin`. Default: UTC.
    pub fn time_zone(mut self, name: impl Into<String>) -> Self {
        self.time_zone = Some(name.into());
        self
    }

    /// Fires at an interval of 1 second to 3,650 days, counted from when it is set. Rounded up to whole milliseconds.
    pub fn every(mut self, interval: Duration) -> Self {
        let ms = interval.as_nanos().div_ceil(1_000_000);
        self.every_ms = Some(ms.try_into().unwrap_or(u64::MAX));
        self
    }

    /// Sets the treatment of missed slots. Default: [`MissedSlots::Latest`].
    pub fn missed(mut self, missed: MissedSlots) -> Self {
        self.missed = Some(missed);
        self
    }

    /// Sets the treatment of a slot at which the previous message is unfinished. Default: [`Overlap::Allow`].
    pub fn overlap(mut self, overlap: Overlap) -> Self {
        self.overlap = Some(overlap);
        self
    }

    /// Pauses or resumes the schedule. Slots in a pause are dropped.
    pub fn paused(mut self, is_paused: bool) -> Self {
        self.paused = Some(is_paused);
        self
    }

    /// Sets the payload. It may have 64 KiB together with the key and the headers. Default: empty.
    pub fn payload(mut self, payload: impl Into<Bytes>) -> Self {
        self.payload = Some(payload.into());
        self
    }

    /// Sets the key, at most 1 KiB. Default: none.
    pub fn key(mut self, key: impl AsRef<[u8]>) -> Self {
        self.key = Some(Bytes::copy_from_slice(key.as_ref()));
        self
    }

    /// Appends a header, of at most 64 headers and 16 KiB in total. In an update, they replace all earlier ones.
    pub fn header(mut self, name: impl Into<String>, value: impl AsRef<[u8]>) -> Self {
        let header = (name.into(), Bytes::copy_from_slice(value.as_ref()));
        self.headers.get_or_insert_default().push(header);
        self
    }

    /// Sets the priority, from 0 to 9. Default: none, which subscriptions treat as 4.
    pub fn priority(mut self, priority: u8) -> Self {
        self.priority = Some(Some(priority.into()));
        self
    }
}

tagged! {
    /// The message that a schedule publishes, without the headers that the broker adds.
    #[non_exhaustive]
    pub struct ScheduledMessage {
        1 => payload: Bytes,
        2 => key: Bytes,
        3 => headers: Vec<(String, Bytes)>,
        4 => priority: Option<u32>,
    }
}

impl ScheduledMessage {
    /// Returns the task that its header `millpond-task` names.
    #[must_use]
    pub fn task(&self) -> Option<&str> {
        let headers = self.headers.iter();
        task_among(headers.map(|(name, value)| (&**name, &**value)))
    }

    /// Returns the size of the payload, the key, and the names and values of the headers.
    #[must_use]
    pub fn bytes(&self) -> usize {
        let headers = self.headers.iter();
        let headers: usize = headers.map(|(name, value)| name.len() + value.len()).sum();
        self.payload.len() + self.key.len() + headers
    }
}

tagged! {
    /// A schedule and its progress. Every slot before `next_at` is counted once, as fired or as dropped.
    #[non_exhaustive]
    pub struct ScheduleDetails {
        1 => name: String,
        2 => topic: String,
        /// Set together with `time_zone`, unless the schedule has an interval.
        3 => cron: Option<String>,
        4 => time_zone: Option<String>,
        5 => every_ms: Option<u64>,
        6 => missed: MissedSlots,
        7 => overlap: Overlap,
        8 => paused: bool,
        9 => created_at: Timestamp,
        /// The first slot that is neither fired nor dropped. `None` while the schedule is paused.
        10 => next_at: Option<Timestamp>,
        /// Up to five slots from `next_at` on. Empty in a listing.
        11 => upcoming: Vec<Timestamp>,
        /// The slot that fired last.
        12 => last_slot: Option<Timestamp>,
        /// The offset of the last message, which may have been published on request.
        13 => last_offset: Option<Offset>,
        14 => fired: u64,
        /// Slots that were dropped because a newer one was due, or because they were too old.
        15 => dropped_missed: u64,
        16 => dropped_overlap: u64,
        17 => dropped_paused: u64,
        /// The reason why the slot at `next_at` could not be published yet.
        18 => blocked: Option<String>,
        /// See [`ScheduledMessage::bytes`].
        19 => message_bytes: u64,
        /// Only the reply to [`ShowSchedule`] has it.
        20 => message: Option<ScheduledMessage>,
        /// The message at `last_offset`.
        21 => last_job: Option<ScheduledJob>,
        /// The reason why a slot that came now would be dropped as an overlap.
        22 => overlapping: Option<String>,
        /// The task that its message names.
        23 => task: Option<String>,
    }
}

named! {
    /// The state of a schedule's last message.
    pub enum ScheduledJobState {
        Delayed = "delayed",
        Ready = "ready",
        Running = "running",
        Retrying = "retrying",
        /// Every subscription that got it has acknowledged it.
        Succeeded = "succeeded",
        Dead = "dead",
        Cancelled = "cancelled",
        /// It has another outcome, such as `filtered`, `expired` or `purged`.
        Removed = "removed",
        /// It is finished, but the broker does not know how.
        Forgotten = "forgotten",
    }
}

tagged! {
    /// A schedule's last message.
    #[non_exhaustive]
    pub struct ScheduledJob {
        1 => id: String,
        2 => offset: Offset,
        3 => state: ScheduledJobState,
        /// When it ended, or else when it was published.
        4 => at: Option<Timestamp>,
        /// Its last error, or the outcome of a removed job.
        5 => error: Option<String>,
    }
}

impl ScheduleDetails {
    /// Returns a sentence for each part of the cron expression or its zone that does not do what it appears to say.
    #[must_use]
    pub fn warnings(&self) -> Vec<String> {
        cron::warnings(self.cron.as_deref(), self.time_zone.as_deref())
    }
}

tagged! {
    /// Identifies an existing schedule.
    pub struct ScheduleName {
        1 => name: String,
        /// If set, a schedule of another topic counts as missing.
        2 => topic: Option<String>,
    }
}

tagged! {
    /// Creates a schedule. Its name must be unique among all topics.
    pub struct CreateSchedule {
        1 => name: String,
        2 => topic: String,
        3 => settings: ScheduleSettings,
    }
}

tagged! {
    /// Changes, pauses or resumes a schedule.
    pub struct UpdateSchedule {
        1 => schedule: ScheduleName,
        2 => settings: ScheduleSettings,
    }
}

tagged! {
    /// Asks for a schedule with its message.
    pub struct ShowSchedule {
        1 => schedule: ScheduleName,
    }
}

tagged! {
    /// Publishes a schedule's message now, whatever its pause and overlap settings. No slot is used up.
    pub struct RunSchedule {
        1 => schedule: ScheduleName,
    }
}

tagged! {
    /// Deletes a schedule. The messages that it has published stay.
    pub struct DeleteSchedule {
        1 => schedule: ScheduleName,
    }
}

tagged! {
    /// The reply to [`DeleteSchedule`].
    pub struct ScheduleDeleted {}
}

tagged! {
    /// States that a topic file names a schedule, so that it is never paused for having left an application's code. Such a
    /// pause ends.
    pub struct AdoptSchedule {
        1 => name: String,
        2 => topic: String,
        /// Changes nothing.
        3 => dry_run: bool,
    }
}

tagged! {
    /// The reply to [`AdoptSchedule`].
    #[non_exhaustive]
    pub struct ScheduleAdopted {
        /// Whether the call resumes the schedule.
        1 => resumed: bool,
    }
}

tagged! {
    /// Lists one page of schedules.
    pub struct ListSchedules {
        /// Only the schedules of this topic.
        1 => topic: Option<String>,
        /// The last name of the previous page.
        2 => after: Option<String>,
    }
}

tagged! {
    /// The reply to [`ListSchedules`].
    #[non_exhaustive]
    pub struct SchedulePage {
        /// In name order, at most 100.
        1 => schedules: Vec<ScheduleDetails>,
        /// Whether another page follows.
        2 => more: bool,
    }
}
