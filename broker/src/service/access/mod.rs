//! Authentication, rights and the audit log.

pub mod audit;
pub mod auth;
pub(crate) mod local_users;
pub(super) mod rights;
pub mod token;
