//! Migration of the chunks that snapshot formats 1 to 3 used instead of tables.

use super::*;

/// Returns a subscription of the first level with retries in every state.
fn retries_of_all_kinds() -> (Rig, SubscriptionId) {
    let name = "snapshot::legacy::retries_of_every_format_migrate_unchanged";
    (Rig::before_raise(Level::First, name), SubscriptionId(1))
}

/// Returns the chunks of a state without its tables, under an older format number.
fn without_tables(queue: &Queue, format: u8) -> BTreeMap<u64, Bytes> {
    let mut chunks: BTreeMap<_, _> = queue.chunks().into_iter().collect();
    chunks.retain(|id, _| !crate::is_page(*id) && !crate::table::is_descriptor(*id));
    let meta = chunks[&dirty::META].slice(1..);
    chunks.insert(dirty::META, [&[format], &meta[..]].concat().into());
    chunks
}

fn chunk_id(class: u64, entity: u32) -> u64 {
    class << 60 | u64::from(entity) << 32
}

fn of_hex(hex: &str) -> Vec<u8> {
    let byte = |at| u8::from_str_radix(&hex[at..at + 2], 16).unwrap();
    (0..hex.trim_end().len()).step_by(2).map(byte).collect()
}

/// Checks that the chunks migrate to the state `want`, and that the next snapshot replaces the old ones.
fn check_migration(mut chunks: BTreeMap<u64, Bytes>, want: &Queue) {
    let mut migrated = Queue::restore(Options::default(), chunks.clone().into_iter()).unwrap();
    migrated.check_invariants();
    assert_eq!(migrated.chunks(), want.chunks());
    apply_delta(&mut chunks, migrated.snapshot());
    assert_eq!(canonical(chunks), want.chunks());
}

#[test]
fn retries_of_every_format_migrate_unchanged() {
    let (rig, sub) = retries_of_all_kinds();
    let chunk = chunk_id(8, sub.0);
    let list = include_str!("retries_format_1.txt");
    let deltas = include_str!("retries.txt");
    for (format, hex) in [(1, list), (2, deltas), (3, deltas)] {
        let restore = |chunks: &BTreeMap<_, _>| {
            Queue::restore(Options::default(), chunks.clone().into_iter()).map(drop)
        };
        let mut chunks = without_tables(&rig.queue, format);
        chunks.insert(chunk, [of_hex(hex), vec![0xff]].concat().into());
        assert_eq!(restore(&chunks), Err(RestoreError::Chunk { chunk }));
        chunks.insert(chunk, of_hex(hex).into());
        check_migration(chunks.clone(), &rig.queue);
        chunks.insert(chunk + 1, of_hex(hex).into());
        let twice = RestoreError::Contradiction("a message is stored twice");
        assert_eq!(restore(&chunks), Err(twice));
    }
}

#[test]
fn delays_overrides_dead_letters_and_aliases_migrate_unchanged() {
    // Messages 0 and 1 are dead, and 0 is redriven as message 3. Message 2 has a delay, a TTL and attempts of its own.
    let name = "snapshot::legacy::delays_overrides_dead_letters_and_aliases_migrate_unchanged";
    let rig = Rig::before_raise(Level::First, name);
    let topic = rig.queue.topic_id("t").unwrap();

    let dead = rig.queue.dead_topic("t", "s").unwrap();
    let state = &rig.queue.topics[&topic];
    let overrides = state.overrides_of(2);
    let row = (2_u64, overrides, overrides.expires_at, true, state.delays.get(2));
    let letter = (1_u64, rig.queue.dead_letter_at(dead, Offset(1)).unwrap());
    let alias = (3_u64, (topic, Offset(0)));
    let none: &[u8] = &[];
    let old = [
        (chunk_id(3, topic.0), postcard::to_vec(&vec![row])),
        (chunk_id(4, topic.0), postcard::to_vec(&(none, vec![alias]))),
        (chunk_id(4, dead.0), postcard::to_vec(&(vec![letter], none))),
    ];
    let mut chunks = without_tables(&rig.queue, 3);
    chunks.extend(old.map(|(id, bytes)| (id, bytes.unwrap().into())));
    check_migration(chunks, &rig.queue);
}
