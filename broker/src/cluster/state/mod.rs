//! The parts of a member's state that several of its tasks share. `Node` holds them, and they know nothing of it.

pub mod clones;
pub mod elections;
pub mod former;
pub mod guard;
pub mod invitation;
pub mod latency;
pub mod offers;
pub mod reports;
pub mod time;
