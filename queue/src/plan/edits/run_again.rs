//! Shares a topic's room among the messages in a preview of running again.

use millpond_protocol::SubscriptionId;
use millpond_protocol::call::{EditResult, EditedMessage};

use crate::queue::Queue;
use crate::state::topic::usage::Usage;

impl Queue {
    /// Corrects a preview in which each message fits into the topic by itself, although together they may not.
    pub(super) fn share_room(&self, id: SubscriptionId, results: &mut [EditedMessage]) {
        let sub = self.subscriptions.get(&id);
        let Some(topic) = sub.and_then(|sub| self.topics.get(&sub.topic)) else {
            return;
        };
        let mut added = Usage::default();
        for one in results {
            if one.result == EditResult::Changed
                && !self.has_room_to_return(topic, one.offset.0, &mut added)
            {
                one.result = EditResult::NoRoom;
            }
        }
    }
}
