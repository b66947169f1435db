//! The counts that `backup undo-purge` prints.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use millpond_broker::internal::PurgedTopic;
use millpond_client::Message;
use millpond_queue::counted;
use serde::Serialize;

use crate::failure::Failure;
use crate::output::{self, Format};
use crate::values::{text, timestamp};

const TASK_HEADER: &str = "millpond-task";
/// The most tasks that are counted by name, and the most characters of a name.
const TASKS_MAX: usize = 1_000;
const NAME_CHARS_MAX: usize = 200;
/// The most IDs in a list of jobs that are left out, and the most of those that an error names.
const IDS_MAX: usize = 1_000;
const IDS_NAMED_MAX: usize = 20;

/// `docs/reference/json.md` describes the fields.
#[derive(Default, Serialize)]
pub struct Report {
    topic: String,
    as_of: String,
    purge_in_backups: bool,
    pub returned: u64,
    tasks: BTreeMap<String, u64>,
    pub expired: u64,
    pub doubtful: u64,
    pub finished_elsewhere: u64,
    /// The jobs that a consumer held. They are among `returned` only with `--accept-repeats`.
    pub running: u64,
    running_ids: Vec<String>,
    pub merged: u64,
    pub already_returned: u64,
    pub not_purged: u64,
    pub sent_later: u64,
    pub not_in_backups: u64,
    /// Whether the topic was deleted after the backups end. Its ledger is gone, so the jobs in between cannot be counted.
    #[serde(skip)]
    pub lacks_deletion: bool,
    pub corrupt: u64,
    pub waiting_follow_ups: u64,
    pub waiting_follow_up_ids: Vec<String>,
    pub with_state: u64,
    pub with_state_ids: Vec<String>,
    /// The jobs with state that are returned without it.
    pub started_over: u64,
    dry_run: bool,
}

/// Adds to a list of IDs, unless it is full.
pub fn note_id(ids: &mut Vec<String>, id: impl FnOnce() -> String) {
    ids.extend((ids.len() < IDS_MAX).then(id));
}

/// Names the first of `count` jobs.
fn named(ids: &[String], count: u64) -> String {
    let shown = &ids[..ids.len().min(IDS_NAMED_MAX)];
    match count - shown.len() as u64 {
        0 => shown.join(", "),
        more => {
            format!("{} and {more} more; --output json lists up to {IDS_MAX}", shown.join(", "))
        }
    }
}

impl Report {
    pub fn new(purged: &PurgedTopic) -> Self {
        Self {
            topic: purged.view.name.clone(),
            as_of: timestamp::rfc3339(purged.time),
            purge_in_backups: purged.has_purge,
            ..Self::default()
        }
    }

    /// Counts a job that is to be returned.
    pub fn add(&mut self, message: &Message) {
        self.returned += 1;
        let mut headers = message.headers.iter();
        if let Some((_, task)) = headers.rfind(|(name, _)| name == TASK_HEADER) {
            let task = text::short(task, NAME_CHARS_MAX);
            if self.tasks.len() < TASKS_MAX || self.tasks.contains_key(&task) {
                *self.tasks.entry(task).or_default() += 1;
            }
        }
    }

    pub fn note_running(&mut self, id: impl FnOnce() -> String) {
        self.running += 1;
        note_id(&mut self.running_ids, id);
    }

    pub fn named_running(&self) -> String {
        named(&self.running_ids, self.running)
    }

    pub fn question(&self) -> String {
        format!("This will return {}\nGo ahead?", self.text())
    }

    pub fn print_preview(&self, format: Format) -> Result<(), Failure> {
        output::dry_run(format, &format!("return {}", self.text()), self)
    }

    pub fn print(&self, format: Format) -> Result<(), Failure> {
        match format {
            Format::Json => output::json(&serde_json::json!(self)),
            Format::Human => output::line(format!("returned {}", self.text())),
        }
    }

    /// Fails if purged jobs cannot be returned.
    pub fn check_complete(&self) -> Result<(), Failure> {
        let mut reasons = Vec::new();
        if self.not_in_backups > 0 || self.lacks_deletion {
            let jobs = if self.lacks_deletion {
                "any jobs of the deleted topic".to_owned()
            } else {
                format!("up to {}", counted(self.not_in_backups, "job"))
            };
            reasons.push(format!(
                "{jobs} sent after {}, where the backups end or have a gap; if they end there, run `millpond backup \
                 create` and then this command again",
                self.as_of
            ));
        }
        if self.corrupt > 0 {
            let jobs = counted(self.corrupt, "job");
            reasons.push(format!("{jobs} that the broker's disk had corrupted"));
        }
        if self.waiting_follow_ups > 0 {
            let jobs = counted(self.waiting_follow_ups, "follow-up");
            reasons.push(format!(
                "{jobs} whose parts had not ended ({}), because a copy would not wait; send each such group again",
                named(&self.waiting_follow_up_ids, self.waiting_follow_ups)
            ));
        }
        if self.with_state > 0 {
            let jobs = counted(self.with_state, "job");
            reasons.push(format!(
                "{jobs} with saved values or in a group ({}), because a copy would repeat finished steps and be in no \
                 group; to return such jobs anyway, run this command again with --accept-repeats",
                named(&self.with_state_ids, self.with_state)
            ));
        }
        if reasons.is_empty() { Ok(()) } else { Err(Failure::NotReturned(reasons.join("; and "))) }
    }

    fn text(&self) -> String {
        let source = if self.purge_in_backups { "the purge at" } else { "the backups up to" };
        let jobs = counted(self.returned, "job");
        let Self { topic, as_of, .. } = self;
        let mut text = format!("{jobs} to {topic}, from {source} {as_of}");
        let tasks = self.tasks.iter();
        let tasks = tasks.map(|(task, count)| (*count, format!("of task {task}")));
        let others = [
            (self.expired, "left out, because they expire before they can run"),
            (self.merged, "left out, because a job with the same key stands for them"),
            (self.already_returned, "left out, because an earlier run returned them"),
            (self.not_purged, "left out, because they finished before the purge"),
        ];
        let others = others.map(|(count, label)| (count, label.to_owned()));
        for (count, label) in tasks.chain(others).filter(|(count, _)| *count > 0) {
            // Writing to a string cannot fail.
            let _ = write!(text, "\n{count:>9} {label}");
        }
        text
    }
}
