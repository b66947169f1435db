//! The unit that the input readers produce and the sender consumes.

use std::io;
use std::path::Path;

use millpond_client::Message;

use super::coalesce::CoalesceArgs;
use crate::failure::{Failure, InputError};

#[derive(Debug)]
pub enum Item {
    Message(Entry),
    /// A blank line. It is not sent, but it uses up a sequence number.
    Blank,
    Warning(String),
}

/// A message and its place in the input.
#[derive(Debug)]
pub struct Entry {
    pub message: Message,
    /// The line on which the message starts, if the input has lines.
    pub line: Option<u64>,
    /// The sequence number that the input gave, if any.
    pub sequence: Option<u64>,
    /// Whether the input gave a delay, which overrides that of the command line.
    pub has_own_delay: bool,
    /// The coalesce key and the debounce that the input gave, if it can give any.
    pub coalesce: Option<Box<CoalesceArgs>>,
    /// The dead letter that the message was exported from, if the input names one.
    pub exported: Option<Box<ExportedFrom>>,
}

#[derive(Debug)]
pub struct ExportedFrom {
    pub topic: String,
    pub subscription: String,
    /// The offset in the dead-letter topic.
    pub offset: u64,
    /// The message's ID, which the exports of early releases lack.
    pub id: Option<String>,
    pub source_offset: Option<u64>,
    /// When it was dead-lettered, if the export has that in a known form.
    pub dead_at: Option<jiff::Timestamp>,
}

impl Entry {
    /// Returns a copy of `template` with this payload.
    pub fn new(template: &Message, payload: Vec<u8>, line: Option<u64>) -> Self {
        let mut message = template.clone();
        message.payload = payload.into();
        Self { message, line, sequence: None, has_own_delay: false, coalesce: None, exported: None }
    }
}

/// Converts an error from reading `line` of `path`.
pub fn read_failure(path: &Path, line: u64, error: io::Error) -> Failure {
    if error.kind() == io::ErrorKind::InvalidData {
        return Failure::from(InputError::Encoding(error.to_string())).at_line(Some(line));
    }
    let path = path.to_owned();
    Failure::Read { path, error }
}
