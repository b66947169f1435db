//! Estimates the share of packets that are lost on the way to another member, from QUIC's own counts.
//!
//! QUIC counts a packet as lost only once a later one is acknowledged, so a member that is slow, paused or down loses
//! none. A short break in the link loses many at once, and is ignored because it affects few samples.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

/// The minimum length of a sample.
const SAMPLE_MIN: Duration = Duration::from_millis(750);
/// The number of samples that are kept, and how many of them must have a loss.
const SAMPLES_KEPT: usize = 20;
const LOSSY_SAMPLES_MIN: usize = 6;
/// A smaller share of lost packets is not reported, on a link between members or on one from a client.
pub const LOSS_PERCENT_MIN: u8 = 10;

/// The packets of one connection since it was opened.
#[derive(Copy, Clone, Debug)]
pub struct PacketCounts {
    pub connection: usize,
    pub sent: u64,
    pub lost: u64,
}

/// The recent losses on one link.
#[derive(Clone, Debug, Default)]
pub struct PacketLoss {
    last: Option<(PacketCounts, Instant)>,
    /// The packets sent and lost in each sample.
    samples: VecDeque<(u64, u64)>,
}

impl PacketLoss {
    /// Takes a sample. A connection's first counts are left out, because its handshake may have waited for a restart.
    pub fn note(&mut self, counts: PacketCounts, now: Instant) {
        if let Some((last, at)) = self.last
            && last.connection == counts.connection
            && let Some(sent) = counts.sent.checked_sub(last.sent)
        {
            if now - at < SAMPLE_MIN {
                return;
            }
            if self.samples.len() == SAMPLES_KEPT {
                self.samples.pop_front();
            }
            let lost = counts.lost.saturating_sub(last.lost);
            self.samples.push_back((sent, lost));
        }
        self.last = Some((counts, now));
    }

    /// Returns the percentage of lost packets, if the loss is heavy and lasting.
    pub fn percent(&self) -> Option<u8> {
        // Each sample has the same weight, so that a busy second does not hide or invent a loss.
        let percent = |&(sent, lost): &(u64, u64)| (lost * 100 / sent.max(1)).min(100);
        let lossy = self.samples.iter().filter(|(_, lost)| *lost > 0).count();
        let sum: u64 = self.samples.iter().map(percent).sum();
        let mean = sum.checked_div(self.samples.len() as u64)?;
        (lossy >= LOSSY_SAMPLES_MIN && mean >= u64::from(LOSS_PERCENT_MIN)).then_some(mean as u8)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the estimate after seconds in which 10 packets are sent. A digit is the number of lost ones, and `r` is
    /// a new connection whose handshake lost 8.
    fn percent(seconds: &str) -> Option<u8> {
        let mut loss = PacketLoss::default();
        let mut now = Instant::now();
        let mut connection = 0;
        let mut sent = 0;
        let mut lost = 0;
        for second in seconds.chars() {
            match second.to_digit(10) {
                Some(digit) => (sent, lost) = (sent + 10, lost + u64::from(digit)),
                None => (connection, sent, lost) = (connection + 1, 10, 8),
            }
            now += Duration::from_secs(1);
            let counts = PacketCounts { connection, sent, lost };
            loss.note(counts, now);
        }
        loss.percent()
    }

    #[test]
    fn lasting_loss_is_reported_until_it_has_ended() {
        assert_eq!(percent("r333r333"), Some(30));
        assert_eq!(percent(&format!("r333333{}", "0".repeat(15))), None);
    }

    #[test]
    fn restarts_a_short_break_and_light_loss_are_not_reported() {
        for seconds in ["", "r0r0r0r0r0r0r0", "r0099900", &"100".repeat(10)] {
            assert_eq!(percent(seconds), None, "{seconds}");
        }
    }
}
