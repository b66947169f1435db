//! `receive --exec --forward`: publishes a command's output and acknowledges its message.
//!
//! On the same broker, both are one atomic step.

use std::time::Duration;

use millpond_client::{
    Delivery, Error, ErrorClass, ErrorCode, Message, MessageOutcome, SubscriptionConfig,
    SubscriptionMode, WireError,
};
use millpond_protocol::limits::ACK_OUTPUT_BYTES_MAX;

use super::target::Target;
use crate::failure::Failure;
use crate::output::{self, Format};
use crate::process::exec::CaptureError;

/// The largest output. It leaves room in an ack-and-publish for the key and the trace context.
pub const OUTPUT_BYTES_MAX: usize = ACK_OUTPUT_BYTES_MAX - (4 << 10);
/// The delay before a message runs again if the broker could not take its output in time.
const RELEASE_DELAY: Duration = Duration::from_secs(1);

/// The reason of an attempt whose output the other broker may have dropped wrongly.
const DROPPED_REPLAY: &str = "the target has the output of an earlier run, and drops this one until its \
    --idempotency-window has passed; a replay gets through at once if the source topic had a --retention at that run";

/// The result of forwarding one output.
pub enum Forwarded {
    Done,
    /// The message runs again.
    Released,
    /// The output cannot be published, which counts as a failed attempt.
    Failed(Delivery, String),
    /// No output could be published, so the worker must stop.
    Aborted(Delivery, Failure),
}

/// Fails before any command runs if its output could not be forwarded.
pub fn check(config: &SubscriptionConfig) -> Result<(), Failure> {
    if config.mode == SubscriptionMode::Stream {
        let text =
            "--forward with --exec needs a queue subscription, but this is a stream subscription";
        return Err(Error::from(WireError::new(ErrorCode::WrongMode, text)).into());
    }
    Ok(())
}

/// Acknowledges a message whose command has succeeded, and publishes the output under the message's key. Empty output
/// publishes nothing.
pub async fn forward(
    delivery: Delivery,
    target: &Target,
    output: Result<Vec<u8>, CaptureError>,
    format: Format,
) -> Result<Forwarded, Failure> {
    let output = match output {
        Ok(output) => Some(output).filter(|output| !output.is_empty()),
        Err(error) => return Ok(Forwarded::Failed(delivery, error.to_string())),
    };
    let output = output.map(|payload| Message::new(payload).key(delivery.key()));
    let (error, delivery) = match output {
        Some(output) if target.is_on_other_broker() => {
            match store(&delivery, target, output).await {
                Ok(true) => {
                    delivery.ack().await?;
                    return Ok(Forwarded::Done);
                }
                Ok(false) => return Ok(Forwarded::Failed(delivery, DROPPED_REPLAY.to_owned())),
                Err(error) => (error, delivery),
            }
        }
        output => {
            let output = output.map(|output| (&target.topic, output));
            let Err(failed) = delivery.ack_and_send(output).await else {
                return Ok(Forwarded::Done);
            };
            match failed.delivery {
                Some(delivery) => (failed.error, *delivery),
                None => return Err(failed.error.into()),
            }
        }
    };
    Ok(match error.class() {
        _ if matches!(error.code(), Some(ErrorCode::TooLarge | ErrorCode::LimitReached)) => {
            Forwarded::Failed(delivery, format!("cannot forward the output: {error}"))
        }
        ErrorClass::Backpressure | ErrorClass::Retriable | ErrorClass::Ambiguous => {
            let offset = delivery.offset();
            output::warn(
                format,
                format!(
                    "cannot forward the output for offset {offset}, so it is released: {error}"
                ),
            );
            delivery.release(Some(RELEASE_DELAY)).await?;
            Forwarded::Released
        }
        _ => Forwarded::Aborted(delivery, error.into()),
    })
}

/// Stores the output on another broker. Returns false if it was dropped as a repeat, although it may be that of a replay.
async fn store(delivery: &Delivery, target: &Target, output: Message) -> Result<bool, Error> {
    let state = target.origin.explain(delivery).await?;
    let ack = state.earlier.iter().rfind(|earlier| earlier.outcome == MessageOutcome::Acked);
    let is_new = target.store(delivery, ack.map(|ack| ack.at), output).await?;
    // Without a history, a replay shows only in that the count of deliveries starts again, while their number rises.
    Ok(is_new || ack.is_some() || delivery.delivery() <= state.deliveries)
}
