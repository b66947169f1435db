//! The parts of a member's state that several of its tasks share. `Node` holds them, and they know nothing of it.

pub mod clones;
pub mod invitation;
