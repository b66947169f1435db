//! Records a producer's failed messages, and decides which of them a `flush` reports.
//!
//! Failures are counted in the order in which they occur. A flush reports those after the lower of two counts:
//!
//! - The count that its handle had reported when the flush began. A new clone starts before the oldest failure that no
//!   caller has been given, by a flush or by a receipt.
//! - The count before the oldest failure that its own task has enqueued and not been given. So a task that shares a
//!   handle learns of its failure even if another task has flushed first.

use std::collections::HashMap;
use std::thread::{self, ThreadId};

use millpond_protocol::Sequence;
use parking_lot::Mutex;
use tokio::task;

use crate::error::Error;

/// The maximum number of tasks whose unreported failures are remembered, at about 50 bytes each. A task may end without
/// a flush, so at this limit the older half is forgotten.
const TASKS_MAX: usize = 65_536;

/// The task that has enqueued a message, or the thread if it did so outside of any task, as in `block_on`.
#[derive(Copy, Clone, Debug, PartialEq, Eq, Hash)]
pub enum Sender {
    Task(task::Id),
    Thread(ThreadId),
}

impl Sender {
    #[inline]
    pub fn current() -> Self {
        thread_local!(static THREAD: ThreadId = thread::current().id());
        task::try_id().map_or_else(|| Self::Thread(THREAD.with(|id| *id)), Self::Task)
    }
}

#[derive(Default)]
pub struct Failures(Mutex<FailureState>);

#[derive(Default)]
struct FailureState {
    /// The number of batches that have failed.
    count: u64,
    /// The value of `count` at the last ambiguous failure.
    in_doubt: u64,
    last: Option<Error>,
    /// The highest sequence that has failed.
    highest: Sequence,
    /// The failures that no caller has been given.
    unreported: Option<Unreported>,
    /// The failures that their own senders have not been given.
    by_sender: HashMap<Sender, Unreported>,
}

/// Failed messages that have yet to be reported.
#[derive(Copy, Clone)]
struct Unreported {
    messages: u64,
    /// The values of `count` and `highest` before the first of them failed.
    count_before: u64,
    highest_before: Sequence,
}

impl Unreported {
    /// Removes a message whose receipt has returned its error, and returns true if none is left. A message up to
    /// `highest_before` may belong to an earlier report, and so removes nothing.
    fn remove(&mut self, sequence: Sequence) -> bool {
        self.messages -= u64::from(sequence > self.highest_before);
        self.messages == 0
    }
}

impl Failures {
    /// Records a batch that ends with `last`, given the number of its failed messages from each sender. Call it before
    /// their receipts resolve.
    pub fn add(&self, error: &Error, last: Sequence, senders: impl Iterator<Item = (Sender, u32)>) {
        let state = &mut *self.0.lock();
        if state.by_sender.len() >= TASKS_MAX {
            state.forget_older_senders();
        }
        let empty =
            Unreported { messages: 0, count_before: state.count, highest_before: state.highest };
        for (sender, messages) in senders {
            state.unreported.get_or_insert(empty).messages += u64::from(messages);
            state.by_sender.entry(sender).or_insert(empty).messages += u64::from(messages);
        }
        state.count += 1;
        state.highest = state.highest.max(last);
        if *error == Error::Ambiguous {
            state.in_doubt = state.count;
        }
        state.last = Some(error.clone());
    }

    /// Records that a receipt has returned its error. Call it at most once for each message.
    pub fn reported_by_receipt(&self, sender: Sender, sequence: Sequence) {
        let state = &mut *self.0.lock();
        state.unreported.take_if(|all| all.remove(sequence));
        let own = state.by_sender.get_mut(&sender);
        if own.is_some_and(|own| own.remove(sequence)) {
            state.by_sender.remove(&sender);
        }
    }

    /// Returns the failure count, and the result of a flush by `sender` on a handle that had reported `known` failures.
    /// `Ambiguous` takes precedence.
    pub fn report(&self, sender: Sender, known: u64) -> (u64, Result<(), Error>) {
        let state = &mut *self.0.lock();
        let own = state.by_sender.remove(&sender);
        let known = own.map_or(known, |own| own.count_before.min(known));
        state.unreported = None;
        let result = match state.last.as_ref().filter(|_| state.count > known) {
            None => Ok(()),
            Some(_) if state.in_doubt > known => Err(Error::Ambiguous),
            // Repeating the flush would store nothing, and resending all its messages would store some twice.
            Some(last) if last.is_retriable() => {
                Err(Error::FlushFailed { cause: Box::new(last.clone()) })
            }
            Some(last) => Err(last.clone()),
        };
        (state.count, result)
    }

    /// Returns the count up to which every failure has been given to a caller.
    pub fn reported(&self) -> u64 {
        let state = self.0.lock();
        state.unreported.map_or(state.count, |all| all.count_before)
    }
}

impl FailureState {
    fn forget_older_senders(&mut self) {
        let mut counts: Vec<_> = self.by_sender.values().map(|it| it.count_before).collect();
        let middle = counts.len() / 2;
        let median = *counts.select_nth_unstable(middle).1;
        self.by_sender.retain(|_, it| it.count_before > median);
    }
}
