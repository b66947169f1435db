//! The rules of a topic's limit. A change needs a new [`Level`](crate::level::Level).

pub(crate) mod eviction;
pub(crate) mod room;
pub(crate) mod usage;
