//! Fuzzes the record decoder. A record that decodes must survive a round trip.

use millpond_queue::Record;

const OLD_LEVEL_KIND: u8 = 71;

pub fn check(input: &[u8]) {
    let Some((&kind, body)) = input.split_first() else {
        return;
    };
    let Ok(record) = Record::decode(kind, body) else {
        return;
    };
    // A level is still read from the kind that earlier versions wrote, but is written with a new one.
    let is_old_level = kind == OLD_LEVEL_KIND && matches!(record, Record::Level(_));
    assert!(record.kind() == kind || is_old_level, "{kind}: {record:?}");
    let mut again = Vec::new();
    record.encode(&mut again);
    assert_eq!(Record::decode(record.kind(), &again), Ok(record));
}
