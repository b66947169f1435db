//! Leases messages for one push subscription and reads them, one take at a time.
//!
//! The two steps are separate, unlike in `service::consuming::take`, because the read may wait for memory for longer than a lease
//! lasts. The pusher renews the leases meanwhile.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use millpond_protocol::control::LeaseName;
use millpond_protocol::limits::DELAY_MS_MAX;
use millpond_protocol::{ErrorCode, MessageView, Offset, WireError};
use millpond_queue::{LeaseKind, TIMED_LEASE_MS_MAX};
use tokio::sync::oneshot;
use tokio::time::Instant;
use xxhash_rust::xxh3::xxh3_64;

use super::{LEASE_MS, Source, requester};
use crate::resources::memory::Permit;
use crate::service::ask::Ask;
use crate::service::consuming::take::bodies::{self, Place};
use crate::service::consuming::take::{
    TAKE_BYTES_MAX, Taken, TakenMessage, give_back, wait_for_leases,
};
use crate::service::warnings::Warnings;
use crate::shard::io::{Leased, TakeOptions};
use crate::shard::requests::exchange::Exchange;
use crate::status::cluster_state::Serving;

/// How long a take waits for messages. A consumer that is silent for a minute is no longer listed.
const WAIT_MS: u64 = 30_000;
/// The pause after a take that failed, or whose messages could not be read.
const RETRY_AFTER: Duration = Duration::from_millis(250);

/// A leased message that has been read.
pub(super) struct Parcel {
    pub lease: LeaseName,
    pub message: TakenMessage,
    pub place: Place,
    pub key_hash: u64,
    /// The memory of the whole take. Nothing that waits for an endpoint may keep it for long.
    pub memory: Arc<Vec<Permit>>,
    pub read_at: Instant,
}

/// The result of one step of a take.
#[derive(Default)]
pub(super) struct Arrival {
    pub parcels: Vec<Parcel>,
    /// Leases that must be given back.
    pub unread: Vec<LeaseName>,
}

pub(super) struct Intake {
    source: Arc<Source>,
    stage: Stage,
    /// The messages that are being read.
    leased: BTreeMap<Offset, (LeaseName, Place)>,
    retry_at: Instant,
    warnings: Warnings,
}

/// The result of a take that got messages: the period of serving in which it ran, and its leases.
type Grant = Option<(Serving, Leased)>;

enum Stage {
    Idle,
    Leasing {
        result: BoxFuture<'static, Result<Grant, WireError>>,
        /// Dropping this ends the wait. The take may still get messages.
        wanted: Option<oneshot::Receiver<()>>,
    },
    Reading(BoxFuture<'static, Result<Taken, WireError>>),
}

impl Intake {
    pub fn new(source: Arc<Source>) -> Self {
        Self {
            source,
            stage: Stage::Idle,
            leased: BTreeMap::new(),
            retry_at: Instant::now(),
            warnings: Warnings::default(),
        }
    }

    /// Starts a take of up to `count` messages. The intake must be idle.
    pub fn start(&mut self, count: u32) {
        let (cancel, wanted) = oneshot::channel();
        self.stage = Stage::Leasing {
            result: Box::pin(lease(Arc::clone(&self.source), count, cancel)),
            wanted: Some(wanted),
        };
    }

    /// Waits for the next step of the take. Never completes while idle. Cancel-safe.
    pub async fn next(&mut self) -> Arrival {
        match &mut self.stage {
            Stage::Idle => std::future::pending().await,
            Stage::Leasing { result, wanted } => {
                let result = result.await;
                let is_wanted = wanted.is_some();
                self.stage = Stage::Idle;
                match result {
                    Ok(Some((serving, leased))) => self.start_reading(serving, leased),
                    Ok(None) => {}
                    Err(error) => self.failed(&error),
                }
                let unread = if is_wanted { Vec::new() } else { self.cancel() };
                Arrival { parcels: Vec::new(), unread }
            }
            Stage::Reading(result) => {
                let taken = result.await.unwrap_or_else(|error| {
                    self.failed(&error);
                    Taken::default()
                });
                let parcels = self.parcels(taken);
                Arrival { parcels, unread: self.cancel() }
            }
        }
    }

    /// Ends the take, and returns the leases that it already has. Any leases that it gets later are
    /// reported as unread.
    pub fn cancel(&mut self) -> Vec<LeaseName> {
        match &mut self.stage {
            Stage::Leasing { wanted, .. } => *wanted = None,
            stage => *stage = Stage::Idle,
        }
        let leased = std::mem::take(&mut self.leased);
        leased.into_values().map(|(lease, _)| lease).collect()
    }

    /// Starts no take for a while.
    pub fn rest(&mut self, until: Instant) {
        self.retry_at = self.retry_at.max(until);
    }

    /// Leaves out a message whose lease was lost while it was being read.
    pub fn forget(&mut self, lease: LeaseName) {
        self.leased.retain(|_, (held, _)| *held != lease);
    }

    pub fn leases(&self) -> impl Iterator<Item = LeaseName> {
        self.leased.values().map(|(lease, _)| *lease)
    }

    pub fn is_idle(&self) -> bool {
        matches!(self.stage, Stage::Idle)
    }

    /// Returns whether a take may start.
    pub fn is_ready(&self, now: Instant) -> bool {
        self.is_idle() && now >= self.retry_at
    }

    fn start_reading(&mut self, serving: Serving, leased: Leased) {
        let leases = leased.messages.iter().map(|(message, _)| message.lease);
        let placed = leases.zip(bodies::places(&leased));
        self.leased = placed.map(|held| (held.0.offset, held)).collect();
        let shared = Arc::clone(&self.source.shared);
        self.stage = Stage::Reading(Box::pin(async move {
            bodies::read(&shared.context, &shared.caller, &serving, &leased, 0).await
        }));
    }

    fn parcels(&mut self, taken: Taken) -> Vec<Parcel> {
        let memory = Arc::new(taken.memory);
        let read_at = Instant::now();
        if taken.messages.is_empty() {
            self.retry_at = read_at + RETRY_AFTER;
        }
        let parcels = taken.messages.into_iter().filter_map(|message| {
            let (lease, place) = self.leased.remove(&message.offset)?;
            let memory = Arc::clone(&memory);
            Some(Parcel { lease, key_hash: key_hash(&message), message, place, memory, read_at })
        });
        parcels.collect()
    }

    fn failed(&mut self, error: &WireError) {
        let now = Instant::now();
        self.retry_at = now + RETRY_AFTER;
        // The pusher is about to end after a deletion, or after the loss of the lead.
        let is_ending = is_deleted(error) || !self.source.context().cluster.is_serving_here();
        if !is_ending && let Some(failures) = self.warnings.count(now) {
            let topic = &self.source.target.topic;
            let subscription = &self.source.target.subscription;
            tracing::warn!(topic, subscription, %error, failures, "taking messages to push failed, and will be tried again");
        }
    }
}

fn key_hash(message: &TakenMessage) -> u64 {
    MessageView::split(&message.message).map_or(0, |(view, _)| xxh3_64(view.key()))
}

/// Returns whether an operation failed because its subscription no longer exists. With `WrongMode`, a stream
/// subscription has taken its name.
pub(super) fn is_deleted(error: &WireError) -> bool {
    matches!(
        error.code,
        ErrorCode::UnknownSubscription | ErrorCode::UnknownTopic | ErrorCode::WrongMode
    )
}

async fn lease(
    source: Arc<Source>,
    count: u32,
    mut cancel: oneshot::Sender<()>,
) -> Result<Grant, WireError> {
    let context = source.context();
    // A manual clock jumps, and must end neither the wait nor the lease of a request that runs in real time.
    let (wait_ms, lease_ms) = if context.has_manual_clock {
        (DELAY_MS_MAX, TIMED_LEASE_MS_MAX)
    } else {
        (WAIT_MS, LEASE_MS)
    };
    let options = TakeOptions {
        count,
        bytes: TAKE_BYTES_MAX as u64,
        wait_ms,
        lease_ms: Some(lease_ms),
        kind: LeaseKind::Native,
    };
    let ask = Ask::new(context).await?;
    let take = Exchange::take(requester(), source.target.clone(), options);
    match wait_for_leases(context, &ask, take, cancel.closed()).await?.into_leased()? {
        Some(it) if it.subscription == source.id => Ok(Some((ask.serving, it))),
        // The name now belongs to a new subscription.
        Some(leased) => {
            let leases = leased.messages.iter().map(|(message, _)| message.lease);
            let leases: Vec<_> = leases.collect();
            give_back(context, source.target.clone(), leased.subscription, leases).await;
            Ok(None)
        }
        None => Ok(None),
    }
}
