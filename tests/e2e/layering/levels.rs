//! Lists the conditions on a feature level below 7 outside replay and decoding.
//!
//! A leader raises such a level before it serves, so admission, dispatch, queries and commands never meet one.

use std::path::Path;

use super::{append_code, words};

/// The file and the level of each such condition, with its reason.
const ALLOWED: &[(&str, &str, &str)] = &[
    (
        "broker/src/shard/maintain/erasure/mod.rs",
        "Level::Outages",
        "a follower of an older leader still keeps removed messages, so it must not report them as erased",
    ),
    (
        "queue/src/invariants/mod.rs",
        "Level::Accounting",
        "the invariants also hold during replay, where a subscription may have no ledger yet",
    ),
    ("queue/src/invariants/mod.rs", "Level::Causes", "the same for a topic's ledger"),
    ("queue/src/queue.rs", "Level::First", "a log without a `Level` record is at that level"),
];
const _: () = assert!(ALLOWED.len() <= 5);

const SOURCES: [&str; 6] =
    ["broker/src", "cli/src", "client/src", "crates", "queue/src", "wal/src"];

/// The parts of the queue that decode or apply the records and snapshots of every level.
const REPLAY: [&str; 7] = [
    "queue/src/apply",
    "queue/src/level.rs",
    "queue/src/policy.rs",
    "queue/src/record",
    "queue/src/rules",
    "queue/src/snapshot",
    "queue/src/state",
];

/// The levels that every serving queue has. A test for one of them tells a lower level from the others.
const REACHED: [&str; 7] =
    ["First", "Accounting", "Causes", "Tasks", "Outages", "Failures", "Holds"];

#[test]
fn only_replay_and_the_listed_places_ask_for_a_level_below_7() {
    let mut found = Vec::new();
    for directory in SOURCES {
        find(Path::new(directory), &mut found);
    }
    found.sort();
    let allowed: Vec<_> =
        ALLOWED.iter().map(|(file, level, _)| format!("{file}: {level}")).collect();
    assert_eq!(found, allowed);
}

#[test]
fn names_and_numbers_of_levels_are_detected() {
    let code =
        "has_level(Level::Tasks) || view.level < 4 || queue.level() >= LEVEL_MIN || level == 3";
    assert_eq!(conditions(code), ["Level::Tasks", "level < 4", "level >= LEVEL_MIN", "level == 3"]);
    let code = "has_level(Level::Successors) || level < 8 || level < LEVEL_MAX || DiskLevel::Hard";
    assert_eq!(conditions(code), [""; 0]);
}

/// Appends the conditions in a file or directory, whose path is relative to the workspace.
fn find(path: &Path, found: &mut Vec<String>) {
    let absolute = Path::new(env!("CARGO_MANIFEST_DIR")).join(path);
    if path.ends_with("tests") || REPLAY.iter().any(|replay| path == Path::new(replay)) {
        return;
    }
    if absolute.is_dir() {
        for entry in absolute.read_dir().unwrap() {
            find(&path.join(entry.unwrap().file_name()), found);
        }
    } else if path.extension().is_some_and(|extension| extension == "rs") {
        let mut code = String::new();
        append_code(&absolute, "crate::", 1, &mut code);
        let lines = code.lines().filter(|line| !line.starts_with("pub const LEVEL_MIN"));
        let conditions = lines.flat_map(conditions);
        found.extend(conditions.map(|condition| format!("{}: {condition}", path.display())));
    }
}

/// Returns the reached levels that `code` names, followed by its comparisons with their numbers.
fn conditions(code: &str) -> Vec<String> {
    let names = code.split("Level::").skip(1).filter_map(|rest| words(rest).next());
    let names = names.filter(|name| REACHED.contains(name));
    let mut found: Vec<_> = names.map(|name| format!("Level::{name}")).collect();
    let tokens: Vec<_> = code.split_whitespace().collect();
    for [left, operator, right] in tokens.array_windows() {
        let right = words(right).next().unwrap_or_default();
        let is_level = left.trim_end_matches("()").ends_with("level");
        let is_comparison = ["<", "<=", "==", "!=", ">=", ">"].contains(operator);
        let is_reached = right == "LEVEL_MIN" || matches!(right.parse(), Ok(1..=7_u32));
        if is_level && is_comparison && is_reached {
            found.push(format!("level {operator} {right}"));
        }
    }
    found
}
