//! Picks a port that will still be free when a broker restarts.

use std::net::{SocketAddr, TcpListener, UdpSocket};
use std::ops::Range;
use std::sync::atomic::{AtomicU32, Ordering};

/// Below the ephemeral range, from which any client could take the port while the broker is down.
const PORTS: Range<u32> = 10_000..32_768;
/// The distance between the first ports of two processes with consecutive IDs.
const PORTS_PER_PROCESS: u32 = 257;

/// Returns a loopback address that is free now and that this process has not returned before.
pub fn stable_address() -> SocketAddr {
    loopback(stable_ports(1))
}

/// Like [`free_ports`], but panics if there are none.
pub fn stable_ports(count: u16) -> u16 {
    free_ports(count).expect("a free port")
}

/// Returns the first of `count` consecutive ports that are free now and that this process has not returned before.
pub fn free_ports(count: u16) -> Option<u16> {
    static TRIED: AtomicU32 = AtomicU32::new(0);
    let first = std::process::id().wrapping_mul(PORTS_PER_PROCESS);
    let mut candidates = PORTS.map(|_| {
        let nth = first.wrapping_add(TRIED.fetch_add(count.into(), Ordering::Relaxed));
        (PORTS.start + nth % (PORTS.end - PORTS.start)) as u16
    });
    let is_free =
        |port| UdpSocket::bind(loopback(port)).is_ok() && TcpListener::bind(loopback(port)).is_ok();
    let fits = |&port: &u16| u32::from(port + count) <= PORTS.end;
    candidates.find(|port| fits(port) && (*port..port + count).all(is_free))
}

fn loopback(port: u16) -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 1], port))
}
