//! Sorts the backlogs of subscriptions with a filter or lanes: reads the messages that `Queue::apply` could not sort as
//! they were published, and has the shard log their keys, priorities and filter results.
//!
//! All progress is in the log, so after a restart or a failover the broker that serves continues where the last step
//! ended.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use millpond_protocol::limits::FRAME_BYTES_MAX;
use millpond_protocol::{MessageView, WireError};
use millpond_queue::SortStep;
use tokio::time::{Instant, sleep};

use super::body_reader::{BodyReader, SMALL_READ_BYTES_MAX};
use super::dead_letter::{self, FailureReader};
use crate::bodies::BodyError;
use crate::resources::memory::Class;
use crate::service::Context;
use crate::service::ask::{Ask, stopped};
use crate::service::warnings::Warnings;
use crate::shard::io::Operation;

/// Operators filter logs by this name, so it does not follow the module's path.
const LOG_TARGET: &str = "millpond_broker::service::sorter";

/// The pause after a step that failed, or after the end of a period of serving.
const RETRY_AFTER: Duration = Duration::from_millis(100);
/// The time for which one step reads. Steps run in sequence, so every other subscription waits this long.
const STEP_READ_TIME: Duration = Duration::from_millis(50);

/// Sorts whenever this broker serves, until it shuts down.
pub async fn sort_backlogs(context: Arc<Context>) {
    let mut draining = context.draining.clone();
    let sorting = async {
        loop {
            context.cluster.serving().await;
            let Err(error) = sort(&context).await;
            tracing::debug!(target: LOG_TARGET, %error, "sorting is paused");
            sleep(RETRY_AFTER).await;
        }
    };
    tokio::select! {
        () = sorting => {}
        _ = draining.wait_for(|is_draining| *is_draining) => {}
    }
}

/// Carries out steps for one period of serving.
async fn sort(context: &Context) -> Result<Infallible, WireError> {
    let mut warnings = Warnings::default();
    loop {
        let ask = Ask::new(context).await?;
        let next = context.shard.inspect(|shard| shard.sort_step()).await;
        let Some(mut step) = next.map_err(|_| stopped())? else {
            ask.operate(Operation::AwaitUnsorted).await?;
            continue;
        };
        let first = step.next_body();
        let mut result = read_bodies(context, &mut step).await;
        if step.next_body() != first {
            // If a later body cannot be read, the next step starts with it and reports the error.
            result = ask.operate(Operation::Sort(step)).await.map(drop);
        } else if result.is_ok() {
            // A step that is empty must not make this loop spin.
            sleep(RETRY_AFTER).await;
        }
        if let Err(error) = result {
            if let Some(failures) = warnings.count(Instant::now()) {
                tracing::warn!(target: LOG_TARGET, %error, failures, "sorting a backlog failed, and will be tried again");
            }
            sleep(RETRY_AFTER).await;
        }
    }
}

/// Pushes the step's messages until all are pushed or the time is over.
async fn read_bodies(context: &Context, step: &mut SortStep) -> Result<(), WireError> {
    let share = context.memory.connection(None);
    let reserve = |bytes: usize| context.memory.acquire(bytes as u64, Class::Outbound, &share);
    // Deliveries wait for the sorter, so it asks for the memory of a large message only when it meets one.
    let mut permit = reserve(SMALL_READ_BYTES_MAX).await?;
    let mut reader = BodyReader::new(&context.bodies);
    let mut failures = FailureReader::new(&context.bodies);
    let deadline = Instant::now() + STEP_READ_TIME;
    while let Some(body) = step.next_body() {
        let run = match reader.read_small(body, step.bodies().skip(1)).await {
            Err(BodyError::TooLarge { .. }) => {
                drop(permit);
                permit = reserve(FRAME_BYTES_MAX).await?;
                reader.read(body, step.bodies().skip(1)).await?
            }
            read => read.map_err(BodyError::into_wire_error)?,
        };
        let message = run.as_ref().and_then(|run| MessageView::split(&run.messages).ok());
        let added = match step.dead_letter(0) {
            Some(letter) => {
                let failure = failures.read(letter, |nth| step.dead_letter(nth + 1)).await;
                dead_letter::headers(letter, &failure, run.as_ref().map(|run| run.stamp))
            }
            None => Bytes::new(),
        };
        step.push_with(message.as_ref().map(|(message, _)| message), &added);
        if Instant::now() >= deadline {
            break;
        }
    }
    drop((reader, permit));
    Ok(())
}
