//! Tells from a connection's counters whether the broker still receives this client's packets.
//!
//! Arriving packets do not prove that, because a path can fail in one direction. An acknowledgement does, but a client that
//! only responds to the broker's pings gets none. So any packet counts while nothing awaits an acknowledgement.

use quinn::ConnectionStats;

/// The counters at the last sample.
#[derive(Debug, Default)]
pub struct Hearing {
    datagrams_received: u64,
    acks_received: u64,
    /// The frames that had been sent when an acknowledgement was last seen, of the kinds that need one.
    frames_acked: u64,
}

impl Hearing {
    pub fn new(stats: &ConnectionStats) -> Self {
        let mut hearing = Self::default();
        hearing.is_heard(stats);
        hearing
    }

    /// Takes a sample, and returns true if the broker has heard this client since the previous one.
    pub fn is_heard(&mut self, stats: &ConnectionStats) -> bool {
        let sent = stats.frame_tx.stream + stats.frame_tx.ping + stats.frame_tx.immediate_ack;
        if stats.frame_rx.acks != self.acks_received {
            // A frame that was sent after that acknowledgement is missed here, but its retransmission is not.
            self.acks_received = stats.frame_rx.acks;
            self.frames_acked = sent;
        }
        let before = std::mem::replace(&mut self.datagrams_received, stats.udp_rx.datagrams);
        before != self.datagrams_received && sent == self.frames_acked
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn packets_from_a_broker_that_acknowledges_nothing_do_not_count() {
        let mut hearing = Hearing::default();
        let mut sample = |datagrams, acks, sent| {
            let mut stats = ConnectionStats::default();
            stats.udp_rx.datagrams = datagrams;
            stats.frame_rx.acks = acks;
            stats.frame_tx.stream = sent;
            hearing.is_heard(&stats)
        };
        assert!(sample(1, 1, 1), "an acknowledgement");
        assert!(!sample(1, 1, 1), "silence");
        assert!(sample(2, 1, 1), "a ping while nothing is in flight");
        assert!(!sample(3, 1, 2), "a ping while a frame is in flight");
        assert!(sample(4, 2, 3));
    }
}
