//! Hidden aliases for the released names that have since changed.

#[doc(hidden)]
pub use millpond_protocol::Stamp;
#[doc(hidden)]
pub use millpond_protocol::call::{
    BulkActionState as JobState, BulkActionStatus as JobStatus, RedriveStatus as RedriveJob,
};
