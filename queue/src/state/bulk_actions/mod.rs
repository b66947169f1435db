//! The bulk actions that change many messages in small steps. All kinds take their numbers from one counter.

pub mod action;
pub mod edits;
pub mod legacy;
pub mod reset;
pub mod table;
