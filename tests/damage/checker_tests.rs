//! Tests of the checker itself. Each falsifies one fact in the oracle, so that an intact store looks broken, and
//! expects the checker to fail for that reason.

use crate::checker::{Depth, check};
use crate::golden;
use crate::mutation::{Mutation, MutationKind};
use crate::oracle::Oracle;

/// Checks an intact store against an oracle that `falsify` has modified.
fn verdict_on(falsify: impl FnOnce(&mut Oracle)) -> Result<(), String> {
    let mut oracle = golden();
    falsify(&mut oracle);
    // The manifest's last byte is unused, so truncating it is harmless.
    let file = "manifest".to_owned();
    let len = oracle.contents[&file].len() as u64 - 1;
    let kind = MutationKind::Truncated(len);
    check(&oracle, &Mutation { file, kind }, Depth::Once).map(drop)
}

#[track_caller]
fn expect_found(reason: &str, falsify: impl FnOnce(&mut Oracle)) {
    let error = verdict_on(falsify).expect_err("the checker must report an error");
    assert!(error.contains(reason), "{error}");
}

#[test]
fn the_checker_accepts_an_intact_store() {
    assert_eq!(verdict_on(|_| ()), Ok(()));
}

#[test]
fn the_checker_finds_one_wrong_byte_in_a_message() {
    expect_found("wrong bytes", |oracle| {
        let acked = oracle.messages.values_mut().find(|acked| acked.live);
        let acked = acked.expect("something is live");
        let mut bytes = acked.bytes.to_vec();
        bytes[0] ^= 1;
        acked.bytes = bytes.into();
    });
}

#[test]
fn the_checker_finds_a_message_that_was_never_acknowledged() {
    expect_found("phantom", |oracle| {
        let live = oracle.messages.iter().find(|(_, acked)| acked.live);
        let at = *live.expect("something is live").0;
        oracle.messages.remove(&at);
    });
}

#[test]
fn the_checker_finds_an_acknowledged_message_that_vanished() {
    expect_found("is no longer kept", |oracle| {
        let (&(topic, offset), acked) =
            oracle.messages.iter().next_back().expect("the store has messages");
        let vanished = crate::oracle::AckedMessage {
            bytes: acked.bytes.clone(),
            index: oracle.confirmed,
            live: true,
        };
        let remainder = millpond_protocol::Offset(offset.0 + 1_000);
        oracle.messages.insert((topic, remainder), vanished);
    });
}

#[test]
fn the_checker_finds_a_wrong_state() {
    expect_found("the state is wrong", |oracle| {
        oracle.whole[0].pop();
        oracle.without_last[0].pop();
    });
}

#[test]
fn the_checker_finds_a_message_that_is_withheld_without_cause() {
    let oracle = golden();
    // Corrupt an entry but declare a different mutation, so that nothing explains the missing message.
    let mut falsified = golden();
    let entry = oracle.entries.values().next().expect("there are entries");
    let mut bytes = falsified.contents[&entry.file].to_vec();
    bytes[entry.bytes[0].start as usize + 30] ^= 1;
    falsified.contents.insert(entry.file.clone(), bytes.into());
    let last = oracle.contents["manifest"].len() as u64 - 1;
    let elsewhere = Mutation { file: "manifest".to_owned(), kind: MutationKind::Truncated(last) };
    let error =
        check(&falsified, &elsewhere, Depth::Once).expect_err("the checker must report an error");
    assert!(error.contains("is not served"), "{error}");
}
