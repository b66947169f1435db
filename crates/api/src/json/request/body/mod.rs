//! From the text of a body to its values, before any request reads them.

pub(crate) mod document;
pub mod text;
pub(crate) mod unread;
