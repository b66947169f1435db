//! A job that has passed its checks, with its parts. It keeps the moment of `at` until a request is built from it.

use std::time::{Duration, SystemTime};

use bytes::Bytes;
use millpond_protocol::Message;
use millpond_protocol::group::{After, GroupMessage};

use super::millis;

/// A job with its parts, if it has any.
#[derive(Clone, Default)]
pub(super) struct JobTree {
    pub queue: String,
    pub message: Message,
    /// The Unix time at which it is due. It replaces the message's delay.
    pub at_ms: Option<u64>,
    /// Makes it a follow-up.
    pub after: Option<FollowUp>,
    pub join: bool,
    pub part_key: Option<Bytes>,
    /// For a job that waits for an ack, a digest of the values that its sender had read or saved. It is not sent.
    pub position: Option<String>,
}

/// The parts that a follow-up waits for, and how it waits.
#[derive(Clone)]
pub(super) struct FollowUp {
    pub parts: Vec<JobTree>,
    pub timeout_ms: u64,
    pub partial: bool,
}

impl JobTree {
    /// Returns the message of this job alone, for a request that is sent now.
    pub fn message_now(&self) -> Message {
        let mut message = self.message.clone();
        if let Some(at_ms) = self.at_ms {
            message.delay_ms = delay_until(at_ms);
        }
        message
    }

    /// Returns the job and its parts, for a request that is sent now.
    pub fn group_now(&self) -> GroupMessage {
        let mut root = GroupMessage::new(&self.queue, self.message_now());
        root.join = self.join;
        root.part_key = self.part_key.clone();
        root.after = self.after.as_ref().map(|given| {
            let mut after = After::new(given.parts.iter().map(Self::group_now).collect());
            after.timeout_ms = given.timeout_ms;
            after.partial = given.partial;
            after
        });
        root
    }

    /// Returns this job and all those below it, each follow-up before its parts.
    pub fn jobs(&self) -> Vec<&Self> {
        let parts = self.parts().iter().flat_map(Self::jobs);
        std::iter::once(self).chain(parts).collect()
    }

    /// Returns the levels of follow-ups, including its own.
    pub fn depth(&self) -> usize {
        let below = self.parts().iter().map(Self::depth).max();
        usize::from(self.after.is_some()) + below.unwrap_or(0)
    }

    /// Returns the queues that must have their subscription, because they get a follow-up or a part.
    pub fn group_queues(&self) -> impl Iterator<Item = &str> {
        let jobs = (self.after.is_some() || self.join).then(|| self.jobs());
        jobs.into_iter().flatten().map(|job| job.queue.as_str())
    }

    fn parts(&self) -> &[Self] {
        self.after.as_ref().map_or(&[], |after| &after.parts)
    }
}

/// Returns a moment as Unix milliseconds, rounded up.
pub(super) fn unix_ms(time: SystemTime) -> u64 {
    millis(since_epoch(time))
}

/// Returns the milliseconds from now until a Unix time. The past means now.
pub(super) fn delay_until(at_ms: u64) -> u64 {
    millis(Duration::from_millis(at_ms).saturating_sub(since_epoch(SystemTime::now())))
}

fn since_epoch(time: SystemTime) -> Duration {
    time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default()
}
