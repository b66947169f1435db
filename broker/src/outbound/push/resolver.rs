//! Resolves the host of one destination, and passes on only the addresses that it may have.
//!
//! The client connects to exactly these addresses, so a name cannot change between the check and the connection.
//!
//! The system's resolver blocks, and cannot be cancelled. Each look-up therefore has its own thread, which neither takes
//! one from the runtime nor delays a shutdown. A destination has at most one, so a silent name server holds up only the
//! destinations that need it.

use std::io;
use std::net::{SocketAddr, ToSocketAddrs};
use std::sync::Arc;
use std::time::Instant;

use reqwest::dns::{Addrs, Name, Resolve, Resolving};
use tokio::sync::{Mutex, Semaphore, oneshot};

use super::address::Reach;

/// Maximum number of look-ups in progress in this process. Others wait, within their time limit for connecting.
const LOOKUPS_MAX: usize = 256;

static LOOKUPS: Semaphore = Semaphore::const_new(LOOKUPS_MAX);

type Outcome = Result<Vec<SocketAddr>, String>;
type Lookup = fn(&str) -> io::Result<Vec<SocketAddr>>;

#[derive(Clone)]
pub(super) struct Resolver {
    reach: Reach,
    lookup: Lookup,
    /// When the last look-up ended, and its outcome. The thread of a look-up holds the lock.
    last: Arc<Mutex<Option<(Instant, Outcome)>>>,
}

impl Resolver {
    pub fn new(reach: Reach) -> Self {
        Self {
            reach,
            lookup: |host| (host, 0).to_socket_addrs().map(Iterator::collect),
            last: Arc::default(),
        }
    }

    async fn addresses(self, host: String) -> Outcome {
        let asked_at = Instant::now();
        let mut last = self.last.lock_owned().await;
        // Share the look-up that this one has waited for.
        if let Some((ended_at, outcome)) = &*last
            && *ended_at > asked_at
        {
            return outcome.clone();
        }
        let permit = LOOKUPS.acquire().await.expect("it is never closed");
        let reach = self.reach;
        let lookup = self.lookup;
        let (sender, receiver) = oneshot::channel();
        let thread = std::thread::Builder::new().name("millpond-dns".to_owned());
        let started = thread.spawn(move || {
            let found = lookup(&host).map_err(|error| format!("cannot resolve {host}: {error}"));
            let outcome = found.and_then(|found| permitted(&host, &found, reach));
            *last = Some((Instant::now(), outcome.clone()));
            drop((last, permit));
            // The request may have ended meanwhile.
            let _ = sender.send(outcome);
        });
        started.map_err(|error| format!("cannot start a DNS look-up: {error}"))?;
        let outcome = receiver.await;
        outcome.unwrap_or_else(|_| Err("the DNS look-up ended unexpectedly".to_owned()))
    }
}

impl Resolve for Resolver {
    fn resolve(&self, name: Name) -> Resolving {
        let resolving = self.clone().addresses(name.as_str().to_owned());
        Box::pin(async move {
            let addresses: Addrs = Box::new(resolving.await?.into_iter());
            Ok(addresses)
        })
    }
}

/// Returns the addresses that pass the rules, in order. Fails if there is none.
fn permitted(host: &str, found: &[SocketAddr], reach: Reach) -> Outcome {
    let mut passed = Vec::new();
    let mut refusal = None;
    for address in found {
        match reach.check(address.ip()) {
            Ok(()) => passed.push(*address),
            Err(problem) => refusal = refusal.or(Some(problem)),
        }
    }
    if passed.is_empty() {
        let problem = refusal.as_deref().unwrap_or("no address");
        return Err(format!("{host} has {problem}"));
    }
    Ok(passed)
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use futures_util::FutureExt;
    use futures_util::future::join_all;

    use super::*;

    fn addresses(list: &str) -> Vec<SocketAddr> {
        let parse = |text: &str| SocketAddr::new(text.parse().unwrap(), 0);
        list.split_whitespace().map(parse).collect()
    }

    #[test]
    fn only_the_permitted_addresses_of_a_name_are_used() {
        let found = addresses("10.0.0.1 11.0.0.1 fe80::1 2000::1");
        let of = |found: &[SocketAddr], reach| permitted("a.example", found, reach);
        assert_eq!(of(&found, Reach::Public), Ok(addresses("11.0.0.1 2000::1")));
        let listed = addresses("10.0.0.1 11.0.0.1 2000::1");
        assert_eq!(of(&found, Reach::Listed), Ok(listed));

        let error = of(&found[..1], Reach::Public).unwrap_err();
        assert!(error.starts_with("a.example has a private"), "{error}");
        assert!(error.contains("`push.allow`"), "{error}");
        assert!(of(&found[2..3], Reach::Listed).is_err());
        assert!(of(&[], Reach::Listed).is_err());
    }

    #[tokio::test]
    async fn waiting_connections_share_one_look_up_and_a_later_one_is_checked_again() {
        static CALLS: AtomicUsize = AtomicUsize::new(0);
        static STALL: parking_lot::Mutex<()> = parking_lot::Mutex::new(());
        let resolver = Resolver {
            lookup: |_| {
                drop(STALL.lock());
                let is_first = CALLS.fetch_add(1, Ordering::Relaxed) == 0;
                Ok(addresses(if is_first { "11.0.0.1" } else { "10.0.0.1" }))
            },
            ..Resolver::new(Reach::Public)
        };
        let ask = || Box::pin(resolver.clone().addresses("a.example".to_owned()));
        let mut waiting: Vec<_> = (0..8).map(|_| ask()).collect();
        {
            let _stalled = STALL.lock();
            for request in &mut waiting {
                assert!(request.now_or_never().is_none());
            }
            // The request that started the look-up gives up.
            drop(waiting.remove(0));
        }
        for outcome in join_all(waiting).await {
            assert_eq!(outcome, Ok(addresses("11.0.0.1")));
        }
        assert!(ask().await.unwrap_err().contains("a private address"));
        assert_eq!(CALLS.load(Ordering::Relaxed), 2);
    }
}
