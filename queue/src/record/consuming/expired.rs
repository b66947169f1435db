//! The deadlines that an expiry record reports as passed.

use millpond_protocol::control::LeaseName;
use millpond_protocol::{Offset, ProducerKey, SessionId, SubscriptionId, TopicId};
use serde::{Deserialize, Serialize};

use crate::record::{FailureHistory, LeaseRange};

/// A deadline that has passed. The passage of time changes no state by itself; applying this record does.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Expired {
    /// Handlers that ran longer than `processing_timeout`.
    Processing { subscription: SubscriptionId, session: SessionId, items: Vec<Overdue> },
    /// Messages that a consumer held for longer than `hold_max` without starting them.
    Held { subscription: SubscriptionId, session: SessionId, ranges: Vec<LeaseRange> },
    /// Messages whose own TTL has passed.
    Ttl { topic: TopicId, offsets: Vec<Offset> },
    /// The messages before `below` are older than the topic's TTL.
    TopicTtl { topic: TopicId, below: Offset },
    /// The messages before `below` are older than the subscription's `max_age`. From `Level::Accounting` on, this also
    /// expires the redriven messages that are too old, wherever they are.
    MaxAge { subscription: SubscriptionId, below: Offset },
    /// Producers that were idle too long.
    Producers { producers: Vec<ProducerKey> },
    /// Messages that waited in a lagging consumer's prefetch buffer while another consumer was idle. These deliveries
    /// do not count towards `max_deliveries`. Those of `Held` do, below `Level::Failures`.
    Recalled { subscription: SubscriptionId, session: SessionId, ranges: Vec<LeaseRange> },
    /// A subscription that has had no consumer for `after_ms`, its `expire_after`. With `in_steps`, it has too many rows
    /// for one record to delete. Only from `Level::Holds` on.
    Subscription { subscription: SubscriptionId, after_ms: u64, in_steps: bool },
}

/// A lease that exceeded the processing timeout. `story` is the message's failure history.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Overdue {
    pub lease: LeaseName,
    pub story: FailureHistory,
}
