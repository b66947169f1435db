//! The saved values in which a job keeps the jobs for its ack. All libraries share their form.
//!
//! ```text
//! millpond:sends:0, :1, ...         arrays of jobs in their stored form
//! millpond:sends:index:0, :1, ...   arrays of notes, which say when each job is sent
//! millpond:sends:incomplete         an overflow record, if the jobs did not fit; the arrays are then empty
//! ```
//!
//! A job that no note mentions is always sent. Workers of 0.6.0 ignore the index, and only append jobs.

use std::collections::BTreeMap;

use millpond_protocol::call::SavedValue;
use millpond_protocol::limits::SAVED_VALUE_BYTES_MAX;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::tasks::stored_form;
use crate::tasks::tree::JobTree;

/// Starts the saved names that are not the application's.
const PREFIX: &str = "millpond:sends:";
const INDEX_PREFIX: &str = "millpond:sends:index:";
const OVERFLOW: &str = "millpond:sends:incomplete";
/// A save writes only the chunks that have changed, so this bounds its cost in a loop.
const CHUNK_BYTES: usize = 16 << 10;
/// The broker allows a library 128 names beyond the job's own, and 1 KiB, which is enough for the overflow record.
const CHUNKS_MAX: usize = 120;

/// Returns true if a saved value with this name holds sends.
pub(in crate::tasks) fn is_reserved(name: &str) -> bool {
    name.starts_with(PREFIX)
}

/// Finds the values that a save must replace.
#[derive(Default)]
pub(in crate::tasks) struct StoredSends {
    /// The values once the next save has succeeded.
    texts: BTreeMap<String, String>,
    /// Those of them that the broker may lack.
    unconfirmed: BTreeMap<String, String>,
}

/// The sends that earlier attempts have stored.
#[derive(Default)]
pub(in crate::tasks) struct EarlierSends {
    pub jobs: Vec<JobTree>,
    pub notes: Vec<Note>,
    /// Stands for jobs that did not fit.
    pub overflow: Option<Value>,
}

/// An item of the index. It has either a `name` or `unstored`.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(in crate::tasks) struct Note {
    /// The step or the value that has stored the jobs.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub name: String,
    /// The ranges of their places, or `None` if they did not fit.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sends: Option<Vec<(usize, usize)>>,
    /// They are sent only if an attempt reads that value.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub if_read: bool,
    /// The joined fingerprints of the jobs that may never be sent.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub unstored: String,
}

impl StoredSends {
    /// Takes the reserved names out of a job's saved values.
    pub fn restore(values: &mut BTreeMap<String, String>) -> Result<(Self, EarlierSends), String> {
        let texts;
        (texts, *values) =
            std::mem::take(values).into_iter().partition(|(name, _)| is_reserved(name));
        let stored = Self { texts, unconfirmed: BTreeMap::new() };
        let mut earlier = EarlierSends::default();
        // A Python worker of 0.6.0 may have put the overflow record under the name of a chunk.
        if let Some(overflow) = stored.texts.values().find(|text| text.starts_with('{')) {
            earlier.overflow =
                Some(serde_json::from_str(overflow).map_err(|error| error.to_string())?);
            return Ok((stored, earlier));
        }
        for chunk in stored.chunks(PREFIX) {
            earlier.jobs.extend(stored_form::decode(chunk)?);
        }
        for chunk in stored.chunks(INDEX_PREFIX) {
            let notes = serde_json::from_str::<Vec<Note>>(chunk);
            earlier.notes.extend(notes.map_err(|error| error.to_string())?);
        }
        Ok((stored, earlier))
    }

    /// Returns false, and changes nothing, if they do not fit.
    pub fn replace(&mut self, jobs: &[&str], notes: &[Note], bytes_free: usize) -> bool {
        if jobs.iter().map(|json| json.len()).sum::<usize>() > bytes_free {
            return false;
        }
        let notes = Vec::from_iter(notes.iter().map(|note| json!(note).to_string()));
        let mut chunks = chunks_of(PREFIX, jobs);
        chunks.extend(chunks_of(INDEX_PREFIX, &notes));
        let unused = self.texts.keys().filter(|name| !chunks.contains_key(*name)).count();
        let fits = chunks.len() + unused <= CHUNKS_MAX
            && chunks.values().all(|text| text.len() <= SAVED_VALUE_BYTES_MAX)
            && chunks.values().map(String::len).sum::<usize>() <= bytes_free;
        if fits {
            self.change(chunks);
        }
        fits
    }

    pub fn replace_with_overflow(&mut self, overflow: Option<Value>) {
        self.change(BTreeMap::from_iter(
            overflow.map(|overflow| (OVERFLOW.to_owned(), overflow.to_string())),
        ));
    }

    /// Records that the [`unconfirmed`](Self::unconfirmed) values are durable.
    pub fn confirm(&mut self) {
        self.unconfirmed.clear();
    }

    pub fn unconfirmed(&self) -> Vec<SavedValue> {
        self.unconfirmed.iter().map(|(name, json)| SavedValue::new(name, json)).collect()
    }

    fn change(&mut self, mut texts: BTreeMap<String, String>) {
        // No name can be deleted, so those that are no longer used get an empty value.
        for name in self.texts.keys() {
            let empty = if name == OVERFLOW { "false" } else { "[]" };
            texts.entry(name.clone()).or_insert_with(|| empty.to_owned());
        }
        let changed = texts.iter().filter(|(name, text)| self.texts.get(*name) != Some(text));
        self.unconfirmed.extend(changed.map(|(name, text)| (name.clone(), text.clone())));
        self.texts = texts;
    }

    fn chunks(&self, prefix: &'static str) -> impl Iterator<Item = &String> {
        (0..=self.texts.len()).map_while(move |nth| self.texts.get(&format!("{prefix}{nth}")))
    }
}

/// Returns the half-open ranges that cover these places.
pub(in crate::tasks) fn ranges_of(mut places: Vec<usize>) -> Vec<(usize, usize)> {
    places.sort_unstable();
    let runs = places.chunk_by(|before, after| before + 1 == *after);
    runs.map(|run| (run[0], run[0] + run.len())).collect()
}

fn chunks_of(prefix: &str, items: &[impl AsRef<str>]) -> BTreeMap<String, String> {
    let mut chunks = Vec::<String>::new();
    for item in items {
        let item: &str = item.as_ref();
        match chunks.last_mut().filter(|last| last.len() + item.len() < CHUNK_BYTES) {
            Some(last) => last.extend([",", item]),
            None => chunks.push(item.to_owned()),
        }
    }
    let chunks = chunks.iter().enumerate();
    chunks.map(|(nth, chunk)| (format!("{prefix}{nth}"), format!("[{chunk}]"))).collect()
}
