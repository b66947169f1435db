//! Remembers each worker's latest take, so that the worker can cancel it or report that its response was lost.
//!
//! A worker numbers its takes, so requests may overtake each other or be repeated. Forgetting a worker is safe: the
//! leases of a lost response then run out by themselves.

use std::collections::HashMap;

use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use super::Leases;
use crate::service::access::auth::Caller;

/// The memory for workers that have no take in progress. Beyond it, they are all forgotten.
const IDLE_BYTES_MAX: usize = 4 << 20;
/// An upper estimate of the memory of an entry and its key, without its leases.
const ENTRY_BYTES: usize = 768;

/// Names one take of a worker.
pub struct Sequence {
    pub worker: String,
    pub number: u64,
    /// The last take whose response the worker has read. It will read none of those that it has sent since.
    pub received: Option<u64>,
}

/// The name of a token and a worker's id. No token can reach the takes of another.
type Key = (Option<String>, String);

#[derive(Default)]
pub(in crate::service) struct Workers(Mutex<Table>);

#[derive(Default)]
struct Table {
    entries: HashMap<Key, Entry>,
    /// The growth since idle workers were last forgotten.
    added_bytes: usize,
}

#[derive(Default)]
struct Entry {
    /// The highest number that has arrived or was cancelled.
    seen: u64,
    /// The number of the take whose response the worker may still read, or 0.
    current: u64,
    /// Ends that take's wait. `None` once it has responded.
    cancel: Option<CancellationToken>,
    /// The leases in its response.
    sent: Vec<Leases>,
}

/// A take in progress.
pub(super) struct Turn<'a> {
    workers: &'a Workers,
    name: Option<(Key, u64)>,
    pub cancel: CancellationToken,
    /// The same take has arrived before, as when a proxy repeats it.
    pub is_repeat: bool,
}

impl Workers {
    /// Starts a take in place of the worker's earlier one. Also returns the leases that the worker has missed.
    pub(super) fn begin(
        &self,
        caller: &Caller,
        sequence: Option<Sequence>,
    ) -> (Turn<'_>, Vec<Leases>) {
        let mut turn =
            Turn { workers: self, name: None, is_repeat: false, cancel: CancellationToken::new() };
        let Some(Sequence { worker, number, received }) = sequence else {
            return (turn, Vec::new());
        };
        let key = (caller.token.clone(), worker);
        let lost = self.change(key.clone(), |entry| {
            if number <= entry.seen {
                turn.cancel.cancel();
                turn.is_repeat = number == entry.current;
                // If a cancel has overtaken it, it may still be the only report of a lost response.
                return if turn.is_repeat { Vec::new() } else { entry.end_up_to(number, received) };
            }
            let lost = entry.end_up_to(number, received);
            entry.current = number;
            entry.cancel = Some(turn.cancel.clone());
            entry.sent = Vec::new();
            turn.name = Some((key, number));
            lost
        });
        (turn, lost)
    }

    /// Ends the takes up to this one, even if they have yet to arrive. Returns the leases that the worker has missed.
    pub(super) fn cancel(&self, caller: &Caller, sequence: Sequence) -> Vec<Leases> {
        let key = (caller.token.clone(), sequence.worker);
        self.change(key, |entry| entry.end_up_to(sequence.number, sequence.received))
    }

    fn change<T>(&self, key: Key, change: impl FnOnce(&mut Entry) -> T) -> T {
        let Table { entries, added_bytes } = &mut *self.0.lock();
        if *added_bytes > IDLE_BYTES_MAX {
            entries.retain(|_, entry| entry.cancel.is_some());
            *added_bytes = 0;
        }
        let before = entries.get(&key).map_or(0, Entry::bytes);
        let entry = entries.entry(key).or_default();
        let result = change(entry);
        *added_bytes = (*added_bytes + entry.bytes()).saturating_sub(before);
        result
    }
}

impl Entry {
    fn end_up_to(&mut self, number: u64, received: Option<u64>) -> Vec<Leases> {
        self.seen = self.seen.max(number);
        if self.current > number {
            return Vec::new();
        }
        self.cancel.iter().for_each(CancellationToken::cancel);
        if received.is_none_or(|received| received >= self.current) {
            return Vec::new();
        }
        self.current = 0;
        self.cancel = None;
        std::mem::take(&mut self.sent)
    }

    fn bytes(&self) -> usize {
        let of = |Leases { target, names, .. }: &Leases| {
            size_of::<Leases>()
                + target.topic.len()
                + target.subscription.len()
                + size_of_val(&names[..])
        };
        ENTRY_BYTES + self.sent.iter().map(of).sum::<usize>()
    }
}

impl Turn<'_> {
    /// Notes the leases that are about to be sent. Returns false if the worker has replaced or given up this take.
    pub(super) fn end(mut self, sent: &[Leases]) -> bool {
        self.record(sent)
    }

    fn record(&mut self, sent: &[Leases]) -> bool {
        self.name.take().is_none_or(|(key, number)| {
            self.workers.change(key, |entry| {
                if entry.current == number {
                    entry.cancel = None;
                    entry.sent = sent.to_vec();
                }
                entry.current == number
            })
        })
    }
}

impl Drop for Turn<'_> {
    fn drop(&mut self) {
        self.record(&[]);
    }
}
