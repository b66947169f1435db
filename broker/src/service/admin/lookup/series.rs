//! Lets a client end its own wait with a later request, so that it can change its list without closing a connection.
//!
//! A name is kept only while a request with it is in progress.

use std::collections::HashMap;

use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

/// The latest request of each name: its sequence number, and the signal that ends it.
#[derive(Default)]
pub(super) struct Series(Mutex<HashMap<String, (u64, CancellationToken)>>);

/// One request of a series.
pub(super) struct Member<'a> {
    series: &'a Series,
    name: String,
    pub superseded: CancellationToken,
}

impl Series {
    /// Ends the earlier request of this name, which is the new one itself if a later one has overtaken it.
    pub fn join(&self, name: String, sequence: u64) -> Member<'_> {
        let mut latest = self.0.lock();
        let superseded = CancellationToken::new();
        if latest.get(&name).is_some_and(|(other, _)| *other > sequence) {
            superseded.cancel();
        } else if let Some((_, earlier)) =
            latest.insert(name.clone(), (sequence, superseded.clone()))
        {
            earlier.cancel();
        }
        Member { series: self, name, superseded }
    }
}

impl Drop for Member<'_> {
    fn drop(&mut self) {
        let mut latest = self.series.0.lock();
        if !self.superseded.is_cancelled() {
            latest.remove(&self.name);
        }
    }
}
