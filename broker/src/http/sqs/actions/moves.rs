//! StartMessageMoveTask, ListMessageMoveTasks and CancelMessageMoveTask. A task handle holds the move's ID and its
//! source queue.
//!
//! Without a destination, a dead letter returns to its subscription and not to its topic, where native subscriptions
//! would get it twice.

use millpond_protocol::ErrorCode;
use millpond_protocol::name::check_topic;

use super::{Call, Outcome, target};
use crate::http::sqs::error::{Kind, SqsError};
use crate::http::sqs::fifo::is_fifo;
use crate::http::sqs::names::{from_token, queue_of_arn, to_token};
use crate::http::sqs::request::{
    CancelMessageMoveTask, ListMessageMoveTasks, StartMessageMoveTask, in_range, required,
};
use crate::http::sqs::response::{Repeated, Writer};
use crate::service::admin::command::{CancelMove, ListMoves, StartMove};
use crate::service::admin::queues::{MoveState, MoveView};

const RATE_PER_S_MAX: u32 = 500;
const LISTED_MAX: u32 = 10;

impl Call<'_> {
    pub(super) async fn start_move(
        &self,
        input: StartMessageMoveTask,
        out: &mut Writer,
    ) -> Outcome {
        let source = queue_in("SourceArn", &required("SourceArn", input.source_arn)?)?;
        let destination = input.destination_arn.filter(|arn| !arn.is_empty());
        let destination = destination.map(|arn| queue_in("DestinationArn", &arn)).transpose()?;
        let rate = input.max_number_of_messages_per_second;
        let rate_per_s = in_range("MaxNumberOfMessagesPerSecond", rate, 1..=RATE_PER_S_MAX)?;
        let info = self.describe(&source).await.map_err(missing("SourceArn"))?;
        if info.sources.is_empty() {
            return Err(SqsError::invalid(
                "Source queue must be configured as a Dead Letter Queue.",
            ));
        }
        if let Some(destination) = &destination {
            let other = self.describe(destination).await.map_err(missing("DestinationArn"))?;
            if is_fifo(destination, other.is_ordered) != is_fifo(&source, info.is_ordered) {
                return Err(SqsError::invalid(
                    "The destination must be the same type of queue as the source.",
                ));
            }
        }
        let start = StartMove { at: target(&source), destination, rate_per_s };
        let started = self.administer(start).await;
        let started = started.map_err(|error| match error.code {
            ErrorCode::AlreadyExists => SqsError::invalid(
                "There is already a task running. Only one active task is allowed for a source queue arn at a given time.",
            ),
            _ => missing("SourceArn")(error.into()),
        })?;
        out.text("TaskHandle", &handle(&source, &started));
        Ok(())
    }

    pub(super) async fn list_moves(
        &self,
        input: ListMessageMoveTasks,
        out: &mut Writer,
    ) -> Outcome {
        let source = queue_in("SourceArn", &required("SourceArn", input.source_arn)?)?;
        let count = in_range("MaxResults", input.max_results, 1..=LISTED_MAX)?.unwrap_or(1);
        let moves = self.moves(&source).await?;
        let names = Repeated("Results", "ListMessageMoveTasksResultEntry");
        out.list(names, moves.iter().take(count as usize), |out, view| {
            out.object(|out| self.write_move(&source, view, out))
        });
        Ok(())
    }

    pub(super) async fn cancel_move(
        &self,
        input: CancelMessageMoveTask,
        out: &mut Writer,
    ) -> Outcome {
        let parsed = parse_handle(&required("TaskHandle", input.task_handle)?);
        let (id, source) = parsed
            .ok_or_else(|| SqsError::invalid("Value for parameter TaskHandle is invalid."))?;
        let at = target(&source);
        let cancelled = match self.administer(CancelMove { at, task: id }).await {
            Err(error) if error.code == ErrorCode::OffsetOutOfRange => {
                let has_ended = self.moves(&source).await?.iter().any(|view| view.id == id);
                return Err(if has_ended {
                    SqsError::invalid("Only active tasks can be cancelled.")
                } else {
                    SqsError::new(Kind::ResourceNotFound, "Task does not exist.")
                });
            }
            result => result.map_err(|error| missing("SourceArn")(error.into()))?,
        };
        out.number("ApproximateNumberOfMessagesMoved", cancelled.moved);
        Ok(())
    }

    async fn moves(&self, source: &str) -> Result<Vec<MoveView>, SqsError> {
        let moves = self.administer(ListMoves { at: target(source) }).await;
        moves.map_err(|error| missing("SourceArn")(error.into()))
    }

    fn write_move(&self, source: &str, view: &MoveView, out: &mut Writer) {
        let status = match &view.state {
            MoveState::Running => {
                out.text("TaskHandle", &handle(source, view));
                "RUNNING"
            }
            MoveState::Completed => "COMPLETED",
            MoveState::Cancelled => "CANCELLED",
            MoveState::Failed(reason) => {
                out.text("FailureReason", reason);
                "FAILED"
            }
        };
        out.text("Status", status);
        out.text("SourceArn", &self.arn(source));
        out.optional_text("DestinationArn", view.destination.as_ref().map(|queue| self.arn(queue)));
        if let Some(rate_per_s) = view.rate_per_s {
            out.number("MaxNumberOfMessagesPerSecond", rate_per_s.into());
        }
        out.number("ApproximateNumberOfMessagesMoved", view.moved);
        out.number("ApproximateNumberOfMessagesToMove", view.total);
        out.number("StartedTimestamp", view.started_at.0 / 1_000);
    }
}

fn queue_in(parameter: &str, arn: &str) -> Result<String, SqsError> {
    let queue = queue_of_arn(arn).map(str::to_owned);
    queue.ok_or_else(|| SqsError::invalid_value(parameter, arn, "It is not the ARN of a queue."))
}

/// Returns a function that reports a missing queue as the move actions do.
fn missing(parameter: &str) -> impl FnOnce(SqsError) -> SqsError {
    let text =
        format!("The resource that you specified for the {parameter} parameter doesn't exist.");
    |error| error.if_no_queue(|| SqsError::new(Kind::ResourceNotFound, text))
}

fn handle(source: &str, view: &MoveView) -> String {
    to_token(&format!("{}:{source}", view.id))
}

fn parse_handle(handle: &str) -> Option<(u64, String)> {
    let text = from_token(handle)?;
    let (id, source) = text.split_once(':')?;
    check_topic(source).ok()?;
    Some((id.parse().ok()?, source.to_owned()))
}
