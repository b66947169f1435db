//! The types by which the broker and the project's tests drive a shard. Anything here may change in any release.
//!
//! The modules `shard::io` and `shard::operation` contain the released, stable versions of these
//! types. `compat/shard/mod.rs` converts between the two, and explains how to change a type that they
//! share with this module.

mod io;
mod operation;

pub(super) use self::io::done;
pub use self::io::{
    AppendedBatch, BodyRef, DeliveryRun, Input, Outbox, Output, PeekPage, ShardResponse, StreamId,
};
pub use self::operation::{
    AckAndPublish, Done, Holder, Leased, Membership, NotSettled, Operation, Stored, TakeOptions,
    Target,
};
