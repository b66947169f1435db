//! Asks Linux which user owns the other end of a loopback connection.
//!
//! One `sock_diag` request finds the socket in the kernel's hash table, as a packet to it would. Where that interface is
//! missing, as in some sandboxes and emulators, the tables in `/proc/net` are read instead, which takes time for every
//! socket of the machine. Both see only the broker's own network namespace.
//!
//! ```text
//! request    0 header [16] | 16 family, protocol | 20 states | 24 ports | 28 addresses [32] | 60 interface | 64 cookie
//! response   0 header [16] | 16 family, state    | 20 socket ID [48] | 68 timer, queues [12] | 80 user | 84 inode
//! ```

use std::io::{self, Read, Write};
use std::net::{IpAddr, SocketAddr};

use socket2::{Domain, Protocol, Socket, Type};

use super::platform::read_proc;

/// Whether this system can name a socket's owner.
pub(crate) const IS_SUPPORTED: bool = cfg!(all(target_os = "linux", not(feature = "portable")));

/// An open socket.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(crate) struct Owner {
    /// The ID of the user who created it.
    pub user: u32,
    /// Distinguishes it from an earlier socket with the same address.
    inode: u32,
}

/// The two ends of a connection.
#[derive(Copy, Clone, Debug)]
pub(crate) struct Ends {
    pub client: SocketAddr,
    pub broker: SocketAddr,
}

#[derive(Copy, Clone, PartialEq, Eq)]
enum Transport {
    Tcp = 6,
    Udp = 17,
}

/// Returns the owner of the socket that has connected to `stream`, or `None` if it is closed or cannot be seen.
pub(crate) fn of_tcp(stream: &tokio::net::TcpStream) -> Option<Owner> {
    let ends = Ends { client: stream.peer_addr().ok()?, broker: stream.local_addr().ok()? };
    let owner = find(Transport::Tcp, ends)?;
    // After a reset, the addresses may have passed to another user's connection. `peer_addr` then fails.
    stream.peer_addr().is_ok().then_some(owner)
}

/// Returns the owner of the socket that now receives the broker's datagrams to a client.
pub(crate) fn of_udp(ends: Ends) -> Option<Owner> {
    find(Transport::Udp, ends)
}

fn find(transport: Transport, ends: Ends) -> Option<Owner> {
    let ends = Ends { client: canonical(ends.client), broker: canonical(ends.broker) };
    ask_kernel(transport, ends).unwrap_or_else(|_| search_tables(transport, ends))
}

/// Fails if there is no such socket, because the kernel reports a missing module in the same way.
fn ask_kernel(transport: Transport, ends: Ends) -> io::Result<Option<Owner>> {
    let protocol = Protocol::from(NETLINK_SOCK_DIAG);
    let mut socket = Socket::new(Domain::from(AF_NETLINK), Type::DGRAM, Some(protocol))?;
    // The kernel queues its response before the write returns.
    socket.set_nonblocking(true)?;
    socket.write_all(&request(transport, ends))?;
    let mut response = [0_u8; 88];
    let length = socket.read(&mut response)?;
    if length < response.len() || response[4..6] != SOCK_DIAG_BY_FAMILY.to_ne_bytes() {
        return Err(io::ErrorKind::NotFound.into());
    }
    let word = |at: usize| u32::from_ne_bytes(std::array::from_fn(|nth| response[at + nth]));
    let owner = Owner { user: word(80), inode: word(84) };
    Ok(is_open(transport, response[17], owner).then_some(owner))
}

fn request(transport: Transport, ends: Ends) -> Vec<u8> {
    // For TCP the source is the socket's own address. For UDP it is that of a datagram to the socket.
    let (source, destination) = match transport {
        Transport::Tcp => (ends.client, ends.broker),
        Transport::Udp => (ends.broker, ends.client),
    };
    let family = if ends.client.is_ipv4() { AF_INET } else { AF_INET6 };
    let mut bytes: Vec<u8> = Vec::new();
    bytes.extend(REQUEST_BYTES.to_ne_bytes());
    bytes.extend(SOCK_DIAG_BY_FAMILY.to_ne_bytes());
    bytes.extend(NLM_F_REQUEST.to_ne_bytes());
    bytes.extend([0; 8]);
    bytes.extend([family, transport as u8, 0, 0]);
    bytes.extend(ALL_STATES);
    bytes.extend(source.port().to_be_bytes());
    bytes.extend(destination.port().to_be_bytes());
    for address in [source, destination] {
        match address.ip() {
            IpAddr::V4(ip) => bytes.extend(ip.octets().into_iter().chain([0; 12])),
            IpAddr::V6(ip) => bytes.extend(ip.octets()),
        }
    }
    bytes.extend(LOOPBACK_INTERFACE.to_ne_bytes());
    bytes.extend(NO_COOKIE);
    bytes
}

/// Returns `None` if several users have a socket that fits.
fn search_tables(transport: Transport, ends: Ends) -> Option<Owner> {
    let tables = match transport {
        Transport::Tcp => ["net/tcp", "net/tcp6"].map(read_proc),
        Transport::Udp => ["net/udp", "net/udp6"].map(read_proc),
    };
    let rows = tables.iter().flat_map(|table| table.lines());
    let mut found = rows.filter_map(|row| match_row(transport, ends, row));
    let first = found.next()?;
    found.all(|other| other.user == first.user).then_some(first)
}

fn match_row(transport: Transport, ends: Ends, row: &str) -> Option<Owner> {
    let fields: Vec<&str> = row.split_ascii_whitespace().collect();
    let [_, own, remote, state, _, _, _, user, _, inode, ..] = fields[..] else {
        return None;
    };
    let own = parse_address(own).filter(|own| own.port() == ends.client.port())?;
    let remote = parse_address(remote)?;
    let fits = (own == ends.client || transport == Transport::Udp && own.ip().is_unspecified())
        && (remote == ends.broker || transport == Transport::Udp && remote.port() == 0);
    let owner = Owner { user: user.parse().ok()?, inode: inode.parse().ok()? };
    (fits && is_open(transport, u8::from_str_radix(state, 16).ok()?, owner)).then_some(owner)
}

/// Parses `0100007F:1CE8`. The address is written as words of 32 bits, in the processor's byte order.
fn parse_address(text: &str) -> Option<SocketAddr> {
    let (words, port) = text.split_once(':')?;
    let mut bytes: Vec<u8> = Vec::new();
    for at in (0..words.len()).step_by(8) {
        bytes.extend(u32::from_str_radix(words.get(at..at + 8)?, 16).ok()?.to_ne_bytes());
    }
    let ip = match <[u8; 4]>::try_from(bytes.as_slice()) {
        Ok(octets) => IpAddr::from(octets),
        Err(_) => IpAddr::from(<[u8; 16]>::try_from(bytes.as_slice()).ok()?),
    };
    Some(SocketAddr::new(ip.to_canonical(), u16::from_str_radix(port, 16).ok()?))
}

/// A closed socket has no inode, and the kernel may report root as its owner. For a TCP connection that has vanished, it
/// reports any listener on the same port.
fn is_open(transport: Transport, state: u8, owner: Owner) -> bool {
    owner.inode != 0 && (transport == Transport::Udp || TCP_STATES_OF_A_CLIENT.contains(&state))
}

fn canonical(address: SocketAddr) -> SocketAddr {
    SocketAddr::new(address.ip().to_canonical(), address.port())
}

const AF_INET: u8 = 2;
const AF_INET6: u8 = 10;
const AF_NETLINK: i32 = 16;
const NETLINK_SOCK_DIAG: i32 = 4;
const SOCK_DIAG_BY_FAMILY: u16 = 20;
const NLM_F_REQUEST: u16 = 1;
const REQUEST_BYTES: u32 = 72;
const ALL_STATES: [u8; 4] = [0xff; 4];
const NO_COOKIE: [u8; 8] = [0xff; 8];
/// Loopback has this index in every network namespace.
const LOOPBACK_INTERFACE: u32 = 1;
/// `ESTABLISHED`, and `FIN_WAIT1` and `FIN_WAIT2` for a client that has ended its output.
const TCP_STATES_OF_A_CLIENT: [u8; 3] = [1, 4, 5];

#[cfg(all(test, target_os = "linux", not(feature = "portable")))]
mod tests {
    use std::net::{Shutdown, TcpListener, TcpStream, UdpSocket};

    use super::*;

    /// Returns the user that both methods find.
    fn user(transport: Transport, ends: Ends) -> Option<u32> {
        let found = find(transport, ends);
        let ends = Ends { client: canonical(ends.client), broker: canonical(ends.broker) };
        // A table that changes while it is read may skip a row.
        assert!((0..10).any(|_| search_tables(transport, ends) == found), "{ends:?}");
        found.map(|owner| owner.user)
    }

    fn own_user() -> Option<u32> {
        Some(rustix::process::geteuid().as_raw())
    }

    #[test]
    fn a_tcp_client_has_an_owner_until_it_closes() {
        for host in ["127.0.0.1", "127.0.0.2", "::1", "::ffff:127.0.0.1"] {
            // The machine may lack IPv6.
            let Ok(listener) = TcpListener::bind((host, 0)) else { continue };
            let broker = listener.local_addr().unwrap();
            let stream = TcpStream::connect(broker).unwrap();
            let (_accepted, client) = listener.accept().unwrap();
            let ends = Ends { client, broker };
            assert_eq!(user(Transport::Tcp, ends), own_user(), "{host}");
            stream.shutdown(Shutdown::Write).unwrap();
            assert_eq!(user(Transport::Tcp, ends), own_user(), "{host}");
            drop(stream);
            assert_eq!(user(Transport::Tcp, ends), None, "{host}");
        }
    }

    #[test]
    fn a_listener_is_no_client() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let client = listener.local_addr().unwrap();
        let ends = Ends { client, broker: SocketAddr::new(client.ip(), 1) };
        assert_eq!(user(Transport::Tcp, ends), None);
    }

    #[test]
    fn a_udp_client_has_an_owner_until_it_closes() {
        for (bound, host) in [("0.0.0.0", "127.0.0.1"), ("::", "127.0.0.1"), ("::", "::1")] {
            let Ok(socket) = UdpSocket::bind((bound, 0)) else { continue };
            let ip = host.parse().unwrap();
            let client = SocketAddr::new(ip, socket.local_addr().unwrap().port());
            let ends = Ends { client, broker: SocketAddr::new(ip, 1) };
            assert_eq!(user(Transport::Udp, ends), own_user(), "{bound} {host}");
            let owner = of_udp(ends);
            drop(socket);
            assert_ne!(of_udp(ends), owner, "{bound} {host}");
        }
    }
}
