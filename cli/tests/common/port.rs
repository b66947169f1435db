//! An address that a broker finds free again when it is restarted.

use std::net::{SocketAddr, UdpSocket};
use std::ops::Range;
use std::sync::atomic::{AtomicU32, Ordering};

/// Below those that the system hands out: one of them could go to any client while the broker is down.
const PORTS: Range<u32> = 10_000..32_768;
/// Processes of tests begin so many ports apart.
const PORTS_OF_PROCESS: u32 = 257;

/// On loopback, free now, and not given out by this process before.
pub fn lasting_address() -> SocketAddr {
    static TRIED: AtomicU32 = AtomicU32::new(0);
    let first = std::process::id().wrapping_mul(PORTS_OF_PROCESS);
    let mut addresses = PORTS.map(|_| {
        let nth = first.wrapping_add(TRIED.fetch_add(1, Ordering::Relaxed));
        let port = PORTS.start + nth % (PORTS.end - PORTS.start);
        SocketAddr::from(([127, 0, 0, 1], port as u16))
    });
    let free = addresses.find(|address| UdpSocket::bind(address).is_ok());
    free.expect("a free port")
}
