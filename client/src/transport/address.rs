//! Parses broker addresses: `millpond://host:port` or just `host:port`, and lists such as `millpond://a:1,b:2,c`.

use std::net::{IpAddr, Ipv6Addr};

use url::{Host, Url};

use crate::error::Error;
use crate::limits::SEEDS_MAX;

/// The port to use if the address has none.
pub const PORT_DEFAULT: u16 = 7400;

/// A parsed broker address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Address {
    pub host: String,
    pub port: u16,
    /// The name that the broker's certificate must have.
    pub server_name: String,
}

impl Address {
    /// Parses addresses that are separated by commas, and drops duplicates. Each may have the scheme.
    pub fn parse_list(text: &str) -> Result<Vec<Self>, Error> {
        let invalid = |why: String| Error::InvalidUrl {
            // A token may precede the `@`.
            url: match text.rsplit_once('@') {
                Some((_, place)) => format!("...@{place}"),
                None => text.to_owned(),
            },
            why,
        };
        let count = text.split(',').count();
        if count > SEEDS_MAX {
            let why = format!("it lists {count} addresses, but the limit is {SEEDS_MAX}");
            return Err(invalid(why));
        }
        let mut addresses = Vec::new();
        for (number, item) in (1..).zip(text.split(',')) {
            let address = Self::parse(item).map_err(|why| match count {
                1 => invalid(why),
                _ => invalid(format!("address {number} of the list is invalid: {why}")),
            })?;
            if !addresses.contains(&address) {
                addresses.push(address);
            }
        }
        Ok(addresses)
    }

    /// Parses one address. The error is the reason why it is invalid.
    pub fn parse(text: &str) -> Result<Self, String> {
        let (scheme, rest) = text.split_once("://").unwrap_or(("millpond", text));
        let scheme = scheme.trim();
        let rest = rest.trim();
        if rest.parse::<Ipv6Addr>().is_ok() {
            return Err(format!("an IPv6 address needs brackets, as in [{rest}]"));
        }
        let url = Url::parse(&format!("{scheme}://{rest}")).map_err(|error| error.to_string())?;
        if url.scheme() != "millpond" {
            return Err("the scheme must be millpond".to_owned());
        }
        if !matches!(url.path(), "" | "/") || url.query().is_some() || !url.username().is_empty() {
            return Err("it must not have a path, a query or a user name".to_owned());
        }
        let (host, server_name) = match url.host() {
            Some(Host::Domain(name)) => Self::from_name(name),
            Some(Host::Ipv4(ip)) => Self::from_ip(ip.into()),
            Some(Host::Ipv6(ip)) => Self::from_ip(ip.into()),
            None => return Err("it has no host".to_owned()),
        };
        Ok(Self { host, port: url.port().unwrap_or(PORT_DEFAULT), server_name })
    }

    fn from_name(name: &str) -> (String, String) {
        // With a custom scheme, `url` parses an IPv4 address as a domain name.
        match name.parse::<IpAddr>() {
            Ok(ip) => Self::from_ip(ip),
            Err(_) => (name.to_owned(), name.to_owned()),
        }
    }

    fn from_ip(ip: IpAddr) -> (String, String) {
        let server_name = if ip.is_loopback() { "localhost".to_owned() } else { ip.to_string() };
        (ip.to_string(), server_name)
    }
}

impl std::fmt::Display for Address {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        if self.host.contains(':') {
            write!(f, "[{}]:{}", self.host, self.port)
        } else {
            write!(f, "{}:{}", self.host, self.port)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parsed(text: &str) -> (String, String) {
        let address = Address::parse(text).unwrap();
        (address.to_string(), address.server_name)
    }

    #[test]
    fn loopback_is_called_localhost() {
        let expected = |at: &str| (at.to_owned(), "localhost".to_owned());
        assert_eq!(parsed("millpond://127.0.0.1:7400"), expected("127.0.0.1:7400"));
        assert_eq!(parsed("127.0.0.1:1"), expected("127.0.0.1:1"));
        assert_eq!(parsed("[::1]:7"), expected("[::1]:7"));
        assert_eq!(parsed("localhost"), expected("localhost:7400"));
    }

    #[test]
    fn another_host_is_called_by_its_name() {
        let (at, name) = parsed("millpond://queue.example:9");
        assert_eq!((at.as_str(), name.as_str()), ("queue.example:9", "queue.example"));
        assert_eq!(parsed("10.0.0.7:9").1, "10.0.0.7");
    }

    #[test]
    fn a_url_of_another_scheme_or_with_a_path_is_refused() {
        for text in ["http://a:1", "millpond://a:1/b", "millpond://", "a:b:c"] {
            let error = Address::parse_list(text).unwrap_err();
            assert!(matches!(error, Error::InvalidUrl { .. }), "{text}");
        }
    }

    #[test]
    fn a_list_may_have_white_space_schemes_and_duplicates() {
        for text in [
            "millpond://a:1,[::1]:2,c",
            "a:1,[::1]:2,c",
            " millpond:// a:1 ,\t[::1]:2, millpond://c/ ,a:1\n",
        ] {
            let list = Address::parse_list(text).unwrap();
            let list: Vec<_> = list.iter().map(Address::to_string).collect();
            assert_eq!(list, ["a:1", "[::1]:2", "c:7400"], "{text}");
        }
    }

    #[test]
    fn an_invalid_list_names_the_fault() {
        let longest = vec!["a"; SEEDS_MAX].join(",");
        assert!(Address::parse_list(&longest).is_ok());
        for (text, expected) in [
            (&*format!("{longest},a"), "17 addresses, but the limit is 16"),
            ("a:1,,b:2", "address 2 of the list is invalid: it has no host"),
            ("a:1,b:2,", "address 3 of the list is invalid: it has no host"),
            ("a:1,b:70000", "address 2 of the list is invalid: invalid port"),
            ("a:1,http://b:2", "the scheme must be millpond"),
            ("a:1,::1", "needs brackets, as in [::1]"),
        ] {
            let error = Address::parse_list(text).unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }
    }
}
