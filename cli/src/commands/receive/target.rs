//! The topic that `receive --forward` names, on the same broker or on another.
//!
//! No transaction spans two brokers. So a message is stored first, under an idempotency key that is made of its place in
//! the source, and acknowledged afterwards. If it is delivered again in between, the target drops the repeat. A replay
//! may give a command's output other contents, so that key also has the time of the previous ack.

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use millpond_client::{Client, Error, Message, Producer, Received, SubscriptionView, Timestamp};
use parking_lot::Mutex;

use super::origin::Origin;
use super::sink::Outgoing;
use crate::commands::send::totals::Totals;
use crate::connect::connect;
use crate::failure::Failure;
use crate::global::{GlobalArgs, ServerSource};
use crate::output::Format;

#[derive(Clone, Debug, Args)]
pub struct ForwardArgs {
    /// Move each message to this topic instead of printing it. `millpond://HOST:PORT/TOPIC` or `https://HOST:PORT/TOPIC`
    /// names a topic of another broker. A message is stored there once, and acknowledged only after that. A queue of
    /// tasks cannot be moved.
    ///
    /// With --exec, the command's standard output is published in its place, with the same key. Empty output publishes
    /// nothing.
    #[arg(long, value_name = "TOPIC", conflicts_with = "settlement")]
    forward: Option<String>,
    /// The CA certificate (PEM) of the broker that --forward names [default: the system's root CAs].
    #[arg(long, value_name = "FILE", requires = "forward")]
    forward_ca: Option<PathBuf>,
    /// A file that holds the API token for the broker that --forward names. That broker gets no other token.
    #[arg(long, value_name = "FILE", requires = "forward")]
    forward_token_file: Option<PathBuf>,
}

impl ForwardArgs {
    /// Returns the options that reach the other broker, if there is one, and the topic.
    fn parse<'a>(
        &self,
        target: &'a str,
        global: &GlobalArgs,
    ) -> Result<(Option<GlobalArgs>, &'a str), Failure> {
        let refuse = |text: &str| Err(Failure::Conflict(text.to_owned()));
        let Some((server, topic)) = target.rsplit_once('/') else {
            if self.forward_ca.is_some() || self.forward_token_file.is_some() {
                return refuse(
                    "--forward-ca and --forward-token-file are for another broker; name it as in --forward millpond://HOST:PORT/TOPIC",
                );
            }
            return Ok((None, target));
        };
        if target.contains('@') {
            return refuse("--forward takes no token; give it with --forward-token-file");
        }
        if !server.contains("://") || topic.is_empty() {
            return refuse(
                "--forward must be a topic, or have the form millpond://HOST:PORT/TOPIC",
            );
        }
        let other = GlobalArgs {
            server: server.to_owned(),
            server_source: ServerSource::Given,
            data: None,
            ca: Some(self.forward_ca.clone().unwrap_or_else(|| "system".into())),
            tls_server_name: None,
            token: None,
            token_file: self.forward_token_file.clone(),
            connect_timeout: global.connect_timeout,
            output: global.output,
        };
        Ok((Some(other), topic))
    }
}

/// An open topic to forward to.
pub struct Target {
    pub topic: String,
    pub origin: Origin,
    /// The connection to the other broker, if the topic is on one.
    other: Option<Client>,
    /// Whether the messages come from this very topic.
    pub is_source: bool,
    producer: Producer,
    /// The start of each idempotency key, which identifies the source's store and subscription.
    key_prefix: String,
    totals: Mutex<Totals>,
}

impl Target {
    /// Opens the topic, if the options name one. A target that cannot be used thus fails before any message is taken.
    pub async fn open(
        args: &ForwardArgs,
        global: &GlobalArgs,
        client: &Client,
        source: &SubscriptionView,
    ) -> Result<Option<Self>, Failure> {
        let Some(target) = &args.forward else {
            return Ok(None);
        };
        let store_id = |client: &Client| client.welcome().map(|welcome| welcome.store_id);
        let source_store = store_id(client).ok_or(Error::Timeout { what: "a connection" })?;
        let (options, topic) = args.parse(target, global)?;
        let failed = |cause: Failure| {
            let is_tls = matches!(cause, Failure::Client(Error::Tls(_)));
            let advice = if is_tls { "; that broker's CA goes in --forward-ca" } else { "" };
            Failure::Forward { what: format!("to {target}"), cause: Box::new(cause), advice }
        };
        let other = match &options {
            Some(options) => Some(Box::pin(connect(options)).await.map_err(failed)?),
            None => None,
        };
        let broker = other.as_ref().unwrap_or(client);
        let producer = broker.producer(topic).open().await.map_err(|error| failed(error.into()))?;
        Ok(Some(Self {
            topic: topic.to_owned(),
            origin: Origin::new(client, source),
            is_source: topic == source.topic && store_id(broker) == Some(source_store),
            other,
            producer,
            key_prefix: format!("forward-{}-{}", hex::encode(source_store), source.id.0),
            totals: Mutex::default(),
        }))
    }

    pub const fn is_on_other_broker(&self) -> bool {
        self.other.is_some()
    }

    /// Stores the `output` for `source`, and returns false if the topic has one already. `acked_at` is the time of the ack
    /// after which `source` was replayed.
    pub async fn store(
        &self,
        source: &Received,
        acked_at: Option<Timestamp>,
        output: Message,
    ) -> Result<bool, Error> {
        let replay = acked_at.map(|at| format!("-{}", at.0)).unwrap_or_default();
        let output = output.with_idempotency_key(self.key(source) + &replay);
        Ok(!self.producer.clone().enqueue(output).await?.await?.duplicate)
    }

    /// Stores copies of the messages in order, and returns their results. Those without a result were not sent.
    pub async fn copy(&self, sources: &[Outgoing]) -> Vec<Result<(), Failure>> {
        let copies = self.origin.copies(sources).await;
        let copies = copies.unwrap_or_else(|error| vec![Err(error.into())]);
        let sources = sources.iter().map(|source| &source.message);
        let mut producer = self.producer.clone();
        let mut receipts = Vec::new();
        let mut unsent = None;
        for (source, copy) in sources.zip(copies) {
            let key = self.key(source);
            let sent = async { Ok(producer.enqueue(copy?.with_idempotency_key(key)).await?) };
            match sent.await {
                Ok(receipt) => receipts.push((source, receipt)),
                Err(failure) => {
                    unsent = Some(not_stored(source, failure));
                    break;
                }
            }
        }
        let mut results = Vec::new();
        for (source, receipt) in receipts {
            let stored = receipt.await.map(|receipt| self.totals.lock().add(&receipt));
            results.push(stored.map_err(|error| not_stored(source, error.into())));
        }
        results.extend(unsent.map(Err));
        results
    }

    /// Prints how many copies were stored.
    pub fn print_totals(&self, format: Format) -> Result<(), Failure> {
        self.totals.lock().print(format)
    }

    /// Closes the connections to both brokers. The source's subscription must be closed already.
    pub async fn close(self, source: Client) {
        drop(self.producer);
        for client in std::iter::once(source).chain(self.other) {
            // The message of an unconfirmed copy stays in its subscription, so that copy is not worth a wait or an error.
            let _ = tokio::time::timeout(CLOSE_WAIT, client.close()).await;
        }
    }

    fn key(&self, source: &Received) -> String {
        // The time distinguishes two messages that have had the same offset, before and after a restore.
        format!("{}-{}-{}", self.key_prefix, source.offset(), source.published_at().0)
    }
}

fn not_stored(source: &Received, cause: Failure) -> Failure {
    let cause = match cause {
        // The key makes it safe to repeat the command.
        Failure::Client(Error::Ambiguous) => {
            Error::Timeout { what: "the target's response" }.into()
        }
        cause => cause,
    };
    Failure::Forward {
        what: format!("offset {}", source.offset()),
        cause: Box::new(cause),
        advice: "; it stays in its subscription",
    }
}

/// How long a connection has to close.
const CLOSE_WAIT: Duration = Duration::from_secs(1);
