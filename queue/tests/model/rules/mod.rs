//! The model's rules: how each kind of record changes it, and which outcomes it allows.

pub mod apply;
mod causes;
mod dead_letters;
pub mod edits;
pub mod flow;
pub mod history;
pub mod moves;
pub mod producers;
mod room;
pub mod settle;
mod sqs_queue;
mod subscriptions;
pub mod timed;
