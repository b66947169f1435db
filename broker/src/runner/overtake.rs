//! Lets cheap inputs pass the costly ones that wait in the inbox.
//!
//! A group that is full of work may leave many rounds' worth of costly inputs behind. A publish to another topic would
//! wait for all of them, however short each round is. So cheap inputs from other senders join the group too.
//!
//! Invariant: the inputs of one stream or session stay in order, and nothing passes an input that may concern others.

use std::collections::BTreeSet;

use millpond_protocol::SessionId;
use millpond_wal::storage::Storage;

use super::thread::{Envelope, EventLoop, Question};
use crate::host::clock::Clock;
use crate::shard::GROUP_WORK_MAX;
use crate::shard::io::{Input, StreamId};

/// Maximum number of waiting messages that are searched in one round.
const SEARCHED_MAX: usize = 1_024;
/// An input with at most this much expected work is cheap.
const CHEAP_WORK_MAX: u64 = GROUP_WORK_MAX / 16;

/// The owner of inputs that must stay in order.
#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Sender {
    Stream(StreamId),
    Session(SessionId),
}

impl<S: Storage, C: Clock> EventLoop<S, C> {
    /// Handles waiting inputs that are cheap and follow no other of their sender, up to half a group's work.
    pub(super) fn overtake(&mut self) {
        let mut passed = BTreeSet::new();
        let mut work_left = GROUP_WORK_MAX / 2;
        let mut at = 0;
        for _ in 0..SEARCHED_MAX {
            if self.shard.is_group_at_size_limit() || work_left == 0 {
                return;
            }
            if at == self.received.len() {
                self.received.extend(self.messages.try_recv());
            }
            let input = match self.received.get(at) {
                Some(Envelope::Input(input) | Envelope::Ask(.., Question::Input(input))) => input,
                Some(Envelope::Ask(..)) => {
                    at += 1;
                    continue;
                }
                _ => return,
            };
            let Some(sender) = sender_of(input) else {
                return;
            };
            let work = self.shard.expected_work(input);
            let work = work.filter(|work| *work <= CHEAP_WORK_MAX && !passed.contains(&sender));
            // A sender of many small but costly inputs must not use up the others' share.
            if work != Some(0) {
                passed.insert(sender);
            }
            match work {
                Some(work) => {
                    work_left = work_left.saturating_sub(work);
                    let message = self.received.remove(at);
                    message.into_iter().for_each(|message| self.handle(message));
                }
                None => at += 1,
            }
        }
    }
}

/// Returns the sender of an input that other senders may pass.
fn sender_of<K>(input: &Input<K>) -> Option<Sender> {
    match input {
        Input::Publish { stream, .. }
        | Input::Append { stream, .. }
        | Input::Operation { stream, .. } => Some(Sender::Stream(*stream)),
        Input::Settle { session, .. }
        | Input::Commit { session, .. }
        | Input::Credit { session, .. }
        | Input::Sent { session, .. }
        | Input::Dropped { session, .. }
        | Input::Renew { session } => Some(Sender::Session(*session)),
        _ => None,
    }
}
