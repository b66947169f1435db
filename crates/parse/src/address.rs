//! Addresses to listen on: `127.0.0.1:7400`, `[::1]:7400`, `localhost:7400`, `HOST:7400` and `:7400`.

use std::net::{Ipv4Addr, SocketAddr, ToSocketAddrs};

/// The reason that a text is not an address to listen on.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AddressError {
    #[error("{0:?} has no port: write HOST:PORT, such as localhost:7400")]
    MissingPort(String),
    #[error(
        "{0} has no host: write localhost:{0} for this machine only, or :{0} for all interfaces"
    )]
    MissingHost(u16),
    #[error("{0:?} is not a port: use a number from 0 to 65535")]
    Port(String),
    #[error(
        "{0:?} is not a host name or IP address; write an IPv6 address in brackets, as in [::1]:7400"
    )]
    Host(String),
    #[error("{0:?} names no particular host and port: write this machine's own name or IP address")]
    Unreachable(String),
    #[error("cannot resolve the host name {host:?}: {reason}")]
    Resolve { host: String, reason: String },
}

/// Parses an address to listen on.
///
/// An empty host or `*` means all IPv4 interfaces, and `localhost` always means 127.0.0.1. Any other name goes to the
/// system's resolver, which may block; its first IPv4 address is preferred.
pub fn parse(text: &str) -> Result<SocketAddr, AddressError> {
    let text = strip_scheme(text.trim());
    if let Ok(address) = text.parse() {
        return Ok(address);
    }
    if let Ok(port) = text.parse() {
        return Err(AddressError::MissingHost(port));
    }
    let (host, port) = text
        .rsplit_once(':')
        .filter(|_| !text.ends_with(']'))
        .ok_or_else(|| AddressError::MissingPort(text.to_owned()))?;
    let port = port.parse().map_err(|_| AddressError::Port(port.to_owned()))?;
    match host {
        "" | "*" => Ok((Ipv4Addr::UNSPECIFIED, port).into()),
        _ if host.eq_ignore_ascii_case("localhost") => Ok((Ipv4Addr::LOCALHOST, port).into()),
        _ if is_host_name(host) => resolve(host, port),
        _ => Err(AddressError::Host(host.to_owned())),
    }
}

/// Parses an address that others are to connect to, and returns it as `HOST:PORT`. A host name is not resolved.
pub fn advertised(text: &str, default_port: u16) -> Result<String, AddressError> {
    let text = strip_scheme(text.trim());
    let bare_ip = text.trim_matches(['[', ']']).parse().map(|ip| SocketAddr::new(ip, default_port));
    if let Ok(address) = text.parse::<SocketAddr>().or(bare_ip) {
        return match (address.ip().is_unspecified(), address.port()) {
            (true, _) => Err(AddressError::Unreachable(text.to_owned())),
            (_, 0) => Err(AddressError::Unreachable(text.to_owned())),
            _ => Ok(address.to_string()),
        };
    }
    let (host, port) = match text.rsplit_once(':') {
        Some((host, port)) => {
            (host, port.parse().map_err(|_| AddressError::Port(port.to_owned()))?)
        }
        None => (text, default_port),
    };
    match (host, port) {
        ("" | "*", _) | (_, 0) => Err(AddressError::Unreachable(text.to_owned())),
        _ if is_host_name(host) => Ok(format!("{}:{port}", host.to_ascii_lowercase())),
        _ => Err(AddressError::Host(host.to_owned())),
    }
}

fn strip_scheme(text: &str) -> &str {
    let rest = text.strip_prefix("millpond://").or_else(|| text.strip_prefix("http://"));
    rest.map_or(text, |rest| rest.trim_end_matches('/'))
}

/// Requires a letter, because the resolver would turn a mistyped IP address such as `10.0.1` into `10.0.0.1`.
fn is_host_name(host: &str) -> bool {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '.' | '_');
    host.chars().all(is_allowed) && host.contains(|c: char| c.is_ascii_alphabetic())
}

fn resolve(host: &str, port: u16) -> Result<SocketAddr, AddressError> {
    let failed = |reason: String| AddressError::Resolve { host: host.to_owned(), reason };
    (host, port)
        .to_socket_addrs()
        .map_err(|error| failed(error.to_string()))?
        .min_by_key(SocketAddr::is_ipv6)
        .ok_or_else(|| failed("it has no address".to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn common_spellings_are_accepted() {
        for (text, address) in [
            ("127.0.0.1:7400", "127.0.0.1:7400"),
            ("[::1]:7400", "[::1]:7400"),
            (" LocalHost:7400 ", "127.0.0.1:7400"),
            (":7400", "0.0.0.0:7400"),
            ("*:7400", "0.0.0.0:7400"),
            ("http://localhost:8080/", "127.0.0.1:8080"),
            ("millpond://127.0.0.1:7400", "127.0.0.1:7400"),
        ] {
            assert_eq!(parse(text), Ok(address.parse().unwrap()), "{text}");
        }
    }

    #[test]
    fn errors_name_the_cause() {
        use AddressError::*;
        for (text, error) in [
            ("7400", MissingHost(7400)),
            ("localhost", MissingPort("localhost".into())),
            ("[::1]", MissingPort("[::1]".into())),
            ("localhost:74000", Port("74000".into())),
            ("127.0.1:7400", Host("127.0.1".into())),
            ("::1:7400", Host("::1".into())),
        ] {
            assert_eq!(parse(text), Err(error), "{text}");
        }
    }

    #[test]
    fn an_advertised_address_gets_a_port_and_must_name_one_host() {
        for (text, normal) in [
            ("Queue.example", "queue.example:9"),
            ("::1", "[::1]:9"),
            (" 10.0.0.1:7 ", "10.0.0.1:7"),
        ] {
            assert_eq!(advertised(text, 9).as_deref(), Ok(normal));
        }
        for text in ["0.0.0.0:7", ":7", "[::]", "a:0", "10.0.1", "a b", "a:port", "7400"] {
            assert!(advertised(text, 9).is_err(), "{text}");
        }
    }
}
