//! Manages schedules, with which the broker publishes a message at the times of a cron expression or at an interval.

use std::time::Duration;

use millpond_protocol::call::{
    CreateSchedule, DeleteSchedule, ListSchedules, Method, RunSchedule, ScheduleDetails,
    ScheduleName, ScheduleSettings, ShowSchedule, UpdateSchedule, Value,
};
use millpond_protocol::limits::{SCHEDULE_CALL_BYTES_MAX, SCHEDULE_MESSAGE_BYTES_MAX};
use millpond_protocol::{ErrorCode, WireError};

use crate::client::Client;
use crate::error::Error;
use crate::limits::LIST_PAGES_MAX;

const MEMORY_RETRIES_MAX: usize = 100;
const MEMORY_WAIT: Duration = Duration::from_millis(100);

/// # Schedules
impl Client {
    /// Creates a schedule that publishes to `topic`. Its name must be unique among the schedules of all topics.
    ///
    /// ```no_run
    /// # async fn run(client: millpond_client::Client) -> Result<(), millpond_client::Error> {
    /// use millpond_client::{Overlap, ScheduleSettings};
    ///
    /// let settings = ScheduleSettings::new()
    ///     .cron("0 9 * * 1-5")
    ///     .time_zone("Europe/Berlin")
    ///     .overlap(Overlap::Skip)
    ///     .payload("daily report");
    /// client.create_schedule("report", "jobs", settings).await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// `Rejected` with `AlreadyExists`,
    /// `UnknownTopic`, `InvalidPolicy`, `TooLarge`, or `LimitReached` at 10,000 schedules.
    pub async fn create_schedule(
        &self,
        name: &str,
        topic: &str,
        settings: ScheduleSettings,
    ) -> Result<ScheduleDetails, Error> {
        let call = CreateSchedule { name: name.to_owned(), topic: topic.to_owned(), settings };
        self.store_schedule(&call).await.inspect(log_warnings)
    }

    /// Changes the settings that are given, and keeps the others. Only a different timing moves the next occurrence.
    ///
    /// # Errors
    /// `Rejected` with `OffsetOutOfRange` if there is no such schedule, and otherwise as for a new schedule.
    pub async fn update_schedule(
        &self,
        name: &str,
        settings: ScheduleSettings,
    ) -> Result<ScheduleDetails, Error> {
        let schedule = named(name);
        let call = UpdateSchedule { schedule, settings };
        self.store_schedule(&call).await.inspect(log_warnings)
    }

    /// Pauses a schedule. Its occurrences are dropped until it is resumed.
    ///
    /// # Errors
    /// As [`schedule`](Self::schedule).
    pub async fn pause_schedule(&self, name: &str) -> Result<ScheduleDetails, Error> {
        self.update_schedule(name, ScheduleSettings::new().paused(true)).await
    }

    /// Resumes a schedule with its first occurrence from now on.
    ///
    /// # Errors
    /// As [`schedule`](Self::schedule).
    pub async fn resume_schedule(&self, name: &str) -> Result<ScheduleDetails, Error> {
        self.update_schedule(name, ScheduleSettings::new().paused(false)).await
    }

    /// Publishes a schedule's message now, even if it is paused. The result's `last_offset` is that of the message.
    ///
    /// # Errors
    /// As [`schedule`](Self::schedule), or as a publish if the topic is full. After `Ambiguous`, the message may have
    /// been published.
    pub async fn run_schedule_now(&self, name: &str) -> Result<ScheduleDetails, Error> {
        let schedule = named(name);
        self.call(&RunSchedule { schedule }).await
    }

    /// Deletes a schedule. The messages that it has published stay.
    ///
    /// # Errors
    /// As [`schedule`](Self::schedule).
    pub async fn delete_schedule(&self, name: &str) -> Result<(), Error> {
        let schedule = named(name);
        self.call(&DeleteSchedule { schedule }).await.map(drop)
    }

    /// Returns a schedule with its message and its next five occurrences.
    ///
    /// # Errors
    /// `Rejected` with `OffsetOutOfRange` if there is no such schedule, or with `Unauthorized` if the token's scopes do
    /// not cover its topic.
    pub async fn schedule(&self, name: &str) -> Result<ScheduleDetails, Error> {
        let schedule = named(name);
        self.call(&ShowSchedule { schedule }).await
    }

    /// Returns the schedules of one topic or of all that the token may read, in name order and without their messages.
    ///
    /// # Errors
    /// `Rejected` with `UnknownTopic`.
    pub async fn schedules(&self, topic: Option<&str>) -> Result<Vec<ScheduleDetails>, Error> {
        let mut schedules: Vec<ScheduleDetails> = Vec::new();
        for _ in 0..LIST_PAGES_MAX {
            let topic = topic.map(str::to_owned);
            let after = schedules.last().map(|last| last.name.clone());
            let page = self.call(&ListSchedules { topic, after }).await?;
            schedules.extend(page.schedules);
            if !page.more {
                return Ok(schedules);
            }
        }
        Err(Error::Protocol("its list of schedules does not end".to_owned()))
    }

    /// Sends a call that carries a message. Many large ones in a row fill the broker's memory until it has written them
    /// to disk, so that refusal is waited out.
    async fn store_schedule<M: Method>(&self, call: &M) -> Result<M::Reply, Error> {
        check_size(call)?;
        for _ in 0..MEMORY_RETRIES_MAX {
            match self.call(call).await {
                Err(error) if error.code() == Some(ErrorCode::Memory) => {
                    tokio::time::sleep(MEMORY_WAIT).await
                }
                result => return result,
            }
        }
        self.call(call).await
    }
}

fn log_warnings(details: &ScheduleDetails) {
    for text in details.warnings() {
        tracing::warn!(schedule = details.name, "{text}");
    }
}

fn named(name: &str) -> ScheduleName {
    ScheduleName { name: name.to_owned(), topic: None }
}

/// Refuses a call that the broker would not even decode.
fn check_size(call: &impl Value) -> Result<(), WireError> {
    match call.encode().len() {
        ..=SCHEDULE_CALL_BYTES_MAX => Ok(()),
        bytes => Err(WireError::new(
            ErrorCode::TooLarge,
            format!(
                "the schedule has {bytes} bytes, but the limit for its message is {SCHEDULE_MESSAGE_BYTES_MAX}"
            ),
        )),
    }
}
