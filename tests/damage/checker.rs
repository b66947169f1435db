//! Opens a corrupted store and checks the result against the product's guarantees.
//!
//! - Every read returns exactly the right bytes, or an error that names the affected range (I8, I1).
//! - No message appears that was never acknowledged (I2).
//! - The state is correct, or it is the state at an earlier entry and the log is read-only.
//! - Only a problem with the manifest may prevent opening, and the error explains it.
//! - Only an unconfirmed entry may be treated as a torn write.
//! - The corrupt bytes of acknowledged entries are still on the disk afterwards.
//! - A second startup gives the same result.

use std::panic::{AssertUnwindSafe, catch_unwind};

use millpond_broker::internal::bodies::{BodyError, read_log};
use millpond_broker::shard::{OpenShardError, Recovered};
use millpond_protocol::{MessageView, Offset, TopicId};
use millpond_wal::{ReadError, VerifyReport};

use crate::disk::{Contents, Disk};
use crate::driver::{self, TestShard};
use crate::golden::NEXT_MINUTE;
use crate::mutation::{Mutation, MutationKind};
use crate::oracle::Oracle;

/// Exceeds the number of rows in the store.
const ROWS_MAX: usize = 10_000;

/// The acceptable outcomes of opening a corrupted store.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Verdict {
    /// All messages and the whole state survive, because the corruption hit redundant or unused bytes.
    Whole,
    /// Some messages are lost and reported. The state is intact and the log is writable.
    Quarantined,
    /// The last entry, which is unconfirmed, is treated as a torn write.
    Torn,
    /// Replay stops before the corruption, and the log is read-only.
    ReadOnly,
    /// The store does not open, and the error says why.
    Refused,
}

/// The result of one startup.
struct Observation {
    verdict: Verdict,
    /// The acknowledged messages that cannot be read, in order.
    missing: Vec<(TopicId, Offset)>,
    details: String,
}

/// The thoroughness of a check.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Depth {
    /// One startup.
    Once,
    /// An offline verification and two startups.
    Twice,
}

/// Applies the mutation and returns the verdict, or a description of the guarantee that was broken.
pub fn check(oracle: &Oracle, mutation: &Mutation, depth: Depth) -> Result<Verdict, String> {
    let result = catch_unwind(AssertUnwindSafe(|| check_all(oracle, mutation, depth)));
    result.unwrap_or_else(|panic| {
        let text = panic.downcast_ref::<String>().map(String::as_str);
        let text = text.or(panic.downcast_ref::<&str>().copied());
        Err(format!("panic: {}", text.unwrap_or("no message")))
    })
}

fn check_all(oracle: &Oracle, mutation: &Mutation, depth: Depth) -> Result<Verdict, String> {
    let damaged = mutation.apply(&oracle.contents);
    let disk = Disk::of(&damaged);
    if depth == Depth::Twice {
        verified(oracle, mutation, &disk)?;
        if !unchanged(&damaged, &disk.contents()) {
            return Err("verify modified the store".to_owned());
        }
    }
    let observed = start(oracle, mutation, &disk, None)?;
    check_preserved(oracle, mutation, observed.verdict, &damaged, &disk)?;
    if depth == Depth::Twice {
        let again = start(oracle, mutation, &disk, Some(&observed));
        let again = again.map_err(|error| format!("second startup: {error}"))?;
        if observed.verdict != again.verdict || observed.missing != again.missing {
            return Err(format!("the second startup gives {:?}: {}", again.verdict, again.details));
        }
    }
    Ok(observed.verdict)
}

/// Starts a shard and observes it. `before` is the result of the previous startup, if any.
fn start(
    oracle: &Oracle,
    mutation: &Mutation,
    disk: &Disk,
    before: Option<&Observation>,
) -> Result<Observation, String> {
    match driver::open(disk, NEXT_MINUTE) {
        Ok((shard, recovered, _)) => observe(oracle, mutation, &shard, &recovered, before),
        Err(error) => refused(mutation, &error),
    }
}

fn refused(mutation: &Mutation, error: &OpenShardError) -> Result<Observation, String> {
    if mutation.file != "manifest" {
        return Err(format!("refused although the manifest is intact: {error}"));
    }
    match error {
        OpenShardError::Log(error) => Ok(Observation {
            verdict: Verdict::Refused,
            missing: Vec::new(),
            details: error.to_string(),
        }),
        other => Err(format!("refused without naming the manifest: {other}")),
    }
}

fn observe(
    oracle: &Oracle,
    mutation: &Mutation,
    shard: &TestShard,
    recovered: &Recovered,
    before: Option<&Observation>,
) -> Result<Observation, String> {
    let details = format!("{recovered:?}");
    let stopped = recovered.damaged.then(|| shard.log().applied().0);
    let torn = match before {
        // The first startup discarded the torn entry, so the second does not report it again.
        Some(before) => (before.verdict == Verdict::Torn).then_some(oracle.last),
        None => recovered.report.torn.first().map(|torn| torn.index.0),
    };
    let missing = read_everything(oracle, mutation, shard, stopped, torn)
        .map_err(|error| format!("{error}; {details}"))?;
    let lost_last = torn.is_some_and(|index| index <= oracle.last);
    let state = shard.queue().chunks();
    let nth = usize::from(before.is_some());
    let whole = &oracle.whole[nth];
    let without_last = &oracle.without_last[nth];
    let verdict = match stopped {
        Some(index) => {
            // Commit markers change no state, so compare with the last normal entry.
            let right = oracle.stopped.range(..=index).next_back();
            if right.is_none_or(|(_, right)| *right != state) {
                return Err(format!("the state at {index} is wrong; {details}"));
            }
            Verdict::ReadOnly
        }
        None if state == *whole && missing.is_empty() => Verdict::Whole,
        None if state == *whole => Verdict::Quarantined,
        None if lost_last && state == *without_last => Verdict::Torn,
        None => return Err(format!("the state is wrong; {details}")),
    };
    Ok(Observation { verdict, missing, details })
}

/// Reads every acknowledged message and returns the missing ones. Fails if one is missing without a valid reason.
fn read_everything(
    oracle: &Oracle,
    mutation: &Mutation,
    shard: &TestShard,
    stopped: Option<u64>,
    torn: Option<u64>,
) -> Result<Vec<(TopicId, Offset)>, String> {
    let reader = shard.log().reader();
    let mut missing = Vec::new();
    for (&(topic, offset), acked) in &oracle.messages {
        let above = stopped.is_some_and(|index| acked.index > index)
            || torn.is_some_and(|index| acked.index >= index && acked.index > oracle.confirmed);
        match read_log(&reader, topic, offset, 1, usize::MAX) {
            Ok(runs) => match runs.first() {
                Some(run) if run.messages == acked.bytes && run.base == offset => {}
                _ => return Err(format!("wrong bytes at offset {offset} of topic {topic}")),
            },
            Err(BodyError::Damaged { first, next }) if first <= offset && offset < next => {
                // Entries after the corruption were not replayed, so their offsets are unknown.
                if acked.live && !above && !may_be_damaged(oracle, mutation, acked.index) {
                    return Err(format!("offset {offset} of topic {topic} is not served"));
                }
                if acked.live {
                    missing.push((topic, offset));
                }
            }
            Err(BodyError::Gone(_)) if !acked.live => {}
            Err(BodyError::Gone(_)) if above => missing.push((topic, offset)),
            Err(error) => return Err(format!("offset {offset} of topic {topic}: {error}")),
        }
    }
    check_no_phantoms(oracle, shard)?;
    Ok(missing)
}

/// Returns whether the mutation could have affected a message in this entry.
fn may_be_damaged(oracle: &Oracle, mutation: &Mutation, index: u64) -> bool {
    let in_segment = || {
        let segment = oracle.segments.get(&mutation.file);
        segment.is_some_and(|segment| (segment.first..=segment.last).contains(&index))
    };
    match mutation.kind {
        MutationKind::FlippedBit(_) => {
            let mut hit = oracle.entries_at(&mutation.file, mutation.touched());
            hit.any(|hit| hit == index)
        }
        MutationKind::Truncated(_) | MutationKind::Removed => in_segment(),
    }
}

fn check_no_phantoms(oracle: &Oracle, shard: &TestShard) -> Result<(), String> {
    let reader = shard.log().reader();
    for &topic in &oracle.topics {
        let rows = match reader.rows(topic.0, 0, ROWS_MAX) {
            Ok(rows) => rows,
            Err(ReadError::Damaged(_)) => continue,
            Err(error) => return Err(format!("rows: {error}")),
        };
        for row in rows {
            let Ok(record) = reader.record(row.place) else {
                continue;
            };
            let batch = record.body.slice(millpond_queue::PUBLISH_FIXED_BYTES..);
            let mut rest: &[u8] = &batch;
            for nth in 0..row.skip + row.count {
                let (view, remainder) =
                    MessageView::split(rest).map_err(|error| error.to_string())?;
                rest = remainder;
                let Some(nth) = nth.checked_sub(row.skip) else {
                    continue;
                };
                let offset = Offset(row.base + u64::from(nth));
                let acked = oracle.messages.get(&(topic, offset));
                if acked.is_none_or(|acked| acked.bytes != view.bytes()) {
                    return Err(format!("a phantom at offset {offset} of topic {topic}"));
                }
            }
        }
    }
    Ok(())
}

/// Checks that startup did not modify, truncate or delete any confirmed entry, even a corrupt one.
fn check_preserved(
    oracle: &Oracle,
    mutation: &Mutation,
    verdict: Verdict,
    damaged: &Contents,
    disk: &Disk,
) -> Result<(), String> {
    let after = disk.contents();
    if matches!(verdict, Verdict::ReadOnly | Verdict::Refused) {
        return if unchanged(damaged, &after) {
            Ok(())
        } else {
            Err("a corrupt store was modified".to_owned())
        };
    }
    for (index, entry) in &oracle.entries {
        if *index > oracle.confirmed {
            continue;
        }
        let is_changed = |part| {
            let [before, now] = [damaged, &after].map(|files| files.get(&entry.file));
            before.map(|bytes| slice(bytes, part)) != now.map(|bytes| slice(bytes, part))
        };
        if entry.bytes.iter().any(is_changed) {
            return Err(format!("entry {index} was changed on the disk"));
        }
    }
    let saved = after.iter().find(|(name, _)| name.starts_with("torn-"));
    match (verdict, &mutation.kind, saved) {
        (Verdict::Torn, MutationKind::FlippedBit(_), None) => {
            Err("torn bytes were not saved".to_owned())
        }
        _ => Ok(()),
    }
}

fn slice<'a>(bytes: &'a [u8], range: &std::ops::Range<u64>) -> &'a [u8] {
    let end = bytes.len().min(range.end as usize);
    bytes.get(range.start as usize..end).unwrap_or_default()
}

fn unchanged(before: &Contents, after: &Contents) -> bool {
    before == after
}

/// Checks that offline verification reports the mutated file.
fn verified(oracle: &Oracle, mutation: &Mutation, disk: &Disk) -> Result<(), String> {
    let report = match millpond_wal::verify(disk) {
        Ok(report) => report,
        Err(_) if mutation.file == "manifest" => return Ok(()),
        Err(error) => return Err(format!("verify: {error}")),
    };
    if is_needed(oracle, mutation) && !names(&report, &mutation.file) {
        return Err(format!("verify does not report the file: {:?}", report.findings));
    }
    Ok(())
}

fn names(report: &VerifyReport, file: &str) -> bool {
    report.findings.iter().any(|finding| finding.file == file)
}

/// Returns whether the mutation affects needed bytes. The unused tail of the manifest is not needed.
fn is_needed(oracle: &Oracle, mutation: &Mutation) -> bool {
    let bytes = &oracle.contents[&mutation.file];
    let used = bytes.iter().rposition(|&byte| byte != 0).map_or(0, |at| at as u64 + 1);
    let grows = mutation.file == "manifest";
    match mutation.kind {
        MutationKind::FlippedBit(_) | MutationKind::Removed => true,
        MutationKind::Truncated(len) => !grows || len < used,
    }
}
