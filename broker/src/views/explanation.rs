//! The JSON forms of a message's explanation and of a circuit breaker's status.

use millpond_protocol::call::{BreakerStatus, Explanation, FailedAttempt, WaitReason};
use serde_json::{Value, json};

use super::timestamp::rfc3339;

#[must_use]
pub fn explanation(explanation: &Explanation) -> Value {
    let attempt = |attempt: &FailedAttempt| {
        json!({
            "at": rfc3339(attempt.at),
            "duration_ms": attempt.duration_ms,
            "consumer": attempt.consumer,
            "outcome": attempt.outcome,
            "code": attempt.code,
            "error": attempt.error,
        })
    };
    let reason = |reason: &WaitReason| json!({"code": reason.code, "text": reason.text, "command": reason.command});
    json!({
        "state": explanation.state,
        "finished_as": explanation.finished_as,
        "failures": explanation.failures,
        "max_attempts": explanation.max_attempts,
        "deliveries": explanation.deliveries,
        "redrives": explanation.redrives,
        "due": explanation.due.map(rfc3339),
        "consumer": explanation.consumer,
        "dead_reason": explanation.dead_reason,
        "dead_letter": explanation.dead_letter,
        "history": explanation.history.iter().map(attempt).collect::<Vec<_>>(),
        "reasons": explanation.reasons.iter().map(reason).collect::<Vec<_>>(),
    })
}

#[must_use]
pub fn breaker(status: &BreakerStatus) -> Value {
    json!({
        "state": status.state,
        "opened_at": status.opened_at.map(rfc3339),
        "next_probe_at": status.next_probe_at.map(rfc3339),
        "in_flight_limit": status.in_flight_limit,
        "open_keys": status.open_keys,
    })
}
