//! Tests of `DirStorage` on a real file system: the read and write paths, locking, maps and file names.

use super::*;
use crate::storage::read_exact_at;

fn temp_storage(mapping: Mapping) -> (tempfile::TempDir, DirStorage) {
    let dir = tempfile::tempdir().unwrap();
    let storage = DirStorage::open(dir.path().join("wal"), mapping).unwrap();
    (dir, storage)
}

/// Returns the same storage, as if its file system did not support direct I/O.
fn without_direct(storage: DirStorage) -> DirStorage {
    let dir = Arc::into_inner(storage.dir).unwrap();
    DirStorage { dir: Arc::new(LockedDir { durable: DurablePath::WriteThenSync, ..dir }) }
}

fn pattern(bytes: usize) -> Vec<u8> {
    (0..bytes).map(|i| (i * 31 % 251) as u8).collect()
}

fn writes_come_back(storage: &DirStorage) {
    let pool = BufferPool::new(0);
    let file = storage.create("segment-1.log").unwrap();
    file.preallocate(1 << 20).unwrap();
    assert_eq!(file.len().unwrap(), 1 << 20);

    let mut block = pool.take(0);
    block.extend_from_slice(&pattern(600_000));
    block.pad_to_block();
    file.write_durable_at(8192, &block).unwrap();
    let mut unaligned = vec![0; BLOCK_BYTES + 1];
    unaligned.fill(9);
    file.write_durable_at(0, &unaligned[1..]).unwrap();
    file.write_at(4100, b"between").unwrap();
    file.sync_data().unwrap();

    let mut read = vec![0; 600_000];
    read_exact_at(&file, 8192, &mut read).unwrap();
    assert_eq!(read, pattern(600_000));
    let mut uncached = vec![0; 599_000];
    assert_eq!(file.read_uncached_at(8192 + 1000, &mut uncached).unwrap(), 599_000);
    assert_eq!(uncached, pattern(600_000)[1000..]);
    let reader = storage.open_read("segment-1.log").unwrap();
    let mut head = [0; 4107];
    assert_eq!(reader.read_uncached_at(0, &mut head).unwrap(), 4107);
    assert!(head[..4096].iter().all(|&b| b == 9));
    assert_eq!(&head[4100..], b"between");
}

#[test]
fn a_write_is_coalesced_unless_it_is_short_or_already_in_a_huge_page() {
    let (_dir, storage) = temp_storage(Mapping::Off);
    let file = storage.create("segment-1.log").unwrap();
    let mut huge = BufferPool::new(0).take(HUGE_PAGE_BYTES);
    huge.extend_from_slice(&pattern(1 << 20));
    let elsewhere = &huge[BLOCK_BYTES..];
    let copy = file.coalesced(elsewhere).unwrap();
    assert!(copy[..] == *elsewhere);
    assert!(file.coalesced(&copy).is_none());
    assert!(file.coalesced(&elsewhere[..BLOCK_BYTES]).is_none());
}

#[test]
fn every_write_path_is_readable_by_every_read_path() {
    let (_dir, storage) = temp_storage(Mapping::On);
    writes_come_back(&storage);
}

#[test]
fn writes_are_readable_without_direct_io() {
    let (_dir, storage) = temp_storage(Mapping::On);
    writes_come_back(&without_direct(storage));
}

#[test]
fn reads_are_short_only_at_the_end_of_the_file() {
    let (_dir, storage) = temp_storage(Mapping::On);
    let file = storage.create("a").unwrap();
    file.write_at(0, &pattern(5000)).unwrap();
    for (offset, expected) in [(0, 5000), (4000, 1000), (4999, 1), (5000, 0), (9000, 0)] {
        let mut buf = vec![0; 6000];
        assert_eq!(file.read_at(offset, &mut buf).unwrap(), expected);
        let mut uncached = vec![0; 6000];
        assert_eq!(file.read_uncached_at(offset, &mut uncached).unwrap(), expected);
        assert_eq!(buf, uncached);
    }
}

#[test]
fn unaligned_durable_writes_are_refused() {
    let (_dir, storage) = temp_storage(Mapping::On);
    let file = storage.create("a").unwrap();
    for (offset, bytes) in [(1, 4096), (512, 4096), (0, 4095)] {
        let e = file.write_durable_at(offset, &pattern(bytes)).expect_err("refused");
        assert_eq!(e.kind(), io::ErrorKind::InvalidInput);
    }
    assert_eq!(file.len().unwrap(), 0);
}

#[test]
fn only_files_opened_for_reading_are_mapped() {
    let (_dir, storage) = temp_storage(Mapping::On);
    let file = storage.create("a").unwrap();
    file.write_at(0, b"hello").unwrap();
    assert!(file.map().unwrap().is_none());
    let sealed = storage.open_read("a").unwrap();
    let map = sealed.map().unwrap().expect("maps are on");
    storage.remove("a").unwrap();
    assert_eq!(&map[..], b"hello");
}

#[test]
fn mapping_off_maps_nothing() {
    let (_dir, storage) = temp_storage(Mapping::Off);
    storage.create("a").unwrap();
    assert!(storage.open_read("a").unwrap().map().unwrap().is_none());
}

#[test]
fn a_locked_directory_reports_the_pid_of_its_holder() {
    let (_dir, storage) = temp_storage(Mapping::On);
    let open_file = storage.create("a").unwrap();
    let path = storage.path().to_owned();
    let held = DirStorage::open(&path, Mapping::On).expect_err("is held");
    assert!(
        matches!(&held, DataDirError::Held { pid: Some(pid), .. } if *pid == std::process::id())
    );
    assert!(held.to_string().contains(&format!("(pid {})", std::process::id())));

    drop(storage);
    assert!(DirStorage::open(&path, Mapping::On).is_err());
    drop(open_file);
    DirStorage::open(&path, Mapping::On).unwrap();
}

#[test]
fn a_directory_stays_locked_when_its_lock_file_is_removed() {
    let (_dir, storage) = temp_storage(Mapping::On);
    std::fs::remove_file(storage.path().join(LOCK_NAME)).unwrap();
    let held = DirStorage::open(storage.path(), Mapping::On);
    assert!(matches!(held, Err(DataDirError::Held { .. })), "{held:?}");
}

/// A process can have only so many memory maps, and it cannot spawn a thread once they are used up.
#[test]
fn the_number_of_maps_is_bounded() {
    let (_dir, storage) = temp_storage(Mapping::On);
    let file = storage.create("a").unwrap();
    file.write_at(0, b"hello").unwrap();
    let sealed = storage.open_read("a").unwrap();
    let maps: Vec<_> = (0..33_000).map(|_| sealed.map().unwrap()).collect();
    assert!(maps.iter().flatten().count() <= 32_000);
    assert!(maps.last().unwrap().is_none());
    drop(maps);
    assert!(sealed.map().unwrap().is_some());
}

#[test]
fn the_list_shows_the_logs_files_only() {
    let (_dir, storage) = temp_storage(Mapping::On);
    for name in ["b.log", "a-1", "c"] {
        storage.create(name).unwrap();
    }
    std::fs::create_dir(storage.path().join("sub")).unwrap();
    std::fs::write(storage.path().join("Notes.TXT"), "x").unwrap();
    storage.rename("c", "a-0").unwrap();
    assert_eq!(storage.list().unwrap(), ["a-0", "a-1", "b.log"]);
    storage.remove("a-1").unwrap();
    storage.sync_dir().unwrap();
    assert_eq!(storage.list().unwrap(), ["a-0", "b.log"]);
}

#[test]
fn names_cannot_leave_the_directory() {
    let (_dir, storage) = temp_storage(Mapping::On);
    for name in ["", ".", "..", "../a", "a/b", "LOCK", "A"] {
        let e = storage.create(name).map(drop).expect_err(name);
        assert_eq!(e.kind(), io::ErrorKind::InvalidInput, "{name}");
    }
    storage.create("a").unwrap();
    let again = storage.create("a").map(drop).expect_err("exists");
    assert_eq!(again.kind(), io::ErrorKind::AlreadyExists);
}

#[test]
fn both_runs_its_closures_concurrently() {
    let (_dir, storage) = temp_storage(Mapping::Off);
    let (ask, asked) = std::sync::mpsc::channel();
    let (answer, answered) = std::sync::mpsc::channel();
    let one = move || {
        ask.send(1).unwrap();
        answered.recv().unwrap()
    };
    let other = move || {
        answer.send(2).unwrap();
        asked.recv().unwrap()
    };
    // Running them one after the other would deadlock.
    assert_eq!(storage.both(one, other), (2, 1));
}

#[test]
fn preallocation_fills_the_holes_of_a_sparse_file() {
    let (_dir, storage) = temp_storage(Mapping::Off);
    let file = storage.create("file").unwrap();
    file.set_len(1 << 20).unwrap();
    assert!(!file.has_space_for(1 << 20).unwrap(), "the file is sparse");
    file.preallocate(1 << 20).unwrap();
    assert!(file.has_space_for(1 << 20).unwrap());
    assert!(!file.has_space_for(2 << 20).unwrap());
}

#[test]
fn files_beyond_the_slots_are_closed_and_reopened_for_each_read() {
    let (_dir, storage) = temp_storage(Mapping::Off);
    let dir = Arc::into_inner(storage.dir).unwrap();
    let storage = DirStorage { dir: Arc::new(LockedDir { slots: Slots::new(1), ..dir }) };
    let sealed = |name: &str| {
        storage.create(name).unwrap().write_at(0, name.as_bytes()).unwrap();
        let mut file = storage.open_read(name).unwrap();
        file.allow_closing();
        file
    };
    let read = |file: &DirFile| {
        let mut byte = [0];
        read_exact_at(file, 0, &mut byte).map(|()| byte[0]).map_err(|error| error.kind())
    };
    let kept = sealed("a");
    let closed = sealed("b");
    assert!(matches!(closed.file, Descriptor::Closed { .. }));
    assert_eq!((read(&kept), read(&closed)), (Ok(b'a'), Ok(b'b')));

    storage.rename("a", "b").unwrap();
    assert_eq!((read(&kept), read(&closed)), (Ok(b'a'), Err(io::ErrorKind::NotFound)));
    drop(kept);
    assert!(matches!(sealed("c").file, Descriptor::Open { .. }));
}
