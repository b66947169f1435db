//! `receive --exec` on a queue subscription: runs a command for each message and settles it by the exit code.

use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use millpond_client::{
    Client, Delivery, Explanation, LostReason, Nack, Reject, SubscriptionConfig,
};
use millpond_protocol::Offset;
use millpond_protocol::control::MessageState;
use tokio::sync::watch;
use tokio::time::timeout;

use super::attempts::{AttemptLog, Disposition, FailedAttempt};
use super::forward::{self, Forwarded, OUTPUT_BYTES_MAX};
use super::message::ReceivedMessage;
use super::queue::LostLeases;
use super::release::Releases;
use super::target::Target;
use super::{
    EXEC_GRACE, ReceiveArgs, RunLimits, Wake, on_idle_timeout, root_cause, stopped, warn_unfinished,
};
use crate::failure::{CommandError, CommandExit, Failure};
use crate::output::{self, Format};
use crate::process::exec::{CaptureError, CommandOutcome, Runner};
use crate::process::signal::Signals;

/// Runs commands until the count, the timeout, a signal or an error ends the worker.
pub async fn run(
    args: &ReceiveArgs,
    runner: &Runner,
    target: Option<&Target>,
    client: &Client,
    config: &SubscriptionConfig,
    limits: RunLimits,
    format: Format,
) -> Result<(), Failure> {
    let worker = Worker {
        args,
        runner,
        target,
        client,
        format,
        signals: limits.signals.clone(),
        log: AttemptLog::new(format),
        releases: Releases::new(args, config, format),
        grace_over: watch::Sender::new(false),
    };
    let result = worker.work(limits).await;
    worker.releases.warn_if_exhausted();
    worker.log.summarize(&result);
    result
}

struct Worker<'a> {
    args: &'a ReceiveArgs,
    runner: &'a Runner,
    target: Option<&'a Target>,
    client: &'a Client,
    format: Format,
    signals: Signals,
    log: AttemptLog,
    releases: Releases<'a>,
    /// Set when the commands that still run must be terminated.
    grace_over: watch::Sender<bool>,
}

enum Handled {
    Settled(Result<(), Failure>),
    /// The worker must stop, and the message is not at fault.
    Aborted(Failure, Box<Delivery>),
}

/// Why a running command is terminated.
enum StopReason {
    LeaseLost(LostReason),
    Shutdown,
}

enum WorkerEvent<T> {
    Handled(Handled),
    Message(T),
}

impl Worker<'_> {
    async fn work(&self, mut limits: RunLimits) -> Result<(), Failure> {
        let args = self.args;
        let prefetch = u32::try_from(limits.left).unwrap_or(u32::MAX);
        let subscribe = self.client.subscribe(&args.topic, &args.subscription);
        let subscribe = subscribe.prefetch(prefetch.min(args.concurrency));
        let mut subscription = subscribe.at_most(limits.left).open().await?;
        // Opening may take longer than the user's timeout.
        limits.reset_timeout();
        let mut running = FuturesUnordered::new();
        let mut lost = LostLeases::new(self.format);
        let mut aborted = None;
        let result = loop {
            if limits.is_count_reached() && running.is_empty() {
                return Ok(());
            }
            let takes = !limits.is_count_reached() && running.len() < args.concurrency as usize;
            let next = async {
                tokio::select! {
                    biased;
                    Some(handled) = running.next() => WorkerEvent::Handled(handled),
                    next = subscription.next_if(takes) => WorkerEvent::Message(next),
                }
            };
            match limits.wait_for(next).await {
                Wake::Next(WorkerEvent::Handled(Handled::Settled(settled))) => {
                    if let Err(failure) = lost.absorb(settled) {
                        break Err(root_cause(failure, subscription.next()));
                    }
                    // The time a command runs does not count as idle.
                    limits.reset_timeout();
                }
                Wake::Next(WorkerEvent::Handled(Handled::Aborted(failure, delivery))) => {
                    aborted = Some(*delivery);
                    break Err(failure);
                }
                Wake::Next(WorkerEvent::Message(Some(Ok(delivery)))) => {
                    limits.record_received(1);
                    running.push(self.handle(delivery, limits.is_count_reached()));
                }
                Wake::Next(WorkerEvent::Message(Some(Err(error)))) => break Err(error.into()),
                Wake::Idle if !running.is_empty() => limits.reset_timeout(),
                Wake::Next(WorkerEvent::Message(None)) => break Ok(()),
                Wake::Idle => break on_idle_timeout(self.client).await,
                Wake::Stopped(stop) => break stopped(stop),
            }
        };
        // Further messages go to other workers, and so does a message that is released from now on. The running
        // commands can still settle theirs.
        drop(subscription);
        if let Some(delivery) = aborted {
            // Without a response the broker releases the message when the session ends.
            drop(self.releases.release(delivery));
        }
        let mut drained = timeout(EXEC_GRACE, self.drain(&mut running, &mut lost)).await;
        if drained.is_err() {
            warn_unfinished(running.len(), self.format);
            self.grace_over.send_replace(true);
            let limit = self.runner.stop_time_max();
            drained = timeout(limit, self.drain(&mut running, &mut lost)).await;
        }
        // The reason for stopping matters more than the result of the last settlements.
        result.and(drained.unwrap_or(Ok(())))
    }

    /// Waits for all running commands and returns the first error.
    async fn drain(
        &self,
        running: &mut FuturesUnordered<impl Future<Output = Handled>>,
        lost: &mut LostLeases,
    ) -> Result<(), Failure> {
        let mut result = Ok(());
        while let Some(handled) = running.next().await {
            result = result.and(match handled {
                Handled::Settled(settled) => lost.absorb(settled),
                Handled::Aborted(failure, delivery) => {
                    drop(self.releases.release(*delivery));
                    Err(failure)
                }
            });
        }
        result
    }

    async fn handle(&self, delivery: Delivery, is_last: bool) -> Handled {
        let args = self.args;
        let input = ReceivedMessage::new(&delivery, delivery.attempt())
            .command_input(&args.topic, &args.subscription);
        let interruption = async {
            tokio::select! {
                reason = delivery.must_stop() => StopReason::LeaseLost(reason),
                () = self.shutdown() => StopReason::Shutdown,
            }
        };
        let mut output = None;
        let ended = match self.target {
            None => self.runner.run(input, interruption).await,
            Some(target) => {
                let ended = self.runner.run_capturing(input, OUTPUT_BYTES_MAX, interruption).await;
                ended.map(|(ended, captured)| {
                    output = captured.map(|captured| (target, captured));
                    ended
                })
            }
        };
        if let Some((target, output)) = output {
            return tokio::select! {
                biased;
                handled = self.forward(delivery, target, output, is_last) => handled,
                // The message is released, unless the ack-and-publish has taken effect.
                () = self.shutdown() => Handled::Settled(Ok(())),
            };
        }
        let ended = ended.and_then(|ended| match ended {
            CommandOutcome::Failure { exit, reason }
                if exit.is_start_failure() && !self.rejects(exit) =>
            {
                let offset = delivery.offset().0;
                Err(CommandError::NotStarted { offset, exit, reason }.into())
            }
            ended => Ok(ended),
        });
        match ended {
            Ok(ended) => Handled::Settled(tokio::select! {
                biased;
                settled = self.settle(delivery, ended, is_last) => settled,
                // The settlement has been sent, and the worker waits no longer for the response.
                () = self.shutdown() => Ok(()),
            }),
            Err(failure) => {
                self.log.interrupted();
                Handled::Aborted(failure, Box::new(delivery))
            }
        }
    }

    /// Settles a message whose command has succeeded with this output.
    async fn forward(
        &self,
        delivery: Delivery,
        target: &Target,
        output: Result<Vec<u8>, CaptureError>,
        is_last: bool,
    ) -> Handled {
        match forward::forward(delivery, target, output, self.format).await {
            Ok(Forwarded::Done) => self.log.succeeded(),
            Ok(Forwarded::Released) => self.log.interrupted(),
            Ok(Forwarded::Failed(delivery, reason)) => {
                output::warn(self.format, format!("offset {}: {reason}", delivery.offset()));
                let exit = CommandExit::Code(0);
                return Handled::Settled(
                    self.settle(delivery, CommandOutcome::Failure { exit, reason }, is_last).await,
                );
            }
            Ok(Forwarded::Aborted(delivery, failure)) => {
                self.log.interrupted();
                return Handled::Aborted(failure, Box::new(delivery));
            }
            Err(failure) => {
                self.log.interrupted();
                return Handled::Settled(Err(failure));
            }
        }
        Handled::Settled(Ok(()))
    }

    async fn settle(
        &self,
        delivery: Delivery,
        ended: CommandOutcome<StopReason>,
        is_last: bool,
    ) -> Result<(), Failure> {
        let offset = delivery.offset().0;
        let attempt = delivery.attempt();
        let failed = |exit, reason, status: Option<Explanation>| {
            let disposition =
                status.as_ref().map_or(Disposition::Unknown, |it| disposition(it, attempt));
            let id = status.and_then(|it| it.id);
            self.log.failed(&FailedAttempt { id, offset, attempt, exit, reason, disposition });
        };
        let receipt = match ended {
            CommandOutcome::Success => {
                self.log.succeeded();
                delivery.ack()
            }
            CommandOutcome::Failure { exit, reason } if !self.is_stop_signal(exit).await => {
                let code = exit.code();
                let text = reason.clone();
                let receipt = if self.rejects(exit) {
                    delivery.reject(Reject::new(text).code(code))
                } else {
                    delivery.nack(Nack::new(text).code(code))
                };
                let settled = self.args.await_settlement(receipt, is_last).await;
                let status = match settled {
                    Ok(()) => self.explain(offset).await,
                    Err(_) => None,
                };
                failed(Some(exit), reason, status);
                return settled;
            }
            CommandOutcome::Failure { .. } | CommandOutcome::Stopped(StopReason::Shutdown) => {
                self.log.interrupted();
                self.releases.release(delivery)
            }
            CommandOutcome::Stopped(StopReason::LeaseLost(reason)) => {
                let warn = |why| {
                    let text = format!("the command for offset {offset} was killed: it {why}");
                    output::warn(self.format, text);
                };
                if reason == LostReason::ProcessingTimeout {
                    warn(
                        "exceeded the subscription's processing timeout, which counts as a failed attempt",
                    );
                    failed(None, "processing timeout".to_owned(), self.explain(offset).await);
                } else {
                    warn("lost its lease");
                    self.log.interrupted();
                }
                return Ok(());
            }
        };
        self.args.await_settlement(receipt, is_last).await
    }

    /// Asks the broker for the state of a message that just failed.
    async fn explain(&self, offset: u64) -> Option<Explanation> {
        let topic = &self.args.topic;
        let subscription = &self.args.subscription;
        let status = self.client.explain(topic, subscription, Offset(offset));
        timeout(STATUS_WAIT, status).await.ok()?.ok()
    }

    fn rejects(&self, exit: CommandExit) -> bool {
        let listed = |code| self.args.reject_exit_code.contains(&code);
        matches!(exit, CommandExit::Code(code) if listed(code))
    }

    /// Returns true if the command was ended by the same signal that is stopping the worker.
    async fn is_stop_signal(&self, exit: CommandExit) -> bool {
        self.signals.clone().matching_exit_code(exit.code()).await.is_some()
    }

    /// Waits until the worker's shutdown grace period has expired.
    async fn shutdown(&self) {
        let _ = self.grace_over.subscribe().wait_for(|&over| over).await;
    }
}

/// Returns what happens to a message in this state after a failed attempt.
fn disposition(status: &Explanation, attempt: u32) -> Disposition {
    match status.state {
        Some(MessageState::Dead) => return Disposition::Dead(status.dead_reason),
        Some(MessageState::Acked | MessageState::Gone) | None => return Disposition::Unknown,
        Some(_) if status.failures < attempt => return Disposition::Uncounted,
        Some(_) => {}
    }
    let Some(failed_at) = status.history.last().map(|failure| failure.at) else {
        return Disposition::Unknown;
    };
    // A message without a due time has been delivered again already.
    let due = status.due.unwrap_or(failed_at);
    let wait_ms = due.ms_since(failed_at);
    Disposition::Retry { wait_ms, due }
}

/// How long a failed attempt's report waits for the retry time.
const STATUS_WAIT: Duration = Duration::from_secs(5);
