//! Measures the packet loss between this machine and a broker, in both directions together.
//!
//! A probe is a QUIC packet of a reserved version. Every broker responds to it with a Version Negotiation packet, which
//! repeats the probe's number (RFC 9000, section 6). Nothing is retransmitted, and it needs neither a token nor a leader.
//!
//! A probe counts as lost only if a later one got a response, so a slow or stopped broker shows no loss.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use millpond_broker::internal::LOSS_PERCENT_MIN;
use tokio::net::{UdpSocket, lookup_host};
use tokio::time::{sleep, timeout};

/// The number of probes in a round.
const PROBES: usize = 100;
/// The number of probes sent beyond the last one with a response. They must not overflow a busy broker's socket buffer.
const WINDOW: usize = 16;
/// A round ends after this long without a response. Once all probes are sent, only a few can still arrive.
const SILENCE_MAX: Duration = Duration::from_millis(500);
/// A round that ends with fewer probes decided says nothing.
const DECIDED_MIN: usize = 30;
/// The loss must show in this many rounds in a row, so that one burst of traffic is not reported.
const ROUNDS: usize = 3;
const ROUND_PAUSE: Duration = Duration::from_millis(300);
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);

/// A server ignores a smaller first packet.
const PROBE_BYTES: usize = 1_200;
/// A long header, a reserved version, a destination ID of 8 bytes, and the length of the source ID, which is the number.
const PROBE_START: &[u8] = b"\xc0\x1a\x2a\x3a\x4a\x08millpond\x08";
/// The bytes of a response between its first one and the number: version 0 and the length of the destination ID.
const RESPONSE_START: &[u8] = b"\0\0\0\0\x08";

/// Returns the percentage of round trips to `address` that fail, if the loss is heavy and lasting.
pub async fn measure(address: &str) -> Option<usize> {
    let found = timeout(LOOKUP_TIMEOUT, lookup_host(address)).await;
    for at in found.ok()?.ok()? {
        if let Ok(Some(first)) = round(at).await {
            return confirm(at, first).await;
        }
    }
    None
}

/// Repeats a round that showed loss, and returns the mean.
async fn confirm(at: SocketAddr, first: usize) -> Option<usize> {
    let is_heavy = |percent: &usize| *percent >= usize::from(LOSS_PERCENT_MIN);
    let mut sum = Some(first).filter(is_heavy)?;
    for _ in 1..ROUNDS {
        sleep(ROUND_PAUSE).await;
        sum += round(at).await.ok()?.filter(is_heavy)?;
    }
    Some(sum / ROUNDS)
}

/// Returns the percentage of lost probes, or `None` if too few got a response to tell.
async fn round(at: SocketAddr) -> io::Result<Option<usize>> {
    let socket = match at {
        SocketAddr::V4(_) => UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).await?,
        SocketAddr::V6(_) => UdpSocket::bind((Ipv6Addr::UNSPECIFIED, 0)).await?,
    };
    socket.connect(at).await?;
    let mut has_returned = [false; PROBES];
    let mut response = [0; 128];
    let mut sent = 0;
    let mut decided = 0;
    // Duplicates and foreign packets must not keep the round going.
    for _ in 0..2 * PROBES {
        while sent < PROBES.min(decided + WINDOW) {
            let mut probe = [PROBE_START, &(sent as u64).to_be_bytes()].concat();
            probe.resize(PROBE_BYTES, 0);
            socket.send(&probe).await?;
            sent += 1;
        }
        let Ok(length) = timeout(SILENCE_MAX, socket.recv(&mut response)).await else {
            break;
        };
        if let Some(number) = number(&response[..length?]).filter(|number| *number < sent) {
            has_returned[number] = true;
            decided = decided.max(number + 1);
        }
        if !has_returned.contains(&false) {
            break;
        }
    }
    let lost = has_returned[..decided].iter().filter(|it| !**it).count();
    Ok((decided >= DECIDED_MIN).then(|| lost * 100 / decided))
}

fn number(response: &[u8]) -> Option<usize> {
    let id = response.get(1..)?.strip_prefix(RESPONSE_START)?;
    u64::from_be_bytes(*id.first_chunk()?).try_into().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Measures a server that responds to the probes for which `responds` holds. It stalls at probe 50.
    async fn against(responds: fn(usize) -> bool, stall: Duration) -> Option<usize> {
        let server = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let address = server.local_addr().unwrap().to_string();
        let serving = async {
            let mut probe = [0; PROBE_BYTES];
            for count in 0..100_000 {
                let (_, from) = server.recv_from(&mut probe).await.unwrap();
                if count == 50 {
                    sleep(stall).await;
                }
                if responds(count) {
                    let response = [b"\x80", RESPONSE_START, &probe[PROBE_START.len()..][..8]];
                    server.send_to(&response.concat(), from).await.unwrap();
                }
            }
        };
        tokio::select! {
            measured = measure(&address) => measured,
            () = serving => unreachable!("the server never ends"),
        }
    }

    #[tokio::test]
    async fn lasting_loss_is_reported_but_not_a_burst_a_stall_or_silence() {
        let measured = tokio::join!(
            against(|count| count % 10 >= 3, Duration::ZERO),
            against(|count| count % 10 >= 3 || count >= PROBES, Duration::ZERO),
            against(|_| true, 2 * SILENCE_MAX),
            against(|_| false, Duration::ZERO),
        );
        assert_eq!(measured, (Some(30), None, None, None));
    }
}
