use std::collections::BTreeMap;
use std::hash::Hasher;
use std::sync::{Arc, Mutex};

use proptest::prelude::*;
use siphasher::sip128::{Hasher128, SipHasher13};

use super::page::Cursor;
use super::*;
use crate::table::SnapshotDelta;

const ID: TableId = TableId(Owner::Queue, 0);

type Chunks = BTreeMap<u64, Bytes>;

/// The chunks of the installed snapshot.
#[derive(Clone, Default)]
struct Disk(Arc<Mutex<Chunks>>);

impl PageSource for Disk {
    fn read(&self, chunk: u64) -> Result<Bytes, String> {
        let chunks = self.0.lock().unwrap();
        chunks.get(&chunk).cloned().ok_or("unreadable".to_owned())
    }
}

struct Rig {
    table: Table<u64, u32>,
    store: Store,
    disk: Disk,
}

impl Rig {
    fn new(budget: u64) -> Self {
        let store = Store::new(budget);
        Self { table: Table::new(ID, &store), store, disk: Disk::default() }
    }

    fn relieve(&mut self) -> usize {
        let excess = std::iter::from_fn(|| self.store.pop_excess());
        excess.map(|(_, start)| self.table.flush(start)).sum()
    }

    fn finish_snapshot(&mut self) -> SnapshotDelta {
        while self.store.flush_retired() {}
        while let Some((_, start)) = self.store.pop_held() {
            self.table.flush(start);
        }
        let mut delta = SnapshotDelta::default();
        self.store.finish_snapshot(&mut delta);
        delta
    }

    fn install(&mut self, delta: SnapshotDelta) {
        let mut chunks = self.disk.0.lock().unwrap();
        chunks.extend(delta.dirty);
        for id in delta.removed {
            chunks.remove(&id);
        }
        self.store.snapshot_installed(Box::new(self.disk.clone()));
    }

    fn snapshot(&mut self) {
        self.store.begin_snapshot();
        let delta = self.finish_snapshot();
        self.install(delta);
    }

    /// Restores the installed snapshot, and checks that it holds no page that nothing refers to.
    fn restored(&self, budget: u64) -> Self {
        let mut rig = Self::new(budget);
        let chunks = self.disk.0.lock().unwrap().clone();
        let mut pages = Vec::new();
        for (id, bytes) in &chunks {
            rig.store.restore(*id, None);
            if is_descriptor(*id) {
                let descriptor: Descriptor = postcard::from_bytes(bytes).unwrap();
                pages.extend(descriptor.page_ids());
                assert!(rig.table.restore(*id, descriptor));
            }
        }
        pages.sort_unstable();
        assert!(chunks.keys().filter(|id| is_page(**id)).eq(&pages));
        rig.disk = Disk(Arc::new(Mutex::new(chunks)));
        rig.store.snapshot_installed(Box::new(rig.disk.clone()));
        rig
    }

    fn rows(&self) -> BTreeMap<u64, u32> {
        assert!(self.table.is_consistent());
        let rows = self.table.range(..);
        rows.map(|(key, value)| (key, *value)).collect()
    }
}

#[derive(Clone, Debug)]
enum Step {
    Insert(u64, u64, u32),
    Remove(u64, u64, usize),
    Pop(u64, u64),
    RemoveRange(u64, u64),
    Edit(u64, u64),
    Query(u64, u64),
    Clear,
    /// Begins a snapshot, completes the one in progress, or ends the completed one.
    Snapshot {
        is_lost: bool,
    },
    Restart,
}

fn step() -> impl Strategy<Value = Step> {
    let key = || 0..400_u64;
    let count = || prop_oneof![1..3_u64, 1..120_u64];
    let value = prop_oneof![0..3_u32, any::<u32>()];
    prop_oneof![
        12 => (key(), count(), value).prop_map(|(key, count, value)| Step::Insert(key, count, value)),
        10 => (key(), count(), 1..3_usize).prop_map(|(key, count, step)| Step::Remove(key, count, step)),
        4 => (key(), count()).prop_map(|(first, count)| Step::Pop(first, first + count)),
        2 => (key(), count()).prop_map(|(first, count)| Step::RemoveRange(first, first + count)),
        4 => (key(), count()).prop_map(|(first, count)| Step::Edit(first, count)),
        6 => (key(), key()).prop_map(|(first, end)| Step::Query(first, end)),
        1 => Just(Step::Clear),
        12 => proptest::bool::weighted(0.2).prop_map(|is_lost| Step::Snapshot { is_lost }),
        1 => Just(Step::Restart),
    ]
}

fn check_queries(table: &Table<u64, u32>, model: &BTreeMap<u64, u32>, first: u64, end: u64) {
    let keys = model.keys().filter(|key| (first..end).contains(*key));
    let keys: Vec<_> = keys.copied().collect();
    assert_eq!(Vec::from_iter(table.keys(first..end)), keys);
    assert_eq!(table.count(first..end), keys.len() as u64);
    assert_eq!(table.first_in(first..end), keys.first().copied());
    assert_eq!(table.get(first).as_deref(), model.get(&first));
    assert_eq!(table.contains(end), model.contains_key(&end));
    assert_eq!(table.first_in(end..=end).is_some(), table.contains(end));
    let absent = (first..).find(|key| !model.contains_key(key));
    assert_eq!(Some(table.next_absent(first)), absent);
}

proptest! {
    #[test]
    fn a_table_is_a_map_whatever_its_budget_and_whenever_it_is_flushed(
        budget in proptest::sample::select(vec![0, 4 << 10, 32 << 10, 128 << 10, 64 << 20]),
        steps in proptest::collection::vec(step(), 1..80),
    ) {
        let mut rig = Rig::new(budget);
        let mut model = BTreeMap::new();
        let mut installed = BTreeMap::new();
        let mut snapshot: Option<(BTreeMap<u64, u32>, Option<SnapshotDelta>)> = None;
        for step in steps {
            match step {
                Step::Insert(first, count, value) => for key in first..first + count {
                    match (count % 3, model.insert(key, value)) {
                        (0, _) => rig.table.insert(key, value),
                        (1, None) => rig.table.insert_new(key, value),
                        (1, Some(_)) => rig.table.replace(key, value),
                        (_, old) => {
                            prop_assert_eq!(rig.table.get_or_insert(key, value), old);
                            model.insert(key, old.unwrap_or(value));
                        }
                    }
                },
                Step::Remove(first, count, step) => for key in (first..first + count).step_by(step) {
                    match model.remove(&key) {
                        Some(_) if count % 2 == 0 => rig.table.delete(key),
                        old => prop_assert_eq!(rig.table.remove(key), old),
                    }
                },
                Step::Pop(first, end) => {
                    let max = 1 + end as usize % 3 * 20;
                    let rows = Vec::from_iter(model.range(first..end).take(max).map(|(key, value)| (*key, *value)));
                    let popped = match max {
                        1 => Vec::from_iter(rig.table.pop_first_in(first..end)),
                        _ => rig.table.pop_many(first..end, max),
                    };
                    model.retain(|key, value| !rows.contains(&(*key, *value)));
                    prop_assert_eq!(popped, rows);
                }
                Step::RemoveRange(first, end) => {
                    let count = model.range(first..end).count() as u64;
                    prop_assert_eq!(rig.table.remove_range(first..end), count);
                    model.retain(|key, _| !(first..end).contains(key));
                }
                Step::Edit(first, count) => for key in first..first + count {
                    let flip = |value: &mut u32| std::mem::replace(value, !*value);
                    let old = if first % 2 == 0 { rig.table.edit(key, flip) } else { rig.table.edit_in_run(key, flip) };
                    prop_assert_eq!(old, model.get_mut(&key).map(flip));
                },
                Step::Query(first, end) => check_queries(&rig.table, &model, first, end),
                Step::Clear => {
                    rig.table.clear();
                    model.clear();
                }
                Step::Snapshot { is_lost } => match snapshot.take() {
                    None => {
                        rig.store.begin_snapshot();
                        snapshot = Some((model.clone(), None));
                    }
                    Some((rows, None)) => snapshot = Some((rows, Some(rig.finish_snapshot()))),
                    Some((_, Some(delta))) if is_lost => {
                        // Old chunks that could not be copied are reported too.
                        let old: Vec<_> = rig.disk.0.lock().unwrap().keys().step_by(3).copied().collect();
                        let ids = delta.dirty.iter().map(|(id, _)| *id).chain(delta.removed);
                        let unreadable = ids.chain(old).filter(|id| !rig.store.repeat(*id)).collect();
                        rig.table.replace_descriptors(&unreadable);
                    }
                    Some((rows, Some(delta))) => {
                        rig.install(delta);
                        prop_assert_eq!(&rig.restored(budget).rows(), &rows);
                        installed = rows;
                    }
                },
                Step::Restart => {
                    rig = rig.restored(budget);
                    model = installed.clone();
                    snapshot = None;
                }
            }
            rig.relieve();
            prop_assert_eq!(rig.table.len(), model.len() as u64);
        }
        prop_assert_eq!(rig.rows(), model);
        rig.table.clear();
        while rig.store.flush_retired() {}
        prop_assert_eq!(rig.store.usage().0, 0);
    }

    #[test]
    fn a_page_returns_what_was_written(
        rows in proptest::collection::btree_map(
            prop_oneof![0..200_u128, any::<u128>()],
            proptest::option::of(proptest::collection::vec(0..2_u8, 0..5)),
            1..100,
        ),
        from in prop_oneof![0..200_u128, any::<u128>()],
    ) {
        let mut writer = PageWriter::default();
        rows.iter().for_each(|(key, value)| writer.push(*key, value.as_deref()));
        let mut cursor = Cursor::seek(writer.finish(), from, u128::MAX).unwrap();
        for (key, value) in rows.range(from..) {
            prop_assert_eq!(cursor.key, Some(*key));
            prop_assert_eq!(&cursor.value(&mut Vec::new()).map(<[u8]>::to_vec), value);
            cursor.advance().unwrap();
        }
        prop_assert_eq!(cursor.key, None);
    }

    #[test]
    fn a_corrupt_page_yields_ascending_keys_or_an_error(at in 0..300_usize, byte: u8, from in 0..70_u128) {
        let mut writer = PageWriter::default();
        (0..70).for_each(|key| writer.push(key, Some(&[1, 2, key as u8])));
        let mut page = writer.finish().to_vec();
        let at = page.len() - 1 - at;
        page[at] = byte;
        let mut keys = Vec::new();
        if let Ok(mut cursor) = Cursor::seek(page.into(), from, 69) {
            while let Some(key) = cursor.key {
                keys.push(key);
                cursor.value(&mut Vec::new());
                prop_assert!(cursor.advance().is_ok() || cursor.key.is_none());
            }
        }
        prop_assert!(keys.is_sorted_by(|a, b| a < b) && keys.last() <= Some(&69));
    }
}

fn scattered(nth: u64) -> u64 {
    nth.wrapping_mul(0x9e37_79b9_7f4a_7c15)
}

#[test]
fn scattered_inserts_stay_within_the_budget_and_are_rewritten_few_times() {
    const BUDGET: u64 = 1 << 20;
    const ROWS: u64 = 200_000;
    let mut rig = Rig::new(BUDGET);
    let mut written = 0;
    for nth in 0..ROWS {
        rig.table.insert_new(scattered(nth), 1);
        written += rig.relieve() as u64;
        if rig.store.wants_snapshot() {
            rig.snapshot();
        }
        // The cache shrinks only when a page is added, so the changes can briefly take some of its memory too.
        assert!(nth % 64 != 0 || rig.store.usage().0 <= BUDGET + BUDGET / 2);
    }
    rig.snapshot();
    let on_disk: usize = rig.disk.0.lock().unwrap().values().map(Bytes::len).sum();
    assert!(on_disk as u64 > 2 * BUDGET, "{on_disk}");
    assert!(written < 10 * ROWS, "{written}");
    assert_eq!(rig.restored(BUDGET).rows().len() as u64, ROWS);
}

#[test]
fn a_lookup_and_a_count_read_only_the_pages_that_they_need() {
    let mut rig = Rig::new(64 << 20);
    (0..50_000).for_each(|key| rig.table.insert_new(key, 7));
    rig.snapshot();
    let rig = rig.restored(64 << 20);
    let reads = || rig.store.usage().1;
    assert!(!rig.table.contains(50_000));
    assert_eq!(rig.table.next_absent(0), 50_000);
    assert_eq!(reads(), 0);
    assert_eq!(rig.table.get(30_000).as_deref(), Some(&7));
    assert_eq!(reads(), 1);
    assert_eq!(rig.table.count(5..30_001), 29_996);
    assert_eq!(reads(), 2);
}

#[test]
fn blind_changes_read_no_page_and_a_range_is_removed_from_its_two_ends() {
    let mut rig = Rig::new(64 << 20);
    (0..50_000).for_each(|key| rig.table.insert_new(key, 7));
    rig.snapshot();
    let mut rig = rig.restored(64 << 20);
    rig.table.delete(10_000);
    rig.table.replace(20_000, 8);
    assert_eq!(rig.store.usage().1, 0);
    assert_eq!(rig.table.remove_range(22_000..45_000), 23_000);
    assert_eq!(rig.store.usage().1, 2);
    assert_eq!(rig.rows().len(), 26_999);
}

#[test]
fn changes_that_follow_the_start_of_a_snapshot_write_no_page_and_are_not_in_it() {
    let mut rig = Rig::new(64 << 20);
    (0..50_000).for_each(|key| rig.table.insert_new(key, 7));
    rig.store.begin_snapshot();
    let before = rig.store.work();
    for key in (0..50_000).step_by(1_000) {
        rig.table.edit(key, |value| *value = 8);
        rig.table.remove(key + 1);
    }
    assert_eq!(rig.store.work() - before, 200);
    let delta = rig.finish_snapshot();
    rig.install(delta);
    let saved = rig.restored(64 << 20).rows();
    assert!(saved.into_iter().eq((0..50_000).map(|key| (key, 7))));
    let rows = rig.rows();
    assert_eq!((rows.len(), rows[&1_000]), (49_950, 8));
}

#[test]
fn consecutive_edits_decode_their_partition_and_scattered_ones_do_not() {
    let decoded_rows = |step: u64| {
        let mut rig = Rig::new(64 << 20);
        (0..2_000).for_each(|key| rig.table.insert_new(key, 7));
        rig.snapshot();
        for nth in 0..100 {
            assert_eq!(rig.table.edit_in_run(500 + nth * step, |value| *value), Some(7));
        }
        assert_eq!(rig.rows().len(), 2_000);
        rig.table.partitions.covering(0).unwrap().1.changes.len()
    };
    assert_eq!((decoded_rows(1), decoded_rows(2)), (2_000, 100));
}

#[test]
fn a_table_that_thins_out_gives_up_its_partitions() {
    let mut rig = Rig::new(64 << 20);
    (0..50_000).for_each(|key| rig.table.insert_new(key, 7));
    assert!(rig.table.partitions.iter().count() > 20);
    for key in (0..50_000).filter(|key| key % 1_000 != 0) {
        rig.table.remove(key);
    }
    assert_eq!((rig.rows().len(), rig.table.partitions.iter().count()), (50, 1));
}

#[test]
fn an_unreadable_page_is_a_fault() {
    let mut rig = Rig::new(0);
    rig.table.insert(1, 7);
    rig.snapshot();
    assert_eq!(rig.store.fault(), None);
    rig.disk.0.lock().unwrap().clear();
    assert_eq!(rig.table.get(1), None);
    assert_eq!(rig.store.fault(), Some("unreadable"));
}

#[derive(Clone, Debug)]
struct Digested;

impl Row for Digested {
    const HAS_DIGEST_KEYS: bool = true;

    fn encode(&self, out: &mut Vec<u8>) {
        out.push(0);
    }

    fn decode(input: &mut codec::Decoder<'_>) -> Option<Self> {
        input.number::<u8>().map(|_| Self)
    }
}

fn digest(nth: u64) -> u128 {
    let mut hasher = SipHasher13::new();
    hasher.write_u64(nth);
    hasher.finish128().as_u128()
}

/// Restores a table of digests with the given budget, and scans it as the sweep does. Returns the work of 1,000 lookups
/// of absent keys beyond that of looking in memory, which is at least 1 for each page that they search.
fn work_of_misses(rows: u64, budget: u64) -> u64 {
    let rig = Rig::new(64 << 20);
    let mut table = Table::<u128, Digested>::new(ID, &rig.store);
    (0..rows).for_each(|nth| table.insert_new(digest(nth), Digested));
    let mut chunks = Vec::new();
    table.export(&mut chunks);
    let store = Store::new(budget);
    let mut table = Table::<u128, Digested>::new(ID, &store);
    for (id, bytes) in chunks.iter().filter(|(id, _)| is_descriptor(*id)) {
        assert!(table.restore(*id, postcard::from_bytes(bytes).unwrap()));
    }
    rig.disk.0.lock().unwrap().extend(chunks);
    store.snapshot_installed(Box::new(rig.disk));
    let mut from = 0;
    while let Some(last) = table.keys(from..).take(4_096).last() {
        from = last + 1;
        if let Some(folds) = store.excess_bloom_folds() {
            table.fold_blooms(folds);
        }
    }
    assert!(store.usage().0 <= budget);
    assert!((0..rows).step_by(97).all(|nth| table.contains(digest(nth))));
    let before = store.work();
    assert!((rows..rows + 1_000).all(|nth| !table.contains(digest(nth))));
    store.work() - before - 1_000
}

#[test]
fn bloom_filters_are_rebuilt_after_a_restart() {
    assert!(work_of_misses(40_000, 64 << 20) < 40);
}

#[test]
fn bloom_filters_that_outgrow_their_memory_all_shrink() {
    // Whole filters would fit for two thirds of the pages. A search of one that is not cached counts 65.
    assert!(work_of_misses(40_000, 128 << 10) < 130 * 65);
}

#[test]
fn clearing_a_table_leaves_its_held_partitions_to_the_snapshot() {
    let mut rig = Rig::new(64 << 20);
    (0..50_000).for_each(|key| rig.table.insert_new(key, 1));
    let rows = rig.rows();
    rig.store.begin_snapshot();
    let before = rig.store.work();
    rig.table.clear();
    assert!(rig.store.work() - before < 100 && rig.store.holds_partitions());
    rig.table.insert_new(7, 2);
    let delta = rig.finish_snapshot();
    rig.install(delta);
    assert_eq!(rig.restored(64 << 20).rows(), rows);
    rig.snapshot();
    assert_eq!(rig.restored(64 << 20).rows(), BTreeMap::from([(7, 2)]));
}
