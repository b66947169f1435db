//! The JSON form of a subscription's ledger.

use millpond_protocol::call::Ledger;
use serde_json::{Value, json};

use super::timestamp::rfc3339;

#[must_use]
pub fn ledger(ledger: &Ledger) -> Value {
    let mut object = json!({
        "since": rfc3339(ledger.since),
        "entered": ledger.entered,
        "unfinished": ledger.unfinished,
    });
    for (cause, count) in ledger.finished() {
        object[cause] = json!(count);
    }
    object
}
