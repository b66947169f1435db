//! Access to the machine: the time, system calls, and small files.

pub mod clock;
pub(crate) mod platform;
pub(crate) mod small_file;
