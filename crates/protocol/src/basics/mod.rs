//! The identifiers, names, limits and errors that all other modules use.

pub mod error;
pub mod error_text;
pub mod ids;
pub mod limits;
pub mod message_id;
pub mod name;
pub mod padding;
pub mod release;
