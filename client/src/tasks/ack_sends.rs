//! The jobs that wait for an attempt's ack.
//!
//! An attempt that resumes from a saved value may skip the code that made them. So each save also stores those that are
//! new, and a later attempt starts with that list. A job that it makes again only ticks off its stored twin.
//! Twins are equal and have the same position, which tells the rounds of a loop apart.
//!
//! ```text
//! millpond:sends:0, :1, ...    the list, in chunks. Only the last chunk is rewritten.
//! millpond:sends:incomplete    replaces the list if that does not fit. A later attempt must make all its jobs again.
//! ```

use std::collections::{BTreeMap, HashMap, HashSet};

use bytes::Bytes;
use millpond_protocol::WireError;
use millpond_protocol::ack_and_publish::check_outputs;
use millpond_protocol::call::SavedValue;
use millpond_protocol::limits::{SAVED_BYTES_MAX, SAVED_VALUE_BYTES_MAX, SAVED_VALUES_MAX};
use serde_json::{Value, json};

use super::stored_form;
use super::tree::JobTree;

/// Starts the saved names that are not the application's.
const PREFIX: &str = "millpond:sends:";
const INCOMPLETE: &str = "millpond:sends:incomplete";
/// A chunk takes further jobs up to this size, which bounds what a save writes again.
const CHUNK_BYTES: usize = 16 << 10;
const EMPTY: &str = "[]";

/// Returns true if a saved value with this name holds sends.
pub(super) fn is_reserved(name: &str) -> bool {
    name.starts_with(PREFIX)
}

/// The jobs of an ack, within its limits.
#[derive(Default)]
pub(super) struct AckSends {
    /// In the order in which any attempt first made them.
    jobs: Vec<JobTree>,
    /// The number of messages for each queue, and the size of all.
    counts: Vec<(String, u32)>,
    bytes: usize,
    part_keys: HashSet<Bytes>,
    /// The number of jobs of each identity that earlier attempts have made, and this one has not.
    unmatched: HashMap<String, usize>,
    /// A hash of each value that this attempt has read or saved, except those of steps.
    position: BTreeMap<String, u64>,
    stored: Stored,
    /// The mark that an earlier attempt has left in place of its jobs.
    inherited_mark: Option<String>,
}

/// The part of the jobs that the broker has.
#[derive(Clone, Default)]
pub(super) struct Stored {
    /// The number of leading jobs that the chunks or the mark cover.
    count: usize,
    chunks: Vec<String>,
    /// The digest in the mark, if there is one.
    digest: Option<u64>,
}

/// The size of the application's own saved values.
#[derive(Copy, Clone)]
pub(super) struct Used {
    pub names: usize,
    pub bytes: usize,
}

impl AckSends {
    /// Takes the jobs of the earlier attempts out of their saved values.
    pub fn restore(values: &mut BTreeMap<String, String>) -> Result<Self, String> {
        let mut sends = Self {
            inherited_mark: (values.remove(INCOMPLETE)).filter(|it| it != "null" && it != "false"),
            ..Self::default()
        };
        while let Some(chunk) = values.remove(&chunk_name(sends.stored.chunks.len())) {
            if sends.inherited_mark.is_none() {
                for job in stored_form::decode(&chunk)? {
                    let identity = stored_form::identity(&job);
                    *sends.unmatched.entry(identity).or_default() += 1;
                    sends.push(job).map_err(|error| error.to_string())?;
                }
            }
            sends.stored.chunks.push(chunk);
        }
        sends.stored.count = sends.jobs.len();
        Ok(sends)
    }

    /// Adds a value of an earlier attempt to the position, unless this one has replaced it.
    pub fn note_read(&mut self, name: &str, json: &str) {
        if !self.position.contains_key(name) {
            self.note_save(name, json);
        }
    }

    /// Makes a value part of the position.
    pub fn note_save(&mut self, name: &str, json: &str) {
        // Parsing sorts the keys, whose order in a `HashMap` differs between attempts.
        let value = serde_json::from_str::<Value>(json).unwrap_or_else(|_| Value::from(json));
        let text = json!([name, value]).to_string();
        self.position.insert(name.to_owned(), hash(text.bytes()));
    }

    /// Adds a job, unless an earlier attempt has added it or the broker would drop it for its part key.
    pub fn add(&mut self, mut job: JobTree) -> Result<(), WireError> {
        if !self.position.is_empty() {
            let values = self.position.values().copied().flat_map(u64::to_le_bytes);
            job.position = Some(format!("{:016x}", hash(values)));
        }
        if !self.unmatched.is_empty()
            && let Some(left @ 1..) = self.unmatched.get_mut(&stored_form::identity(&job))
        {
            *left -= 1;
            return Ok(());
        }
        self.push(job)?;
        if let Some(inherited) = &self.inherited_mark
            && let Ok(inherited) = serde_json::from_str::<Value>(inherited)
            && inherited["count"] == self.jobs.len()
        {
            let count = self.jobs.len();
            let digest = digest(0, &self.jobs);
            if inherited == mark(count, digest) {
                self.stored.count = count;
                self.stored.digest = Some(digest);
                self.inherited_mark = None;
            }
        }
        Ok(())
    }

    /// Records that the values from [`next_save`](Self::next_save) are durable.
    pub fn saved(&mut self, stored: Stored) {
        self.stored = stored;
    }

    /// Returns the jobs for the ack, or `None` if an earlier attempt has made others that are lost.
    pub fn take(&mut self) -> Option<Vec<JobTree>> {
        let sends = std::mem::take(self);
        sends.inherited_mark.is_none().then_some(sends.jobs)
    }

    pub fn jobs(&self) -> &[JobTree] {
        &self.jobs
    }

    /// Returns the values that must be saved together with the application's, if there are any, and the resulting state.
    pub fn next_save(&self, used: Used) -> Option<(Vec<SavedValue>, Stored)> {
        if self.inherited_mark.is_some() || self.jobs.is_empty() {
            return None;
        }
        let old = &self.stored;
        let added = &self.jobs[self.stored.count..];
        let mut new = old.clone();
        new.count = self.jobs.len();
        match old.digest {
            Some(earlier) => new.digest = Some(digest(earlier, added)),
            None if new.append(added, used) => {}
            None => {
                new.chunks = vec![EMPTY.to_owned(); old.chunks.len()];
                new.digest = Some(digest(0, &self.jobs));
            }
        }
        let chunks = new.chunks.iter().enumerate();
        let changed = chunks.filter(|(nth, chunk)| old.chunks.get(*nth) != Some(chunk));
        let mut values =
            Vec::from_iter(changed.map(|(nth, it)| SavedValue::new(chunk_name(nth), it)));
        if let Some(digest) = new.digest.filter(|_| new.digest != old.digest) {
            let json = mark(new.count, digest).to_string();
            values.push(SavedValue::new(INCOMPLETE, json));
        }
        Some((values, new))
    }

    fn push(&mut self, job: JobTree) -> Result<(), WireError> {
        if (job.part_key.as_ref()).is_some_and(|key| self.part_keys.contains(key)) {
            return Ok(());
        }
        let mut counts = self.counts.clone();
        let mut bytes = self.bytes;
        for one in job.jobs() {
            bytes += one.message.encoded_bytes();
            match counts.iter_mut().find(|(queue, _)| *queue == one.queue) {
                Some((_, count)) => *count += 1,
                None => counts.push((one.queue.clone(), 1)),
            }
        }
        check_outputs(&counts, bytes)?;
        self.counts = counts;
        self.bytes = bytes;
        self.part_keys.extend(job.part_key.clone());
        self.jobs.push(job);
        Ok(())
    }
}

impl Stored {
    /// Adds jobs to the chunks. Returns false if those then do not fit beside the application's values.
    fn append(&mut self, jobs: &[JobTree], used: Used) -> bool {
        for json in jobs.iter().map(stored_form::encode) {
            // One name stays free for the mark.
            let has_name = used.names + self.chunks.len() + 1 < SAVED_VALUES_MAX;
            let last = self.chunks.last_mut();
            match last.filter(|last| last.len() + json.len() < CHUNK_BYTES) {
                Some(last) if last == EMPTY => *last = format!("[{json}]"),
                Some(last) => *last = format!("{},{json}]", &last[..last.len() - 1]),
                None if has_name && json.len() + EMPTY.len() <= SAVED_VALUE_BYTES_MAX => {
                    self.chunks.push(format!("[{json}]"));
                }
                None => return false,
            }
        }
        used.bytes + self.chunks.iter().map(String::len).sum::<usize>() <= SAVED_BYTES_MAX
    }
}

fn chunk_name(nth: usize) -> String {
    format!("{PREFIX}{nth}")
}

fn mark(count: usize, digest: u64) -> Value {
    json!({ "count": count, "digest": format!("{digest:016x}") })
}

/// Adds jobs to a digest. It is a sum of hashes, so their order does not matter.
fn digest(earlier: u64, jobs: &[JobTree]) -> u64 {
    (jobs.iter())
        .map(|job| hash(stored_form::identity(job).into_bytes()))
        .fold(earlier, u64::wrapping_add)
}

/// FNV-1a with a rotation, which mixes the last bytes too. The standard hasher may change with the compiler.
fn hash(bytes: impl IntoIterator<Item = u8>) -> u64 {
    let mix = |state: u64, byte: u8| {
        let product = (state ^ u64::from(byte)).wrapping_mul(0x100_0000_01b3);
        product.rotate_left(23)
    };
    bytes.into_iter().fold(0xcbf2_9ce4_8422_2325, mix)
}
