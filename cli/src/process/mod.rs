//! This process and its children: stop signals, resource limits, the log, and the commands of `receive --exec`.

pub mod allocator;
pub mod build;
pub mod descriptors;
pub mod exec;
pub mod logging;
pub mod parent;
pub mod platform;
pub mod restart;
pub mod service_environment;
pub mod signal;
pub mod trace;
pub mod user;
