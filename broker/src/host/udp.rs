//! The UDP sockets for clients and for the members of a cluster.

use std::net::{SocketAddr, UdpSocket};

use socket2::{Domain, Protocol, SockRef, Socket, Type};

/// Enough for a burst of about 3,000 full packets between two wake-ups.
pub(crate) const SOCKET_BUFFER_BYTES: usize = 4 << 20;

/// Binds a UDP socket with large buffers.
pub(crate) fn open_udp(address: SocketAddr) -> std::io::Result<UdpSocket> {
    let socket = Socket::new(Domain::for_address(address), Type::DGRAM, Some(Protocol::UDP))?;
    if address.is_ipv6() {
        socket.set_only_v6(false)?;
    }
    socket.bind(&address.into())?;
    for (direction, raised) in [
        ("receive", socket.set_recv_buffer_size(SOCKET_BUFFER_BYTES)),
        ("send", socket.set_send_buffer_size(SOCKET_BUFFER_BYTES)),
    ] {
        if let Err(error) = raised {
            tracing::warn!(%error, direction, "cannot enlarge the UDP socket's buffer");
        }
    }
    Ok(socket.into())
}

/// Returns the size of the socket's smaller buffer. Linux grants less than it was asked for without an error.
pub(crate) fn buffer_bytes(socket: &UdpSocket) -> std::io::Result<usize> {
    let socket = SockRef::from(socket);
    let reported = socket.recv_buffer_size()?.min(socket.send_buffer_size()?);
    // Linux reports twice the size, to account for its own overhead.
    Ok(if cfg!(target_os = "linux") { reported / 2 } else { reported })
}
