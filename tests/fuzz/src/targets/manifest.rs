//! Fuzzes recovery with a manifest that continues with arbitrary records, all with valid checksums.

use std::convert::Infallible;

use crate::Input;
use crate::reseal::{BLOCK_BYTES, reseal};
use crate::store::{File, files, options, put_file};
use millpond_wal::sim::SimStorage;
use millpond_wal::{Log, verify};

const NAME: &str = "manifest";
const HEADER: usize = 40;

pub fn check(input: &[u8]) {
    let mut input = Input(input);
    let original = files().iter().find(|file| file.name == NAME);
    let original = original.expect("the store has this file");
    let manifest = extend_manifest(original, &mut input);
    let storage = SimStorage::new(1);
    for file in files().iter().filter(|file| file.name != NAME) {
        put_file(&storage, &file.name, &file.bytes, file.length);
    }
    let length = original.length.max(manifest.len() as u64);
    put_file(&storage, NAME, &manifest, length);
    let _ = verify(&storage);
    if let Ok(opened) = Log::open(storage.clone(), options()) {
        let mut log = opened.log;
        let _ = log.replay(|_, _| Ok::<(), Infallible>(()));
    }
    let _ = verify(&storage);
}

/// Keeps the first few records of the manifest, and appends records whose payloads come from the input.
fn extend_manifest(original: &File, input: &mut Input<'_>) -> Vec<u8> {
    let records = original.bytes.len() / BLOCK_BYTES;
    let kept = usize::from(input.u8()) % (records + 1);
    let mut out = original.bytes[..kept * BLOCK_BYTES].to_vec();
    while !input.is_empty() && out.len() < original.length as usize {
        let sequence = (out.len() / BLOCK_BYTES) as u64 + 1;
        let durable = input.u8();
        let payload = input.length_prefixed();
        let payload = &payload[..payload.len().min(BLOCK_BYTES - HEADER)];
        let at = out.len();
        out.extend_from_slice(b"MPMF\0\0\0\0");
        out.extend_from_slice(&(payload.len() as u32).to_le_bytes());
        out.extend_from_slice(&[1, 0, 0, 0]);
        out.extend_from_slice(&sequence.to_le_bytes());
        out.extend_from_slice(&u64::from(durable).to_le_bytes());
        out.extend_from_slice(&[0; 8]);
        out.extend_from_slice(payload);
        out.resize(at + BLOCK_BYTES, 0);
    }
    reseal(&mut out);
    out
}
