//! Fuzzes `Queue::restore` with arbitrary chunks. It must succeed or fail cleanly, and a restored state must be safe to
//! query and to snapshot again.

use crate::Input;
use bytes::Bytes;
use millpond_protocol::Timestamp;
use millpond_queue::{Options, Queue};

pub fn check(input: &[u8]) {
    let mut input = Input(input);
    let mut chunks = Vec::new();
    while !input.is_empty() {
        let id = input.u64();
        chunks.push((id, Bytes::copy_from_slice(input.length_prefixed())));
    }
    let Ok(mut queue) = Queue::restore(Options::default(), chunks.into_iter()) else {
        return;
    };
    for topic in queue.topics(None, 100) {
        if let Some(id) = queue.topic_id(&topic.name) {
            let _ = queue.subscriptions([id], Timestamp(1), usize::MAX);
        }
    }
    let _ = queue.snapshot();
}
