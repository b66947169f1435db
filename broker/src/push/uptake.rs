//! Tracks how readily one subscription's endpoint takes requests, which decides the leases, connections and memory that it
//! may hold.
//!
//! ```text
//! ahead <= the successes of one recent window, and AHEAD_MAX
//! ```

use std::time::Duration;

use tokio::time::Instant;

/// Takes run ahead of the free slots by the messages that the endpoint accepts in this time. It has to cover a sync.
const WINDOW: Duration = Duration::from_millis(25);
const AHEAD_MAX: usize = 256;
/// How long takes stop after an endpoint has stopped reading a body, unless a request succeeds.
const STALL_HOLD: Duration = Duration::from_secs(10);
/// An endpoint is prompt for this long after a request that succeeded within this time.
const PROMPT: Duration = Duration::from_secs(1);

/// Whether an endpoint has recently shown that it returns its connections soon.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(super) enum Speed {
    Prompt,
    Unknown,
}

pub(super) struct Uptake {
    stalled: usize,
    stalled_until: Instant,
    prompt_until: Instant,
    window_start: Instant,
    /// The successes in the current window, and in the one just before it.
    successes: [usize; 2],
}

impl Uptake {
    pub fn new(now: Instant) -> Self {
        Self {
            stalled: 0,
            stalled_until: now,
            prompt_until: now,
            window_start: now,
            successes: [0; 2],
        }
    }

    pub fn succeeded(&mut self, took: Duration, now: Instant) {
        self.stalled_until = now;
        if took < PROMPT {
            self.prompt_until = now + PROMPT;
        }
        if now >= self.window_start + WINDOW {
            self.successes = [0, self.recent_successes(now)];
            self.window_start = now;
        }
        self.successes[0] += 1;
    }

    /// Notes how many bodies the endpoint has stopped reading. More of them would only compete for memory.
    pub fn set_stalled(&mut self, count: usize, now: Instant) {
        if count > self.stalled {
            self.stalled_until = now + STALL_HOLD;
        } else if count == 0 {
            self.stalled_until = now;
        }
        self.stalled = count;
    }

    /// Returns the number of messages that may be leased beyond the limit.
    pub fn ahead(&self, now: Instant) -> usize {
        self.recent_successes(now).min(AHEAD_MAX)
    }

    pub fn is_stalled(&self, now: Instant) -> bool {
        now < self.stalled_until
    }

    pub fn speed(&self, now: Instant) -> Speed {
        if now < self.prompt_until { Speed::Prompt } else { Speed::Unknown }
    }

    fn recent_successes(&self, now: Instant) -> usize {
        let [current, previous] = self.successes;
        match now.duration_since(self.window_start) {
            age if age < WINDOW => current.max(previous),
            age if age < 2 * WINDOW => current,
            _ => 0,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FAST: Duration = Duration::from_millis(1);

    #[test]
    fn takes_run_ahead_only_while_successes_keep_coming() {
        let now = Instant::now();
        let mut uptake = Uptake::new(now);
        assert_eq!(uptake.ahead(now), 0);
        (0..10).for_each(|_| uptake.succeeded(FAST, now));
        uptake.succeeded(FAST, now + WINDOW);
        let ahead = [1, 2, 3].map(|windows| uptake.ahead(now + windows * WINDOW));
        assert_eq!(ahead, [10, 1, 0]);
        (0..1_000).for_each(|_| uptake.succeeded(FAST, now + WINDOW));
        assert_eq!(uptake.ahead(now + WINDOW), AHEAD_MAX);
    }

    #[test]
    fn a_stalled_body_stops_takes_until_a_success_its_end_or_the_time_limit() {
        let now = Instant::now();
        let mut uptake = Uptake::new(now);
        uptake.set_stalled(1, now);
        assert!(uptake.is_stalled(now) && !uptake.is_stalled(now + STALL_HOLD));
        uptake.succeeded(FAST, now);
        assert!(!uptake.is_stalled(now));
        uptake.set_stalled(2, now);
        uptake.set_stalled(1, now);
        assert!(uptake.is_stalled(now));
        uptake.set_stalled(0, now);
        assert!(!uptake.is_stalled(now));
    }

    #[test]
    fn only_a_recent_and_fast_success_makes_an_endpoint_prompt() {
        let now = Instant::now();
        let mut uptake = Uptake::new(now);
        uptake.succeeded(PROMPT, now);
        assert_eq!(uptake.speed(now), Speed::Unknown);
        uptake.succeeded(FAST, now);
        assert_eq!(uptake.speed(now), Speed::Prompt);
        assert_eq!(uptake.speed(now + PROMPT), Speed::Unknown);
    }
}
