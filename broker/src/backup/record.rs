//! The object that describes one backup, and the envelope of all objects that are not data.
//!
//! ```text
//! millpond-backup 1 DIGEST\n     the format, and the xxh3-128 of the rest in hexadecimal
//! JSON
//! ```
//!
//! A backup that may have compressed pieces has format 2, so that a release that cannot read those says so.
//!
//! Stored backups must stay readable, so no field may be renamed or change its meaning.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use millpond_protocol::Timestamp;
use millpond_protocol::call::BackupPlan;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use xxhash_rust::xxh3::xxh3_128;

use super::BackupError;
use crate::service::backup::ALLOWS_COMPRESSION;
use crate::status::cluster_state::BackupId;

const MAGIC: &str = "millpond-backup";
const FORMAT: &str = "1";
const COMPRESSED_FORMAT: &str = "2";
/// The number of losses beyond which a backup drops the oldest that it has inherited.
const LOSSES_MAX: usize = 1_024;

/// One complete backup. It has no `Debug`, because it may hold private keys.
#[derive(Clone, Serialize, Deserialize)]
pub struct Backup {
    /// Backups are numbered from 1, in the order of their times.
    pub number: u64,
    /// The broker's time at the capture.
    pub time: Timestamp,
    /// The ID of the log, in hexadecimal.
    pub store_id: String,
    /// The last log entry.
    pub index: u64,
    pub(super) fingerprint: Option<u64>,
    /// The identity that the log had at that entry. Backups from below feature level 7 have none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) identity: Option<u32>,
    /// The ranges of entries that the log had lost by the time of this backup, oldest loss first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub losses: Vec<String>,
    /// The keys of the parts in which the broker has found corrupt entries.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub(super) corrupt: BTreeSet<String>,
    /// A single broker's host and data directory.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) place: Option<String>,
    /// The last fresh start, after which no earlier piece was used.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) fresh_start: Option<BackupId>,
    pub(super) description: Base64,
    pub(super) parts: Vec<Part>,
    keys: BTreeMap<String, Base64>,
}

/// A byte range of one file. Its bytes are the pieces under `data/KEY/`.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Part {
    pub file: String,
    pub key: String,
    #[serde(flatten)]
    pub range: Range<u64>,
}

#[derive(Clone)]
pub(super) struct Base64(pub Vec<u8>);

impl Backup {
    pub(super) fn new(number: u64, plan: BackupPlan) -> Self {
        let parts = plan.parts.into_iter().map(|part| Part {
            file: part.file,
            key: part.key,
            range: part.start..part.end,
        });
        let keys = plan.keys.into_iter();
        Self {
            number,
            time: plan.time,
            store_id: hex::encode(plan.store_id),
            index: plan.index,
            fingerprint: plan.fingerprint,
            identity: plan.identity,
            losses: plan.losses,
            corrupt: BTreeSet::new(),
            place: plan.place,
            fresh_start: None,
            description: Base64(plan.description.into()),
            parts: parts.collect(),
            keys: keys.map(|(name, bytes)| (name, Base64(bytes.into()))).collect(),
        }
    }

    /// Puts the losses that `previous` records before its own, and returns the first that is new. Without them, a loss
    /// that only one member remembers would be new each time that member leads.
    pub(super) fn inherit_losses(&mut self, previous: &Self) -> Option<String> {
        let mut new = std::mem::replace(&mut self.losses, previous.losses.clone());
        new.retain(|loss| !previous.losses.contains(loss));
        let first = new.first().cloned();
        let excess = (self.losses.len() + new.len()).saturating_sub(LOSSES_MAX);
        self.losses.drain(..excess.min(previous.losses.len()));
        self.losses.extend(new);
        first
    }

    /// Gives the parts keys that no backup before `start` has.
    pub(super) fn follow_fresh_start(&mut self, start: BackupId) {
        self.fresh_start = Some(start);
        for part in &mut self.parts {
            let key = xxh3_128(format!("{} {}", part.key, start.number).as_bytes());
            part.key = format!("{key:032x}");
        }
    }

    pub(super) fn id(&self) -> BackupId {
        BackupId { number: self.number, time: self.time }
    }

    /// Returns the parts of each file.
    pub(super) fn files(&self) -> impl Iterator<Item = &[Part]> {
        self.parts.chunk_by(|one, other| one.file == other.file)
    }

    /// Returns the size of the files that it restores. Backups share most of these bytes.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.parts.iter().map(Part::bytes).sum()
    }

    /// Returns whether it holds the broker's private keys.
    #[must_use]
    pub fn has_keys(&self) -> bool {
        !self.keys.is_empty()
    }

    pub(super) fn allows_compression(&self) -> bool {
        self.description.0.ends_with(ALLOWS_COMPRESSION)
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        if self.allows_compression() { encode_as(COMPRESSED_FORMAT, self) } else { encode(self) }
    }

    pub(crate) fn key_file(&self, name: &str) -> Option<&[u8]> {
        self.keys.get(name).map(|bytes| &bytes.0[..])
    }
}

impl Part {
    pub fn bytes(&self) -> u64 {
        self.range.end.saturating_sub(self.range.start)
    }
}

impl Serialize for Base64 {
    fn serialize<S: Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        out.serialize_str(&STANDARD.encode(&self.0))
    }
}

impl<'de> Deserialize<'de> for Base64 {
    fn deserialize<D: Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
        let decoded = STANDARD.decode(String::deserialize(input)?);
        decoded.map(Self).map_err(serde::de::Error::custom)
    }
}

pub(super) fn encode(value: &impl Serialize) -> Vec<u8> {
    encode_as(FORMAT, value)
}

fn encode_as(format: &str, value: &impl Serialize) -> Vec<u8> {
    let json = serde_json::to_string(value).expect("the value has only plain data") + "\n";
    format!("{MAGIC} {format} {:032x}\n{json}", xxh3_128(json.as_bytes())).into_bytes()
}

/// Decodes the result of [`encode`]. `object` names it in an error.
pub(super) fn decode<T: DeserializeOwned>(bytes: &[u8], object: String) -> Result<T, BackupError> {
    let text = std::str::from_utf8(bytes).unwrap_or_default();
    let (head, json) = text.split_once('\n').unwrap_or_default();
    let digest = format!("{:032x}", xxh3_128(json.as_bytes()));
    match head.split(' ').collect::<Vec<_>>()[..] {
        [MAGIC, format, stored] if stored == digest => {
            let is_known = [FORMAT, COMPRESSED_FORMAT].contains(&format);
            let value = serde_json::from_str(json).ok().filter(|_| is_known);
            value.ok_or(BackupError::NewerFormat { object })
        }
        _ => Err(BackupError::Corrupt { object }),
    }
}
