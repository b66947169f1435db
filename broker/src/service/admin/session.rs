//! Runs the commands of one client of the wire protocol. Several may be in flight, and their responses may be reordered.
//!
//! A request holds its slot and its memory until its response has been sent. A client that never reads its responses
//! therefore holds a bounded amount.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::wire::{Encode, WireRequest, WireResponse};
use super::{Started, start};
use crate::resources::memory::Permit;
use crate::runner::thread::{Envelope, Stopped};
use crate::service::Context;
use crate::service::access::auth::Caller;
use crate::shard::admin::properties::HasProperties;
use crate::shard::io::StreamId;

/// The maximum number of requests in flight per session.
const REQUESTS_MAX: usize = 8;

/// The administrative requests of one client.
pub struct AdminSession<'a> {
    context: &'a Context,
    caller: &'a Caller,
    registration: StreamId,
    /// Every request takes one of these [`REQUESTS_MAX`] permits.
    requests: Arc<Semaphore>,
    /// A request whose reply needs memory takes the only permit, because a session must not hold memory for one reply while
    /// it waits for the memory of another. Changes need none, so one that is blocked by a full disk does not block listings.
    large_reply: Arc<Semaphore>,
    /// Requests are numbered here because a client may give two requests the same ID.
    next_number: AtomicU64,
    in_flight: Mutex<BTreeMap<u64, InFlight>>,
}

/// Permission for one request to be in flight.
pub struct Slot {
    _request: OwnedSemaphorePermit,
    _large_reply: OwnedSemaphorePermit,
}

struct InFlight {
    id: u64,
    started: Started,
    encode: Encode,
    slot: Slot,
}

/// A finished request.
pub struct Completed {
    /// The ID that was passed to [`AdminSession::submit`].
    pub id: u64,
    pub response: WireResponse,
    /// Keep these until the response has been sent.
    pub resources: (Slot, Option<Permit>),
}

impl<'a> AdminSession<'a> {
    /// Creates a session whose responses are announced in the mailbox of `registration`.
    pub fn new(context: &'a Context, caller: &'a Caller, registration: StreamId) -> Self {
        Self {
            context,
            caller,
            registration,
            requests: Arc::new(Semaphore::new(REQUESTS_MAX)),
            large_reply: Arc::new(Semaphore::new(1)),
            next_number: AtomicU64::new(1),
            in_flight: Mutex::default(),
        }
    }

    /// Waits until `request` may be submitted.
    pub async fn admit(&self, request: &WireRequest) -> Slot {
        let is_large = request.command.properties().reply_bytes > 0;
        let request = Arc::clone(&self.requests).acquire_owned().await;
        let large_reply = Arc::clone(&self.large_reply).acquire_many_owned(is_large.into());
        Slot {
            _request: request.expect("the semaphore is never closed"),
            _large_reply: large_reply.await.expect("the semaphore is never closed"),
        }
    }

    /// Starts a request. `permit` is the memory already reserved for it, if any. A refusal arrives as its response.
    pub async fn submit(
        &self,
        id: u64,
        request: WireRequest,
        slot: Slot,
        permit: Option<Permit>,
    ) -> Result<(), Stopped> {
        let WireRequest { command, encode } = request;
        let number = self.next_number.fetch_add(1, Ordering::Relaxed);
        let (started, submission) =
            start(self.context, self.caller, *command, self.registration, number, permit).await;
        let in_flight = InFlight { id, started, encode, slot };
        self.in_flight.lock().insert(number, in_flight);
        self.context.shard.send(Envelope::Command(submission, None)).await
    }

    /// Returns the response that an `Output::Response` with this number announces, unless it is not in flight.
    pub fn complete(&self, number: u64) -> Option<Completed> {
        let request = self.in_flight.lock().remove(&number)?;
        let (result, permit) = request.started.finish(self.context);
        Some(Completed {
            id: request.id,
            response: (request.encode)(result),
            resources: (request.slot, permit),
        })
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use millpond_protocol::control::{Request, Response};
    use millpond_protocol::{ErrorCode, Offset, WireError};
    use tokio::time::timeout;
    use tokio_util::sync::CancellationToken;

    use super::*;
    use crate::EmbeddedBroker;
    use crate::service::ServiceError;
    use crate::service::access::auth::{Revocable, authenticate};
    use crate::shard::io::Output;

    /// A connection that is nothing but a "closed" flag.
    impl Revocable for CancellationToken {
        async fn ended(&self) {
            self.cancelled().await;
        }

        async fn revoke(&self, _: WireError) {
            self.cancel();
        }
    }

    #[tokio::test]
    async fn a_token_is_created_used_and_revoked_without_a_transport() {
        let embedded = EmbeddedBroker::start().await.unwrap();
        let context = embedded.broker().context();
        let operator = Caller::anonymous(context);
        let mut registration = context.register().await.unwrap();
        let session = AdminSession::new(context, &operator, registration.id);
        let mut run = async |request| {
            let request = WireRequest::of_request(request);
            let slot = session.admit(&request).await;
            session.submit(7, request, slot, None).await.unwrap();
            loop {
                if let Output::Response { id, .. } = registration.outputs.recv().await {
                    let completed = session.complete(id).unwrap();
                    assert_eq!(completed.id, 7);
                    return completed.response;
                }
            }
        };

        let name = "worker".to_owned();
        let created = run(Request::TokenNew { name: name.clone() }).await;
        let WireResponse::Response(Ok(Response::Token { token, .. })) = created else {
            panic!("{created:?}");
        };
        let connection = CancellationToken::new();
        let caller = authenticate(context, Some(&token), connection.clone()).await;
        assert_eq!(caller.unwrap().token.as_ref(), Some(&name));
        assert!(!connection.is_cancelled());

        let revoked = run(Request::TokenRevoke { name }).await;
        assert!(matches!(revoked, WireResponse::Response(Ok(_))), "{revoked:?}");
        timeout(Duration::from_secs(30), connection.cancelled()).await.unwrap();
        let again = authenticate(context, Some(&token), CancellationToken::new()).await;
        assert!(
            matches!(again, Err(ServiceError::Refused(error)) if error.code == ErrorCode::Unauthorized)
        );
        context.unregister(registration.id).await;
        embedded.shutdown().await.unwrap();
    }

    #[tokio::test]
    async fn a_listing_waits_for_pages_but_not_for_changes_blocked_by_a_full_disk() {
        let embedded = EmbeddedBroker::start().await.unwrap();
        let context = embedded.broker().context();
        let operator = Caller::anonymous(context);
        let session = AdminSession::new(context, &operator, StreamId(0));
        let name = "orders".to_owned();
        let topic = "orders".to_owned();
        let purge = WireRequest::of_request(Request::TopicPurge { name });
        let _blocked = session.admit(&purge).await;
        let from = Offset(0);
        let limit = 1;
        let peek = WireRequest::of_request(Request::Peek { topic, from, limit });
        let page = session.admit(&peek).await;
        let status = WireRequest::of_request(Request::Status);
        let waiting = timeout(Duration::ZERO, session.admit(&status)).await;
        assert!(waiting.is_err(), "the page may be waiting for memory");
        drop(page);
        let taken = timeout(Duration::ZERO, session.admit(&status)).await;
        assert!(taken.is_ok(), "the blocked purge must not delay a listing");
        embedded.shutdown().await.unwrap();
    }
}
