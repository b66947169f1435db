//! The rules of operators' edits, seeks and bulk actions. A change needs a new [`Level`](crate::level::Level).

pub(crate) mod arrivals;
mod bulk_actions;
pub(crate) mod edits;
mod resets;
pub(crate) mod seek;
pub(crate) mod selection;
