//! Finds the matches of the steps that depend on the bytes of messages, and has the shard log them.
//!
//! The driver keeps no state. The queue paces every bulk action, and proposes the other steps by itself.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use millpond_protocol::limits::FRAME_BYTES_MAX;
use millpond_protocol::{Offset, WireError};
use tokio::time::{Instant, sleep};

use crate::resources::memory::Class;
use crate::service::Context;
use crate::service::admin::command::StepBulkAction;
use crate::service::admin::messages::scan::Scan;
use crate::service::admin::{query, run_own};
use crate::service::ask::Ask;
use crate::service::warnings::Warnings;
use crate::shard::io::Operation;

/// The pause after a step that failed, for example because the disk is full.
const RETRY_AFTER: Duration = Duration::from_millis(100);
/// The time for which one step searches. Steps run in sequence, so every other bulk action waits this long.
const STEP_SCAN_TIME: Duration = Duration::from_millis(20);

/// Drives bulk actions whenever this broker serves, until it shuts down.
pub async fn drive_bulk_actions(context: Arc<Context>) {
    let mut draining = context.draining.clone();
    let driving = async {
        loop {
            context.cluster.serving().await;
            let Err(error) = drive(&context).await;
            tracing::debug!(%error, "bulk actions are paused");
            sleep(RETRY_AFTER).await;
        }
    };
    tokio::select! {
        () = driving => {}
        _ = draining.wait_for(|is_draining| *is_draining) => {}
    }
}

/// Gives each waiting bulk action a step in turn, for one period of serving.
async fn drive(context: &Context) -> Result<Infallible, WireError> {
    let mut warnings = Warnings::default();
    loop {
        let waiting: Vec<_> =
            query(context, |queue, _| Ok(queue.bulk_actions_to_read().collect())).await?;
        if waiting.is_empty() {
            let ask = Ask::new(context).await?;
            ask.operate(Operation::AwaitBulkAction).await?;
        }
        let mut has_failed = false;
        for bulk_action in waiting {
            if let Err(error) = step(context, &Ask::new(context).await?, bulk_action).await {
                if let Some(failures) = warnings.count(Instant::now()) {
                    tracing::warn!(job = bulk_action, %error, failures, "a bulk action's step failed, and will be tried again");
                }
                has_failed = true;
            }
        }
        if has_failed {
            sleep(RETRY_AFTER).await;
        }
    }
}

async fn step(context: &Context, ask: &Ask<'_>, bulk_action: u64) -> Result<(), WireError> {
    let Some(step) = query(context, move |queue, _| Ok(queue.next_step(bulk_action))).await? else {
        return Ok(());
    };
    let end = Offset(step.search.offsets.end);
    let share = context.memory.connection(None);
    let permit = context.memory.acquire(FRAME_BYTES_MAX as u64, Class::Outbound, &share).await?;
    let mut offsets = Vec::new();
    let mut excluded = Vec::new();
    let mut scan = Scan::new(context, step.search, step.offsets_max).lasting(STEP_SCAN_TIME);
    while offsets.len() + excluded.len() < step.offsets_max
        && let Some(candidate) = scan.next_match().await?
    {
        if scan.would_be_discarded(&candidate).await? {
            excluded.push(candidate.offset)
        } else {
            offsets.push(candidate.offset)
        }
    }
    let next = scan.remainder().unwrap_or(end);
    drop((scan, permit));
    run_own(ask, StepBulkAction { bulk_action, offsets, excluded, next }).await
}
