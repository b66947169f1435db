//! A job as a row of the outbox table, so that it can be sent in a database transaction.

use millpond_protocol::Message;
use millpond_protocol::message::{IDEMPOTENCY_KEY_HEADER, UNIQUE_KEY_HEADER};
use serde_json::Map;

use super::send::NewJob;
use super::{Task, invalid, random_name};
use crate::error::Error;

/// The header from which the relay takes a row's delay.
const DELAY_HEADER: &str = "mp-delay";

/// The columns of the outbox table for one job. The relay publishes the row after its transaction has committed.
///
/// ```sql
/// INSERT INTO millpond_outbox (topic, payload, key, headers, idempotency_key)
/// VALUES ($1, $2, $3, $4::text::jsonb, $5)
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct OutboxRow {
    /// The task's queue. The relay does not create it; a worker does.
    pub topic: String,
    /// The arguments as JSON.
    pub payload: Vec<u8>,
    /// The job's key, if it has one.
    pub key: Option<String>,
    /// The text of a JSON object. It has the task's name, and also the job's delay, priority and coalesce key.
    pub headers: String,
    /// The job's idempotency key as the broker gets it, or else a random one.
    pub idempotency_key: String,
}

impl<T: Task, Sender> NewJob<T, Sender> {
    /// Returns the job as a row for the outbox table. To follow the job later, give it an idempotency key, and call
    /// [`Client::job_by_key`](crate::Client::job_by_key).
    ///
    /// # Errors
    /// As [`into_message`](Self::into_message), and `InvalidTask` for what the table cannot hold: `ttl`, `unique_key`,
    /// `max_attempts`, `backoff_initial`, `after`, `join`, a repeated header, or a key or header that is not text.
    pub fn into_outbox_row(self) -> Result<OutboxRow, Error> {
        row_of(T::QUEUE, self.into_message()?).map_err(invalid::<T>)
    }
}

fn row_of(queue: &str, message: Message) -> Result<OutboxRow, String> {
    let mut names = message.headers.iter().map(|(name, _)| name);
    let options = [
        ("ttl", message.ttl_ms > 0),
        ("unique_key", names.any(|name| name == UNIQUE_KEY_HEADER)),
        ("max_attempts", message.max_attempts > 0),
        ("backoff_initial", message.backoff_initial_ms > 0),
    ];
    if let Some((option, _)) = options.iter().find(|(_, is_set)| *is_set) {
        return Err(format!(
            "the outbox has no column for {option}; leave it out, or send the job directly"
        ));
    }
    let mut headers = Map::new();
    let mut idempotency_key = None;
    for (name, value) in &message.headers {
        let name = text(name.as_bytes())?;
        let value = text(value)?;
        if name == IDEMPOTENCY_KEY_HEADER {
            idempotency_key = Some(value);
        } else if headers.insert(name.clone(), value.into()).is_some() {
            return Err(format!("the outbox cannot hold the header {name:?} twice"));
        }
    }
    if message.delay_ms > 0 {
        let delay = format!("{}ms", message.delay_ms);
        headers.insert(DELAY_HEADER.to_owned(), delay.into());
    }
    Ok(OutboxRow {
        topic: queue.to_owned(),
        payload: message.payload.into(),
        key: Some(text(&message.key)?).filter(|key| !key.is_empty()),
        headers: serde_json::Value::Object(headers).to_string(),
        idempotency_key: idempotency_key.unwrap_or_else(random_name),
    })
}

fn text(bytes: &[u8]) -> Result<String, String> {
    let text = std::str::from_utf8(bytes).ok();
    let text = text.filter(|text| !text.contains('\0')).map(str::to_owned);
    text.ok_or_else(|| "in the outbox, keys and headers must be UTF-8 text without NUL".to_owned())
}
