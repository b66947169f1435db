//! Finds a cluster's leader, and notices when it is gone.
//!
//! A single broker is the case of one address that never names members. It is dialled with plain exponential backoff,
//! and its connection is not watched.

mod roster;
mod search;
mod silence;

pub use roster::Roster;
pub use search::Search;
pub use silence::successor;
