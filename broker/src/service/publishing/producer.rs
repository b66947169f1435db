//! Runs a producer for a client that keeps no stream.
//!
//! Every request resumes the producer, which is idempotent. That costs a commit, and in return the broker keeps no
//! session and never trusts a client's claim that a producer belongs to a topic.

use millpond_protocol::control::{OpenProducer, ProducerOpened};
use millpond_protocol::hot::{AckRow, Behind, Credit, Publish};
use millpond_protocol::limits::{BATCH_MESSAGES_MAX, MESSAGE_BYTES_MAX, PRODUCER_ID_BYTES_MAX};
use millpond_protocol::{ErrorCode, WireError};

use super::publish::validate_batch;
use crate::runner::thread::Question;
use crate::service::Context;
use crate::service::access::auth::{Action, Caller};
use crate::service::ask::{Ask, outcome_unknown, stopped};
use crate::shard::io::{Input, Output};

/// The client can fill one batch while another is in flight.
const WINDOW_MESSAGES: u32 = 2 * BATCH_MESSAGES_MAX;
const WINDOW_BYTES: u64 = 2 * MESSAGE_BYTES_MAX as u64;

/// Opens or resumes a producer. Its credit is the amount that may be unacknowledged at any time.
pub async fn open(
    context: &Context,
    caller: &Caller,
    open: OpenProducer,
) -> Result<ProducerOpened, WireError> {
    caller.authorize(Action::Publish, Some(&open.topic))?;
    check_id(&open)?;
    let ask = Ask::new(context).await?;
    let stream = ask.stream;
    match ask.ask(Question::Input(Input::OpenProducer { stream, open })).await? {
        Output::ProducerOpened { handle, topic, producer, epoch, last_sequence } => {
            Ok(ProducerOpened {
                handle,
                topic,
                producer,
                epoch,
                last_sequence,
                credit: Credit {
                    max_messages: window_messages(caller).into(),
                    max_bytes: WINDOW_BYTES,
                },
            })
        }
        Output::ProducerEnded { error: Some(error), .. } => Err(error),
        _ => Err(outcome_unknown()),
    }
}

/// Resumes a producer and stores one batch. After any error but `Ambiguous`, nothing was stored.
pub async fn publish(
    context: &Context,
    caller: &Caller,
    resume: OpenProducer,
    batch: Publish,
) -> Result<Vec<AckRow>, WireError> {
    caller.authorize(Action::Publish, Some(&resume.topic))?;
    let count = batch.count;
    let window = window_messages(caller);
    if count > window {
        let text = format!("the batch has {count} messages, but the credit is {window}; split it");
        return Err(WireError::new(ErrorCode::CreditOverrun, text));
    }
    validate_batch(&batch.messages, count, batch.previous)?;
    caller.charge_publish(count)?;
    let expected = resume.resume.map(|state| state.producer);
    let opened = open(context, caller, resume).await?;
    if expected != Some(opened.producer) {
        // The client could not ask a state that it does not know whether the batch was stored.
        let text = "the broker no longer has this producer's state; reopen the producer";
        return Err(WireError::new(ErrorCode::ProducerStateExpired, text));
    }
    context.metrics.received(count.into(), batch.messages.len() as u64);
    let ask = Ask::new(context).await?;
    let input = Input::Publish {
        stream: ask.stream,
        handle: opened.handle,
        topic: opened.topic,
        producer: opened.producer,
        epoch: opened.epoch,
        previous: batch.previous,
        count,
        behind: Behind::Little,
        messages: batch.messages,
        keep: None,
    };
    match ask.ask(Question::Input(input)).await? {
        Output::Published { rows, .. } => Ok(rows),
        Output::PublishRefused { error, .. } => Err(error),
        _ => Err(outcome_unknown()),
    }
}

/// Drops the deduplication state of a producer, unless it has an ID.
pub async fn close(
    context: &Context,
    caller: &Caller,
    resume: OpenProducer,
) -> Result<(), WireError> {
    let ProducerOpened { producer, epoch, .. } = open(context, caller, resume).await?;
    let sent = context.shard.input(Input::CloseProducer { producer, epoch });
    sent.await.map_err(|_| stopped())
}

/// Checks the length of a producer's ID.
pub fn check_id(open: &OpenProducer) -> Result<(), WireError> {
    let id = open.producer_id.as_ref();
    if id.is_some_and(|id| id.is_empty() || id.len() > PRODUCER_ID_BYTES_MAX) {
        let text = format!("a producer id has 1 to {PRODUCER_ID_BYTES_MAX} bytes");
        return Err(WireError::new(ErrorCode::InvalidName, text));
    }
    Ok(())
}

/// Returns the credit in messages. It holds at most a second of the token's rate, which keeps each wait for that short.
fn window_messages(caller: &Caller) -> u32 {
    let rate = caller.publish_rate();
    rate.map_or(WINDOW_MESSAGES, |rate| rate.per_s().min(WINDOW_MESSAGES))
}
