//! The one grammar of values: how a duration, a number, a choice and so on is read, refused and described.
//!
//! [`kind`] parses what people write, wherever they write it. [`read`] adds the rules of a field in JSON, and [`schema`]
//! describes such a field. The rows of [`crate::settings`] and the fields of [`crate::json::request`] only choose from
//! these, and add their names and ranges.

pub mod kind;
pub(crate) mod read;
pub(crate) mod schema;
