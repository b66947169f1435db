//! The rules of what the log and the tables keep. A change needs a new [`Level`](crate::level::Level).

pub(crate) mod erasure;
mod retention;
mod tables;
