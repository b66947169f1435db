//! Scripts written against the latest release keep working.
//!
//! `surface.rs` covers flags, exit codes, JSON fields, metrics and configuration keys. The bytes of the wire protocol
//! are pinned in the protocol crate, and stored data in `tests/damage/released.rs`.

mod surface;
