//! Resolves the broker's host name for each dial, and remembers the last result.
//!
//! A lookup runs in its own task and outlives the dial that started it, so a resolver that is slower than one dial still
//! serves the next. At most one lookup is in flight.

use std::io;
use std::net::{IpAddr, SocketAddr, ToSocketAddrs};
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use tokio::sync::{oneshot, watch};
use tokio::time::{sleep, timeout};

use super::name_servers::NameServers;
use crate::error::Error;
use crate::limits::{ADDRESSES_MAX, DNS_FALLBACK_AFTER, DNS_REFRESH_WAIT};

type Lookup = BoxFuture<'static, io::Result<Vec<SocketAddr>>>;

pub struct Resolver {
    host: String,
    port: u16,
    lookup: Box<dyn Fn() -> Lookup + Send + Sync>,
    state: watch::Sender<ResolverState>,
}

#[derive(Default)]
struct ResolverState {
    in_flight: bool,
    /// The result of the last lookup that succeeded.
    addresses: Vec<SocketAddr>,
    /// The reason why the last lookup failed, if it did.
    failure: Option<String>,
}

/// Addresses in the order in which to dial them.
#[derive(Debug, PartialEq, Eq)]
pub struct Resolved {
    pub addresses: Vec<SocketAddr>,
    /// Set if the name could not be resolved this time, and the addresses are the last known ones.
    pub failure: Option<Error>,
}

impl Resolver {
    pub fn new(host: &str, port: u16, connect_timeout: Duration) -> Self {
        let fallback_after = DNS_FALLBACK_AFTER.min(connect_timeout / 4);
        let name = host.to_owned();
        Self::with_lookup(host, port, move || {
            let name = name.clone();
            let system = system_lookup(name.clone(), port);
            let fallback = async move {
                sleep(fallback_after).await;
                let found = NameServers::of_system().await?.lookup(&name).await?;
                Some(found.into_iter().map(|ip| (ip, port).into()).collect())
            };
            with_fallback(system, fallback).boxed()
        })
    }

    fn with_lookup(
        host: &str,
        port: u16,
        lookup: impl Fn() -> Lookup + Send + Sync + 'static,
    ) -> Self {
        Self {
            host: host.to_owned(),
            port,
            lookup: Box::new(lookup),
            state: watch::Sender::default(),
        }
    }

    /// Looks the name up for at most `limit`, or only briefly if earlier addresses are known.
    ///
    /// # Errors
    /// The lookup failed or timed out, and none has succeeded before.
    pub async fn resolve(&self, mut limit: Duration) -> Result<Resolved, Error> {
        if let Ok(ip) = self.host.parse::<IpAddr>() {
            return Ok(Resolved { addresses: vec![SocketAddr::new(ip, self.port)], failure: None });
        }
        if !self.state.borrow().addresses.is_empty() {
            limit = DNS_REFRESH_WAIT.min(limit / 2);
        }
        self.start_lookup();
        let mut changes = self.state.subscribe();
        let _ = timeout(limit, changes.wait_for(|state| !state.in_flight)).await;

        let state = self.state.borrow();
        let cause = if state.in_flight {
            Some(format!("no name server responded within {limit:?}"))
        } else {
            state.failure.clone()
        };
        let failure = cause.map(|cause| {
            Error::Connect(format!(
                "the name {:?} cannot be resolved: {cause}; check the name and this machine's DNS settings",
                self.host
            ))
        });
        match failure {
            Some(failure) if state.addresses.is_empty() => Err(failure),
            failure => Ok(Resolved { addresses: state.addresses.clone(), failure }),
        }
    }

    fn start_lookup(&self) {
        let start = |state: &mut ResolverState| !std::mem::replace(&mut state.in_flight, true);
        if !self.state.send_if_modified(start) {
            return;
        }
        let lookup = (self.lookup)();
        let state = self.state.clone();
        tokio::spawn(async move {
            let result = lookup.await;
            state.send_modify(|state| {
                state.in_flight = false;
                state.failure = match result {
                    Ok(found) if found.is_empty() => Some("it has no address".to_owned()),
                    Ok(found) => {
                        state.addresses = dial_order(found);
                        None
                    }
                    Err(error) => Some(error.to_string()),
                };
            });
        });
    }
}

/// Returns the system resolver's result, unless `fallback` finds addresses first.
async fn with_fallback(
    system: impl Future<Output = io::Result<Vec<SocketAddr>>>,
    fallback: impl Future<Output = Option<Vec<SocketAddr>>>,
) -> io::Result<Vec<SocketAddr>> {
    tokio::select! {
        biased;
        result = system => result,
        Some(found) = fallback => Ok(found),
    }
}

/// Calls `getaddrinfo` on a detached thread. A runtime that shuts down would wait for one of its own blocking threads.
async fn system_lookup(host: String, port: u16) -> io::Result<Vec<SocketAddr>> {
    let (sender, result) = oneshot::channel();
    let thread = std::thread::Builder::new().name("millpond-dns".to_owned());
    thread.spawn(move || {
        let _ = sender.send((host, port).to_socket_addrs().map(Vec::from_iter));
    })?;
    result.await.map_err(io::Error::other)?
}

/// Alternates between the address families. IPv4 is first, because a broker listens on IPv4 by default.
fn dial_order(found: Vec<SocketAddr>) -> Vec<SocketAddr> {
    let (v4, v6): (Vec<_>, Vec<_>) = found.into_iter().partition(SocketAddr::is_ipv4);
    let pairs = (0..v4.len().max(v6.len())).flat_map(|n| [v4.get(n), v6.get(n)]);
    pairs.flatten().take(ADDRESSES_MAX).copied().collect()
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};

    use parking_lot::Mutex;

    use super::*;

    const SHORT: Duration = Duration::from_millis(20);
    const LONG: Duration = Duration::from_secs(20);

    fn addresses(text: &str) -> Vec<SocketAddr> {
        text.split(' ').map(|at| at.parse().unwrap()).collect()
    }

    /// Returns a resolver that makes exactly these lookups, in this order.
    fn scripted(lookups: Vec<Lookup>) -> Resolver {
        let lookups = Mutex::new(lookups.into_iter());
        Resolver::with_lookup("queue.test", 1, move || lookups.lock().next().unwrap())
    }

    #[tokio::test]
    async fn a_silent_resolver_is_named_and_its_late_result_serves_the_next_dial() {
        let (respond, response) = oneshot::channel();
        let resolver = scripted(vec![async { Ok(response.await.unwrap()) }.boxed()]);
        let error = resolver.resolve(SHORT).await.unwrap_err().to_string();
        assert!(error.contains("\"queue.test\" cannot be resolved: no name server"), "{error}");
        assert!(!error.contains("UDP"), "{error}");
        respond.send(addresses("127.0.0.1:1")).unwrap();
        let resolved = resolver.resolve(LONG).await.unwrap();
        assert_eq!(resolved.addresses, addresses("127.0.0.1:1"));
    }

    #[tokio::test]
    async fn a_redial_uses_the_last_known_addresses_until_the_name_resolves_again() {
        let resolver = scripted(vec![
            ready(Ok(addresses("127.0.0.1:1"))).boxed(),
            ready(Err(io::Error::other("temporary failure"))).boxed(),
            ready(Ok(addresses("127.0.0.2:1"))).boxed(),
            pending().boxed(),
        ]);
        for (expected, is_stale) in [
            ("127.0.0.1:1", false),
            ("127.0.0.1:1", true),
            ("127.0.0.2:1", false),
            ("127.0.0.2:1", true),
        ] {
            let resolved = timeout(LONG, resolver.resolve(100 * LONG)).await;
            let resolved = resolved.unwrap().unwrap();
            assert_eq!(resolved.addresses, addresses(expected));
            assert_eq!(resolved.failure.is_some(), is_stale);
        }
    }

    #[tokio::test]
    async fn the_fallback_can_find_a_name_but_not_deny_it() {
        let found = addresses("127.0.0.1:1");
        let result = with_fallback(pending(), ready(Some(found.clone()))).await;
        assert_eq!(result.unwrap(), found);
        let slow = sleep(SHORT).map(|()| Ok(found.clone()));
        assert_eq!(with_fallback(slow, ready(None)).await.unwrap(), found);
    }

    #[test]
    fn address_families_alternate() {
        let found = addresses("[::1]:1 127.0.0.1:1 127.0.0.2:1 127.0.0.3:1");
        let expected = addresses("127.0.0.1:1 [::1]:1 127.0.0.2:1 127.0.0.3:1");
        assert_eq!(dial_order(found), expected);
    }
}
