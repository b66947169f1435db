//! The names under which the listener for health checks and metrics responds.
//!
//! With DNS rebinding, a web page makes its own name resolve to this machine, and can then read the responses. Its name
//! stays in `Host`, so the listener accepts only addresses, names that public DNS cannot have, and names of this machine.

use std::net::{IpAddr, SocketAddr};

use crate::config::{Config, host_of};
use crate::host::platform::read_proc;

/// Endings that no one can register. Kubernetes uses `.svc` and `.local`.
const PRIVATE_ENDINGS: [&str; 6] =
    [".localhost", ".localdomain", ".local", ".internal", ".home.arpa", ".svc"];

/// The values of `Host` that a listener accepts.
#[derive(Clone, Debug)]
pub struct Hosts {
    /// `None` accepts every name.
    names: Option<Vec<String>>,
}

impl Hosts {
    /// Returns the hosts for a listener without settings. Beyond loopback, its operator has chosen to open it to the
    /// network, where it may have any name.
    #[must_use]
    pub fn of_listener(address: SocketAddr) -> Self {
        Self { names: address.ip().to_canonical().is_loopback().then(machine_names) }
    }

    /// Returns the hosts for a broker's listener. A broker without tokens checks them on every address.
    pub(crate) fn of_broker(config: &Config, address: SocketAddr) -> Self {
        let mut hosts = if config.tokens_required() {
            Self::of_listener(address)
        } else {
            Self { names: Some(machine_names()) }
        };
        if let Some(names) = &mut hosts.names {
            names.extend(config.api.allowed_hosts.iter().chain(&config.tls.names).cloned());
            names.extend(config.api.public_host().map(str::to_owned));
            names.extend(config.cluster.advertise.as_deref().map(|it| host_of(it).to_owned()));
        }
        hosts
    }

    /// Returns whether a request may have `HOST` or `HOST:PORT` in its header.
    pub(super) fn accepts(&self, authority: &str) -> bool {
        let Some(names) = &self.names else {
            return true;
        };
        let host = host_of(authority).trim_end_matches('.').to_ascii_lowercase();
        host.parse::<IpAddr>().is_ok()
            || !host.contains('.')
            || PRIVATE_ENDINGS.iter().any(|ending| host.ends_with(ending))
            || names.iter().any(|name| name.trim_end_matches('.').eq_ignore_ascii_case(&host))
    }
}

fn machine_names() -> Vec<String> {
    let read = |path: &str| std::fs::read_to_string(path).unwrap_or_default();
    let name = read_proc("sys/kernel/hostname");
    names_of(name.trim(), &read("/etc/hosts"), &read("/etc/resolv.conf"))
}

/// Returns a machine's name, its aliases in the table of hosts, and its name in each search domain of its resolver.
fn names_of(name: &str, hosts: &str, resolver: &str) -> Vec<String> {
    let mut names = vec![name.to_owned()];
    for words in hosts.lines().map(words_of).filter(|words| words.contains(&name)) {
        names.extend(words.into_iter().map(str::to_owned));
    }
    for words in resolver.lines().map(words_of) {
        if let ["search" | "domain", domains @ ..] = words.as_slice() {
            names.extend(domains.iter().map(|domain| format!("{name}.{domain}")));
        }
    }
    names
}

fn words_of(line: &str) -> Vec<&str> {
    line.split('#').next().unwrap_or_default().split_whitespace().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_private_names_and_the_machines_names_are_accepted() {
        let table = "127.0.1.1 a.example.org a # old.example.org\n0.0.0.0 ads.example.com\n";
        let hosts = Hosts { names: Some(names_of("a", table, "search lan.example.org\n")) };
        let own = ["A.example.org.:8080", "a.lan.example.org", "millpond-1:8080", "q.default.svc"];
        for host in own.into_iter().chain(["10.0.0.7:8080", "[::1]:8080", "localhost"]) {
            assert!(hosts.accepts(host), "{host}");
        }
        for host in ["a.example.com", "ads.example.com", "old.example.org", "127.0.0.1.example.com"]
        {
            assert!(!hosts.accepts(host), "{host}");
        }
    }

    #[test]
    fn only_an_exposed_listener_of_a_broker_with_tokens_accepts_any_name() {
        let accepts = |require_tokens, address: &str, host: &str| {
            let mut config = Config { require_tokens, ..Config::default() };
            config.api.allowed_hosts = vec!["q.example.org".to_owned()];
            Hosts::of_broker(&config, address.parse().unwrap()).accepts(host)
        };
        assert!(accepts(Some(true), "0.0.0.0:1", "other.example.com"));
        assert!(!accepts(Some(true), "127.0.0.1:1", "other.example.com"));
        assert!(!accepts(None, "0.0.0.0:1", "other.example.com"));
        assert!(accepts(None, "127.0.0.1:1", "q.example.org"));
    }
}
