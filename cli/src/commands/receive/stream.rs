//! `receive` on a stream subscription: handles messages in order, and commits after each one.
//!
//! A command starts only once the previous commit is durable. Writing goes on meanwhile, so that commits share their syncs.

use std::time::Duration;

use futures_util::FutureExt;
use millpond_client::{
    Client, Error, ErrorCode, Offset, Received, SettleReceipt, StreamMessage, StreamSubscription,
};
use tokio::time::timeout;

use super::attempts::{AttemptLog, Disposition, FailedAttempt};
use super::message::ReceivedMessage;
use super::notices::StandbyNotice;
use super::sink::{Outgoing, Sink};
use super::{
    BATCH_MESSAGES, EXEC_GRACE, LAST_RESPONSE_WAIT, NO_RESPONSE, ReceiveArgs, RunLimits,
    Settlement, Wake, on_idle_timeout, root_cause, stopped, warn_unfinished,
};
use crate::failure::Failure;
use crate::output::{self, Format};
use crate::process::exec::{CommandOutcome, Runner};
use crate::process::signal::Signals;
use crate::values::text;

/// Writes each message to `sink` or runs the command for it, until one of the limits is reached.
pub async fn run(
    args: &ReceiveArgs,
    runner: Option<&Runner>,
    sink: Sink<'_>,
    client: &Client,
    mut limits: RunLimits,
    format: Format,
) -> Result<(), Failure> {
    let settlement = args.settlement.settlement();
    if settlement == Settlement::Nack || args.concurrency > 1 || !args.reject_exit_code.is_empty() {
        return Err(Failure::StreamMode);
    }
    let log = AttemptLog::new(format);
    let mut subscription = client.subscribe(&args.topic, &args.subscription).open_stream().await?;
    // Opening may take longer than the user's timeout.
    limits.reset_timeout();
    let mut standby = StandbyNotice::new(client, format);
    let unconfirmed_max = if runner.is_some() { 1 } else { BATCH_MESSAGES };
    let mut commits = Vec::new();
    let result = loop {
        if limits.is_count_reached() {
            break Ok(());
        }
        let may_continue = commits.len() < unconfirmed_max;
        let arrived = may_continue.then(|| subscription.next().now_or_never()).flatten();
        if arrived.is_none()
            && let Err(failure) = confirm(args, &mut commits, &mut limits, format).await
        {
            break Err(failure);
        }
        let item = async {
            match arrived {
                Some(item) => item,
                None => next(&mut subscription, &mut standby).await,
            }
        };
        let message = match limits.wait_for(item).await {
            Wake::Next(Some(Ok(message))) => message,
            Wake::Next(Some(Err(damage @ Error::Corrupt { .. }))) => {
                output::warn(format, damage.to_string());
                continue;
            }
            Wake::Next(Some(Err(error))) => break Err(error.into()),
            Wake::Next(None) => break Ok(()),
            Wake::Idle => {
                let reached = on_idle_timeout(client).await;
                standby.observe(subscription.active());
                break reached;
            }
            Wake::Stopped(stop) => break stopped(stop),
        };
        limits.record_received(1);
        let handled = match runner {
            Some(runner) => {
                let signals = limits.signals.clone();
                Box::pin(execute(args, runner, &message, &log, signals, format)).await
            }
            None => {
                let outgoing = [Outgoing { message: Received::clone(&message), attempt: 1 }];
                sink.write(&outgoing, &mut limits).await.into_iter().collect()
            }
        };
        match handled {
            Ok(()) => {}
            Err(Failure::Stopped(stop)) => break stopped(stop),
            Err(failure) => break Err(failure),
        }
        if settlement != Settlement::Release {
            commits.push((message.offset(), subscription.commit(message.next_offset())));
        }
        // The time that a command runs does not count as idle.
        limits.reset_timeout();
    };
    let confirmed = confirm(args, &mut commits, &mut limits, format).await;
    let result = result.and(confirmed).map_err(|failure| root_cause(failure, subscription.next()));
    subscription.close().await;
    if runner.is_some() {
        log.summarize(&result);
    }
    result
}

/// Waits for the responses to these commits, each of which has the offset of its message.
async fn confirm(
    args: &ReceiveArgs,
    commits: &mut Vec<(Offset, SettleReceipt)>,
    limits: &mut RunLimits,
    format: Format,
) -> Result<(), Failure> {
    for (offset, commit) in commits.drain(..) {
        let committed = args.await_settlement(commit, limits.is_count_reached());
        match limits.finish(committed, LAST_RESPONSE_WAIT).await {
            Ok(Err(Failure::Client(error))) if is_superseded(&error) => output::warn(
                format,
                format!(
                    "offset {offset} was handled but not committed: {error}; it will be redelivered"
                ),
            ),
            Ok(committed) => committed?,
            Err(stop) => return stopped(stop).and(Err(NO_RESPONSE.into())),
        }
        limits.reset_timeout();
    }
    Ok(())
}

/// Waits for the next item, and says meanwhile if this consumer is on standby. Cancel-safe.
async fn next(
    subscription: &mut StreamSubscription,
    standby: &mut StandbyNotice<'_>,
) -> Option<Result<StreamMessage, Error>> {
    loop {
        let item = timeout(STANDBY_CHECK_INTERVAL, subscription.next()).await;
        standby.observe(item.is_ok() || subscription.active());
        if let Ok(item) = item {
            return item;
        }
    }
}

/// Returns true if a commit failed because the session was lost or another consumer took over. This consumer then
/// continues from the last committed offset, as the active consumer or as a standby.
fn is_superseded(error: &Error) -> bool {
    matches!(error, Error::LeaseLost { .. }) || error.code() == Some(ErrorCode::NotActive)
}

/// Runs the command for one message. After an error the message must not be committed.
async fn execute(
    args: &ReceiveArgs,
    runner: &Runner,
    message: &StreamMessage,
    log: &AttemptLog,
    mut signals: Signals,
    format: Format,
) -> Result<(), Failure> {
    let input = ReceivedMessage::new(message, 1).command_input(&args.topic, &args.subscription);
    let grace_over = async {
        let stop = signals.requested().await;
        tokio::time::sleep(EXEC_GRACE).await;
        warn_unfinished(1, format);
        stop
    };
    let stop = match runner.run(input, grace_over).await? {
        CommandOutcome::Success => {
            log.succeeded();
            return Ok(());
        }
        CommandOutcome::Stopped(stop) => stop,
        CommandOutcome::Failure { exit, reason } => {
            match signals.matching_exit_code(exit.code()).await {
                Some(stop) => stop,
                None => {
                    let offset = message.offset().0;
                    let shown = text::short(reason.as_bytes(), reason.len());
                    let attempt = 1;
                    let exit = Some(exit);
                    let disposition = Disposition::Uncommitted;
                    log.failed(&FailedAttempt {
                        id: None,
                        offset,
                        attempt,
                        exit,
                        reason,
                        disposition,
                    });
                    return Err(Failure::Command { offset, reason: shown });
                }
            }
        }
    };
    log.interrupted();
    Err(Failure::Stopped(stop))
}

const STANDBY_CHECK_INTERVAL: Duration = Duration::from_secs(1);
