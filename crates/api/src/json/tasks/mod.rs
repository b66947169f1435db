//! The tasks of a queue, and the workers that run them.

pub(crate) mod counts;
pub(crate) mod status;
pub(crate) mod worker;
