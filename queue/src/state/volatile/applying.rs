//! The scratch state of the record that is being applied.

use std::collections::BTreeSet;
use std::sync::Arc;

use millpond_protocol::TopicId;

use crate::state::volatile::sibling_events::SiblingEvents;

#[derive(Debug, Default)]
pub struct Applying {
    /// Topics that may have finished messages to trim. Drained at the end of each `apply`.
    pub topics_to_trim: BTreeSet<TopicId>,
    pub sibling_events: SiblingEvents,
    /// The consumer behind the take or the settlement that is being applied. `None` between records.
    pub acting_consumer: Option<Arc<str>>,
}
