//! The parts that every handler uses to read its request and to build its response.

pub(super) mod body;
pub(super) mod offload;
pub(super) mod request;
pub(super) mod response;
pub(super) mod route;
