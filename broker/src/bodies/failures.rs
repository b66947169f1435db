//! Remembers the reads that the disk has failed, for the broker's finding and for a cluster member's repair.
//!
//! A disk may take seconds to give up on a bad sector. Requests for a remembered place therefore fail without touching
//! the disk, and only [`Bodies::retry_failed_reads`] tries it again. A place is forgotten once it is readable or has been
//! removed from the log. Only a failure that outlasts its retries starts a repair.

use std::ops::Range;
use std::time::Duration;

use millpond_protocol::limits::FRAME_BYTES_MAX;
use millpond_protocol::{Offset, TopicId};
use millpond_wal::storage::Storage;
use millpond_wal::{LogReader, ReadError, RecordId};
use tokio::sync::watch;
use tokio::time::sleep;

use super::retries::{RETRY_PAUSE, ReadRetries};
use super::{Bodies, BodyError, read_log};

/// The maximum number of places that are remembered. Each takes about 150 bytes. Reads of others go to the disk.
const FAILURES_MAX: usize = 1_024;
/// The pause before a place is read again whose failure is known to be lasting.
const LASTING_PAUSE: Duration = Duration::from_secs(2);

/// The places in the log that the disk cannot read, in the order in which they will be retried. Clones share them.
#[derive(Clone, Default)]
pub struct ReadFailures(watch::Sender<Vec<Failure>>);

#[derive(Clone)]
struct Failure {
    place: Place,
    cause: String,
    retries: ReadRetries,
}

#[derive(Clone, PartialEq, Eq)]
pub(super) enum Place {
    Bodies { topic: TopicId, offsets: Range<Offset> },
    Record(RecordId),
}

impl ReadFailures {
    /// Remembers and logs a failure, unless it is known.
    pub(super) fn note(&self, place: Place, cause: &str) {
        let mut retries = ReadRetries::default();
        retries.note_failure();
        let is_new = self.0.send_if_modified(|all| {
            let is_new = all.len() < FAILURES_MAX && all.iter().all(|it| it.place != place);
            all.extend(is_new.then(|| Failure { place, cause: cause.to_owned(), retries }));
            is_new
        });
        if is_new {
            tracing::error!(cause, "the disk has failed a read; check the kernel log");
        }
    }

    /// Fails as the last read of this message did, if that is remembered.
    pub fn check(&self, topic: TopicId, offset: Offset) -> Result<(), BodyError> {
        let all = self.0.borrow();
        let known = all.iter().find_map(|Failure { place, cause, .. }| match place {
            Place::Bodies { topic: of, offsets } if *of == topic && offsets.contains(&offset) => {
                let cause = cause.clone();
                Some(BodyError::Unreadable {
                    topic,
                    offsets: offsets.clone(),
                    cause,
                    is_disk_fault: true,
                })
            }
            _ => None,
        });
        known.map_or(Ok(()), Err)
    }

    /// Like [`Self::check`], for a raw record.
    pub(super) fn check_record(&self, id: RecordId) -> Result<(), BodyError> {
        let all = self.0.borrow();
        let known = all.iter().find(|it| it.place == Place::Record(id));
        known.map_or(Ok(()), |failure| Err(BodyError::Io(failure.cause.clone())))
    }

    /// Describes the failures in a sentence. Returns `None` if there are none.
    pub fn describe(&self) -> Option<String> {
        let all = self.0.borrow();
        // The order changes with each retry, and the text should not.
        let cause = all.iter().map(|it| &it.cause).min()?;
        let counts = all.iter().map(|it| match &it.place {
            Place::Bodies { offsets, .. } => offsets.end.0 - offsets.start.0,
            Place::Record(_) => 1,
        });
        let count: u64 = counts.sum();
        Some(format!("the disk returns read errors for {count} of the stored messages ({cause})"))
    }

    /// Returns whether a failure has outlasted its retries.
    pub fn has_lasting(&self) -> bool {
        self.0.borrow().iter().any(Failure::is_lasting)
    }

    /// Waits until a failure has outlasted its retries.
    pub async fn wait_for_lasting(&self) {
        // This handle is a sender, so the channel stays open.
        let _ = self.0.subscribe().wait_for(|all| all.iter().any(Failure::is_lasting)).await;
    }

    /// Waits until there is a failure, and the next retry is due.
    async fn wait_for_retry(&self) {
        let _ = self.0.subscribe().wait_for(|all| !all.is_empty()).await;
        sleep(if self.has_lasting() { LASTING_PAUSE } else { RETRY_PAUSE }).await;
    }

    fn next_to_retry(&self) -> Option<Place> {
        self.0.borrow().first().map(|failure| failure.place.clone())
    }
}

impl<S: Storage> Bodies<S> {
    /// Reads the places that have failed again, one at a time. Run it in one task.
    pub(crate) async fn retry_failed_reads(self) {
        loop {
            self.failures.wait_for_retry().await;
            while self.retry_next().await {}
        }
    }

    /// Reads the next place again, and returns whether it could be forgotten.
    async fn retry_next(&self) -> bool {
        let Some(place) = self.failures.next_to_retry() else {
            return false;
        };
        let reader = self.reader.clone();
        let has_ended = self.blocking(move || Ok(!place.fails(&reader))).await == Ok(true);
        // Others only append, so the place is still the first.
        self.failures.0.send_modify(|all| {
            if has_ended {
                all.remove(0);
                return;
            }
            all[0].retries.note_failure();
            // Until one failure is lasting, the first gets all retries. Taking turns would delay a repair by their number.
            if all.iter().any(Failure::is_lasting) {
                all.rotate_left(1);
            }
        });
        has_ended
    }
}

impl Failure {
    const fn is_lasting(&self) -> bool {
        self.retries.is_lasting()
    }
}

impl Place {
    /// Returns whether the disk still fails to read this place. Blocks.
    fn fails<S: Storage>(&self, reader: &LogReader<S>) -> bool {
        match self {
            Self::Bodies { topic, offsets } => {
                let read = read_log(reader, *topic, offsets.start, 1, FRAME_BYTES_MAX);
                matches!(read, Err(BodyError::Unreadable { .. }))
            }
            Self::Record(id) => matches!(reader.record(*id), Err(ReadError::Io { .. })),
        }
    }
}

#[cfg(test)]
mod tests {
    use millpond_wal::sim::{self, Fault, SimStorage};
    use rustix::io::Errno;
    use tokio::time::timeout;

    use super::*;
    use crate::bodies::block::tests::{TOPIC, log, log_on};

    /// Reads `places` batches, all of which the disk fails once `fail` has run, and starts the retries.
    async fn failed_reads(places: u64, fail: impl FnOnce(&SimStorage)) -> ReadFailures {
        let storage = SimStorage::new(1);
        let log = log_on(&storage, (0..places).map(|_| (TOPIC, 1)));
        let bodies = Bodies::new(log.reader(), 0, 1);
        fail(&storage);
        for offset in 0..places {
            bodies.read(TOPIC, Offset(offset), 1, 1 << 20).await.unwrap_err();
        }
        assert_eq!(bodies.failures.0.borrow().len() as u64, places);
        let failures = bodies.failures.clone();
        tokio::spawn(async move {
            let _log = log;
            bodies.retry_failed_reads().await;
        });
        failures
    }

    #[tokio::test(start_paused = true)]
    async fn a_brief_run_of_read_errors_is_forgotten_and_starts_no_repair() {
        let fail = |storage: &SimStorage| {
            for _ in 0..6 {
                storage.plan(sim::Failure { call: None, skip: 0, fault: Fault::Io });
            }
        };
        let failures = failed_reads(1, fail).await;
        assert!(timeout(Duration::from_secs(60), failures.wait_for_lasting()).await.is_err());
        assert_eq!(failures.describe(), None);
    }

    #[tokio::test(start_paused = true)]
    async fn a_lasting_error_starts_a_repair_within_seconds_however_many_places_fail() {
        let fail = |storage: &SimStorage| {
            for file in storage.list().unwrap() {
                storage.fail_reads(&file, 0..u64::MAX).unwrap();
            }
        };
        let failures = failed_reads(50, fail).await;
        timeout(Duration::from_secs(6), failures.wait_for_lasting()).await.unwrap();
    }

    #[tokio::test]
    async fn a_lack_of_descriptors_is_no_failure_of_the_disk() {
        let log = log(std::iter::once((TOPIC, 1)));
        let bodies = Bodies::new(log.reader(), 0, 1);
        for (errno, is_remembered) in [(Errno::MFILE, false), (Errno::IO, true)] {
            let error = ReadError::Io { file: "seg".to_owned(), source: errno.into() };
            let error = BodyError::of(&error, TOPIC, Offset(0)..Offset(1));
            let read = bodies.blocking(move || Err::<(), _>(error)).await;
            assert!(matches!(read, Err(BodyError::Unreadable { .. })));
            assert_eq!(bodies.failures.describe().is_some(), is_remembered);
        }
    }
}
