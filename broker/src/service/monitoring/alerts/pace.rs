//! Decides when the next post may go. News that must wait joins a later post.

use std::time::Duration;

use tokio::time::Instant;

/// Slack accepts one post a second.
const GAP_MIN: Duration = Duration::from_secs(1);
/// This many posts may follow each other after `alerts.delay_ms`. One more is earned in every [`EARNED_AFTER`] delays.
const BURST: u32 = 10;
const EARNED_AFTER: u32 = 10;
/// The wait after a failure doubles up to this.
const BACKOFF_MAX: Duration = Duration::from_secs(60);
/// The longest wait that a receiver can ask for.
const RETRY_AFTER_MAX: Duration = Duration::from_secs(15 * 60);

pub(super) struct Pace {
    delay: Duration,
    next_at: Instant,
    /// When the whole burst has been earned again.
    rested_at: Instant,
    backoff: Duration,
}

impl Pace {
    pub fn new(delay: Duration, now: Instant) -> Self {
        Self { delay, next_at: now, rested_at: now, backoff: GAP_MIN }
    }

    pub fn succeeded(&mut self, now: Instant) {
        let cost = self.delay * EARNED_AFTER;
        self.rested_at = self.rested_at.max(now) + cost;
        let until_earned = (self.rested_at - now).saturating_sub(cost * (BURST - 1));
        self.next_at = now + until_earned.max(self.delay).max(GAP_MIN);
        self.backoff = GAP_MIN;
    }

    pub fn failed(&mut self, now: Instant, retry_after: Duration) {
        self.next_at = now + self.backoff.max(retry_after.min(RETRY_AFTER_MAX));
        self.backoff = (self.backoff * 2).min(BACKOFF_MAX);
    }

    pub fn allows(&self, now: Instant) -> bool {
        now >= self.next_at
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the seconds of two hours at which a sender that always has news makes an attempt.
    fn attempts(end: impl Fn(&mut Pace, Instant)) -> Vec<u64> {
        let start = Instant::now();
        let mut pace = Pace::new(Duration::from_secs(30), start);
        let attempt = |second: &u64| {
            let now = start + Duration::from_secs(*second);
            pace.allows(now).then(|| end(&mut pace, now)).is_some()
        };
        (0..7_200).filter(attempt).collect()
    }

    #[test]
    fn after_a_burst_a_post_goes_every_five_minutes() {
        let seconds = attempts(Pace::succeeded);
        assert_eq!(seconds[..3], [0, 30, 60]);
        assert_eq!(seconds[9..13], [270, 300, 600, 900]);
        assert_eq!(seconds.iter().filter(|&&at| at >= 3_600).count(), 12);
    }

    #[test]
    fn a_failed_post_waits_up_to_a_minute_or_as_long_as_the_receiver_asks() {
        let asking = |s| attempts(|pace, now| pace.failed(now, Duration::from_secs(s)));
        assert_eq!(asking(0)[..9], [0, 1, 3, 7, 15, 31, 63, 123, 183]);
        assert_eq!(asking(100)[..3], [0, 100, 200]);
        assert_eq!(asking(86_400)[..2], [0, 900]);
    }
}
