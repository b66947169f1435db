//! A name server on a loopback address, which resolves every name to 127.0.0.1 and can fall silent.

use std::net::{Ipv4Addr, UdpSocket};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

const HEADER_BYTES: usize = 12;
/// The type and class of a question for an IPv4 address.
const IPV4: [u8; 4] = [0, 1, 0, 1];
/// How soon the thread notices that its server was dropped.
const POLL: Duration = Duration::from_millis(200);

pub struct NameServer {
    pub ip: Ipv4Addr,
    state: Arc<State>,
}

#[derive(Default)]
struct State {
    is_silent: AtomicBool,
    ignored: AtomicU64,
}

impl NameServer {
    /// Takes the first free address. The port is always 53, because `resolv.conf` cannot name another.
    pub fn start() -> Self {
        let mut ips = (1..=u8::MAX).map(|last| Ipv4Addr::new(127, 53, 53, last));
        let bound = ips.find_map(|ip| Some((ip, UdpSocket::bind((ip, 53)).ok()?)));
        let (ip, socket) = bound.expect("a loopback address whose port 53 is free");
        socket.set_read_timeout(Some(POLL)).expect("a timeout");
        let state = Arc::new(State::default());
        let shared = state.clone();
        std::thread::spawn(move || {
            let mut query = [0; 512];
            while Arc::strong_count(&shared) > 1 {
                let Ok((length, sender)) = socket.recv_from(&mut query) else {
                    continue;
                };
                if shared.is_silent.load(Ordering::Relaxed) {
                    shared.ignored.fetch_add(1, Ordering::Relaxed);
                } else if let Some(response) = respond(&query[..length]) {
                    let _ = socket.send_to(&response, sender);
                }
            }
        });
        Self { ip, state }
    }

    pub fn fall_silent(&self) {
        self.state.ignored.store(0, Ordering::Relaxed);
        self.state.is_silent.store(true, Ordering::Relaxed);
    }

    pub fn recover(&self) {
        self.state.is_silent.store(false, Ordering::Relaxed);
    }

    /// Returns the number of queries since it last fell silent that it has not answered.
    pub fn ignored(&self) -> u64 {
        self.state.ignored.load(Ordering::Relaxed)
    }
}

/// Builds the response to a query with one question (RFC 1035, section 4.1).
fn respond(query: &[u8]) -> Option<Vec<u8>> {
    let name = query.get(HEADER_BYTES..)?;
    let name_end = HEADER_BYTES + name.iter().position(|&byte| byte == 0)? + 1;
    let mut response = query.get(..name_end + IPV4.len())?.to_vec();
    let has_answer = response.ends_with(&IPV4);
    // The flags of a recursive response without an error, and the number of records in each section.
    let header: [u16; 5] = [0x8180, 1, has_answer.into(), 0, 0];
    response[2..HEADER_BYTES].copy_from_slice(&header.map(u16::to_be_bytes).concat());
    if has_answer {
        // A pointer to the question's name, its type and class, the time to live, and the address with its length.
        response.extend([0xc0, HEADER_BYTES as u8]);
        response.extend(IPV4);
        response.extend(1u32.to_be_bytes());
        response.extend(4u16.to_be_bytes());
        response.extend(Ipv4Addr::LOCALHOST.octets());
    }
    Some(response)
}
