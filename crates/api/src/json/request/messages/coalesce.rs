//! The fields of a new message with which several messages lead to one run.

use std::time;

use millpond_protocol::Message;
use millpond_protocol::coalesce::DEBOUNCE_MS_MAX;
use millpond_protocol::limits;

use crate::json::request::kinds::*;
use crate::json::request::request;

request! {
    pub struct CoalesceOptions {
        /// Messages with this key merge while they wait, and run one at a time. Each send is followed by a run.
        coalesce_key: Option<String> = Scalar(Text), where {"minLength": 1, "maxLength": limits::IDEMPOTENCY_KEY_BYTES_MAX};
        /// Instead, the message replaces the one with its `coalesce_key` that is not due yet, and is due after this time.
        debounce_ms: Option<u64> = Quotable(Duration(DEBOUNCE_MS_MAX));
        /// The longest wait after the first of the messages that replace each other. Default: ten times `debounce`.
        debounce_max_ms: Option<u64> = Quotable(Duration(DEBOUNCE_MS_MAX));
    }

}

impl CoalesceOptions {
    /// Adds these options to a message that has all its others.
    ///
    /// # Errors
    /// Returns the name of a wrong option, and the rest of a sentence about it.
    pub fn apply(&self, message: Message) -> Result<Message, (&'static str, &'static str)> {
        let ms = time::Duration::from_millis;
        let key = match (&self.coalesce_key, self.debounce_ms, self.debounce_max_ms) {
            (_, None, Some(_)) => return Err(("debounce_max", "needs a debounce")),
            (None, Some(_), _) => return Err(("debounce", "needs a coalesce key")),
            (None, None, None) => return Ok(message),
            (Some(key), ..) => key,
        };
        if !(1..=limits::IDEMPOTENCY_KEY_BYTES_MAX).contains(&key.len()) {
            return Err(("coalesce_key", "must have 1 to 200 bytes"));
        }
        if message.idempotency_key().is_some_and(|key| key.is_unique) {
            return Err(("coalesce_key", "cannot be combined with a unique key"));
        }
        let message = message.with_coalesce_key(key);
        let Some(quiet_ms) = self.debounce_ms else {
            return Ok(message);
        };
        if !(1..=DEBOUNCE_MS_MAX).contains(&quiet_ms) {
            return Err(("debounce", "must be from 1ms to 30d"));
        }
        if message.delay_ms > 0 {
            return Err(("debounce", "cannot be combined with a delay"));
        }
        match self.debounce_max_ms {
            None => Ok(message.with_debounce(ms(quiet_ms))),
            Some(max_ms) if (quiet_ms..=DEBOUNCE_MS_MAX).contains(&max_ms) => {
                Ok(message.with_debounce(ms(quiet_ms)).with_debounce_max(ms(max_ms)))
            }
            Some(_) => Err(("debounce_max", "must be from the debounce time to 30d")),
        }
    }
}
