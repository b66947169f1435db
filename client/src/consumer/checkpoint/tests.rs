use millpond_protocol::TopicId;
use millpond_protocol::control::IdentityRun;

use super::*;

const DAY_US: u64 = 86_400_000_000;

/// Returns a history with these identities and ends, and then the current identity.
fn history(runs: &[(u32, u64)], identity: u32) -> StreamHistory {
    let runs = runs.iter().map(|&(identity, end)| IdentityRun { identity, end: Offset(end) });
    StreamHistory { runs: runs.collect(), identity, ..StreamHistory::default() }
}

/// Offers the offsets 0 to 7, all with one time, and returns those that are new.
fn new_offsets(checkpoint: &mut StreamCheckpoint, history: &StreamHistory, time: u64) -> Vec<u64> {
    (0..8).filter(|at| checkpoint.advance_to(Offset(*at), Timestamp(time), history)).collect()
}

/// Returns a checkpoint that has seen two messages of identity 1 and six of identity 2, under a clock that was a day ahead.
fn ahead() -> StreamCheckpoint {
    let mut checkpoint = StreamCheckpoint::default();
    assert_eq!(new_offsets(&mut checkpoint, &history(&[(1, 2)], 2), DAY_US).len(), 8);
    checkpoint
}

#[test]
fn restarts_make_no_message_new_whatever_its_time() {
    let restarted = history(&[(1, 2), (2, 8), (3, 9)], 4);
    assert!(new_offsets(&mut ahead(), &restarted, 2 * DAY_US).is_empty());
}

#[test]
fn the_messages_after_a_restore_are_new_once() {
    let restored_at = Some(Offset(1));
    let cases = [
        (history(&[(1, 2), (2, 5), (3, 6)], 4), 5),
        (history(&[(1, 1)], 3), 1),
        (StreamHistory { restored_at, ..history(&[(1, 1), (3, 3)], 4) }, 1),
        (StreamHistory { topic: TopicId(9), ..history(&[], 2) }, 0),
    ];
    for (restored, first_new) in cases {
        let mut checkpoint = ahead();
        assert_eq!(new_offsets(&mut checkpoint, &restored, 1), Vec::from_iter(first_new..8));
        assert!(new_offsets(&mut checkpoint, &restored, 1).is_empty());
    }
}

#[test]
fn a_checkpoint_without_an_origin_notices_a_time_from_the_future() {
    let mut checkpoint = ahead().with_origin(0);
    let same = StreamHistory { now: Timestamp(DAY_US), ..history(&[(1, 2)], 2) };
    assert!(new_offsets(&mut checkpoint, &same, DAY_US).is_empty());
    assert_eq!(new_offsets(&mut checkpoint, &history(&[(1, 2)], 3), 1), [2, 3, 4, 5, 6, 7]);
}

#[test]
fn saved_checkpoints_of_every_version_load() {
    let old = StreamCheckpoint::new(Offset(3), Timestamp(4));
    let new = old.with_origin(5);
    let from_json = |text| serde_json::from_str::<StreamCheckpoint>(text).unwrap();
    assert_eq!(from_json(r#"{"next_offset":3,"latest":4}"#), old);
    let json = r#"{"next_offset":3,"latest":4,"origin":5}"#;
    assert_eq!(serde_json::to_string(&new).unwrap(), json);
    assert_eq!(from_json(json), new);

    // The application's next field follows.
    let from_binary = |bytes| postcard::from_bytes::<(StreamCheckpoint, u8)>(bytes).unwrap();
    assert_eq!(from_binary(&[3, 4, 9]), (old, 9));
    let binary: &[u8] = &[0x83, 0x80, 0x80, 0x80, 0x80, 0x80, 0x80, 0x80, 0x40, 4, 5, 9];
    assert_eq!(postcard::to_vec(&(new, 9u8)).unwrap(), binary);
    assert_eq!(from_binary(binary), (new, 9));
}
