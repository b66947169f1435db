//! The tasks of a queue, and the workers that run them.

pub(crate) mod counts;
pub(crate) mod registration;
pub(crate) mod rules;
pub(crate) mod status;
pub(crate) mod worker;
