//! The request that removes finished messages.

use millpond_protocol::Timestamp;

use crate::json::request::kinds::*;
use crate::json::request::request;

request! {
    /// A message must meet all the conditions that are given.
    pub struct FinishedFilter where {"examples": [{"outcomes": ["acked", "cancelled"], "tasks": ["export"]}]} {
        /// Only the messages with one of these outcomes. `dead` selects only those that have no dead letter any more.
        outcomes: Vec<String> = Required(Texts), where {
            "items": {"type": "string", "enum": ["acked", "dead", "cancelled", "replaced", "expired", "skipped", "filtered"]},
            "minItems": 1,
            "maxItems": 7
        };
        /// Only the jobs of these tasks. An empty list selects nothing.
        tasks: Option<Vec<String>> = Texts, where {"maxItems": 1000};
        /// Only the messages that were finished at or after this time.
        finished_since: Option<Timestamp> = Instant;
        /// Only the messages that were finished before this time.
        finished_before: Option<Timestamp> = Instant;
        /// Only the message at this offset.
        offset: Option<u64> = AtLeast(0);
        /// The maximum number of messages that this request covers, lowest offsets first.
        limit: Option<u64> = AtLeast(1);
        /// The `next` of the previous response.
        from: u64 = Or(AtLeast(0), 0);
    }
}
