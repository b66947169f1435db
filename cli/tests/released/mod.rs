//! Programs and scripts written against version 0.1.0 keep working.
//!
//! `surface.rs` covers flags, exit codes, JSON fields, metrics and configuration keys, and `types.rs` the closed Rust
//! types. The bytes of wire protocol 1 are pinned in the protocol crate, and stored data in `tests/damage/released.rs`.

mod surface;
mod types;
