//! Fuzzes the snapshot reader with a corrupted file. It must open or fail cleanly, and any chunk that it returns must
//! be the one that was written.

use crate::Input;
use crate::reseal::reseal;
use crate::store::{STORE, files, put_file};
use millpond_wal::sim::SimStorage;
use millpond_wal::snapshot::{self, Snapshot};

pub fn check(input: &[u8]) {
    let mut input = Input(input);
    let original = files().iter().find(|file| file.name.starts_with("snapshot-"));
    let original = original.expect("the store has this file");
    let number = snapshot::number_of(&original.name).expect("it has a snapshot's name");
    let repaired = input.u8() % 2 == 1;
    let mut bytes = original.bytes.clone();
    let mut length = original.length;
    while !input.is_empty() {
        let at = usize::from(input.u16());
        let count = input.u8();
        let edit = input.bytes((count % 64).into());
        if edit.is_empty() {
            length = length.min(at as u64);
            bytes.truncate(at);
        }
        let end = bytes.len().min(at + edit.len());
        if at < end {
            bytes[at..end].copy_from_slice(&edit[..end - at]);
        }
    }
    if repaired {
        reseal(&mut bytes);
    }
    let storage = SimStorage::new(1);
    put_file(&storage, &original.name, &bytes, length);
    let Ok(snapshot) = Snapshot::open(storage, STORE, number) else {
        return;
    };
    let _ = snapshot.info();
    let _ = snapshot.verify();
    for (id, chunk) in snapshot.chunks().flatten() {
        let written: &[u8] = if id.0 == 3 { b"the state" } else { &[5; 300] };
        assert!(repaired || chunk == written);
    }
}
