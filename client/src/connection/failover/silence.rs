//! Notices a leader that has gone silent, long before the connection's idle timeout.
//!
//! A live peer acknowledges every packet within a round trip, however busy its queue is. So silence counts only while
//! a packet awaits its acknowledgement, and an idle connection is tested by its keep-alive pings. Silence alone never
//! ends a connection: it only starts a search, which ends when the leader is heard again.

use std::time::Duration;

use quinn::{Connection, ConnectionStats};
use tokio::time::sleep;

use super::roster::Roster;
use super::search::{Search, has_peers};
use crate::connection::control::ControlStream;
use crate::connection::{Dialer, Link};
use crate::limits::{SILENCE_MIN, SILENCE_ROUND_TRIPS, SILENCE_SAMPLE};
use crate::log;

/// Returns a connection to a newer leader, once the one on `link` is silent and has been replaced. Sets no timer unless
/// the cluster has other members.
pub async fn successor(dialer: &Dialer, roster: &mut Roster, link: &Link) -> (Link, ControlStream) {
    let mut members = link.members.clone();
    let mut silence = Silence::default();
    loop {
        if members.wait_for(has_peers).await.is_err() {
            // The control stream has ended, and the connection ends with it.
            std::future::pending::<()>().await;
        }
        if !silence.sample(&link.connection).await {
            continue;
        }
        let leader = link.address.clone();
        log::defer(
            move || tracing::debug!(%leader, "the leader is silent; dialling the other members"),
        );
        let mut search = Search::replace(dialer, roster, link);
        let found = async {
            loop {
                if let Some(established) = search.step().await {
                    return established;
                }
            }
        };
        tokio::select! {
            established = found => return established,
            () = async { while silence.sample(&link.connection).await {} } => {}
        }
    }
}

/// Measures for how long packets have awaited an acknowledgement while nothing arrived.
#[derive(Debug, Default)]
struct Silence {
    /// The counters when a datagram was last seen to arrive.
    heard: Counters,
    /// Counted in samples and not by the clock, so that a stall of this process is not taken for the leader's silence.
    length: Option<Duration>,
}

#[derive(Clone, Copy, Debug, Default)]
struct Counters {
    datagrams_received: u64,
    /// Frames that the peer must acknowledge. Any other such frame is followed by a probe that counts, if its
    /// acknowledgement is missing.
    frames_sent: u64,
}

impl Silence {
    /// Waits for the next sample, and returns whether the peer counts as silent.
    async fn sample(&mut self, connection: &Connection) -> bool {
        sleep(SILENCE_SAMPLE).await;
        let stats = connection.stats();
        self.record(Counters::of(&stats), stats.path.rtt)
    }

    fn record(&mut self, now: Counters, round_trip: Duration) -> bool {
        if now.datagrams_received != self.heard.datagrams_received {
            // A packet that was sent after that datagram is missed here, but its retransmission is not.
            self.heard = now;
            self.length = None;
        } else if now.frames_sent != self.heard.frames_sent {
            self.length =
                Some(self.length.map_or(Duration::ZERO, |length| length + SILENCE_SAMPLE));
        }
        self.length >= Some(SILENCE_MIN.max(SILENCE_ROUND_TRIPS * round_trip))
    }
}

impl Counters {
    fn of(stats: &ConnectionStats) -> Self {
        let sent = &stats.frame_tx;
        Self {
            datagrams_received: stats.udp_rx.datagrams,
            frames_sent: sent.stream + sent.ping + sent.immediate_ack,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FAST: Duration = Duration::from_millis(1);

    /// Records samples of (datagrams received, frames sent), and returns the index of the first silent one.
    fn first_silent(samples: &[(u64, u64)], round_trip: Duration) -> Option<usize> {
        let mut silence = Silence::default();
        samples.iter().position(|&(datagrams_received, frames_sent)| {
            let now = Counters { datagrams_received, frames_sent };
            silence.record(now, round_trip)
        })
    }

    #[test]
    fn an_idle_connection_is_not_silent() {
        assert_eq!(first_silent(&[(5, 5); 100], FAST), None);
    }

    #[test]
    fn an_unacknowledged_packet_means_silence_after_300_ms_and_four_round_trips() {
        let mut samples = vec![(5, 5)];
        samples.extend([(5, 6); 20]);
        assert_eq!(first_silent(&samples, FAST), Some(1 + 3));
        assert_eq!(first_silent(&samples, Duration::from_millis(250)), Some(1 + 10));
    }

    #[test]
    fn any_datagram_restarts_the_count() {
        let samples: Vec<_> = (0..100).map(|sample| (1 + sample / 4, sample)).collect();
        assert_eq!(first_silent(&samples, FAST), None);
    }
}
