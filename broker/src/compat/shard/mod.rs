//! The shard's released entry points, and the types that they take. They hold no rules, and only convert.
//!
//! The broker itself uses the types of `shard::internal`. A new field or variant there needs at most an arm in `convert`.
//! To change a type that `io` or `operation` still shares with the shard, first copy it to here.

mod convert;
pub mod io;
pub mod operation;

use std::mem::take;

use millpond_wal::storage::Storage;

use self::convert::Converted;
use self::io::{AppendedBatch, Input, Output, StreamId};
use crate::host::clock::{ANCHOR_BYTES, Clock};
use crate::shard::replica::Entry;
use crate::shard::{CommitStats, Fatal, Job, Shard, internal};

/// The results of one round of the shard, in order.
pub struct Outbox<S: Storage> {
    pub replies: Vec<(StreamId, Output)>,
    /// Batches that were just appended. The cache of recent bodies takes those marked `is_wanted`.
    pub fresh: Vec<AppendedBatch>,
    /// Slow work for the maintenance thread. Each result comes back through [`Shard::job_done`].
    pub jobs: Vec<Job<S>>,
    /// Names of tokens that have just been revoked.
    pub revoked: Vec<String>,
    /// Sizes and sync times of the groups committed in this round.
    pub commits: Vec<CommitStats>,
}

impl<S: Storage> Default for Outbox<S> {
    fn default() -> Self {
        Self {
            replies: Vec::new(),
            fresh: Vec::new(),
            jobs: Vec::new(),
            revoked: Vec::new(),
            commits: Vec::new(),
        }
    }
}

impl<S: Storage> Outbox<S> {
    /// Runs a step that may take replies out of the outbox, as a leader does to hold them back.
    fn lend<T>(&mut self, step: impl FnOnce(&mut internal::Outbox<S>) -> T) -> T {
        let replies = take(&mut self.replies).into_iter();
        let replies = replies.map(|(stream, output)| (stream, output.into()));
        self.run(replies.collect(), step)
    }

    /// Runs a step on the shard's own outbox, which starts with `replies`, and appends the results to this one.
    fn run<T>(
        &mut self,
        replies: Vec<(StreamId, internal::Output)>,
        step: impl FnOnce(&mut internal::Outbox<S>) -> T,
    ) -> T {
        let mut own = internal::Outbox { replies, ..internal::Outbox::default() };
        let result = step(&mut own);
        let replies = own.replies.into_iter();
        self.replies.extend(replies.map(|(stream, output)| (stream, output.into())));
        self.fresh.extend(own.fresh);
        self.jobs.extend(own.jobs);
        self.revoked.extend(own.revoked);
        self.commits.extend(own.commits);
        result
    }
}

#[doc(hidden)]
impl<S: Storage, C: Clock> Shard<S, C> {
    /// Like [`Self::handle_input`].
    pub fn input<K>(&mut self, input: Input<K>, out: &mut Outbox<S>) {
        // An input only adds replies. Converting the earlier ones for each input would take quadratic time.
        out.run(Vec::new(), |out| match Converted::from(input) {
            Converted::Input(input) => self.handle_input(input, out),
            Converted::Request(stream, id, request) => {
                self.released_request(stream, id, *request, out)
            }
            Converted::Administration(stream, operation) => {
                self.released_operation(stream, *operation, out)
            }
        });
    }

    /// Like [`Self::commit_group`].
    pub fn commit(&mut self, out: &mut Outbox<S>) -> Result<(), Fatal> {
        out.lend(|out| self.commit_group(out))
    }

    /// Like [`Self::commit_group_if_due`].
    pub fn commit_if_due(&mut self, out: &mut Outbox<S>) -> Result<(), Fatal> {
        out.lend(|out| self.commit_group_if_due(out))
    }

    /// Like [`Self::dispatch_due`].
    pub fn dispatch(&mut self, out: &mut Outbox<S>) {
        out.lend(|out| self.dispatch_due(out));
    }

    /// Like [`Self::dispatch_before_commit`].
    pub fn dispatch_early(&mut self, out: &mut Outbox<S>) {
        out.lend(|out| self.dispatch_before_commit(out));
    }

    /// Like [`Self::plan_maintenance`].
    pub fn maintain(&mut self, out: &mut Outbox<S>) -> Result<(), Fatal> {
        out.lend(|out| self.plan_maintenance(out))
    }

    /// Like [`Self::shut_down`].
    pub fn close(self, out: &mut Outbox<S>) -> Result<[u8; ANCHOR_BYTES], Fatal> {
        out.lend(|out| self.shut_down(out))
    }

    /// Like [`Self::apply_committed`].
    pub fn apply_entry(&mut self, entry: &Entry, out: &mut Outbox<S>) -> Result<(), Fatal> {
        out.lend(|out| self.apply_committed(entry, out))
    }

    /// Like [`Self::request_confirmation_if_needed`].
    pub fn confirm_leadership_if_needed(&mut self, out: &mut Outbox<S>) {
        out.lend(|out| self.request_confirmation_if_needed(out));
    }

    /// Like [`Self::finish_confirmation`].
    pub fn leadership_confirmed(&mut self, out: &mut Outbox<S>) {
        out.lend(|out| self.finish_confirmation(out));
    }
}

#[cfg(test)]
mod tests {
    use millpond_wal::sim::SimStorage;

    use super::*;

    #[test]
    fn a_step_can_hold_back_earlier_replies_and_return_them_in_order() {
        let mut out = Outbox::<SimStorage>::default();
        out.replies.push((StreamId(1), Output::SessionClosed));
        let held = out.lend(|own| take(&mut own.replies));
        assert!(out.replies.is_empty());

        out.replies.push((StreamId(2), Output::SettlementsOpened));
        out.lend(|own| own.replies.extend(held));
        assert!(matches!(
            out.replies[..],
            [(StreamId(2), Output::SettlementsOpened), (StreamId(1), Output::SessionClosed)]
        ));
    }
}
