//! Keeps the use of disk space and memory within its limits.

pub mod disk;
pub mod memory;
