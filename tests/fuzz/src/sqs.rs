//! The broker's SQS parsers. They are included by path, so that fuzzing does not compile the broker.

#[path = "../../../broker/src/http/sqs/form.rs"]
mod form;
#[path = "../../../broker/src/http/sqs/query.rs"]
pub mod query;
#[path = "../../../broker/src/http/sqs/signature.rs"]
pub mod signature;
