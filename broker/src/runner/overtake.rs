//! Lets small inputs pass the large or costly ones that wait in the inbox.
//!
//! A group that is full, of bytes or of work, may leave many rounds' worth of inputs behind. A publish to another topic
//! or a worker's take would wait for all of them. So each full group has a reserve for the small inputs of other senders.
//! It comes on top of the group's limits, so an import keeps its rate.
//!
//! Invariant: the inputs of one stream or session stay in order, and nothing passes an input that may concern others.

use std::collections::BTreeMap;

use millpond_protocol::{ProducerKey, SessionId};
use millpond_wal::storage::Storage;

use super::thread::{Envelope, EventLoop, Question};
use crate::host::clock::Clock;
use crate::shard::GROUP_WORK_MAX;
use crate::shard::io::{Input, StreamId};

/// Maximum number of waiting messages that are searched in one round.
const SEARCHED_MAX: usize = 1_024;
/// The reserve of a full group. The input that uses it up still joins whole.
const RESERVE: Cost = Cost { work: GROUP_WORK_MAX / 2, bytes: 256 << 10 };
/// The part of the reserve that one sender may use.
const SHARE: Cost = Cost { work: RESERVE.work / 8, bytes: RESERVE.bytes / 8 };

/// The owner of inputs that must stay in order.
#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Sender {
    Stream(StreamId),
    Session(SessionId),
    /// A producer that has finished. It sends nothing more.
    Closed(ProducerKey),
}

/// An amount of the reserve. Work or bytes count only while the group is full of them.
#[derive(Copy, Clone, Debug)]
struct Cost {
    work: u64,
    bytes: usize,
}

impl Cost {
    fn checked_sub(self, other: Self) -> Option<Self> {
        let work = self.work.checked_sub(other.work)?;
        Some(Self { work, bytes: self.bytes.checked_sub(other.bytes)? })
    }
}

impl<S: Storage, C: Clock> EventLoop<S, C> {
    /// Handles the waiting inputs that fit into their senders' shares, until the reserve is used up.
    pub(super) fn overtake(&mut self) {
        // A share is `None` once an input of its sender stays behind.
        let mut shares = BTreeMap::new();
        let mut left = RESERVE;
        let mut at = 0;
        for _ in 0..SEARCHED_MAX {
            if left.work == 0 || left.bytes == 0 || !self.shard.has_room_for_small_input() {
                return;
            }
            if at == self.received.len() {
                self.received.extend(self.messages.try_recv());
            }
            let Some(message) = self.received.get(at) else { return };
            let Some(sender) = sender_of(message) else { return };
            let cost = self.expected_cost(message);
            let share = shares.entry(sender).or_insert(Some(SHARE));
            *share = share.zip(cost).and_then(|(share, cost)| share.checked_sub(cost));
            let Some(cost) = share.and(cost) else {
                at += 1;
                continue;
            };
            // Only a publish has a known size beforehand, so the reserve is charged with the group's growth.
            let before = self.shard.is_group_at_size_limit().then(|| self.shard.group_bytes());
            if let Some(message) = self.received.remove(at) {
                self.handle(message);
            }
            let grown = before.map_or(0, |bytes| self.shard.group_bytes().saturating_sub(bytes));
            left.bytes = left.bytes.saturating_sub(grown);
            left.work = left.work.saturating_sub(cost.work);
        }
    }

    /// Returns the part of the reserve that `message` would take, or `None` if that is not known.
    fn expected_cost(&self, message: &Envelope) -> Option<Cost> {
        let work = match message {
            Envelope::Input(input) | Envelope::Ask(.., Question::Input(input)) => {
                self.shard.expected_work(input)?
            }
            Envelope::Ask(.., Question::Exchange(exchange, _)) => {
                self.shard.exchange_work(exchange)
            }
            Envelope::Register(..) => 0,
            _ => return None,
        };
        Some(Cost {
            work: if self.shard.is_group_full_of_inputs() { work } else { 0 },
            bytes: if self.shard.is_group_at_size_limit() { message.publish_bytes() } else { 0 },
        })
    }
}

/// Returns the sender of a message that other senders may pass.
fn sender_of(message: &Envelope) -> Option<Sender> {
    match message {
        Envelope::Input(input) | Envelope::Ask(.., Question::Input(input)) => {
            sender_of_input(input)
        }
        Envelope::Ask(stream, ..)
        | Envelope::Register(stream, _)
        | Envelope::Unregister(stream) => Some(Sender::Stream(*stream)),
        Envelope::Command(..) => None,
    }
}

fn sender_of_input<K>(input: &Input<K>) -> Option<Sender> {
    match input {
        // Opening a named producer, or resuming one, fences the publishes of another stream.
        Input::OpenProducer { open, .. } if open.producer_id.is_some() || open.resume.is_some() => {
            None
        }
        Input::OpenProducer { stream, .. }
        | Input::Publish { stream, .. }
        | Input::Append { stream, .. }
        | Input::Operation { stream, .. }
        | Input::Authenticate { stream, .. }
        | Input::CancelTake { stream } => Some(Sender::Stream(*stream)),
        Input::Settle { session, .. }
        | Input::Commit { session, .. }
        | Input::Credit { session, .. }
        | Input::Sent { session, .. }
        | Input::Dropped { session, .. }
        | Input::Renew { session } => Some(Sender::Session(*session)),
        Input::CloseProducer { producer, .. } => Some(Sender::Closed(*producer)),
        _ => None,
    }
}
