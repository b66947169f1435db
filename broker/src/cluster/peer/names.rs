//! Resolves the names of other members in the background, and remembers their addresses.
//!
//! A lookup has no time limit of its own, and a failed one forgets nothing. An outdated address is harmless, because the
//! handshake verifies which member is behind it.

use std::collections::{BTreeMap, HashMap};
use std::io;
use std::net::{SocketAddr, ToSocketAddrs};

use parking_lot::Mutex;
use tokio::sync::watch;

/// The maximum number of a name's addresses that are kept.
const ADDRESSES_MAX: usize = 8;

/// The known addresses of each `HOST:PORT`.
pub type Table = BTreeMap<String, Vec<SocketAddr>>;

/// See the module.
#[derive(Default)]
pub struct Names(Mutex<HashMap<String, watch::Sender<Entry>>>);

#[derive(Default)]
struct Entry {
    /// The sorted result of the last lookup that succeeded.
    addresses: Vec<SocketAddr>,
    /// Why the last lookup failed, if it did.
    failure: Option<String>,
    is_in_flight: bool,
}

/// The addresses of one name, as they become known.
pub struct Lookup(watch::Receiver<Entry>);

impl Names {
    /// Starts a lookup of `HOST:PORT`, unless one is in flight.
    pub fn look_up(&self, name: &str) -> Lookup {
        if let Ok(address) = name.parse() {
            return Lookup(watch::channel(Entry::of(vec![address])).1);
        }
        let entry = self.0.lock().entry(name.to_owned()).or_default().clone();
        if entry.send_if_modified(|entry| !std::mem::replace(&mut entry.is_in_flight, true)) {
            // The runtime would wait for one of its own blocking threads when the broker stops.
            let name = name.to_owned();
            let shared = entry.clone();
            let resolve = move || {
                let found = name.to_socket_addrs().map(Iterator::collect);
                shared.send_modify(|entry| entry.finish(&name, found));
            };
            let thread = std::thread::Builder::new().name("millpond-names".to_owned());
            if let Err(error) = thread.spawn(resolve) {
                entry.send_modify(|entry| entry.finish("a name", Err(error)));
            }
        }
        Lookup(entry.subscribe())
    }

    /// Starts from the addresses that an earlier run knew.
    pub fn restore(&self, table: Table) {
        let entry = |(name, addresses)| (name, watch::Sender::new(Entry::of(addresses)));
        self.0.lock().extend(table.into_iter().map(entry));
    }

    /// Forgets all names but these.
    pub fn retain(&self, names: &[String]) {
        self.0.lock().retain(|name, _| names.contains(name));
    }

    pub fn table(&self) -> Table {
        let entries = self.0.lock();
        let known =
            entries.iter().map(|(name, entry)| (name.clone(), entry.borrow().addresses.clone()));
        known.filter(|(_, found)| !found.is_empty()).collect()
    }
}

impl Lookup {
    /// Returns the known addresses. Waits for the lookup only if there are none.
    pub async fn addresses(&mut self) -> io::Result<Vec<SocketAddr>> {
        let is_decided = |entry: &Entry| !entry.addresses.is_empty() || !entry.is_in_flight;
        let entry = self.0.wait_for(is_decided).await;
        let entry = entry.map_err(io::Error::other)?;
        match &entry.failure {
            Some(failure) if entry.addresses.is_empty() => Err(io::Error::other(failure.clone())),
            _ => Ok(entry.addresses.clone()),
        }
    }

    /// Waits until the addresses differ from `known`, which may never happen.
    pub async fn moved(&mut self, known: &[SocketAddr]) {
        let has_moved = |entry: &Entry| entry.addresses != known;
        if self.0.wait_for(has_moved).await.is_err() {
            std::future::pending().await
        }
    }
}

impl Entry {
    fn of(addresses: Vec<SocketAddr>) -> Self {
        Self { addresses, ..Self::default() }
    }

    fn finish(&mut self, name: &str, found: io::Result<Vec<SocketAddr>>) {
        match found {
            Ok(mut addresses) => {
                addresses.truncate(ADDRESSES_MAX);
                addresses.sort();
                *self = Self::of(addresses);
            }
            Err(error) => {
                if self.failure.is_none() && !self.addresses.is_empty() {
                    tracing::warn!(name, %error, "a member's name cannot be resolved; its last addresses stay in use");
                }
                self.failure = Some(format!("{name} cannot be resolved: {error}"));
                self.is_in_flight = false;
            }
        }
    }
}
