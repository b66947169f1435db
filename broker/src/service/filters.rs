//! Keeps filters with quotes out of the log of a cluster whose older members could not read them.

use millpond_protocol::call::Call;
use millpond_protocol::filter::Filter;
use millpond_protocol::{ErrorCode, WireError};
use millpond_queue::Level;

use super::{Context, ServiceError};

/// Refuses a call that would log a filter which the feature level does not have. Cancel-safe.
pub(super) async fn check_level(context: &Context, call: &Call) -> Result<(), ServiceError> {
    let filter = match call {
        Call::Configure(call) => call.subscription_rules.filter.as_ref(),
        Call::BulkEdit(call) => Some(&call.selection.filter),
        Call::CountMatches(call) => Some(&call.job.selection.filter),
        _ => None,
    };
    if !filter.is_some_and(Filter::has_quotes) {
        return Ok(());
    }
    let is_raised = context
        .shard
        .inspect(|shard| shard.queue().has_level(Level::Accounting));
    if is_raised.await? {
        return Ok(());
    }
    let text = "a filter with quotes needs feature level 2; upgrade every member, and run `millpond cluster upgrade`";
    Err(WireError::new(ErrorCode::InvalidPolicy, text).into())
}
