//! `millpond send`: publishes with many messages in flight, and counts each when the broker acknowledges it.
//!
//! The first failure stops the input. Messages in flight are still awaited, so that the reported totals are exact.

pub(super) mod coalesce;
pub(super) mod due;
pub(super) mod input;
pub(super) mod item;
mod jsonl;
mod lines;
mod numbering;
mod pressure;
mod record;
pub(super) mod totals;

use std::collections::VecDeque;
use std::path::PathBuf;
use std::time::Duration;

use bytes::Bytes;
use clap::{ArgGroup, Args, ValueEnum};
use futures_util::FutureExt;
use millpond_client::internal::reopened_by_caller;
use millpond_client::{Client, Error, ErrorClass, Message, Producer, Receipt, SendReceipt};
use millpond_protocol::Timestamp;
use millpond_protocol::limits::PRIORITY_MAX;
use millpond_protocol::message::numbered_key;
use tokio::sync::watch;

use self::coalesce::CoalesceArgs;
use self::input::{Framing, Input, Source};
use self::item::{Entry, Item};
use self::numbering::Numbering;
use self::totals::{Progress, Totals};
use crate::args::parse_time;
use crate::connect::connect;
use crate::failure::{Failure, InputError};
use crate::global::GlobalArgs;
use crate::output::{self, Format};
use crate::process::signal::Signals;
use crate::process::trace;
use crate::values::duration;

/// Send messages.
///
/// Each TEXT is one message, as is each line of a file or of standard input. Line endings and byte-order marks are
/// removed, UTF-16 with a mark is converted to UTF-8, and blank lines are skipped. A payload is at most 16 MiB.
/// If TRACEPARENT is set, the messages become part of that trace.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
#[command(group = ArgGroup::new("source").args(["texts", "file", "whole_file"]))]
pub struct SendArgs {
    /// The topic to send to.
    topic: String,
    /// The messages; `-` alone reads standard input, one message per line.
    #[arg(value_name = "TEXT", required_unless_present_any = ["file", "whole_file", "input", "raw"])]
    texts: Vec<String>,
    /// A file with one message per line; `-` for standard input.
    #[arg(short, long, value_name = "FILE")]
    file: Option<PathBuf>,
    /// Send a whole file, unchanged, as one message; `-` for standard input.
    #[arg(long, visible_alias = "payload-file", value_name = "FILE", conflicts_with_all = ["input", "raw"])]
    whole_file: Option<PathBuf>,
    /// The format of the input. Without TEXT or --file, standard input is read.
    #[arg(short, long, value_name = "FORMAT", value_enum, default_value_t)]
    input: InputFormat,
    /// Split the input at line feeds only: keep every other byte, and send blank lines too.
    #[arg(long, conflicts_with = "input")]
    raw: bool,
    /// A stable ID for this producer, which lets the broker detect duplicates.
    #[arg(long, value_name = "ID")]
    producer_id: Option<String>,
    /// The sequence number of the first message, at least 1 [default: the one after the last accepted]. Resending the
    /// same input with the same number adds only the missing messages. Use a new --producer-id, such as
    /// shop-2026-12-22, for different input, or its messages count as duplicates.
    #[arg(long, value_name = "N", requires = "producer_id", value_parser = clap::value_parser!(u64).range(1..))]
    first_sequence: Option<u64>,
    /// Delay delivery by this long after publishing, at most 366 days.
    #[arg(short, long, visible_alias = "in", value_name = "DURATION", value_parser = duration::parse_ms, default_value = "0", hide_default_value = true)]
    delay: u64,
    /// Delay delivery until this time, at most 366 days ahead. If it has passed, the messages are due at once.
    #[arg(long, value_name = "TIME", value_parser = parse_time, conflicts_with = "delay")]
    at: Option<Timestamp>,
    /// Dead-letter a message that is still unfinished this long after publishing. Must be longer than its delay, and at
    /// most 30 days.
    #[arg(long, value_name = "DURATION", value_parser = duration::parse_ms)]
    ttl: Option<u64>,
    /// Add this header to every message. Can be repeated.
    #[arg(short = 'H', long = "header", value_name = "NAME=VALUE", value_parser = parse_header)]
    headers: Vec<(String, String)>,
    /// The key of every message.
    #[arg(short, long, value_name = "KEY", default_value = "", hide_default_value = true)]
    key: String,
    /// The priority of every message, from 0 to 9. Subscriptions with priorities deliver higher ones first [default: 4].
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u8).range(0..=i64::from(PRIORITY_MAX)))]
    priority: Option<u8>,
    /// Store the message only if no other with this key was stored within the topic's idempotency window. At most 200
    /// bytes. Further messages get the keys KEY#2, KEY#3 and so on, so the whole command can be repeated.
    #[arg(long, value_name = "KEY")]
    idempotency_key: Option<String>,
    /// Keep the idempotency key claimed only while its message is unfinished, instead of for the window.
    #[arg(long, requires = "idempotency_key")]
    unique: bool,
    #[command(flatten)]
    coalesce: CoalesceArgs,
}

const EXAMPLES: &str = "\
Examples:
  millpond send orders 'order 1' 'order 2'
  millpond send orders 'order 3' -k customer-7 -H source=shop --delay 10m
  millpond send reminders 'call back' --at 2026-01-31T09:30:00Z
  millpond send orders -f orders.txt --producer-id shop --first-sequence 1
  millpond send reports 'rebuild 7' --idempotency-key report-7 --unique
  millpond send saves 'draft 3' --coalesce-key doc-7 --debounce 5s
  millpond send images --whole-file photo.png
  millpond peek orders --output json | millpond send copy --input jsonl";

#[derive(Copy, Clone, Debug, Default, PartialEq, Eq, ValueEnum)]
enum InputFormat {
    /// Each line is a payload.
    #[default]
    Lines,
    /// JSON objects as `receive`, `peek` and `dead-letters` print them: payload or payload_base64, and optionally key,
    /// headers, delay, ttl, priority, idempotency_key, unique, coalesce_key, debounce, debounce_max and sequence.
    #[value(aliases = ["json", "ndjson"])]
    Jsonl,
}

/// An invalid value for `--header`.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("a header must have the form NAME=VALUE")]
pub(super) struct HeaderError;

pub(super) fn parse_header(text: &str) -> Result<(String, String), HeaderError> {
    match text.split_once('=') {
        Some((name, value)) if !name.is_empty() => Ok((name.to_owned(), value.to_owned())),
        _ => Err(HeaderError),
    }
}

impl SendArgs {
    fn source(&self) -> Source {
        match self.file.as_ref().or(self.whole_file.as_ref()) {
            Some(file) if file.as_os_str() != "-" => Source::File(file.clone()),
            None if !self.texts.is_empty() && self.texts != ["-"] => {
                Source::Texts(self.texts.clone())
            }
            _ => Source::Stdin,
        }
    }

    fn framing(&self) -> Framing {
        match self.input {
            InputFormat::Jsonl => Framing::Jsonl,
            InputFormat::Lines if self.whole_file.is_some() => Framing::WholeFile,
            InputFormat::Lines if self.raw => Framing::RawLines,
            InputFormat::Lines => Framing::Lines,
        }
    }

    /// Returns a message with the command line's options, apart from the idempotency key, and an empty payload.
    fn template(&self) -> Result<Message, Failure> {
        let mut message = Message::new(Bytes::new());
        message.key = Bytes::from(self.key.clone());
        message.delay_ms = self.at.map_or(self.delay, due::delay_ms);
        message.ttl_ms = self.ttl.unwrap_or(0);
        let header = |(name, value): &(String, String)| (name.clone(), Bytes::from(value.clone()));
        message.headers = self.headers.iter().map(header).collect();
        if let Some(priority) = self.priority {
            message = message.with_priority(priority);
        }
        let mut first = self.with_key(message.clone(), 0);
        // An object may bring the coalesce key that `--debounce` needs.
        if self.input != InputFormat::Jsonl {
            first = CoalesceArgs::default().apply(&self.coalesce, first)?;
        }
        first.check()?;
        if message.ttl_ms > 0 && message.ttl_ms <= message.delay_ms {
            return Err(Failure::ExpiresFirst);
        }
        Ok(message)
    }

    /// Gives the message at `index` of the input its share of `--idempotency-key`, unless it has a key of its own.
    fn with_key(&self, message: Message, index: u64) -> Message {
        match &self.idempotency_key {
            Some(key) if message.idempotency_key().is_none() => {
                record::with_key(message, &numbered_key(key.as_bytes(), index), self.unique)
            }
            _ => message,
        }
    }

    /// Returns whether the broker would drop the duplicates if the command were repeated.
    fn is_repeatable(&self) -> bool {
        self.first_sequence.is_some() || self.idempotency_key.is_some() && !self.unique
    }

    /// Turns an unknown outcome into a retriable timeout if the send is repeatable.
    fn reclassify(&self, failure: Failure) -> Failure {
        match failure {
            Failure::Client(Error::Ambiguous) if !self.is_repeatable() => failure,
            Failure::Client(Error::Ambiguous | Error::SequenceBroken) => {
                Error::Timeout { what: "the broker's response" }.into()
            }
            other => other,
        }
    }

    async fn open(&self, client: &Client) -> Result<Producer, Error> {
        let mut builder = reopened_by_caller(client.producer(&self.topic));
        if trace::inherited().is_some() {
            builder = builder.trace_context(trace::inherited);
        }
        if let Some(id) = &self.producer_id {
            builder = builder.id(id.clone());
        }
        if let Some(first) = self.first_sequence {
            builder = builder.first_sequence(first);
        }
        builder.open().await
    }
}

/// Sends all input and reports how many messages were new.
pub async fn run(args: SendArgs, global: &GlobalArgs) -> Result<(), Failure> {
    let mut signals = Signals::listen()?;
    if let Some(at) = args.at {
        due::check(at, global.output)?;
    }
    due::check_ttl(args.ttl)?;
    let template = args.template()?;
    let input = Input::open(args.source(), args.framing(), template)?;
    let opened = async {
        let client = connect(global).await?;
        let producer = args.open(&client).await?;
        Ok::<_, Failure>((client, producer))
    };
    let (client, producer) = tokio::select! {
        opened = Box::pin(opened) => opened?,
        stop = signals.requested() => return Err(Failure::Stopped(stop)),
    };
    let mut state = SendState {
        progress: Progress::new(input.total_bytes),
        numbering: (args.producer_id.as_ref()).map(|_| Numbering::after(producer.last_sequence())),
        args,
        format: global.output,
        client,
        current: watch::Sender::new(producer.clone()),
        producer,
        enqueued: 0,
        blank_lines: 0,
        pending: VecDeque::new(),
        totals: Totals::default(),
    };
    let result = state.all(input, &mut signals).await;
    let result = result.map_err(|failure| state.args.reclassify(failure));
    state.progress.clear();
    if state.blank_lines > 0 && global.output == Format::Human {
        let count = state.blank_lines;
        let plural = if count == 1 { "" } else { "s" };
        output::note(format!("skipped {count} blank line{plural}; --raw sends blank lines too"));
    }
    // Messages are still pending only after a stop signal. Closing would then wait for the same acks again.
    if state.pending.is_empty() {
        // The receipts have reported every failure.
        let _ = state.client.close().await;
    }
    finish(&state.args, &state.totals, result, global.output)
}

/// Prints the totals, and wraps a failure as partial if some messages were sent.
fn finish(
    args: &SendArgs,
    totals: &Totals,
    result: Result<(), Failure>,
    format: Format,
) -> Result<(), Failure> {
    let sent = totals.appended + totals.duplicates;
    let printed = match &result {
        Err(_) if sent == 0 => Ok(()),
        _ => totals.print(format),
    };
    match result {
        // A failure to send takes precedence over a failure to print the totals.
        Ok(()) => printed,
        Err(cause) if sent > 0 && !matches!(cause, Failure::Stopped(_)) => Err(Failure::Partial {
            sent,
            is_repeatable: args.is_repeatable(),
            cause: Box::new(cause),
        }),
        other => other,
    }
}

struct SendState {
    /// `first_sequence` is filled in if the input's first message has its own sequence number.
    args: SendArgs,
    format: Format,
    client: Client,
    producer: Producer,
    /// Gives the backpressure watcher the producer, which `enqueue` may replace.
    current: watch::Sender<Producer>,
    /// `None` without a producer ID.
    numbering: Option<Numbering>,
    /// The number of messages that have been given to the producer.
    enqueued: u64,
    blank_lines: u64,
    /// Receipts of the messages in flight, oldest first, each with its input line. At most [`PENDING_MAX`].
    pending: VecDeque<(Receipt, Option<u64>)>,
    totals: Totals,
    progress: Progress,
}

impl SendState {
    async fn all(&mut self, mut input: Input, signals: &mut Signals) -> Result<(), Failure> {
        let topic = self.args.topic.clone();
        let format = self.format;
        let bar = self.progress.bar.clone();
        let warn = |text| bar.suspend(|| output::warn(format, text));
        let producer = self.current.subscribe();
        let work = async {
            let sent = self.send(&mut input, signals).await;
            let acked = self.await_all_acks(signals).await;
            worse_failure(sent, acked)
        };
        tokio::select! {
            biased;
            result = work => result,
            never = pressure::watch(producer, &topic, warn) => match never {},
        }
    }

    async fn send(&mut self, input: &mut Input, signals: &mut Signals) -> Result<(), Failure> {
        loop {
            let batch = tokio::select! {
                biased;
                stop = signals.requested() => return Err(Failure::Stopped(stop)),
                batch = input.next() => batch.transpose()?,
                ack = oldest_ack(&mut self.pending) => {
                    self.pending.pop_front();
                    self.totals.add(&ack?);
                    continue;
                }
            };
            let Some(batch) = batch else {
                return Ok(());
            };
            for item in batch.items {
                match item {
                    Item::Message(entry) => {
                        tokio::select! {
                            biased;
                            stop = signals.requested() => return Err(Failure::Stopped(stop)),
                            result = self.enqueue(entry) => result?,
                        }
                        self.count_acks(signals).await?;
                    }
                    Item::Blank => {
                        self.blank_lines += 1;
                        self.numbering.iter_mut().for_each(Numbering::skip);
                    }
                    Item::Warning(text) => {
                        self.progress.bar.suspend(|| output::warn(self.format, text));
                    }
                }
            }
            self.progress.show(batch.input_bytes, &self.totals);
        }
    }

    /// Numbers one message and waits until the producer has accepted it.
    async fn enqueue(&mut self, entry: Entry) -> Result<(), Failure> {
        let Entry { mut message, line, sequence, has_own_delay, coalesce, .. } = entry;
        if let Some(at) = self.args.at.filter(|_| !has_own_delay) {
            // Time has passed since the template was made, and a slow input may take hours.
            message.delay_ms = due::delay_ms(at);
        }
        if self.args.whole_file.is_some() && message.payload.is_empty() {
            if self.args.source() == Source::Stdin {
                return Err(InputError::EmptyStdin.into());
            }
            output::warn(self.format, "the file is empty, and so is the message's payload");
        }
        let message = self.args.with_key(message, self.enqueued);
        let message = coalesce
            .map_or_else(CoalesceArgs::default, |own| *own)
            .apply(&self.args.coalesce, message);
        let message = message.map_err(|error| Failure::from(error).at_line(line))?;
        let is_first = self.enqueued == 0;
        self.enqueued += 1;
        if is_first
            && sequence.is_some()
            && self.numbering.is_some()
            && self.args.first_sequence.is_none()
        {
            // The producer was opened to continue after the broker's last number, but this input may repeat numbers.
            self.args.first_sequence = sequence;
            self.producer.clone().close().await?;
            self.producer = Box::pin(self.args.open(&self.client)).await?;
            self.current.send_replace(self.producer.clone());
            self.numbering = Some(Numbering::after(self.producer.last_sequence()));
        }
        let sequence = match &mut self.numbering {
            Some(numbering) => numbering.assign(sequence),
            None if sequence.is_some() => Err(InputError::SequenceWithoutProducer),
            None => Ok(None),
        };
        let mut sequence = sequence.map_err(|error| Failure::from(error).at_line(line))?;
        if self.args.idempotency_key.is_some() {
            // A message's key comes from its position. If any were stored after a refused one, removing that line would
            // give the later lines each other's keys. With explicit numbers, the producer stops at its first failure.
            sequence = sequence.or_else(|| Some(self.producer.last_sequence().next()));
        }
        let receipt = match sequence {
            Some(sequence) => self.producer.enqueue_with_sequence(message, sequence).await,
            None => self.producer.enqueue(message).await,
        };
        let receipt = receipt.map_err(|error| attribute_to_line(error, line))?;
        self.pending.push_back((receipt, line));
        Ok(())
    }

    /// Counts the acks that have arrived, and waits while too many messages are in flight.
    async fn count_acks(&mut self, signals: &mut Signals) -> Result<(), Failure> {
        loop {
            let full = self.pending.len() >= PENDING_MAX;
            let ack = oldest_ack(&mut self.pending);
            let ack = if full {
                tokio::select! {
                    biased;
                    stop = signals.requested() => return Err(Failure::Stopped(stop)),
                    ack = ack => Some(ack),
                }
            } else {
                ack.now_or_never()
            };
            let Some(ack) = ack else {
                return Ok(());
            };
            self.pending.pop_front();
            self.totals.add(&ack?);
        }
    }

    /// Waits for all outstanding acks and counts them. Returns the first failure, unless a later message has an unknown
    /// outcome. After a stop signal, acks that take longer than [`STOP_GRACE`] are not counted.
    async fn await_all_acks(&mut self, signals: &mut Signals) -> Result<(), Failure> {
        let mut result = Ok(());
        let acked = async {
            while !self.pending.is_empty() {
                let ack = oldest_ack(&mut self.pending).await;
                self.pending.pop_front();
                match ack {
                    Ok(receipt) => self.totals.add(&receipt),
                    Err(failure @ Failure::Client(Error::Ambiguous)) => result = Err(failure),
                    Err(failure) if result.is_ok() => result = Err(failure),
                    Err(_) => {}
                }
                self.progress.show(0, &self.totals);
            }
        };
        let grace = async {
            let stop = signals.requested().await;
            tokio::time::sleep(STOP_GRACE).await;
            stop
        };
        tokio::select! {
            biased;
            () = acked => result,
            stop = grace => result.and(Err(Failure::Stopped(stop))),
        }
    }
}

/// Returns the first failure, unless the second is an unknown outcome. That one takes precedence, because resending
/// everything could then create duplicates.
fn worse_failure(sent: Result<(), Failure>, acked: Result<(), Failure>) -> Result<(), Failure> {
    match acked {
        Err(Failure::Client(Error::Ambiguous)) => acked,
        // A broken sequence is only the consequence of the earlier message's failure.
        Err(_) if matches!(sent, Err(Failure::Client(Error::SequenceBroken))) => acked,
        _ => sent.and(acked),
    }
}

/// Waits for the ack of the oldest pending message, or forever if there is none. Cancel-safe.
async fn oldest_ack(
    pending: &mut VecDeque<(Receipt, Option<u64>)>,
) -> Result<SendReceipt, Failure> {
    match pending.front_mut() {
        Some((receipt, line)) => receipt.await.map_err(|error| attribute_to_line(error, *line)),
        None => std::future::pending().await,
    }
}

/// Names the line if the message itself is the cause of the error.
fn attribute_to_line(error: Error, line: Option<u64>) -> Failure {
    let line = line.filter(|_| error.class() == ErrorClass::RequestFatal);
    Failure::from(error).at_line(line)
}

/// The maximum number of messages in flight. Each costs about 200 bytes in addition to the message.
const PENDING_MAX: usize = 65_536;
/// How long to wait for outstanding acks after a stop signal.
const STOP_GRACE: Duration = Duration::from_secs(3);

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::{Cli, Command};
    use clap::Parser;
    use millpond_client::{ErrorCode, Offset, Sequence};

    fn args(line: &str) -> SendArgs {
        match Cli::try_parse_from(line.split(' ')).unwrap().command {
            Command::Send(args) => args,
            _ => panic!("{line} sends nothing"),
        }
    }

    fn receipt(offset: u64, duplicate: bool) -> SendReceipt {
        SendReceipt { offset: Some(Offset(offset)), duplicate, sequence: Sequence(offset + 1) }
    }

    #[test]
    fn the_reported_offsets_exclude_duplicates() {
        let mut totals = Totals::default();
        totals.add(&receipt(3, true));
        assert_eq!(totals.sentence(), "appended 0, 1 duplicates");
        totals.add(&receipt(7, false));
        totals.add(&receipt(8, false));
        assert_eq!(totals.sentence(), "appended 2, 1 duplicates, offsets 7 to 8");
    }

    #[test]
    fn an_unknown_outcome_takes_precedence_over_a_refusal() {
        let refused =
            Error::Backpressure { reason: ErrorCode::BacklogLimit, retry_after: Duration::ZERO };
        let failed = |error: Error| Err(Failure::from(error));
        let exit_code = |sent, acked| worse_failure(sent, acked).unwrap_err().exit_code();
        let unknown = failed(Error::Ambiguous);
        assert_eq!(exit_code(failed(refused.clone()), unknown), 6);
        assert_eq!(exit_code(failed(Error::SequenceBroken), failed(refused.clone())), 3);
        assert_eq!(exit_code(failed(refused), Ok(())), 3);
    }

    #[test]
    fn an_unknown_outcome_is_retriable_only_with_explicit_sequence_numbers() {
        let exit_code = |line| args(line).reclassify(Error::Ambiguous.into()).exit_code();
        assert_eq!(exit_code("millpond send orders a"), 6);
        assert_eq!(exit_code("millpond send orders a --producer-id p"), 6);
        let numbered = "millpond send orders a --producer-id p --first-sequence 1";
        assert_eq!(exit_code(numbered), 3);
    }

    #[test]
    fn a_header_is_split_at_the_first_equals_sign() {
        assert_eq!(parse_header("a=b=c"), Ok(("a".into(), "b=c".into())));
        assert_eq!(parse_header("=b"), Err(HeaderError));
        assert_eq!(parse_header("a"), Err(HeaderError));
    }

    #[test]
    fn a_failure_after_some_were_sent_is_partial_and_retriable_only_without_duplicates() {
        let outcome = |line, totals: &Totals| {
            let failed = Err(Error::Timeout { what: "credit" }.into());
            let failure = finish(&args(line), totals, failed, Format::Human).unwrap_err();
            (failure.exit_code(), failure.is_retriable())
        };
        let plain = "millpond send t a b";
        let keyed = "millpond send t a b --idempotency-key k";
        let mut totals = Totals::default();
        assert_eq!(outcome(plain, &totals), (3, true));
        totals.add(&receipt(0, false));
        assert_eq!(outcome(plain, &totals), (5, false));
        assert_eq!(outcome(keyed, &totals), (5, true));
    }
}
