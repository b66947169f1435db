//! Acknowledges a message and publishes others in one atomic step.

use millpond_protocol::ack_and_publish::{AckAndPublishResult, check_outputs};
use millpond_protocol::control::{LeaseName, SessionResume};
use millpond_protocol::group::check_roles;
use millpond_protocol::{ErrorCode, Sequence, WireError};
use millpond_queue::Report;

use super::publish::validate_batch;
use crate::service::Context;
use crate::service::access::auth::{Action, Caller};
use crate::service::ask::{Ask, unexpected};
use crate::service::consuming::take::receipt::Receipts;
use crate::service::consuming::take::reports;
use crate::shard::io::{AckAndPublish, Done, Holder, Target};
pub use crate::shard::requests::groups::NewMessages;

/// The way in which a client names the lease of a request.
pub enum AckLease {
    OfSession(SessionResume, LeaseName),
    /// A receipt, and the result that comes with its ack.
    Receipt(String, Option<Report>),
}

/// Runs an ack-and-publish request. Cancel-safe, but a cancelled request may still take effect.
pub async fn ack_and_publish(
    context: &Context,
    caller: &Caller,
    topic: String,
    subscription: String,
    lease: AckLease,
    new: NewMessages,
) -> Result<AckAndPublishResult, WireError> {
    caller.authorize(Action::Consume, Some(&topic))?;
    let count = check_messages(caller, &new)?;
    let ask = Ask::new(context).await?;
    let (holder, lease, report) = match lease {
        AckLease::OfSession(session, lease) => (Holder::Session(session), lease, None),
        AckLease::Receipt(text, report) => {
            let invalid = || {
                WireError::new(ErrorCode::Malformed, "this is not a receipt of this subscription")
            };
            let receipts = Receipts::of(ask.serving, [text.as_str()]);
            let receipts = receipts.check(context).await?;
            let (id, lease) = receipts.lease(&text).ok_or_else(invalid)?;
            (Holder::Take(id), lease, report.map(reports::limited))
        }
    };
    caller.charge_publish(count)?;
    let target = Target { topic, subscription };
    if let Some(report) = &report {
        reports::wait_for_memory(context, report.text().len()).await;
    }
    let request = AckAndPublish {
        target,
        holder,
        lease,
        topics: new.topics,
        messages: new.messages,
        report,
        roles: new.roles,
    };
    match ask.ack_and_publish(request).await? {
        Done::Step(result) => Ok(result),
        other => Err(unexpected(&other)),
    }
}

/// Checks messages, their roles and the caller's right to publish them. Returns their number.
pub(in crate::service) fn check_messages(
    caller: &Caller,
    new: &NewMessages,
) -> Result<u32, WireError> {
    let count = check_outputs(&new.topics, new.messages.len())?;
    for (name, _) in &new.topics {
        caller.authorize(Action::Publish, Some(name))?;
    }
    validate_batch(&new.messages, count, Sequence(0))?;
    if !new.roles.is_empty() {
        check_roles(&new.roles, count)?;
    }
    Ok(count)
}
