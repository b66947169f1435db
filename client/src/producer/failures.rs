//! Records a producer's failed messages, and decides which of them a `flush` or a `close` reports.
//!
//! Each clone has an account. Its flush reports every failure of its own messages since its last flush. The failures that
//! a dropped clone has not reported go to one more account, which the next flush of any clone reports too.
//!
//! A failure is unreported until a receipt, a flush or a close has returned it. The client counts those of all its
//! producers, for its own `close`.

use std::collections::HashMap;
use std::sync::Arc;

use millpond_protocol::Sequence;
use parking_lot::Mutex;

use crate::error::Error;
use crate::unreported::{Unreported, flush_result, worse};

/// Identifies one clone of a producer. It is never reused.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct CloneId(u64);

#[derive(Default)]
pub struct Failures {
    state: Mutex<FailureState>,
    /// Lock it after `state`.
    of_client: Arc<Mutex<Unreported>>,
}

#[derive(Default)]
struct FailureState {
    last_clone: CloneId,
    /// The highest sequence that has failed.
    highest: Sequence,
    clones: HashMap<CloneId, Account>,
    of_dropped_clones: Account,
}

#[derive(Default)]
struct Account {
    /// The error for the clone's next flush, even if a receipt has returned it.
    since_flush: Option<Error>,
    unreported: Unreported,
    /// A message up to this sequence may have been reported already, so its receipt must not be counted again.
    reported_up_to: Sequence,
}

impl Account {
    /// Marks all its failures as reported, and returns their error.
    fn report(&mut self, highest: Sequence, of_client: &Mutex<Unreported>) -> Option<Error> {
        self.reported_up_to = highest;
        let error = self.unreported.error()?;
        of_client.lock().remove(self.unreported.remove(u64::MAX));
        Some(error)
    }
}

impl FailureState {
    fn account(&mut self, clone: CloneId) -> &mut Account {
        self.clones.get_mut(&clone).unwrap_or(&mut self.of_dropped_clones)
    }
}

impl Failures {
    pub fn new(of_client: Arc<Mutex<Unreported>>) -> Self {
        Self { state: Mutex::default(), of_client }
    }

    pub fn add_clone(&self) -> CloneId {
        let state = &mut *self.state.lock();
        state.last_clone.0 += 1;
        state.clones.insert(state.last_clone, Account::default());
        state.last_clone
    }

    pub fn remove_clone(&self, clone: CloneId) {
        let state = &mut *self.state.lock();
        if let Some(account) = state.clones.remove(&clone) {
            state.of_dropped_clones.unreported.merge(account.unreported);
        }
    }

    /// Records a batch that ends with `last`, given the number of its failed messages from each clone. Call it before
    /// their receipts resolve.
    pub fn add(&self, error: &Error, last: Sequence, clones: impl Iterator<Item = (CloneId, u32)>) {
        let state = &mut *self.state.lock();
        state.highest = state.highest.max(last);
        for (clone, messages) in clones {
            let account = state.account(clone);
            account.since_flush = worse(account.since_flush.take(), Some(error.clone()));
            account.unreported.add(u64::from(messages), error);
            self.of_client.lock().add(u64::from(messages), error);
        }
    }

    /// Records that a receipt has returned its error. Call it at most once for each message.
    pub fn reported_by_receipt(&self, clone: CloneId, sequence: Sequence) {
        let state = &mut *self.state.lock();
        let account = state.account(clone);
        if sequence > account.reported_up_to {
            self.of_client.lock().remove(account.unreported.remove(1));
        }
    }

    /// Returns the result of a flush by this clone.
    pub fn report_to_flush(&self, clone: CloneId) -> Result<(), Error> {
        let state = &mut *self.state.lock();
        let highest = state.highest;
        let left_behind = state.of_dropped_clones.report(highest, &self.of_client);
        let account = state.account(clone);
        account.report(highest, &self.of_client);
        flush_result(worse(left_behind, account.since_flush.take()))
    }

    /// Returns the result of closing the producer: the unreported failures of every clone.
    pub fn report_to_close(&self) -> Result<(), Error> {
        let state = &mut *self.state.lock();
        let highest = state.highest;
        let accounts = state.clones.values_mut().chain([&mut state.of_dropped_clones]);
        let errors = accounts.map(|account| account.report(highest, &self.of_client));
        flush_result(errors.fold(None, worse))
    }
}
