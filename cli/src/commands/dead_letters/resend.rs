//! `millpond dead-letters resend`: sends dead letters back with a changed payload, key or headers.

use std::collections::BTreeSet;
use std::path::PathBuf;

use bytes::Bytes;
use clap::{ArgGroup, Args};
use millpond_client::{
    Client, DeadLetter, Error, ErrorCode, Message, Offset, RedriveTarget, Replacement,
};
use millpond_protocol::call::ResendDeadLetter;
use millpond_queue::counted;
use serde_json::json;

use super::search::{find, find_with_id};
use crate::admin::losses;
use crate::args::{DryRunArgs, Kinds};
use crate::commands::send::input::{Framing, Input, Source};
use crate::commands::send::item::{Entry, ExportedFrom, Item};
use crate::commands::send::parse_header;
use crate::failure::{Failure, InputError};
use crate::output::progress;
use crate::output::{self, Format};

#[derive(Clone, Debug, Args)]
#[command(group(ArgGroup::new("which").required(true).args(["offset", "offsets", "export"])))]
pub struct ResendArgs {
    topic: String,
    subscription: String,
    /// The dead letter's offset, as `list` prints it in the OFFSET column.
    offset: Option<u64>,
    /// Send back the dead letters at these offsets, each with the same changes. Can be repeated.
    #[arg(long = "offset", offsets())]
    offsets: Vec<u64>,
    /// Send back every dead letter in this edited output of `export`, with the payload, key and headers that it has
    /// there. `-` is standard input.
    #[arg(long, value_name = "FILE", conflicts_with_all = ["payload", "payload_file", "key", "headers", "remove_header"])]
    export: Option<PathBuf>,
    /// The new payload.
    #[arg(long, value_name = "TEXT")]
    payload: Option<String>,
    /// Read the new payload from this file, as it is. `-` is standard input.
    #[arg(long, value_name = "FILE", conflicts_with = "payload")]
    payload_file: Option<PathBuf>,
    /// Accept an empty payload in place of one that is not empty.
    #[arg(long)]
    allow_empty: bool,
    /// The new key. An empty one removes it.
    #[arg(short, long)]
    key: Option<String>,
    /// Set this header. Can be repeated.
    #[arg(short = 'H', long = "header", value_name = "NAME=VALUE", value_parser = parse_header)]
    headers: Vec<(String, String)>,
    /// Remove this header. Can be repeated.
    #[arg(long, value_name = "NAME")]
    remove_header: Vec<String>,
    /// Let every subscription receive the new message, and not only the one in which it failed.
    #[arg(long)]
    to_topic: bool,
    #[command(flatten)]
    preview: DryRunArgs,
}

impl ResendArgs {
    async fn original(&self, client: &Client, offset: u64) -> Result<DeadLetter, Failure> {
        let details = find(client, &self.topic, &self.subscription, Offset(offset)).await?;
        Ok(details.letter.into())
    }

    /// Sends only the parts that differ, so that the limit on their size does not apply to the rest. Returns the
    /// offset of the copy, or `None` in a dry run.
    async fn send(
        &self,
        client: &Client,
        original: &DeadLetter,
        mut edited: Message,
    ) -> Result<Option<Offset>, Failure> {
        if !self.allow_empty {
            let owner = format!("dead letter {}", original.offset);
            losses::refuse_emptied_payload(&owner, &original.payload, &edited.payload)?;
        }
        let mut replacement = Replacement::new();
        replacement.key = Some(edited.key).filter(|key| *key != original.key);
        let is_new = |payload: &Bytes| *payload != original.payload;
        replacement.payload = Some(edited.payload).filter(is_new);
        // An export lists headers by name, so their order alone is no change.
        let mut before = original.headers.clone();
        let after = edited.headers.clone();
        for headers in [&mut before, &mut edited.headers] {
            headers.sort_by(|one, other| one.0.cmp(&other.0));
        }
        replacement.headers = (before != edited.headers).then_some(after);
        let target = if self.to_topic { RedriveTarget::Topic } else { RedriveTarget::Subscription };
        if self.preview.dry_run {
            // A replacement that is too large for a call is refused here, as the client does for a real one.
            replacement.check().map_err(Error::Rejected)?;
            let call = ResendDeadLetter {
                topic: self.topic.clone(),
                subscription: self.subscription.clone(),
                offset: original.offset,
                replacement,
                target,
            };
            client.dry_run(&call).await?;
            return Ok(None);
        }
        let resent = client.resend_dead_letter(
            &self.topic,
            &self.subscription,
            original.offset,
            replacement,
            target,
        );
        Ok(Some(resent.await?))
    }

    /// Returns the message of a dead letter with the changes that the options give.
    fn edited(&self, original: &DeadLetter, payload: Option<&Bytes>) -> Message {
        let mut edited = Message::new(payload.unwrap_or(&original.payload).clone());
        edited.key = self.key.clone().map_or_else(|| original.key.clone(), Bytes::from);
        edited.headers.clone_from(&original.headers);
        let is_set = |name: &String| self.headers.iter().any(|(set, _)| set == name);
        edited.headers.retain(|(name, _)| !is_set(name) && !self.remove_header.contains(name));
        edited
            .headers
            .extend(self.headers.iter().map(|(name, value)| (name.clone(), value.clone().into())));
        edited
    }

    /// Returns the new payload, if there is one.
    async fn payload(&self) -> Result<Option<Bytes>, Failure> {
        let mut payload = self.payload.clone().map(Bytes::from);
        if let Some(path) = &self.payload_file {
            let mut input = open(path, Framing::WholeFile)?;
            while let Some(batch) = input.next().await {
                if let Some(Item::Message(entry)) = batch?.items.pop() {
                    payload = Some(entry.message.payload);
                }
            }
        }
        Ok(payload)
    }
}

pub async fn run(client: &Client, args: ResendArgs, format: Format) -> Result<(), Failure> {
    if let Some(path) = &args.export {
        return from_export(client, &args, open(path, Framing::Jsonl)?, format).await;
    }
    let offsets: BTreeSet<u64> = args.offset.iter().chain(&args.offsets).copied().collect();
    let payload = args.payload().await?;
    // Check that every offset exists before sending any. The messages can be large, so they are read again.
    for offset in offsets.iter().skip(1) {
        args.original(client, *offset).await?;
    }
    let mut printed = Ok(());
    for (sent, offset) in offsets.into_iter().enumerate() {
        let sending = async {
            let original = args.original(client, offset).await?;
            let edited = args.edited(&original, payload.as_ref());
            args.send(client, &original, edited).await
        };
        let copy = sending.await.map_err(|cause| after(&args, sent as u64, cause))?;
        // An output that cannot be written must not stop the remaining sends.
        printed = printed.and_then(|()| report(&args.topic, offset, copy, format));
    }
    printed
}

/// Prints that the dead letter at `offset` was sent back as `copy`, or in a dry run would be.
fn report(topic: &str, offset: u64, copy: Option<Offset>, format: Format) -> Result<(), Failure> {
    let object = json!({"offset": copy, "dead_letter": offset});
    match (copy, format) {
        (None, _) => {
            let action = format!("send dead letter {offset} back to {topic}");
            output::dry_run(format, &action, object)
        }
        (Some(_), Format::Json) => output::json(&object),
        (Some(copy), Format::Human) => {
            output::line(format!("sent dead letter {offset} back as offset {copy} of {topic}"))
        }
    }
}

/// Marks a failure as partial if some dead letters were sent back before it.
fn after(args: &ResendArgs, sent: u64, cause: Failure) -> Failure {
    if sent == 0 || args.preview.dry_run {
        return cause;
    }
    let cause = Box::new(cause);
    // An offset that is named must still have its dead letter, whereas an export skips those that are gone.
    let is_repeatable = args.export.is_some();
    Failure::Partial { sent, is_repeatable, cause }
}

/// Sends back the dead letters of an export, in order. Those that are gone are skipped, so a second run continues the
/// first.
async fn from_export(
    client: &Client,
    args: &ResendArgs,
    mut input: Input,
    format: Format,
) -> Result<(), Failure> {
    let mut sent = 0;
    let mut gone = 0;
    let sending = async {
        let doing = if args.preview.dry_run { "checking" } else { "sending back" };
        let progress = progress::spinner(format, doing);
        while let Some(batch) = input.next().await {
            for item in batch?.items {
                match item {
                    Item::Message(entry) => {
                        let line = entry.line;
                        match send_entry(client, args, entry).await {
                            Ok(()) => sent += 1,
                            Err(Failure::NoSuchDeadLetter(_)) => gone += 1,
                            // It has been handled, or was removed after it was read.
                            Err(Failure::Client(error))
                                if error.code() == Some(ErrorCode::OffsetOutOfRange) =>
                            {
                                gone += 1
                            }
                            Err(failure) => return Err(failure.at_line(line)),
                        }
                        progress.set_message(format!("{doing}: {sent} so far"));
                    }
                    Item::Warning(text) => output::warn(format, text),
                    Item::Blank => {}
                }
            }
        }
        Ok(())
    };
    let result: Result<(), Failure> = sending.await;
    result.map_err(|cause| after(args, sent, cause))?;
    let skipped = match gone {
        0 => String::new(),
        _ => format!(
            "; skipped {gone} that this broker no longer has, because they were sent back, handled or purged"
        ),
    };
    let summary = format!("{} back{skipped}", counted(sent, "dead letter"));
    let object = json!({"sent": sent, "gone": gone});
    match format {
        _ if args.preview.dry_run => output::dry_run(format, &format!("send {summary}"), object),
        Format::Json => output::json(&object),
        Format::Human => output::line(format!("sent {summary}")),
    }
}

async fn send_entry(client: &Client, args: &ResendArgs, entry: Entry) -> Result<(), Failure> {
    let exported = entry
        .exported
        .filter(|from| (&from.topic, &from.subscription) == (&args.topic, &args.subscription))
        .ok_or(InputError::NotExported)?;
    let found =
        find_with_id(client, &args.topic, &args.subscription, Offset(exported.offset)).await?;
    let original = DeadLetter::from(found.details.letter);
    // Another broker, or a topic that was created again, has an unrelated dead letter at the same offset.
    if exported.id.as_ref() != Some(&found.id) && !has_same_history(&exported, &original) {
        return Err(InputError::OtherDeadLetter(exported.offset).into());
    }
    args.send(client, &original, entry.message).await.map(drop)
}

/// Recognizes a dead letter without its ID. Data tools round times to milliseconds.
fn has_same_history(exported: &ExportedFrom, letter: &DeadLetter) -> bool {
    let dead_at_us = exported.dead_at.and_then(|at| u64::try_from(at.as_microsecond()).ok());
    exported.source_offset == Some(letter.source_offset.0)
        && dead_at_us.is_some_and(|us| us.abs_diff(letter.dead_at.0) < 1_000)
}

fn open(path: &std::path::Path, framing: Framing) -> Result<Input, Failure> {
    let source =
        if path.as_os_str() == "-" { Source::Stdin } else { Source::File(path.to_owned()) };
    Input::open(source, framing, Message::default())
}
