//! Words the refusals of `Hello` by a broker that cannot serve, and decides how each counts in the metrics.
//!
//! All have the code `Recovering`, so that the client tries the other members. Only an authenticated client is told
//! anything about those.

use millpond_protocol::call::{STALLED_PREFIX, TOKEN_REFUSED_PREFIX};
use millpond_protocol::{ErrorCode, WireError};

use crate::service::access::auth;
use crate::service::cluster::Cluster;
use crate::service::{Context, ServiceError};

/// Refuses an authenticated client on a member that does not serve.
pub fn not_serving(context: &Context, leader: Option<&str>) -> WireError {
    let cause = context.health.member_unreadiness();
    match cause.filter(|_| leader.is_none()) {
        Some(finding) => recovering(finding.to_string()),
        None => Cluster::not_leader(leader),
    }
}

/// Refuses a client that a member which does not serve could not authenticate. The member may not have applied a new
/// token yet, so it never calls one invalid.
pub fn unauthenticated(context: &Context, error: ServiceError) -> WireError {
    match error {
        ServiceError::Refused(error) if context.health.is_member_ready() => {
            let cause = match error.code {
                ErrorCode::Recovering => auth::UNKNOWN_TOKEN,
                _ => &error.message,
            };
            recovering(format!("{TOKEN_REFUSED_PREFIX}: {cause}"))
        }
        _ => Cluster::not_leader(None),
    }
}

/// Refuses a client that could not be authenticated while commits are stalled.
pub fn stalled_without_details() -> WireError {
    recovering(format!("{STALLED_PREFIX}, and the token is missing or unknown"))
}

/// Returns the reason under which a refusal counts, or `None` for a redirect to the leader, which is no failure.
pub fn counted_as(context: &Context, error: &WireError) -> Option<ErrorCode> {
    if error.message.starts_with(TOKEN_REFUSED_PREFIX) {
        return Some(ErrorCode::Unauthorized);
    }
    let cluster = &context.cluster;
    let has_leader = cluster.members().is_some_and(|all| all.leader.is_some());
    let is_redirect =
        error.code == ErrorCode::Recovering && has_leader && !cluster.is_serving_here();
    (!is_redirect).then_some(error.code)
}

fn recovering(text: String) -> WireError {
    WireError::new(ErrorCode::Recovering, text)
}
