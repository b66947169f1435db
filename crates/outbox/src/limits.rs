//! The relay's limits and timeouts.

use std::time::Duration;

/// The maximum number of rows in a round.
pub const ROUND_ROWS_MAX: usize = 1_000;
/// A round takes no further row once it has this many bytes of payloads and headers.
pub const ROUND_BYTES_TARGET: usize = 32 << 20;
/// How long a round sends and waits for acks. Later acks are recorded by a later round.
pub const PUBLISH_TIME_MAX: Duration = Duration::from_secs(5);
/// A topic goes on after a row that the broker has refused only this early in its round.
pub const RESUME_TIME_MAX: Duration = Duration::from_millis(250);
/// A topic sends no further row while this much is in flight.
pub const TOPIC_IN_FLIGHT_BYTES_TARGET: usize = 1 << 20;
/// No rows are fetched while the messages that earlier rounds left in flight take this much memory.
pub const IN_FLIGHT_BYTES_MAX: usize = 96 << 20;
/// The memory that a message in flight takes, beside its encoding.
pub const IN_FLIGHT_OVERHEAD_BYTES: usize = 256;
/// The JSON text of a row's headers is cut here. The 64 KiB that the libraries allow fit, even if every byte is escaped.
pub const HEADERS_CHARS_MAX: usize = 512 << 10;
/// The maximum length of the text in the column `error`.
pub const ERROR_CHARS_MAX: usize = 1_000;

/// The maximum number of idle producers that stay open.
pub const IDLE_PRODUCERS_MAX: usize = 1_024;
/// The maximum number of waiting topics that rounds skip. Beyond that, the rows of other topics may never be reached.
pub const WAITING_TOPICS_MAX: usize = 10_000;
/// The maximum number of busy topics that a sweep passes over.
pub const SWEEP_SKIPS_MAX: usize = 1_000;
/// The maximum number of a topic's keys that a sweep passes over. A key is busy if it has one in this many of its rows.
pub const SWEEP_KEYS_MAX: usize = 16;
/// The pause between two sweeps, as a multiple of the time that the fetches of the first took.
pub const SWEEP_PAUSE_FACTOR: u32 = 4;
/// How often a round checks whether the broker is holding back a topic's messages.
pub const PRESSURE_CHECK_INTERVAL: Duration = Duration::from_millis(50);
/// How long the broker must hold back a topic's messages before the topic is reported as waiting.
pub const PRESSURE_REPORT_AFTER: Duration = Duration::from_secs(1);
/// How long a relay that runs once waits for a message's ack, a full topic or a lost broker.
pub const ONCE_TIMEOUT: Duration = Duration::from_secs(10);

/// The timeout of a connection to one address, unless the URL has `connect_timeout`.
pub const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// The idle time before TCP keepalives start, unless the URL has `keepalives_idle`.
pub const KEEPALIVE_IDLE: Duration = Duration::from_secs(60);
/// The database cancels a statement of the relay after this time.
pub const STATEMENT_TIMEOUT: Duration = Duration::from_secs(25);
/// The relay and the database each end the connection if the other is silent for this long in a transaction.
pub const SILENCE_TIMEOUT: Duration = Duration::from_secs(30);
/// How long the database must refuse a password that cannot be read again before the relay exits.
pub const LOGIN_PATIENCE: Duration = Duration::from_secs(10);
/// The maximum size of a file with a URL or with passwords.
pub const FILE_BYTES_MAX: u64 = 1 << 20;
/// How often the backlog is counted for the metrics.
pub const BACKLOG_INTERVAL: Duration = Duration::from_secs(5);

const _: () = assert!(PUBLISH_TIME_MAX.as_secs() < SILENCE_TIMEOUT.as_secs());
const _: () = assert!(STATEMENT_TIMEOUT.as_secs() < SILENCE_TIMEOUT.as_secs());

/// Returns the wait before the next connection, after `failures` earlier waits in a row.
#[must_use]
pub fn reconnect_wait(failures: u32) -> Duration {
    let wait = Duration::from_millis(100).saturating_mul(2_u32.saturating_pow(failures));
    wait.min(Duration::from_secs(5))
}

/// Returns the wait before a topic is tried again, when it has accepted no row for `stalled`.
pub fn topic_wait(stalled: Duration) -> Duration {
    (stalled / 4).clamp(Duration::from_millis(100), Duration::from_secs(30))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wait_grows_up_to_its_limit() {
        let waits_ms = [0, 8, u64::MAX].map(|s| topic_wait(Duration::from_secs(s)).as_millis());
        assert_eq!(waits_ms, [100, 2_000, 30_000]);
        assert_eq!(reconnect_wait(u32::MAX), Duration::from_secs(5));
    }
}
