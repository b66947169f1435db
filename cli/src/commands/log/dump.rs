//! `millpond log dump`: prints every record in the order in which it was applied.

use std::ops::ControlFlow;

use millpond_api::json;
use millpond_protocol::{MessageView, Timestamp};
use millpond_queue::{PublishRecord, Record, ScheduleChange};
use millpond_wal::storage::DirStorage;
use millpond_wal::{Contents, DumpItem, EntryHeader, EntryKind, LogIndex};
use serde_json::{Map, Value, json};

use super::DumpArgs;
use crate::failure::Failure;
use crate::output::{self, Format};
use crate::values::{text, timestamp};

/// Prints segments, entries and records. With JSON, each is one object on its own line.
pub fn run(args: &DumpArgs, storage: &DirStorage, format: Format) -> Result<(), Failure> {
    let mut left = args.limit.unwrap_or(u64::MAX);
    let mut result = Ok(());
    let mut corrupt = 0;
    millpond_wal::dump(storage, LogIndex(args.from), |item| {
        match item {
            DumpItem::Segment { .. } => {}
            _ if left == 0 => return ControlFlow::Break(()),
            DumpItem::Entry { .. } => left -= 1,
            DumpItem::Damaged(range) => corrupt += range.last.0 + 1 - range.first.0,
        }
        result = show(item, format);
        match result {
            Ok(()) => ControlFlow::Continue(()),
            Err(_) => ControlFlow::Break(()),
        }
    })?;
    // A script that picks out the records would overlook the lines that report this.
    if corrupt > 0 {
        let text = format!(
            "the dump is incomplete, because {corrupt} of the entries are corrupt or missing; see `millpond log verify`"
        );
        output::warn(format, text);
    }
    result
}

fn show(item: DumpItem<'_>, format: Format) -> Result<(), Failure> {
    match item {
        DumpItem::Segment { id, file, range, contents } => {
            let sparse = contents == Contents::Sparse;
            match format {
                Format::Json => output::json_row(&json!({
                    "type": "segment",
                    "segment": id.0,
                    "file": file,
                    "first_index": range.first.0,
                    "last_index": range.last.0,
                    "sparse": sparse,
                })),
                Format::Human => {
                    let compacted = if sparse { ", compacted" } else { "" };
                    output::row(format!("segment {id} in {file}: entries {range}{compacted}"))
                }
            }
        }
        DumpItem::Damaged(range) => match format {
            Format::Json => output::json_row(&json!({
                "type": "damaged",
                "first_index": range.first.0,
                "last_index": range.last.0,
            })),
            Format::Human => output::row(format!("entries {range} are corrupt")),
        },
        DumpItem::Entry { header, records, position } => {
            entry(&header, position, format)?;
            for record in records {
                show_record(&header, &record, format)?;
            }
            Ok(())
        }
    }
}

fn entry(header: &EntryHeader, position: u64, format: Format) -> Result<(), Failure> {
    // Only the entries of a cluster have a term.
    let term = (header.term > 0).then(|| format!("term {}, ", header.term));
    let term = term.unwrap_or_default();
    match format {
        Format::Json => output::json_row(&json!({
            "type": "entry",
            "index": header.index.0,
            "position": position,
            "term": header.term,
            "epoch": header.epoch,
            "durable": header.durable.0,
            "records": header.records,
            "payload_bytes": header.payload_bytes,
        })),
        Format::Human => output::row(format!(
            "entry {} at byte {position}: {} records, {} bytes, {term}epoch {}, durable up to {}",
            header.index, header.records, header.payload_bytes, header.epoch, header.durable
        )),
    }
}

fn show_record(
    header: &EntryHeader,
    record: &millpond_wal::Record<'_>,
    format: Format,
) -> Result<(), Failure> {
    let stamp = timestamp::rfc3339(Timestamp(record.stamp));
    // The record of a membership entry belongs to the cluster, not to the queue.
    let decoded =
        (header.kind != EntryKind::Membership).then(|| Record::decode(record.kind, record.body));
    let publish = decoded.as_ref().and_then(|decoded| decoded.as_ref().ok()?.as_publish());
    let (name, detail) = match &decoded {
        Some(Ok(decoded)) => describe(decoded),
        Some(Err(error)) => ("Unknown".to_owned(), error.to_string()),
        None => ("Membership".to_owned(), format!("Membership {{ bytes: {} }}", record.body.len())),
    };
    match format {
        Format::Json => {
            let mut object = Map::new();
            let mut put = |name: &str, value: Value| object.insert(name.to_owned(), value);
            put("type", json!("record"));
            put("index", json!(header.index.0));
            put("record", json!(record.number));
            put("stamp", json!(stamp));
            put("kind", json!(name));
            put("bytes", json!(record.body.len()));
            put("detail", json!(detail));
            if let Some(publish) = publish {
                put("messages", message_values(publish.messages));
            }
            output::json_row(&Value::Object(object))
        }
        Format::Human => {
            output::row(format!("  {}.{} {stamp} {detail}", header.index, record.number))?;
            publish.map_or(Ok(()), |publish| print_messages(publish.messages))
        }
    }
}

/// Returns the record's kind, and a description of all its fields except message bodies and saved values.
fn describe(record: &Record<'_>) -> (String, String) {
    let detail = match record.as_publish() {
        Some(PublishRecord { topic, producer, epoch, previous, count, messages }) => format!(
            "Publish {{ topic: {topic}, producer: {producer}, epoch: {epoch}, previous: {previous}, \
             count: {count}, bytes: {} }}",
            messages.len()
        ),
        None => match record {
            Record::AckAndPublish(record) => {
                format!("Step {{ ack: {:?}, outputs: {:?} }}", record.ack, record.outputs)
            }
            Record::Group(record) => format!(
                "Group {{ ack: {:?}, outputs: {:?}, members: {:?} }}",
                record.ack, record.outputs, record.members
            ),
            Record::Save(record) => {
                let mut record = record.clone();
                for value in &mut record.values {
                    value.json = format!("{} bytes", value.json.len());
                }
                format!("Save({record:?})")
            }
            Record::Schedule(record) => {
                let mut record = record.clone();
                if let ScheduleChange::Put { message: Some(message), .. } = &mut record.change {
                    *message = format!("{} bytes", message.len()).into();
                }
                format!("Schedule({record:?})")
            }
            _ => format!("{record:?}"),
        },
    };
    let name = detail.split(|c: char| !c.is_ascii_alphanumeric()).next().unwrap_or_default();
    (name.to_owned(), detail)
}

fn message_values(bytes: &[u8]) -> Value {
    views(bytes)
        .map(|view| {
            let mut object = json::value(&json::Content::decode(view.bytes()));
            object["sequence"] = json!(view.sequence());
            object
        })
        .collect()
}

fn print_messages(bytes: &[u8]) -> Result<(), Failure> {
    views(bytes).into_iter().try_for_each(|view| {
        let payload = view.payload();
        output::row(format!(
            "    sequence {}, {} bytes: {}",
            view.sequence(),
            payload.len(),
            text::short(payload, 60)
        ))
    })
}

/// Iterates over the messages of a batch, stopping at the first that cannot be decoded.
fn views(bytes: &[u8]) -> impl Iterator<Item = MessageView<'_>> {
    let mut rest = bytes;
    std::iter::from_fn(move || {
        let (view, tail) = MessageView::split(rest).ok()?;
        rest = tail;
        Some(view)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::BytesMut;
    use millpond_protocol::{Epoch, Message, ProducerKey, Sequence, TopicId};

    #[test]
    fn a_publish_is_described_without_its_bodies() {
        let mut messages = BytesMut::new();
        Message::new("one").encode(Sequence(1), &mut messages);
        Message::new("two").encode(Sequence(2), &mut messages);
        let record = Record::Publish {
            topic: TopicId(1),
            producer: ProducerKey(2),
            epoch: Epoch(3),
            previous: Sequence(0),
            count: 2,
            messages: &messages,
        };
        let (name, detail) = describe(&record);
        assert_eq!(name, "Publish");
        assert!(detail.contains("count: 2"));
        let values = message_values(&messages);
        assert_eq!(values[1]["payload"], "two");
        assert_eq!(values[1]["sequence"], 2);
    }
}
