//! Limits the API's connections by number, by memory and by file descriptors.
//!
//! A connection starts as a guest, and is admitted with its first authenticated request. Guests are few, and the
//! oldest makes way for a new one, so peers without a token can neither use up the budget nor lock clients out. A
//! connection beyond the limit stays a guest, and gets the refusal in the format of the API that it asks for.
//!
//! The last places are kept for requests that do not wait. Once only those are free, the listener is *crowded*: no take
//! may wait, and a consumer's connection is closed after its response. Idle consumers thus cannot lock publishers out.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use millpond_protocol::{ErrorCode, WireError};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;

use crate::config::ApiConfig;
use crate::host::open_files::FileLimit;
use crate::resources::memory::{Reservation, SessionReservation, Share};
use crate::service::Context;

/// The fixed memory of a connection: its task, its buffers and its TLS state, and a request with a small body.
const CONNECTION_BYTES: u64 = 24 << 10;
/// The maximum number of guests, if memory and file descriptors allow it.
const GUESTS_MAX: u64 = 1_024;
/// A guest is not evicted before it is this old, which gives a burst of new clients time for their first requests.
const GUEST_TIME_MIN: Duration = Duration::from_secs(1);
/// A sixteenth of the places is kept from waiting requests. Under a small limit it is a quarter, up to this many.
const SMALL_RESERVE_MAX: usize = 64;
const FULL_RETRY_MS: u32 = 1_000;

/// The accept loop's record of the connections.
pub(super) struct Admission {
    places: Arc<Semaphore>,
    connections_max: usize,
    guests_max: usize,
    /// Oldest first. An entry that is the last reference to its token belongs to a guest that has left or was admitted.
    guests: VecDeque<(Instant, Arc<CancellationToken>)>,
}

/// The resources of one connection.
pub(super) enum Seat {
    Guest {
        places: Arc<Semaphore>,
        connections_max: usize,
        _memory: Reservation,
        _entry: Option<Arc<CancellationToken>>,
    },
    Admitted {
        place: OwnedSemaphorePermit,
        /// The number of places that are kept for requests that do not wait.
        reserve: usize,
        _memory: SessionReservation,
    },
}

impl Admission {
    pub(super) fn new(context: &Context, config: &ApiConfig) -> Self {
        let open_files = FileLimit::of_process();
        let by_files = open_files.for_api();
        // QUIC clients get an eighth of the memory.
        let by_memory = context.config.memory.session_bytes() / 8 * 7 / CONNECTION_BYTES;
        let guests_max = (by_files.min(by_memory) / 5).clamp(1, GUESTS_MAX);
        let wanted = by_memory.min(config.max_connections as u64);
        let connections_max = wanted.min(by_files.saturating_sub(guests_max));
        if connections_max < wanted {
            tracing::warn!(
                open_files = open_files.0,
                connections_max,
                "the limit on open files lowers the number of API connections; raise it with `ulimit -n` or LimitNOFILE"
            );
        }
        context.metrics.api.set_connections_max(connections_max);
        Self {
            places: Arc::new(Semaphore::new(connections_max as usize)),
            connections_max: connections_max as usize,
            guests_max: guests_max as usize,
            guests: VecDeque::new(),
        }
    }

    /// Finds a seat for a new connection, and returns it with the signal of its eviction. Returns `None` if other
    /// clients have used up the memory for connections.
    pub(super) async fn enter(&mut self, context: &Context) -> Option<(Seat, CancellationToken)> {
        let mut seat = Seat::Guest {
            places: self.places.clone(),
            connections_max: self.connections_max,
            _memory: context.memory.reserve_unauthenticated(CONNECTION_BYTES)?,
            _entry: None,
        };
        let evicted = CancellationToken::new();
        if !context.config.tokens_required() {
            // If this fails, the first request tries again and reports the reason.
            let _ = seat.admit(context, &context.memory.connection(None));
        }
        if let Seat::Guest { _entry: entry, .. } = &mut seat {
            self.make_room().await;
            let entry = entry.insert(Arc::new(evicted.clone()));
            self.guests.push_back((Instant::now(), entry.clone()));
        }
        Some((seat, evicted))
    }

    async fn make_room(&mut self) {
        while self.guests.len() >= self.guests_max {
            self.guests.retain(|(_, entry)| Arc::strong_count(entry) > 1);
            if self.guests.len() < self.guests_max {
                return;
            }
            let (since, oldest) = &self.guests[0];
            if since.elapsed() < GUEST_TIME_MIN {
                sleep_until(*since + GUEST_TIME_MIN).await;
            } else {
                oldest.cancel();
                self.guests.pop_front();
            }
        }
    }
}

impl Seat {
    pub(super) const fn is_guest(&self) -> bool {
        matches!(self, Self::Guest { .. })
    }

    /// Returns whether the places that are kept for requests that do not wait are in use.
    pub(super) fn is_crowded(&self) -> bool {
        matches!(self, Self::Admitted { place, reserve, .. } if place.semaphore().available_permits() < *reserve)
    }

    /// Admits a guest, and moves its memory to the pool of the token that `share` belongs to.
    pub(super) fn admit(&mut self, context: &Context, share: &Share) -> Result<(), WireError> {
        let Self::Guest { places, connections_max, .. } = self else {
            return Ok(());
        };
        let full = |code, text| WireError::new(code, text).retry_after(FULL_RETRY_MS);
        let place = places.clone().try_acquire_owned().map_err(|_| {
            let text = format!(
                "the broker has reached its limit of {connections_max} API connections; reuse connections, or raise \
                 api.max_connections and memory.budget_bytes"
            );
            full(ErrorCode::Busy, text)
        })?;
        let memory = context.memory.reserve_session(CONNECTION_BYTES, share);
        let memory = memory.map_err(|code| {
            let text =
                "the memory for connections is used up; close some, or raise memory.budget_bytes";
            full(code, text.to_owned())
        })?;
        *self = Self::Admitted {
            place,
            reserve: (*connections_max / 4).min(SMALL_RESERVE_MAX).max(*connections_max / 16),
            _memory: memory,
        };
        Ok(())
    }
}
