//! `receive --release` on a queue subscription: prints the ready messages without leasing them.
//!
//! A lease would use up one of each message's deliveries, so running the command repeatedly would eventually
//! dead-letter it.

use std::collections::HashSet;
use std::time::Duration;

use millpond_client::{Client, PeekedMessage, ReadyMessage, SubscriptionConfig};
use millpond_protocol::message::Headers;
use millpond_protocol::{MessageView, Offset};
use tokio::time::{Instant, sleep};

use super::message::ReceivedMessage;
use super::{HELD_MAX, ReceiveArgs, RunLimits, stopped};
use crate::failure::Failure;
use crate::output::{self, Format};

/// Prints each ready message once, until the limit, the timeout or a signal ends the command.
pub async fn run(
    args: &ReceiveArgs,
    client: &Client,
    config: &SubscriptionConfig,
    limits: &mut RunLimits,
    format: Format,
) -> Result<(), Failure> {
    let mut browser = Browser {
        args,
        client,
        format,
        shown: HashSet::new(),
        shown_max: HELD_MAX.min(config.max_in_flight) as usize,
    };
    let mut signals = limits.signals.clone();
    tokio::select! {
        result = browser.follow(limits) => result,
        stop = signals.requested() => stopped(stop),
    }
}

struct Browser<'a> {
    args: &'a ReceiveArgs,
    client: &'a Client,
    format: Format,
    shown: HashSet<Offset>,
    /// The maximum number of messages that a consumer could hold at once, which also bounds `shown`.
    shown_max: usize,
}

impl Browser<'_> {
    /// Scans the subscription repeatedly, because a message at any offset can become ready later.
    async fn follow(&mut self, limits: &mut RunLimits) -> Result<(), Failure> {
        limits.reset_timeout();
        loop {
            let started = Instant::now();
            let scanned = self.scan(limits).await;
            let left = limits.deadline.map(|at| at.saturating_duration_since(Instant::now()));
            match scanned {
                Err(Failure::Client(error))
                    if error.is_retriable() && left != Some(Duration::ZERO) => {}
                Err(failure) => return Err(failure),
                Ok(()) if limits.is_count_reached() || left == Some(Duration::ZERO) => {
                    return Ok(());
                }
                Ok(()) if self.shown.len() >= self.shown_max => {
                    let text = format!(
                        "--release shows no more than these {} messages; `millpond peek` has no such limit",
                        self.shown.len()
                    );
                    output::warn(self.format, text);
                    return Ok(());
                }
                Ok(()) => {}
            }
            // A long scan is followed by a long pause, to keep the broker's load low.
            let pause = PAUSE_MIN.max(4 * started.elapsed());
            sleep(left.map_or(pause, |left| left.min(pause))).await;
        }
    }

    /// Prints the ready messages that have not been printed yet.
    async fn scan(&mut self, limits: &mut RunLimits) -> Result<(), Failure> {
        let topic = &self.args.topic;
        let subscription = &self.args.subscription;
        let mut from = Some(Offset(0));
        while let Some(start) = from {
            let wanted = usize::try_from(limits.left).unwrap_or(usize::MAX);
            let wanted = wanted.min(self.shown_max - self.shown.len());
            if wanted == 0 {
                break;
            }
            let page = self.client.ready_messages(topic, subscription, start).await?;
            let unseen =
                page.messages.into_iter().filter(|ready| !self.shown.contains(&ready.offset));
            let unseen: Vec<_> = unseen.take(wanted).collect();
            for run in unseen.chunk_by(|a, b| a.offset.next() == b.offset) {
                self.print_run(run, limits).await?;
            }
            from = page.next;
        }
        Ok(())
    }

    /// Prints messages with consecutive offsets. Those that a consumer has finished meanwhile may be missing.
    async fn print_run(
        &mut self,
        mut run: &[ReadyMessage],
        limits: &mut RunLimits,
    ) -> Result<(), Failure> {
        while let Some(first) = run.first() {
            let limit = u32::try_from(run.len()).unwrap_or(u32::MAX);
            let page = self.client.read_messages(&self.args.topic, first.offset, limit).await?;
            let mut text = Vec::new();
            let mut count = 0;
            for message in &page.messages {
                if let Ok(at) = run.binary_search_by_key(&message.offset, |ready| ready.offset) {
                    self.put(message, run[at].attempt, &mut text);
                    self.shown.insert(message.offset);
                    count += 1;
                }
            }
            output::bytes(&text)?;
            if count > 0 {
                limits.record_received(count);
            }
            run = &run[run.partition_point(|ready| ready.offset < page.next).max(1)..];
        }
        Ok(())
    }

    fn put(&self, message: &PeekedMessage, attempt: u32, out: &mut Vec<u8>) {
        let Ok((view, _)) = MessageView::split(&message.message) else {
            let text =
                format!("the message at offset {} is corrupt and cannot be shown", message.offset);
            return output::warn(self.format, text);
        };
        let headers = Headers::new(&message.extra).chain(view.headers());
        let received = ReceivedMessage {
            offset: message.offset.0,
            attempt,
            published_at: message.published_at,
            key: view.key(),
            headers: headers.flatten().collect(),
            payload: &message.message.slice_ref(view.payload()),
        };
        received.write_to(self.format, out);
    }
}

/// The shortest pause between two scans.
const PAUSE_MIN: Duration = Duration::from_millis(100);
