//! Lets an ID stand for the topic, the subscription and the offset in the commands of `message` and `dead-letters`.
//!
//! The ID is looked up, and the command line is parsed again with its place. A topic may have a UUID as its name, so this
//! applies only to a line that is invalid as it stands.

use std::ffi::OsString;

use millpond_client::{Client, Offset};
use millpond_protocol::message_id::MessageId;

use super::locate::LocatedJob;
use crate::commands::{Command, RequestCommand, dead_letters, message, parse};
use crate::failure::Failure;
use crate::output::Format;

/// The commands that take an ID, each with the prefix of its offset.
const COMMANDS: [(&str, &str); 10] = [
    ("message explain", ""),
    ("message cancel", "--offset="),
    ("message reschedule", "--offset="),
    ("message run-now", "--offset="),
    ("message run-again", "--offset="),
    ("message dead-letter", "--offset="),
    ("dead-letters show", ""),
    ("dead-letters redrive", "--offset="),
    ("dead-letters resend", "--offset="),
    ("dead-letters purge", "--offset="),
];

/// Returns whether the command with this path takes an ID.
#[must_use]
pub fn takes_id(path: &str) -> bool {
    COMMANDS.iter().any(|(name, _)| *name == path)
}

/// A command line whose only argument is an ID.
#[derive(Clone, Debug)]
pub struct LineWithId {
    id: MessageId,
    /// The line without the ID.
    words: Vec<OsString>,
    offset_prefix: &'static str,
    is_for_dead_letter: bool,
}

impl LineWithId {
    /// Recognizes such a line. Its first word is the program.
    #[must_use]
    pub fn find(root: clap::Command, words: &[OsString]) -> Option<Self> {
        let matches = root.ignore_errors(true).try_get_matches_from(words).ok()?;
        let (noun, matches) = matches.subcommand()?;
        let (verb, matches) = matches.subcommand()?;
        let path = format!("{noun} {verb}");
        let (_, offset_prefix) = COMMANDS.into_iter().find(|(name, _)| *name == path)?;
        let given = |name| matches.try_get_one::<String>(name).ok().flatten();
        let text = given("topic").filter(|_| given("subscription").is_none())?;
        // Further offsets would be taken for ones in the same subscription.
        let has_offsets = |name| matches.try_contains_id(name).unwrap_or(false);
        if has_offsets("offset") || has_offsets("offsets") {
            return None;
        }
        let mut words = words.to_vec();
        words.remove(words.iter().position(|word| word == text.as_str())?);
        words.retain(|word| word != "--");
        Some(Self {
            id: text.parse().ok()?,
            words,
            offset_prefix,
            is_for_dead_letter: noun == "dead-letters",
        })
    }

    /// Returns the line with a place instead of the ID.
    #[must_use]
    pub fn at(&self, topic: &str, subscription: &str, offset: Offset) -> Vec<OsString> {
        let offset = format!("{}{offset}", self.offset_prefix);
        // A name may start with a hyphen.
        let place = match self.offset_prefix {
            "" => ["--", topic, subscription, &offset],
            _ => [&offset, "--", topic, subscription],
        };
        let words = self.words.iter().cloned();
        words.chain(place.map(OsString::from)).collect()
    }

    /// Looks the ID up, and runs the command.
    pub async fn run(&self, client: &Client, format: Format) -> Result<(), Failure> {
        let job = LocatedJob::find(client, self.id).await?;
        let offset = if self.is_for_dead_letter { job.dead_letter()? } else { job.offset };
        let parsed = parse(self.at(&job.topic, &job.subscription, offset));
        match parsed.map_err(|error| Failure::Conflict(error.to_string()))?.command {
            Command::Request(RequestCommand::Message(command)) => {
                message::run(command, client, format).await
            }
            Command::Request(RequestCommand::DeadLetters(command)) => {
                dead_letters::run(command, client, format).await
            }
            _ => Err(Failure::Conflict("this command takes no ID".to_owned())),
        }
    }
}
