//! Tells whether two messages with one coalesce key have the same content, and which is newer, from `Level::Holds` on.
//!
//! Replay depends on this file, so a change to a result needs a new [`Level`](crate::level::Level).

use millpond_protocol::MessageView;
use millpond_protocol::message::{SEND_ID_HEADER, send_id};
use serde::{Deserialize, Serialize};

use super::Topic;

/// The beginnings of the names of the headers that describe a send and not its job: its options, its ID and its trace.
const SEND_HEADERS: [&str; 7] =
    ["mp-", SEND_ID_HEADER, "traceparent", "tracestate", "baggage", "sentry-", "x-datadog-"];

#[derive(Copy, Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Version {
    /// A salted digest of the payload, the key and the job's own headers.
    digest: u64,
    /// For a purged job that has been sent again, its first offset.
    returned_from: Option<u64>,
}

impl Version {
    /// Returns whether running a waiting job makes this send's content unnecessary. `None` is a job of an earlier level.
    pub fn is_served_by(self, job: Option<Self>) -> bool {
        let is_equal = job.is_some_and(|job| job.digest == self.digest);
        Self::is_older(Some(self), job) || is_equal && !Self::is_older(job, Some(self))
    }

    /// Returns whether `one` is older than `other`, whatever their offsets are. A returned job is older than every job that
    /// the purge has not removed.
    pub fn is_older(one: Option<Self>, other: Option<Self>) -> bool {
        let rank = |it: Option<Self>| it.and_then(|it| it.returned_from).unwrap_or(u64::MAX);
        rank(one) < rank(other)
    }
}

impl Topic {
    pub fn version_of(&self, message: &MessageView<'_>) -> Version {
        let headers = message.headers().flatten().filter(|(name, _)| !describes_send(name));
        let parts = headers.flat_map(|(name, value)| [name.as_bytes(), value]);
        let digests = parts.chain([message.key(), message.payload()]);
        let digests = digests.flat_map(|part| self.claims.digest(part).to_le_bytes());
        let digest = self.claims.digest(&Vec::from_iter(digests)) as u64;
        Version { digest, returned_from: send_id::first_offset(message) }
    }

    pub fn stored_version(&self, offset: u64) -> Option<Version> {
        self.coalesced.get(offset)?.version
    }

    /// Returns whether the job at `offset` has been returned after a purge, and is older than the one at `other`.
    pub fn is_outdated_by(&self, offset: u64, other: u64) -> bool {
        Version::is_older(self.stored_version(offset), self.stored_version(other))
    }
}

fn describes_send(header: &str) -> bool {
    let start = |name: &str| header.as_bytes().get(..name.len());
    SEND_HEADERS
        .iter()
        .any(|name| start(name).is_some_and(|it| it.eq_ignore_ascii_case(name.as_bytes())))
}
