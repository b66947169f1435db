//! Remembers declarations in their parsed form, so that a repeat need only give a digest.
//!
//! Only the request is remembered, never its result. A repeat therefore takes every step that the full request would,
//! and nothing here can be out of date. Nothing is logged: a client whose digest is unknown sends its declaration again.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use super::Declaration;
use super::contests::QUIET_MS;

/// The declarations may use this part of the memory budget, up to `BYTES_MAX`.
const BUDGET_DIVISOR: u64 = 64;
const BYTES_MAX: u64 = 32 << 20;
/// The memory for a declaration itself and for each of its objects, apart from their texts.
const OBJECT_BYTES: usize = 3 << 10;
/// The memory for each byte of a declaration's text. A task with a short name has the worst ratio.
const BYTES_PER_TEXT_BYTE: usize = 12;
/// A declaration that has not been repeated for this long is forgotten when another arrives.
const IDLE_MAX: Duration = Duration::from_millis(QUIET_MS);

pub(crate) struct Digests {
    entries: Mutex<HashMap<Key, Entry>>,
    bytes_max: usize,
}

/// The name of a token, and a digest. Notices quote a declaration, so no token may use that of another.
type Key = (Option<String>, String);

struct Entry {
    declaration: Arc<Declaration>,
    bytes: usize,
    used_at: Instant,
}

impl Digests {
    pub fn new(budget_bytes: u64) -> Self {
        Self {
            entries: Mutex::default(),
            bytes_max: (budget_bytes / BUDGET_DIVISOR).min(BYTES_MAX) as usize,
        }
    }

    pub fn get(&self, key: &Key) -> Option<Arc<Declaration>> {
        let mut entries = self.entries.lock();
        let entry = entries.get_mut(key)?;
        entry.used_at = Instant::now();
        Some(entry.declaration.clone())
    }

    /// Remembers a declaration whose text had `text_bytes`, and returns false if there is no room. It evicts none that is
    /// in use, because programs repeat in turn, and each would evict the next one's.
    pub fn insert(&self, key: Key, declaration: Arc<Declaration>, text_bytes: usize) -> bool {
        let objects = 1 + declaration.wishes.len() + declaration.queues.len();
        let bytes = objects * OBJECT_BYTES + text_bytes * BYTES_PER_TEXT_BYTE;
        let mut entries = self.entries.lock();
        let used_at = Instant::now();
        entries.retain(|_, entry| used_at < entry.used_at + IDLE_MAX);
        let has_room = entries.values().map(|it| it.bytes).sum::<usize>() + bytes <= self.bytes_max;
        if has_room {
            entries.insert(key, Entry { declaration, bytes, used_at });
        }
        has_room
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_an_idle_declaration_makes_room_for_another() {
        let digests = Digests::new(2 * OBJECT_BYTES as u64 * BUDGET_DIVISOR);
        let key = |digest: &str| (None, digest.to_owned());
        let empty = Arc::new(Declaration { wishes: Vec::new(), queues: Vec::new() });
        let insert = |digest| digests.insert(key(digest), empty.clone(), 0);
        let is_known = |digest| digests.get(&key(digest)).is_some();
        assert_eq!(["a", "b", "c"].map(insert), [true, true, false]);
        tokio::time::advance(IDLE_MAX).await;
        assert!(is_known("a") && insert("c"));
        assert_eq!(["a", "b", "c"].map(is_known), [true, false, true]);
    }
}
