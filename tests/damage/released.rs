//! Opens a checked-in store of every data format, and checks that all its acknowledged messages are there.
//!
//! `MILLPOND_BLESS=1` regenerates the newest store. The older ones never change.

use std::fmt::Display;
use std::path::PathBuf;

use millpond_broker::shard::io::AppendedBatch;
use millpond_protocol::MessageView;
use millpond_protocol::message::{FIXED_BYTES, PLAIN_BYTES};
use millpond_queue::Level;

use crate::checker::{Depth, Verdict, check};
use crate::disk::Contents;
use crate::golden::{self, Golden};
use crate::mutation::{Mutation, MutationKind};
use crate::oracle::Oracle;
use crate::{format_6, format_7, format_8, format_9, format_9_jobs, format_10, format_11};

fn format_dir(format: impl Display) -> PathBuf {
    let tests = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("tests/damage/stores");
    tests.join(format!("format-{format}"))
}

pub fn read(format: impl Display) -> Contents {
    let files = std::fs::read_dir(format_dir(format)).expect("the fixture is checked in");
    let read = |file: std::io::Result<std::fs::DirEntry>| {
        let path = file.expect("it can be listed").path();
        let bytes = std::fs::read(&path).expect("it can be read");
        let name = path.file_name().expect("it was listed");
        (name.to_string_lossy().into_owned(), bytes.into())
    };
    files.map(read).collect()
}

/// Checks that a store of the newest format has its checked-in bytes. Once released, any change needs a new format.
pub fn pin(format: impl Display, made: &Contents) {
    if std::env::var_os("MILLPOND_BLESS").is_some() {
        bless(&format, made);
    }
    assert!(*made == read(&format), "the bytes differ from format-{format}");
}

/// Checks a store of an earlier level. Its durable index is left out, because no other member ever reads that file.
fn assert_stored(format: impl Display, made: &Contents) {
    let [made, stored] = [made.clone(), read(&format)].map(|mut contents| {
        contents.remove("durable");
        contents
    });
    assert!(made == stored, "the bytes differ from format-{format}");
}

fn bless(format: impl Display, contents: &Contents) {
    let dir = format_dir(format);
    if dir.exists() {
        std::fs::remove_dir_all(&dir).expect("the directory can be removed");
    }
    std::fs::create_dir_all(&dir).expect("the directory can be created");
    for (name, bytes) in contents {
        std::fs::write(dir.join(name), &**bytes).expect("it can be written");
    }
}

#[test]
fn every_data_format_opens_with_all_its_acknowledged_messages() {
    let made = golden::make();
    pin(NEWEST, &made.contents);
    // From format 9 on, the second segment is compacted too.
    let name = |name: &String| name.replace("-0001.log", "-0000.log");
    let names = |contents: &Contents| contents.keys().map(name).collect::<Vec<_>>();
    for format in (1..=NEWEST).filter(|format| *format != 6) {
        let kept = read(format);
        assert_eq!(names(&kept), names(&made.contents), "format {format}");
        let accepted = made.accepted.iter().cloned();
        let accepted = match format {
            3.. => accepted.collect(),
            _ => accepted.map(pad_to_old_layout).collect(),
        };
        let oracle = Oracle::of(&Golden { contents: kept, accepted });
        let file = "manifest".to_owned();
        let kind = MutationKind::Truncated(oracle.contents[&file].len() as u64 - 1);
        let harmless = Mutation { file, kind };
        let result = check(&oracle, &harmless, Depth::Twice);
        assert_eq!(result, Ok(Verdict::Whole), "format {format}");
    }
}

/// A cluster stays at level 7 until it is upgraded, and its older members must be able to read what it writes.
#[test]
fn level_7_still_writes_the_bytes_of_format_13() {
    let level = Level::Holds;
    assert_stored("13", &golden::make_at(level).contents);
    assert_stored("13-queues", &format_6::make(level));
    assert_stored("13-keys", &format_7::make(level));
    assert_stored("13-ledger", &format_8::make(level));
    assert_stored("13-causes", &format_9::make(level));
    assert_stored("13-jobs", &format_9_jobs::make(level));
    assert_stored("13-tasks", &format_10::make(level));
    assert_stored("13-outages", &format_11::make(level));
}

/// Re-encodes messages as formats 1 and 2 stored them: a plain message had the full fixed header, padded with zeros.
fn pad_to_old_layout(mut fresh: AppendedBatch) -> AppendedBatch {
    let mut out = Vec::new();
    let mut rest = &fresh.messages[..];
    while let Ok((view, remainder)) = MessageView::split(rest) {
        rest = remainder;
        let bytes = view.bytes();
        if view.fixed_bytes() == FIXED_BYTES {
            out.extend_from_slice(bytes);
            continue;
        }
        let mut checksummed = bytes[8..PLAIN_BYTES].to_vec();
        checksummed.resize(FIXED_BYTES - 8, 0);
        checksummed.extend_from_slice(view.payload());
        out.extend_from_slice(&(checksummed.len() as u32 + 8).to_le_bytes());
        out.extend_from_slice(&crc32fast::hash(&checksummed).to_le_bytes());
        out.extend_from_slice(&checksummed);
    }
    fresh.messages = out.into();
    fresh
}

/// The last format in which the golden store changed. Format 6 only added to it; see `format_6.rs`.
///
/// Each format differs from the one before as follows:
/// - Format 2 encodes the retries in snapshots differently.
/// - Format 3 makes plain messages 24 bytes shorter, and changes the epoch after a takeover of a producer ID.
/// - Format 4 no longer stores an unused random number with each producer.
/// - Format 5 checks a topic's limit before a publish is logged, and stores message sizes in snapshots.
/// - Format 7 stores retries, delays, overrides and dead letters in tables.
/// - Format 8 raises the feature level at startup, and stores ledgers in snapshots.
/// - Format 9 has feature level 3, and packs segments.
/// - Format 10 has feature level 4.
/// - Format 11 has feature level 5.
/// - Format 12 has feature level 6.
/// - Format 13 has feature level 7.
/// - Format 14 has feature level 8.
const NEWEST: u32 = 14;
