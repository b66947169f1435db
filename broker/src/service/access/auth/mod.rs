//! Authenticates clients by token, checks their rights, and disconnects them when their token is revoked or expires.
//!
//! Tokens are looked up in the copy that the shard thread keeps current (see `runner::tokens`). `admin::properties` says
//! which rights a command needs, and `rights` checks them.

pub mod sqs_keys;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use millpond_protocol::call::TokenLimits;
pub use millpond_protocol::scope::Action;
use millpond_protocol::{ErrorCode, WireError};

use super::audit::AuditLog;
use super::token;
use crate::resources::memory::Share;
use crate::runner::rate_limit::RateLimit;
use crate::runner::tokens::{Ending, LiveToken};
use crate::service::cluster::Cluster;
use crate::service::{Context, ServiceError};

/// The start of the message of a request that a valid token may not make. `ErrorCode` can gain no variant, so this is
/// what distinguishes it from other `Unauthorized` errors.
const FORBIDDEN: &str = "permission denied: ";

/// The message for a well-formed token that the broker does not have.
pub const UNKNOWN_TOKEN: &str = "the token is not known here; it may have been revoked";

/// An authenticated client.
#[derive(Clone)]
pub struct Caller {
    /// The name of its token; `None` if it presented none and none is required.
    pub token: Option<String>,
    /// The limits against which its memory is counted.
    pub share: Share,
    /// Its network address, for the audit log. The API sets it.
    pub address: Option<SocketAddr>,
    pub(in crate::service) live: Option<Arc<LiveToken>>,
    pub(in crate::service) audit: AuditLog,
}

impl Caller {
    /// Returns a caller without a token, which has full rights.
    pub fn anonymous(context: &Context) -> Self {
        Self::new(context, None)
    }

    fn new(context: &Context, live: Option<Arc<LiveToken>>) -> Self {
        let token = live.as_ref().map(|live| live.name.clone());
        Self {
            share: context.memory.connection(token.as_deref()),
            token,
            address: None,
            live,
            audit: context.audit.clone(),
        }
    }

    /// Checks that the token is still valid and allows `action` on `topic`. `None` asks for the whole broker.
    pub fn authorize(&self, action: Action, topic: Option<&str>) -> Result<(), WireError> {
        self.check_valid()?;
        let limits = self.limits();
        if limits.is_none_or(|limits| limits.allows(action, topic)) {
            return Ok(());
        }
        let topic = topic.map_or("*", displayed);
        Err(self.forbidden(&format!("lacks the scope {action}:{topic}; use a token that has it")))
    }

    /// Checks that the token is still valid and may see the settings and counts of `topic` and its subscriptions. Any
    /// scope that covers the topic allows that.
    pub fn authorize_seeing(&self, topic: &str) -> Result<(), WireError> {
        self.check_valid()?;
        if self.sees(Some(topic)) {
            return Ok(());
        }
        let topic = displayed(topic);
        Err(self.forbidden(&format!("has no scope for topic {topic:?}; use a token that has one")))
    }

    /// Returns whether listings show `topic` to this caller. `None` asks whether they show every topic.
    pub fn sees(&self, topic: Option<&str>) -> bool {
        self.limits().is_none_or(|limits| limits.covers(topic))
    }

    /// Counts messages against the token's publish rate. If they exceed it, counts nothing and fails with `Quota`.
    pub fn charge_publish(&self, messages: u32) -> Result<(), WireError> {
        let Some(rate) = self.publish_rate() else {
            return Ok(());
        };
        rate.try_charge(messages, Instant::now()).map_err(|wait| {
            let text = format!(
                "token {:?} may publish {} messages a second; send again later",
                self.name(),
                rate.per_s()
            );
            let wait_ms = (wait + Duration::from_millis(1)).as_millis();
            WireError::new(ErrorCode::Quota, text)
                .retry_after(wait_ms.try_into().unwrap_or(u32::MAX))
        })
    }

    /// Returns the token's publish rate, for an API that delays publishes instead of refusing them.
    pub fn publish_rate(&self) -> Option<&RateLimit> {
        self.live.as_ref()?.publish_rate.as_ref()
    }

    /// Waits until the token is revoked or expires. Never completes for a caller without a token.
    pub async fn revoked(&self) -> WireError {
        match &self.live {
            Some(live) => ended_error(live.ended().await),
            None => std::future::pending().await,
        }
    }

    /// Fails if the token has been revoked or has expired.
    pub fn check_valid(&self) -> Result<(), WireError> {
        let ending = self.live.as_ref().and_then(|live| live.ending());
        ending.map_or(Ok(()), |ending| Err(ended_error(ending)))
    }

    /// Returns whether the caller may do `action` on at least one topic.
    pub(in crate::service) fn may_anywhere(&self, action: Action) -> bool {
        self.limits().is_none_or(|limits| {
            let mut granted = limits.allow.iter().map(|scope| scope.action());
            limits.allows(action, None) || granted.any(|it| it == action || it == Action::Admin)
        })
    }

    /// Returns the token's limits, or `None` for a caller without a token.
    pub fn limits(&self) -> Option<&TokenLimits> {
        self.live.as_ref().map(|live| &live.limits)
    }

    /// Returns the error for a request that the token may not make. `reason` continues the sentence "token NAME".
    pub(in crate::service) fn forbidden(&self, reason: &str) -> WireError {
        unauthorized(&format!("{FORBIDDEN}token {:?} {reason}", self.name()))
    }

    /// Turns the queue's refusal for lack of a scope into that of a request which the token may not make.
    pub(in crate::service) fn denial(&self, error: WireError) -> WireError {
        match error.code {
            ErrorCode::Unauthorized => unauthorized(&format!("{FORBIDDEN}{error}")),
            _ => error,
        }
    }

    fn name(&self) -> &str {
        self.token.as_deref().unwrap_or_default()
    }
}

/// A client's connection, as far as authentication needs to know it. Each API implements this for its transport.
pub trait Revocable: Send + Sync + 'static {
    /// Completes when the connection has ended, so that its token no longer needs watching.
    fn ended(&self) -> impl Future<Output = ()> + Send;

    /// Closes the connection because its token was revoked or has expired.
    fn revoke(&self, error: WireError) -> impl Future<Output = ()> + Send;
}

/// Checks the token that a client presented, and watches it until `connection` ends. Cancel-safe.
pub async fn authenticate(
    context: &Arc<Context>,
    presented: Option<&str>,
    connection: impl Revocable,
) -> Result<Caller, ServiceError> {
    if presented.is_some() {
        // A deposed leader must not judge a token by a stale copy.
        context.cluster.confirm_leadership().await?;
    }
    let caller = bearer(context, presented)?;
    if let Some(live) = caller.live.clone() {
        // This task does not depend on the client reading anything.
        context.tasks.spawn(async move {
            let _in_use = live.usage.connection();
            tokio::select! {
                ending = live.ended() => connection.revoke(ended_error(ending)).await,
                () = connection.ended() => {}
            }
        });
    }
    Ok(caller)
}

/// Checks the token of one request, without asking the shard.
///
/// A cluster member that does not lead may not have applied a new token yet, so it reports an unknown one as
/// `Recovering`.
pub fn bearer(context: &Context, presented: Option<&str>) -> Result<Caller, WireError> {
    let caller = Caller::new(context, live_token(context, presented)?);
    caller.check_valid().map(|()| caller)
}

/// Like [`bearer`], for the next request of a connection from `address`. If it has the same token as the `last` one,
/// it gets the same caller.
pub fn next_bearer(
    context: &Context,
    presented: Option<&str>,
    address: SocketAddr,
    last: &mut Option<Arc<Caller>>,
) -> Result<Arc<Caller>, WireError> {
    let live = live_token(context, presented)?;
    last.take_if(|it| it.live.as_ref().map(Arc::as_ptr) != live.as_ref().map(Arc::as_ptr));
    let caller = last.get_or_insert_with(|| {
        Arc::new(Caller { address: Some(address), ..Caller::new(context, live) })
    });
    caller.check_valid().map(|()| Arc::clone(caller))
}

fn live_token(
    context: &Context,
    presented: Option<&str>,
) -> Result<Option<Arc<LiveToken>>, WireError> {
    let Some(text) = presented.map(millpond_net::credentials::token::trim) else {
        let text = "this broker requires a token; give one with --token or MILLPOND_TOKEN, or name its file with --token-file";
        return if context.config.tokens_required() { Err(unauthorized(text)) } else { Ok(None) };
    };
    let hash = token::hash(text).ok_or_else(|| unauthorized(&token::explain_malformed(text)))?;
    let Some(live) = context.shard.tokens().get(&hash) else {
        return Err(if context.cluster.is_serving_here() {
            unauthorized(UNKNOWN_TOKEN)
        } else {
            Cluster::not_leader(None)
        });
    };
    live.usage.note();
    Ok(Some(live))
}

/// Returns the caller that an SQS access key stands for, and the secret with which its requests must be signed.
/// Returns `None` if the key belongs to no valid token.
pub fn sqs_key(context: &Context, access_key: &str) -> Option<(Caller, String)> {
    let (live, secret) = context.sqs_keys.find(context.shard.tokens(), access_key)?;
    live.usage.note();
    let is_valid = live.ending().is_none();
    is_valid.then(|| (Caller::new(context, Some(live)), secret))
}

/// Returns whether `error` refuses a valid token for lack of rights, as opposed to refusing the token itself.
pub fn is_forbidden(error: &WireError) -> bool {
    error.code == ErrorCode::Unauthorized && error.message.starts_with(FORBIDDEN)
}

/// Returns a client's address as the audit log shows it. A socket on `[::]` reports an IPv4 client in IPv6 form.
pub fn canonical(mut address: SocketAddr) -> SocketAddr {
    address.set_ip(address.ip().to_canonical());
    address
}

/// Returns a topic name for an error message. An invalid name may be of any length.
fn displayed(topic: &str) -> &str {
    match millpond_protocol::name::check_topic(topic) {
        Ok(()) => topic,
        Err(_) => "(invalid name)",
    }
}

fn ended_error(ending: Ending) -> WireError {
    unauthorized(match ending {
        Ending::Revoked => "the token of this connection was revoked",
        Ending::Expired => "the token has expired; ask for a new one",
    })
}

fn unauthorized(text: &str) -> WireError {
    WireError::new(ErrorCode::Unauthorized, text)
}
