//! Decides which of a message's properties choose its lane in a subscription.
//!
//! Replay depends on this file, so a change to a result needs a new [`Level`](crate::level::Level).

use std::hash::Hasher;

use millpond_protocol::MessageView;
use siphasher::sip::SipHasher13;

use crate::planted::{self, Bug};
use crate::record::{KeyHash, LaneId, PRIORITY_DEFAULT, priority_of};
use crate::state::subscription::Subscription;
use crate::state::subscription::lanes::Layout;

/// A subscription's rule for finding the lane of a message.
#[derive(Copy, Clone, Debug)]
pub(crate) struct LaneRule {
    layout: Layout,
    /// The hash key. Publishers do not know it, so they cannot choose keys that share a lane.
    salt: (u64, u64),
}

impl LaneRule {
    /// Returns `None` if the subscription has no lanes.
    pub fn of(sub: &Subscription) -> Option<Self> {
        Some(Self { layout: sub.lanes.as_ref()?.layout, salt: (sub.created_at.0, sub.id.0.into()) })
    }

    pub fn lane_of(self, message: &MessageView<'_>) -> LaneId {
        let key = Some(message.key()).filter(|key| self.layout.uses_keys && !key.is_empty());
        let key = key.filter(|_| self.layout.is_ordered || !planted::is(Bug::FairnessIgnoresKeys));
        let uses_priorities = self.layout.uses_priorities && !planted::is(Bug::PriorityIgnored);
        let priority = uses_priorities.then(|| priority_of(message));
        LaneId {
            key: key.map_or(KeyHash::NONE, |key| self.hash(key)),
            priority: priority.unwrap_or(PRIORITY_DEFAULT),
        }
    }

    fn hash(self, key: &[u8]) -> KeyHash {
        let mut hasher = SipHasher13::new_with_keys(self.salt.0, self.salt.1);
        hasher.write(key);
        KeyHash((hasher.finish() >> (u64::BITS - KeyHash::BITS)).max(1))
    }
}
