//! Corrupts a stored log in each possible way, and checks what an operator sees: the report of `log verify`, the effect
//! of `log salvage` where it is needed, and the messages that the broker serves afterwards.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use crate::common::{Broker, CONFIG, Run, WAIT_MAX, millpond, run, serve_command, text, wait};
use millpond_client::{Client, MessageView, Offset, PeekedMessage};
use millpond_protocol::limits::PAGE_ROWS_MAX;
use serde_json::Value;
use tempfile::TempDir;

/// Takes snapshots as often as possible, so that three in four messages precede one. Segments are large enough that
/// only a snapshot seals one. A segment that filled up just before a snapshot would leave a segment with a single
/// entry, which is removed unless it is a message.
const SMALL: &str =
    "[log]\nsegment_bytes = 2097152\nsnapshot_every_bytes = 1048576\nspare_segments = 1\n";
/// The configuration for the corrupted copies. After a loss at the end of the log, the broker skips as many offsets as
/// a segment can hold, and the tests read every one of them, so the segments are as small as possible.
const RESTARTED: &str = "[log]\nsegment_bytes = 1048576\nsnapshot_every_bytes = 1048576\nspare_segments = 1\n\
                         [disk]\nreserve_bytes = 4194304\n";
const MESSAGES: u64 = 36;
/// The number of messages that are read through `millpond peek`. It covers every message that was sent.
const PRINTED_MAX: u64 = 2 * MESSAGES;
/// The number of messages that are sent after the second snapshot exists.
const LATE_MESSAGES: u64 = 4;
const BODY_BYTES: usize = 60_000;
const BLOCK: u64 = 4_096;
/// The default size of the broker's disk reserve.
const RESERVE_BYTES: u64 = 320 << 20;

/// An intact data directory after a graceful shutdown, and the location of everything in it.
struct Golden {
    dir: TempDir,
    /// By offset.
    messages: Vec<Location>,
    /// The end of each segment's last entry, by file name.
    segments: BTreeMap<String, u64>,
    /// Oldest first.
    snapshots: Vec<String>,
    /// The index of the last entry.
    last: u64,
}

#[derive(Clone)]
struct Location {
    file: String,
    index: u64,
    position: u64,
    covered: bool,
}

fn golden() -> &'static Golden {
    static GOLDEN: OnceLock<Golden> = OnceLock::new();
    GOLDEN.get_or_init(|| {
        let broker = Broker::with(SMALL);
        broker.good("topic create orders");
        for nth in 0..MESSAGES {
            if nth == MESSAGES - LATE_MESSAGES {
                wait_for_file(&broker.data.join("log/snapshot-0000000000000002"));
            }
            broker.good(&format!("send orders {}", payload(nth)));
        }
        let mut broker = broker;
        assert_eq!(broker.terminate(), Some(0));
        let dir = copy(&broker.data);
        drop(broker);
        inspect(dir)
    })
}

fn wait_for_file(path: &Path) {
    wait::until(WAIT_MAX, || {
        let found = path.metadata();
        found.map_err(|error| format!("{}: {error}", path.display()))
    });
}

fn payload(nth: u64) -> String {
    format!("message-{nth}-{}", "x".repeat(BODY_BYTES))
}

fn inspect(dir: TempDir) -> Golden {
    let data = dir.path().join("data");
    let (code, report) = json("verify", &data);
    assert_eq!((code, &report["good"]), (0, &Value::Bool(true)), "{report}");
    let covered = report["snapshot_index"].as_u64().unwrap();
    let mut command = millpond();
    command.args(["log", "dump", "--output", "json"]).arg(&data);
    let mut file = String::new();
    let mut position = 0;
    let mut last = 0;
    let mut messages = Vec::new();
    let mut segments = BTreeMap::new();
    for line in run(command).json_lines() {
        match line["type"].as_str().unwrap() {
            "segment" => file = text(&line["file"]),
            "entry" => {
                position = line["position"].as_u64().unwrap();
                last = line["index"].as_u64().unwrap();
                let used = 96 + line["payload_bytes"].as_u64().unwrap();
                segments.insert(file.clone(), position + used.next_multiple_of(BLOCK));
            }
            _ if line["kind"] == "Publish" => {
                let index = line["index"].as_u64().unwrap();
                messages.push(Location {
                    file: file.clone(),
                    index,
                    position,
                    covered: index <= covered,
                });
            }
            _ => {}
        }
    }
    assert_eq!(messages.len() as u64, MESSAGES);
    assert!(messages.iter().any(|location| !location.covered));
    let holds_message = |file: &String| messages.iter().any(|location| location.file == *file);
    assert!(segments.keys().all(holds_message), "{segments:?}");
    let files = files(&data.join("log"));
    let snapshots = files.keys().filter(|name| name.starts_with("snapshot-"));
    let snapshots: Vec<_> = snapshots.cloned().collect();
    assert_eq!(snapshots.len(), 2);
    Golden { dir, messages, segments, snapshots, last }
}

/// Copies a data directory, without the large and empty reserve file.
fn copy(data: &Path) -> TempDir {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join(CONFIG), RESTARTED).unwrap();
    let to = dir.path().join("data");
    for part in ["", "log", "tls"] {
        std::fs::create_dir(to.join(part)).unwrap();
        for file in std::fs::read_dir(data.join(part)).unwrap() {
            let path = file.unwrap().path();
            let name = path.file_name().unwrap();
            if path.is_file() && name != "reserve" {
                std::fs::copy(&path, to.join(part).join(name)).unwrap();
            }
        }
    }
    dir
}

fn files(log: &Path) -> BTreeMap<String, Vec<u8>> {
    let read = |file: std::io::Result<std::fs::DirEntry>| {
        let path = file.unwrap().path();
        let name = path.file_name().unwrap().to_string_lossy().into_owned();
        // The reserve is large and empty, so only its length is compared.
        let bytes = if name == "reserve" {
            path.metadata().unwrap().len().to_le_bytes().to_vec()
        } else {
            std::fs::read(path).unwrap()
        };
        (name, bytes)
    };
    let all = std::fs::read_dir(log).unwrap();
    let all = all.filter(|file| file.as_ref().unwrap().path().is_file()).map(read);
    // The lock file holds the owner's process ID, so it changes with every run.
    all.filter(|(name, _)| name != "LOCK").collect()
}

fn log(what: &str, data: &Path) -> Run {
    let mut command = millpond();
    command.arg("log").args(what.split(' ')).arg(data);
    run(command)
}

/// Runs a `log` command, and returns its exit code and its JSON from standard output or standard error.
fn json(what: &str, data: &Path) -> (i32, Value) {
    let run = log(&format!("{what} --output json"), data);
    let reported = if run.out.is_empty() { &run.err } else { &run.out };
    let value = serde_json::from_str(reported.lines().next().unwrap_or_default());
    (run.code, value.unwrap_or_else(|e| panic!("{e} in {run:?}")))
}

/// A corrupted copy of the golden directory.
struct Damaged {
    dir: TempDir,
    data: PathBuf,
}

impl Damaged {
    fn new(damage: impl FnOnce(&Path)) -> Self {
        let dir = copy(&golden().dir.path().join("data"));
        let data = dir.path().join("data");
        damage(&data.join("log"));
        Self { dir, data }
    }

    /// Asserts that `log verify` reports this finding, as text and as JSON, and writes nothing.
    fn verify(&self, file: &str, what: &str, harm: &str) {
        let before = files(&self.data.join("log"));
        let human = log("verify", &self.data);
        let (code, report) = json("verify", &self.data);
        assert_eq!((human.code, code), (4, 4), "{human:?}");
        let findings = report["findings"].as_array().unwrap();
        let found = findings.iter().find(|found| {
            found["file"] == file && text(&found["what"]).contains(what) && found["harm"] == harm
        });
        let found = found.unwrap_or_else(|| panic!("no {what:?} of {file}: {report}"));
        for part in ["what", "advice"] {
            let part = text(&found[part]);
            let reported =
                human.out.lines().any(|line| line.starts_with(file) && line.contains(&part));
            assert!(reported, "{part}: {human:?}");
        }
        assert_eq!(files(&self.data.join("log")), before, "verify changed the log");
    }

    /// Asserts that `log salvage` finds no loss to accept.
    fn needs_no_salvage(&self) {
        let before = files(&self.data.join("log"));
        for what in ["salvage", "salvage --dry-run", "salvage --accept-loss"] {
            let run = log(what, &self.data);
            assert_eq!(run.code, 0, "{run:?}");
            assert!(run.out.contains("nothing to salvage"), "{run:?}");
        }
        assert_eq!(files(&self.data.join("log")), before, "salvage changed the log");
    }

    /// Asserts that the broker refuses writes, then accepts the loss.
    fn salvage(&self) {
        let readonly = Damaged { dir: copy(&self.data), data: PathBuf::new() };
        let broker = Broker::of(readonly.dir);
        let refused = broker.run("send orders more");
        assert_ne!(refused.code, 0, "{refused:?}");
        assert!(refused.err.contains("salvage"), "{refused:?}");
        drop(broker);
        let before = files(&self.data.join("log"));
        let shown = log("salvage", &self.data);
        assert_eq!(shown.code, 4, "{shown:?}");
        assert!(shown.out.contains("--accept-loss"), "{shown:?}");
        let (code, planned) = json("salvage --accept-loss --dry-run", &self.data);
        assert_eq!((code, &planned["dry_run"]), (0, &Value::Bool(true)));
        assert_eq!(files(&self.data.join("log")), before, "the preview changed the log");
        let (code, accepted) = json("salvage --accept-loss", &self.data);
        assert_eq!((code, &accepted["accepted"]), (0, &Value::Bool(true)));
        assert!(!accepted["losses"].as_array().unwrap().is_empty());
        assert_eq!(planned["losses"], accepted["losses"]);
        let mut after = files(&self.data.join("log"));
        after.insert("manifest".to_owned(), before["manifest"].clone());
        assert_eq!(after, before, "only the manifest may change");
        let again = log("salvage", &self.data);
        assert_eq!(again.code, 0, "{again:?}");
    }

    /// Starts the broker, and asserts that the `lost` offsets are reported as corrupt, that all other messages keep
    /// their offsets, and that a new message gets an unused offset. The same must hold after a restart.
    fn serves_all_except(self, lost: &[u64]) {
        let mut broker = Broker::of(self.dir);
        let sent = broker.json("send orders more");
        let at = sent["first_offset"].as_u64().unwrap_or_else(|| panic!("{sent}"));
        assert!(at >= MESSAGES, "{sent}");
        for again in [false, true] {
            if again {
                broker.kill();
                broker.restart();
            }
            let (there, damaged) = everything(&broker);
            let expected = (0..MESSAGES).filter(|nth| !lost.contains(nth));
            let mut expected: BTreeMap<_, _> = expected.map(|nth| (nth, payload(nth))).collect();
            expected.insert(at, "more".to_owned());
            let wrong = there.iter().find(|(at, text)| expected.get(at) != Some(text));
            assert_eq!(wrong.map(|(at, _)| at), None, "wrong bytes");
            assert_eq!(there.len(), expected.len());
            // Nothing records the messages lost at the very end of the log, so they may be missing without a report.
            if lost.contains(&(MESSAGES - 1)) {
                assert!(damaged.iter().all(|nth| lost.contains(nth) || *nth >= MESSAGES))
            } else {
                assert_eq!(damaged, lost)
            }
        }
    }
}

/// Returns the readable messages by offset, and the offsets that are reported as corrupt.
fn everything(broker: &Broker) -> (BTreeMap<u64, String>, Vec<u64>) {
    let mut there = BTreeMap::new();
    let mut damaged = Vec::new();
    let run = broker.good(&format!("peek orders --limit {PRINTED_MAX} --output json"));
    let mut next = 0;
    for message in run.json_lines() {
        let at = message["offset"].as_u64().unwrap();
        if message["damaged"] == true {
            damaged.push(at);
        } else {
            there.insert(at, text(&message["payload"]));
        }
        next = at + 1;
    }
    for message in peek_from(broker, Offset(next)) {
        match MessageView::split(&message.message) {
            Ok((view, _)) => {
                let payload = String::from_utf8(view.payload().to_vec()).unwrap();
                there.insert(message.offset.0, payload);
            }
            Err(_) => damaged.push(message.offset.0),
        }
    }
    (there, damaged)
}

/// Reads the rest of the topic with the client library. After a loss at the end of the log, that is tens of thousands
/// of skipped offsets, which a debug build is slow to print and parse as JSON.
fn peek_from(broker: &Broker, mut from: Offset) -> Vec<PeekedMessage> {
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    runtime.enable_all().build().unwrap().block_on(async {
        let builder = Client::builder().ca_file(broker.data.join("tls/ca.pem"));
        let client = builder.connect(&broker.listen).await.unwrap();
        let mut messages = Vec::new();
        let mut more = true;
        while more {
            let page = client.peek("orders", from, PAGE_ROWS_MAX).await.unwrap();
            messages.extend(page.messages);
            from = page.next;
            more = page.more;
        }
        client.close().await.expect("no failure is left unreported");
        messages
    })
}

fn flip(log: &Path, file: &str, at: u64) {
    let path = log.join(file);
    let mut bytes = std::fs::read(&path).unwrap();
    bytes[at as usize] ^= 1;
    std::fs::write(path, bytes).unwrap();
}

fn cut(log: &Path, file: &str, len: u64) {
    let file = std::fs::File::options().write(true).open(log.join(file));
    file.unwrap().set_len(len).unwrap();
}

fn remove(log: &Path, file: &str) {
    std::fs::remove_file(log.join(file)).unwrap();
}

/// Returns a message in the middle of a segment that the snapshots cover.
fn covered() -> (u64, &'static Location) {
    (5, &golden().messages[5])
}

/// Returns a message after the latest snapshot that is followed by others.
fn uncovered() -> (u64, &'static Location) {
    let messages = &golden().messages;
    let first = messages.iter().position(|location| !location.covered).unwrap() + 1;
    assert!(first + 1 < messages.len());
    (first as u64, &messages[first])
}

fn in_file(file: &str) -> Vec<u64> {
    let messages = (0..).zip(&golden().messages);
    let here = messages.filter(|(_, location)| location.file == file);
    here.map(|(nth, _)| nth).collect()
}

fn entry(location: &Location) -> String {
    format!("entries {0}..={0} are corrupt", location.index)
}

#[test]
fn a_bit_flip_before_the_snapshot_loses_only_that_message() {
    let (nth, location) = covered();
    for at in [500, 20] {
        let damaged = Damaged::new(|log| flip(log, &location.file, location.position + at));
        damaged.verify(&location.file, &entry(location), "bodies");
        damaged.needs_no_salvage();
        damaged.serves_all_except(&[nth]);
    }
}

#[test]
fn a_bit_flip_after_the_snapshot_loses_only_that_message_once_salvaged() {
    let (nth, location) = uncovered();
    for at in [500, 20] {
        let damaged = Damaged::new(|log| flip(log, &location.file, location.position + at));
        damaged.verify(&location.file, &entry(location), "state");
        damaged.salvage();
        damaged.serves_all_except(&[nth]);
    }
}

/// Returns the positions of the segment index and the footer, for each of their two copies. A footer is one block.
fn copies(file: &str) -> [(u64, u64); 2] {
    let end = golden().segments[file];
    let len = std::fs::metadata(golden().dir.path().join("data/log").join(file));
    let half = (len.unwrap().len() - end) / 2;
    [(end, end + half - BLOCK), (end + half, end + 2 * half - BLOCK)]
}

#[test]
fn one_corrupt_copy_of_a_segment_index_or_footer_loses_nothing() {
    let (_, location) = covered();
    for (copy, (index, footer)) in copies(&location.file).into_iter().enumerate() {
        let damaged = Damaged::new(|log| flip(log, &location.file, index + 30));
        let what = format!("copy {copy} of the segment index");
        damaged.verify(&location.file, &what, "none");
        damaged.needs_no_salvage();
        damaged.serves_all_except(&[]);
        let damaged = Damaged::new(|log| flip(log, &location.file, footer + 30));
        damaged.verify(&location.file, &format!("copy {copy} of the footer"), "none");
        damaged.needs_no_salvage();
        damaged.serves_all_except(&[]);
    }
}

#[test]
fn two_corrupt_copies_of_a_segment_index_or_footer_lose_that_segment() {
    for ((_, location), harm) in [(covered(), "bodies"), (uncovered(), "state")] {
        let [first, second] = copies(&location.file);
        for (ats, what) in [
            ([first.0 + 30, second.0 + 30], "segment index"),
            ([first.1 + 30, second.1 + 30], "footer"),
        ] {
            let damaged = Damaged::new(|log| {
                ats.iter().for_each(|at| flip(log, &location.file, *at));
            });
            damaged.verify(&location.file, what, harm);
            match harm {
                "state" => damaged.salvage(),
                _ => damaged.needs_no_salvage(),
            }
            damaged.serves_all_except(&in_file(&location.file));
        }
    }
}

/// Returns the first and last index of each range that `log dump` reports as damaged.
fn dumped_damage(data: &Path) -> Vec<(u64, u64)> {
    let dump = log("dump --output json", data);
    let mut items = dump.json_lines();
    items.retain(|item| item["type"] == "damaged");
    let is_warned = dump.err.contains("the dump is incomplete");
    assert_eq!((dump.code, is_warned), (0, !items.is_empty()), "{}", dump.err);
    let index = |item: &Value, name: &str| item[name].as_u64().unwrap();
    let range = |item| (index(item, "first_index"), index(item, "last_index"));
    items.iter().map(range).collect()
}

#[test]
fn a_dump_names_the_entries_of_a_missing_segment() {
    assert_eq!(dumped_damage(&Damaged::new(|_| {}).data), []);
    let (_, location) = covered();
    let damaged = Damaged::new(|log| remove(log, &location.file));
    let [(first, last)] = dumped_damage(&damaged.data)[..] else {
        panic!("one range is lost");
    };
    for message in &golden().messages {
        let is_reported = (first..=last).contains(&message.index);
        assert_eq!(is_reported, message.file == location.file);
    }
}

#[test]
fn after_a_crash_verify_admits_the_unchecked_end_and_a_dump_names_the_holes() {
    let is_admitted = |data| log("verify", data).err.contains("its end cannot be checked");
    let closed = Damaged::new(|_| {});
    assert!(!is_admitted(&closed.data));
    let mut broker = Broker::with(RESTARTED);
    broker.good("topic create orders");
    for payload in ["one", "two", "three"] {
        broker.good(&format!("send orders {payload}"));
    }
    broker.kill();
    assert!(is_admitted(&broker.data));
    // A slow run has had the time to confirm some entries, which would widen the second hole.
    let _ = std::fs::remove_file(broker.data.join("log/durable"));

    let items = log("dump --output json", &broker.data).json_lines();
    let entries = Vec::from_iter(items.iter().filter(|item| item["type"] == "entry"));
    let field = |nth: usize, name: &str| entries[nth][name].as_u64().unwrap();
    let directory = broker.data.join("log");
    let file = text(&items[0]["file"]);
    flip(&directory, &file, field(1, "position") + 20);
    cut(&directory, &file, field(3, "position"));
    let expected = [1, 3].map(|nth| (field(nth, "index"), field(nth, "index")));
    assert_eq!(dumped_damage(&broker.data), expected);
}

#[test]
fn a_truncated_or_missing_segment_loses_its_messages() {
    for ((_, location), harm) in [(covered(), "bodies"), (uncovered(), "state")] {
        let lost = in_file(&location.file);
        for missing in [false, true] {
            let damaged = Damaged::new(|log| {
                if missing {
                    remove(log, &location.file)
                } else {
                    cut(log, &location.file, location.position + 9)
                }
            });
            let what = if missing { "missing" } else { "footer" };
            damaged.verify(&location.file, what, harm);
            match harm {
                "state" => damaged.salvage(),
                _ => damaged.needs_no_salvage(),
            }
            damaged.serves_all_except(&lost);
        }
    }
    let (_, location) = covered();
    let end = copies(&location.file)[1].1;
    let damaged = Damaged::new(|log| cut(log, &location.file, end + 5));
    damaged.verify(&location.file, "bytes long, but should be", "none");
    damaged.serves_all_except(&[]);
}

#[test]
fn corrupt_or_missing_snapshots_lose_nothing() {
    let snapshots = &golden().snapshots;
    for lost in [&snapshots[1..], &snapshots[..1], &snapshots[..]] {
        let damaged = Damaged::new(|log| lost.iter().for_each(|name| remove(log, name)));
        for name in lost {
            damaged.verify(name, "snapshot file is missing", "none");
        }
        damaged.needs_no_salvage();
        damaged.serves_all_except(&[]);
        let damaged = Damaged::new(|log| lost.iter().for_each(|name| flip(log, name, BLOCK + 3)));
        for name in lost {
            damaged.verify(name, "chunk", "none");
        }
        damaged.needs_no_salvage();
        damaged.serves_all_except(&[]);
    }
    let name = &snapshots[1];
    let damaged = Damaged::new(|log| flip(log, name, 30));
    damaged.verify(name, "copy 0 of its header is invalid", "none");
    damaged.serves_all_except(&[]);
}

/// Asserts that only a backup can help: every command fails, says what to do, and changes nothing.
fn refused(damaged: &Damaged, parts: &[&str]) {
    let log_dir = damaged.data.join("log");
    let before = files(&log_dir);
    for what in ["verify", "salvage", "salvage --dry-run", "salvage --accept-loss", "dump"] {
        let human = log(what, &damaged.data);
        assert_eq!((human.code, human.out.as_str()), (4, ""), "{what}: {human:?}");
        let (code, error) = json(what, &damaged.data);
        assert_eq!((code, &error["error"]["class"]), (4, &Value::from("corrupt")));
        let message = text(&error["error"]["message"]);
        assert!(human.err.contains(&message), "{human:?}");
        assert!(parts.iter().all(|part| message.contains(part)), "{message}");
    }
    let run = run(serve_command(&damaged.data, "127.0.0.1:0"));
    assert_eq!(run.code, 1, "{run:?}");
    assert!(parts.iter().all(|part| run.err.contains(part)), "{run:?}");
    assert_eq!(files(&log_dir), before, "something was written");
}

#[test]
fn a_corrupt_or_missing_manifest_requires_a_backup() {
    let damaged = Damaged::new(|log| flip(log, "manifest", 2 * BLOCK + 50));
    refused(&damaged, &["manifest", "byte 8192", "backup"]);
    let damaged = Damaged::new(|log| remove(log, "manifest"));
    refused(&damaged, &["no manifest", "seg-", "backup"]);
}

/// Sets a block's format version, at byte 8, to 9. Recomputes the checksum at byte 12, which covers `signed` bytes.
fn newer(log: &Path, file: &str, at: u64, signed: usize) {
    let path = log.join(file);
    let mut bytes = std::fs::read(&path).unwrap();
    let block = &mut bytes[at as usize..][..signed];
    block[8..10].copy_from_slice(&9_u16.to_le_bytes());
    block[12..16].fill(0);
    let crc = crc32(block);
    block[12..16].copy_from_slice(&crc.to_le_bytes());
    std::fs::write(path, bytes).unwrap();
}

/// Does the same for the manifest's first record, whose version is at byte 12 and checksum at byte 4.
fn newer_manifest(log: &Path) {
    let path = log.join("manifest");
    let mut bytes = std::fs::read(&path).unwrap();
    let payload = u32::from_le_bytes([bytes[8], bytes[9], bytes[10], bytes[11]]) as usize;
    bytes[12..14].copy_from_slice(&9_u16.to_le_bytes());
    bytes[4..8].fill(0);
    let crc = crc32(&bytes[..40 + payload]);
    bytes[4..8].copy_from_slice(&crc.to_le_bytes());
    std::fs::write(path, bytes).unwrap();
}

/// Appends a record of a kind that this version does not know.
fn newer_record(log: &Path) {
    use millpond_wal::storage::{DirStorage, Mapping};
    let storage = DirStorage::open(log, Mapping::Off).unwrap();
    let mut opened = millpond_wal::Log::open(storage, millpond_wal::Options::default()).unwrap();
    let replayed = opened.log.replay(|_, _| Ok::<(), std::convert::Infallible>(()));
    replayed.unwrap();
    let mut group = opened.log.new_group();
    group.push(u64::MAX - 1, 200, &[b"of the future"]);
    opened.log.append_durable(group).unwrap();
    opened.log.write_commit_marker().unwrap();
}

fn crc32(bytes: &[u8]) -> u32 {
    let mut crc = !0;
    for byte in bytes {
        crc ^= u32::from(*byte);
        for _ in 0..8 {
            crc = crc >> 1 ^ (0xEDB8_8320 & (crc & 1).wrapping_neg());
        }
    }
    !crc
}

#[test]
fn data_from_a_newer_version_is_refused_before_anything_is_written() {
    let golden = golden();
    let segment = &golden.messages[0].file;
    let snapshot = &golden.snapshots[1];
    let second = std::fs::metadata(golden.dir.path().join("data/log").join(snapshot));
    let second = second.unwrap().len() - BLOCK;
    // The number of entries depends on the machine's speed.
    let next = format!("entry {} of", golden.last + 1);
    type Damage<'a> = &'a dyn Fn(&Path);
    let cases: [(&str, &str, Damage<'_>); 4] = [
        ("manifest", "format 9", &newer_manifest),
        (segment, "format 9", &|log| newer(log, segment, 0, 92 + 4)),
        (snapshot, "format 9", &|log| {
            newer(log, snapshot, 0, BLOCK as usize);
            newer(log, snapshot, second, BLOCK as usize);
        }),
        (&next, "kind 200", &newer_record),
    ];
    for (file, version, damage) in cases {
        let newer = Damaged::new(damage);
        let reserve = std::fs::File::create(newer.data.join("reserve")).unwrap();
        reserve.set_len(RESERVE_BYTES).unwrap();
        let before = [files(&newer.data), files(&newer.data.join("log"))];
        let run = run(serve_command(&newer.data, "127.0.0.1:0"));
        assert_eq!((run.code, run.out.as_str()), (1, ""), "{run:?}");
        for part in [file, version, "newer Millpond", "start that version"] {
            assert!(run.err.contains(part), "{part}: {run:?}");
        }
        let after = [files(&newer.data), files(&newer.data.join("log"))];
        assert!(after == before, "{file}: something was written");
        if version == "kind 200" {
            continue;
        }
        for what in ["verify", "salvage", "salvage --dry-run", "salvage --accept-loss", "dump"] {
            let run = log(what, &newer.data);
            assert_eq!(run.code, 1, "{what}: {run:?}");
            for part in [file, version, "start that version"] {
                assert!(run.err.contains(part), "{part}: {run:?}");
            }
        }
        assert!(files(&newer.data.join("log")) == before[1], "{file}: something was written");
    }
}
