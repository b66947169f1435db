//! Decides how long a producer or consumer waits before it reopens a stream.
//!
//! A stream that ended with its connection is reopened as soon as there is a new connection. The supervisor already
//! backs off, and a second backoff would only use up the grace period of a consumer's session. A stream that fails on a
//! healthy connection is reopened with increasing waits. Repeated failures without progress are fatal, unless the
//! broker reports that it is only busy.

use std::time::Duration;

use crate::backoff::RetryBackoff;
use crate::connection::Link;
use crate::error::Error;
use crate::limits::STREAM_RETRIES_MAX;

/// How a stream ended.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum StreamFate {
    /// Its connection closed, or the broker announced its shutdown.
    WithConnection,
    /// It ended on a healthy connection, after making progress.
    Progressed,
    /// It made no progress, because the broker was temporarily short of a resource such as memory.
    Busy,
    /// It ended on a healthy connection without making progress.
    NoProgress,
}

impl StreamFate {
    pub fn of(link: &Link, made_progress: bool) -> Self {
        if link.is_closing() {
            Self::WithConnection
        } else if made_progress {
            Self::Progressed
        } else {
            Self::NoProgress
        }
    }

    /// Adjusts the classification for a stream that the broker ended with a retriable error.
    pub fn temporary(self) -> Self {
        match self {
            Self::NoProgress => Self::Busy,
            other => other,
        }
    }
}

/// The reopening state of one producer or consumer.
#[derive(Debug, Default)]
pub struct Reopening {
    backoff: RetryBackoff,
    /// The number of streams that ended without progress since the last reset.
    failures: u32,
}

impl Reopening {
    /// Returns the wait before the stream is reopened.
    ///
    /// # Errors
    /// `Protocol` if the broker keeps ending the stream on a healthy connection.
    pub fn after(&mut self, fate: StreamFate, random: u64) -> Result<Duration, Error> {
        match fate {
            StreamFate::WithConnection => {
                *self = Self::default();
                return Ok(Duration::ZERO);
            }
            StreamFate::Progressed => *self = Self::default(),
            StreamFate::Busy => {}
            StreamFate::NoProgress if self.failures >= STREAM_RETRIES_MAX => {
                let what = "it keeps ending the stream before any progress is made";
                return Err(Error::Protocol(what.to_owned()));
            }
            StreamFate::NoProgress => self.failures += 1,
        }
        Ok(self.backoff.next(random))
    }
}

#[cfg(test)]
mod tests {
    use super::StreamFate::{Busy, NoProgress, Progressed, WithConnection};
    use super::*;

    #[test]
    fn a_stream_that_went_down_with_its_connection_is_opened_at_once_however_often() {
        let mut reopening = Reopening::default();
        for _ in 0..100 {
            assert_eq!(reopening.after(WithConnection, u64::MAX), Ok(Duration::ZERO));
        }
    }

    #[test]
    fn a_stream_that_keeps_failing_backs_off_and_then_fails() {
        let mut reopening = Reopening::default();
        let mut last = Duration::ZERO;
        for _ in 0..STREAM_RETRIES_MAX {
            let wait = reopening.after(NoProgress, 0).unwrap();
            assert!(wait > last, "{wait:?} after {last:?}");
            last = wait;
        }
        let end = reopening.after(NoProgress, 0);
        assert!(matches!(end, Err(Error::Protocol(_))), "{end:?}");
    }

    #[test]
    fn a_temporarily_refused_stream_is_retried_forever() {
        let mut reopening = Reopening::default();
        for _ in 0..3 * STREAM_RETRIES_MAX {
            reopening.after(NoProgress.temporary(), 0).unwrap();
        }
        assert_eq!(Progressed.temporary(), Progressed);
        assert!(reopening.after(Busy, 0).unwrap() >= Duration::from_secs(1));
    }

    #[test]
    fn progress_or_a_lost_connection_resets_the_failure_count() {
        for fate in [Progressed, WithConnection] {
            let mut reopening = Reopening::default();
            for _ in 0..3 * STREAM_RETRIES_MAX {
                reopening.after(NoProgress, 0).unwrap();
                reopening.after(NoProgress, 0).unwrap();
                reopening.after(fate, 0).unwrap();
            }
        }
    }
}
