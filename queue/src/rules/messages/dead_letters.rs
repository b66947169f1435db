//! Finds dead letters and the bodies that they refer to, and decides whether one can return to its subscription.
//!
//! Replay depends on this file, so a change to a result needs a new [`Level`](crate::level::Level).

use std::borrow::Cow;

use millpond_protocol::control::RedriveTarget;
use millpond_protocol::{Offset, TopicId};

use crate::level::Level;
use crate::queue::Queue;
use crate::state::dead_letter::DeadLetter;
use crate::state::subscription::Subscription;
use crate::state::topic::Topic;

impl Queue {
    /// Returns the topic and offset under which this message's body was published. These differ from the arguments for
    /// dead letters and for messages redriven to their topic.
    #[must_use]
    pub fn body_of(&self, topic: TopicId, offset: Offset) -> (TopicId, Offset) {
        let Some(found) = self.topics.get(&topic) else {
            return (topic, offset);
        };
        if let Some(letter) = found.dead_letters.get(offset.0) {
            return letter.body;
        }
        let alias = found.aliases.get(offset.0);
        alias.map_or((topic, offset), |body| *body)
    }

    /// Returns the dead letter at this offset of a dead-letter topic.
    #[must_use]
    pub fn dead_letter_at(&self, topic: TopicId, offset: Offset) -> Option<Cow<'_, DeadLetter>> {
        self.topics.get(&topic)?.dead_letters.get(offset.0)
    }

    /// Returns the dead letter of a subscription's message.
    pub(crate) fn dead_letter_of(
        &self,
        sub: &Subscription,
        offset: u64,
    ) -> Option<Cow<'_, DeadLetter>> {
        let (dead, at) = *sub.dead.get(offset)?;
        self.dead_letter_at(dead, at)
    }

    /// Returns whether this message was redriven into any subscription below that subscription's ack floor.
    pub(crate) fn is_reopened(&self, id: TopicId, offset: u64) -> bool {
        let subs = self.topics.get(&id).into_iter();
        let mut subs = subs.flat_map(|topic| topic.subscriptions.values());
        subs.any(|id| {
            let sub = self.subscriptions.get(id);
            sub.is_some_and(|sub| sub.reopened.contains(offset))
        })
    }

    /// Returns whether a dead letter has been handled: every subscription of its topic has finished it, none has parked
    /// it, and at least one has finished it for a cause.
    pub(crate) fn is_handled(&self, dead: &Topic, offset: u64) -> bool {
        let mut was_offered = false;
        for id in dead.subscriptions.values() {
            if let Some(sub) = self.subscriptions.get(id) {
                if !sub.is_finished(offset) || sub.parked.contains(offset) {
                    return false;
                }
                was_offered |= sub.start <= offset;
            }
        }
        match &dead.ledger {
            Some(ledger) => ledger.is_handled(offset) && !dead.subscriptions.is_empty(),
            None => was_offered && !dead.dead_letters.unseen.contains(offset),
        }
    }

    /// Returns whether a dead letter may be redriven: it has not been handled, or it still blocks its key.
    pub(crate) fn is_redrivable(&self, dead: &Topic, offset: u64) -> bool {
        let blocks = || {
            let letter = dead.dead_letters.get(offset);
            letter.is_some_and(|letter| self.blocks_key(&letter))
        };
        !self.is_handled(dead, offset) || (self.has_level(Level::Accounting) && blocks())
    }

    pub(crate) fn blocks_key(&self, letter: &DeadLetter) -> bool {
        let sub = self.subscriptions.get(&letter.subscription_id);
        sub.is_some_and(|sub| sub.is_blocker(letter.source_offset.0))
    }

    /// Returns whether the target of a redrive still exists, and has room for this dead letter.
    pub(crate) fn can_return(
        &self,
        dead: TopicId,
        offset: u64,
        letter: &DeadLetter,
        target: RedriveTarget,
    ) -> bool {
        let exists = match target {
            RedriveTarget::Subscription => {
                let sub = self.subscriptions.get(&letter.subscription_id);
                sub.is_some_and(|sub| sub.dead.contains(letter.source_offset.0))
            }
            RedriveTarget::Topic => {
                self.topics.contains_key(&letter.source) && !self.must_return_in_place(letter)
            }
        };
        exists
            && !self.would_not_wait(letter)
            && self.has_room_for_letter(dead, offset, letter, target)
    }
}
