//! Decides how the result of a request settles its message. `docs/use/push.md` has the same table for users.

use std::time::Duration;

use millpond_protocol::control::RejectKind;
use millpond_queue::{PUSH_BAD_MESSAGE_CODES, Settlement};

use super::control::Signal;
use crate::observe::metrics::PushResult;
use crate::outbound::push::{Failure, FailureKind};

pub(super) const GONE_STATUS: u16 = 410;
/// The nack codes of failures without a status.
const DNS_CODE: u32 = 1;
const CONNECTION_CODE: u32 = 2;
const TLS_CODE: u32 = 3;
const TIMEOUT_CODE: u32 = 4;

pub(super) enum Reply {
    Response {
        status: u16,
        retry_after: Option<Duration>,
        reason: String,
    },
    Failed(Failure),
    TimedOut(Duration),
    /// The broker could not read the message, which is not the endpoint's fault.
    Unread,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) struct Verdict {
    /// The settlement to use, unless the controller decides that the failure should cost no
    /// attempt.
    pub settlement: Settlement,
    pub result: PushResult,
    pub signal: Signal,
    pub retry_after: Option<Duration>,
    /// The least delay that a nack may state, which respects the backoff and `retry_after`.
    pub retry_ms: u64,
}

impl Verdict {
    fn new(result: PushResult, signal: Signal, settlement: Settlement) -> Self {
        Self { settlement, result, signal, retry_after: None, retry_ms: 0 }
    }
}

/// Returns the verdict for a reply. `delay_ms` gives the delay of a nack from the wait that the endpoint has asked for.
pub(super) fn classify_reply(
    reply: Reply,
    reject_codes: &[u32],
    delay_ms: impl Fn(Duration) -> u64,
) -> Verdict {
    let failed = |result, signal, settlement| Verdict {
        retry_ms: delay_ms(Duration::ZERO),
        ..Verdict::new(result, signal, settlement)
    };
    let (status, retry_after, reason) = match reply {
        Reply::Response { status: 200..=299, .. } => {
            return Verdict::new(PushResult::Ack, Signal::Accepted, Settlement::Ack);
        }
        Reply::Response { status, retry_after, reason } => (status, retry_after, reason),
        Reply::Failed(failure) => {
            let (result, code) = match failure.kind {
                FailureKind::Dns => (PushResult::Dns, DNS_CODE),
                FailureKind::Connect | FailureKind::Closed => {
                    (PushResult::Connect, CONNECTION_CODE)
                }
                FailureKind::Tls => (PushResult::Tls, TLS_CODE),
            };
            let signal = match failure.kind {
                FailureKind::Closed => Signal::Broken,
                _ => Signal::Unreachable,
            };
            return failed(result, signal, nack(code, failure.text, None));
        }
        Reply::TimedOut(limit) => {
            let settlement = nack(TIMEOUT_CODE, format!("no response within {limit:?}"), None);
            return failed(PushResult::Timeout, Signal::TimedOut, settlement);
        }
        Reply::Unread => {
            return Verdict::new(PushResult::Aborted, Signal::Final, Settlement::GiveBack);
        }
    };
    let code = u32::from(status);
    let reason = if reason.is_empty() { format!("HTTP {status}") } else { reason };
    if reject_codes.contains(&code) {
        let kind = RejectKind::Rejected;
        return Verdict::new(
            PushResult::Reject,
            Signal::Final,
            Settlement::Reject { kind, code, reason },
        );
    }
    if status == GONE_STATUS {
        return Verdict::new(PushResult::Gone, Signal::Final, Settlement::GiveBack);
    }
    Verdict {
        settlement: nack(code, reason, retry_after.map(&delay_ms)),
        result: PushResult::Status,
        signal: match status {
            _ if PUSH_BAD_MESSAGE_CODES.contains(&code) => Signal::Final,
            429 => Signal::Refused,
            502 => Signal::Broken,
            503 => Signal::Unavailable,
            504 => Signal::TimedOut,
            // Cloudflare has not reached the server behind it.
            521..=523 => Signal::Unreachable,
            _ => Signal::Declined,
        },
        retry_after,
        retry_ms: delay_ms(retry_after.unwrap_or_default()),
    }
}

fn nack(code: u32, reason: String, delay_ms: Option<u64>) -> Settlement {
    let reason = millpond_protocol::control::cut_reason(reason);
    Settlement::Nack { delay_ms, code, reason }
}

#[cfg(test)]
mod tests {
    use super::*;

    const WAIT: Duration = Duration::from_secs(5);

    fn verdict(reply: Reply) -> Verdict {
        classify_reply(reply, &[422], |asked| asked.as_millis() as u64)
    }

    fn of_status(status: u16, retry_after: Option<Duration>, reason: &str) -> Verdict {
        let reason = reason.to_owned();
        verdict(Reply::Response { status, retry_after, reason })
    }

    #[test]
    fn a_status_acks_rejects_gives_back_or_nacks() {
        let settlement = |status| of_status(status, None, "why").settlement;
        for status in [200, 204, 299] {
            assert_eq!(settlement(status), Settlement::Ack);
        }
        let kind = RejectKind::Rejected;
        let reason = "why".to_owned();
        assert_eq!(settlement(422), Settlement::Reject { kind, code: 422, reason });
        assert_eq!(settlement(410), Settlement::GiveBack);
        for status in [101, 301, 308, 400, 401, 404, 500] {
            assert_eq!(settlement(status), nack(status.into(), "why".to_owned(), None));
        }
        assert_eq!(of_status(500, None, "").settlement, nack(500, "HTTP 500".to_owned(), None));
    }

    #[test]
    fn a_listed_410_rejects_instead_of_pausing() {
        let reply = Reply::Response { status: 410, retry_after: None, reason: String::new() };
        assert_eq!(classify_reply(reply, &[410], |_| 0).result, PushResult::Reject);
    }

    #[test]
    fn retry_after_delays_any_nack() {
        for (status, signal) in [
            (413, Signal::Final),
            (429, Signal::Refused),
            (500, Signal::Declined),
            (502, Signal::Broken),
            (503, Signal::Unavailable),
            (504, Signal::TimedOut),
            (520, Signal::Declined),
            (521, Signal::Unreachable),
            (523, Signal::Unreachable),
        ] {
            let expected = Verdict {
                settlement: nack(status.into(), "why".to_owned(), Some(5_000)),
                result: PushResult::Status,
                signal,
                retry_after: Some(WAIT),
                retry_ms: 5_000,
            };
            assert_eq!(of_status(status, Some(WAIT), "why"), expected);
        }
    }

    #[test]
    fn a_failure_without_a_status_has_a_code_of_its_own() {
        for (kind, code) in [
            (FailureKind::Dns, 1),
            (FailureKind::Connect, 2),
            (FailureKind::Closed, 2),
            (FailureKind::Tls, 3),
        ] {
            let text = "cause".to_owned();
            let found = verdict(Reply::Failed(Failure { kind, text }));
            assert_eq!(found.settlement, nack(code, "cause".to_owned(), None));
            assert_eq!(found.signal == Signal::Broken, kind == FailureKind::Closed);
        }
        let timed_out = verdict(Reply::TimedOut(WAIT));
        assert_eq!(timed_out.settlement, nack(4, "no response within 5s".to_owned(), None));
        assert_eq!(timed_out.signal, Signal::TimedOut);
        assert_eq!(verdict(Reply::Unread).settlement, Settlement::GiveBack);
    }
}
