//! Writes the messages that a cut removes to files, in the format of `millpond send --input jsonl`.

use std::fs::{DirBuilder, File};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use millpond_api::json;
use millpond_protocol::MessageView;
use millpond_protocol::call::{RUN_NOW_HEADER, SCHEDULE_HEADER};
use serde_json::Value;

use crate::shard::records::applying::Position;
use crate::shard::recovery::undo::Undo;

/// The directory for the messages that are to be sent again, with a file for each topic.
const MESSAGES_DIRECTORY: &str = "messages";
/// The same for those that were sent after a step of the clock, and have finished.
const FINISHED_DIRECTORY: &str = "finished";
/// The same for follow-ups, which would not wait for their parts if they were sent again from a file.
const FOLLOW_UPS_DIRECTORY: &str = "follow-ups";
/// The file for the bad record's own messages, which must not be sent again with the others.
const BAD_MESSAGES_FILE: &str = "bad-record.jsonl";

/// The files of one cut.
pub(super) struct SavedMessages<'a> {
    directory: &'a Path,
    /// The first record that is cut off.
    first: Position,
    undo: Option<&'a Undo>,
    /// The record of the last call, and the number of its messages so far. One record may publish to several topics.
    seen: (Position, u32),
}

impl<'a> SavedMessages<'a> {
    pub fn new(directory: &'a Path, first: Position, undo: Option<&'a Undo>) -> Self {
        Self { directory, first, undo, seen: (first, 0) }
    }

    /// Saves the encoded messages that the record at `position` publishes to a topic. `follow_ups` are positions among all
    /// the record's messages.
    pub fn save(
        &mut self,
        position: Position,
        topic: &str,
        mut messages: &[u8],
        follow_ups: &[u32],
    ) -> io::Result<()> {
        if self.seen.0 != position {
            self.seen = (position, 0);
        }
        while let Ok((view, rest)) = MessageView::split(messages) {
            let unfinished = if follow_ups.contains(&self.seen.1) {
                FOLLOW_UPS_DIRECTORY
            } else {
                MESSAGES_DIRECTORY
            };
            if let Some((file, object)) = self.line(topic, &view, unfinished) {
                append(&self.directory.join(file), &object)?;
            }
            messages = rest;
            self.seen.1 += 1;
        }
        Ok(())
    }

    /// Returns the file and the line for the next message, unless it needs none. `unfinished` is its directory if it has
    /// yet to run.
    fn line(
        &self,
        topic: &str,
        view: &MessageView<'_>,
        unfinished: &'static str,
    ) -> Option<(PathBuf, Value)> {
        let mut object = json::value(&json::Content::decode(view.bytes()));
        let (position, index) = self.seen;
        let file = |directory, topic| Path::new(directory).join(format!("{topic}.jsonl"));
        let Some(undo) = self.undo else {
            return Some(if position == self.first {
                (BAD_MESSAGES_FILE.into(), object)
            } else {
                (file(unfinished, topic), object)
            });
        };
        // A schedule fires its slots again when they really come.
        let sent = undo.sent(position, index).filter(|_| !is_slot(view))?;
        add_options(&mut object, view, sent.age_ms);
        let directory = if sent.is_unfinished { unfinished } else { FINISHED_DIRECTORY };
        Some((file(directory, sent.topic.unwrap_or(topic)), object))
    }
}

/// Creates a directory and its missing parents. Like the log, saved messages are for the broker's user only.
pub(super) fn create_private_directory(path: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(path)
}

fn is_slot(view: &MessageView<'_>) -> bool {
    let has = |wanted| view.headers().flatten().any(|(name, _)| name == wanted);
    has(SCHEDULE_HEADER) && !has(RUN_NOW_HEADER)
}

/// Adds the message's own settings, with what is left of its delay and its time to live.
fn add_options(object: &mut Value, view: &MessageView<'_>, age_ms: u64) {
    let delay_ms = view.full_delay_ms().saturating_sub(age_ms);
    let ttl_ms = match u64::from(view.ttl_ms()) {
        0 => 0,
        // Zero would mean no limit, and one within the delay is refused.
        ttl_ms => ttl_ms.saturating_sub(age_ms).max(delay_ms + 1),
    };
    let numbers = [
        ("delay_ms", delay_ms),
        ("ttl_ms", ttl_ms),
        ("max_attempts", view.max_attempts().into()),
        ("backoff_initial_ms", view.backoff_initial_ms().into()),
    ];
    for (name, number) in numbers.into_iter().filter(|(_, number)| *number > 0) {
        object[name] = number.into();
    }
    if let Some(key) = view.idempotency_key() {
        object["idempotency_key_base64"] = STANDARD.encode(key.bytes).into();
        object["unique"] = key.is_unique.into();
    }
}

fn append(path: &Path, object: &Value) -> io::Result<()> {
    path.parent().map(create_private_directory).transpose()?;
    let mut options = File::options();
    options.create(true).append(true).mode(0o600);
    let line = format!("{object}\n");
    options.open(path)?.write_all(line.as_bytes())
}

#[cfg(test)]
mod tests {
    use bytes::BytesMut;
    use millpond_protocol::{Message, Sequence};

    use super::*;

    #[test]
    fn a_follow_up_is_kept_apart_from_the_messages_to_send_again() {
        let directory = tempfile::tempdir().unwrap();
        let mut saved = SavedMessages::new(directory.path(), Position::default(), None);
        let position = Position { entry: 1, record: 0 };
        for (topic, payloads) in [("a", &["first"][..]), ("b", &["follow-up", "second"])] {
            let mut messages = BytesMut::new();
            for payload in payloads {
                Message::new(*payload).encode(Sequence(1), &mut messages);
            }
            saved.save(position, topic, &messages, &[1]).unwrap();
        }
        for (file, payload) in [
            ("messages/a.jsonl", "first"),
            ("messages/b.jsonl", "second"),
            ("follow-ups/b.jsonl", "follow-up"),
        ] {
            let text = std::fs::read_to_string(directory.path().join(file)).unwrap();
            assert_eq!(serde_json::from_str::<Value>(&text).unwrap()["payload"], payload);
        }
    }
}
