//! The settlement that a client requests for a timed lease, and its conversion to the form that the log stores.
//!
//! An *excuse* is the reason why a failed push was not its message's fault, and so costs no
//! attempt. The log has no field for it, and stores a nack that has one as an ordinary nack with
//! this code:
//!
//! ```text
//! bits 31..16    the excuse
//! bits 15..0     the nack's own code
//! ```
//!
//! Other consumers may use all 32 bits of a code. Only `apply` knows which consumer held the lease,
//! so only it can separate the two parts again.

use millpond_protocol::control::RejectKind;
use millpond_protocol::rules::SubscriptionRules;

use crate::record::LoggedSettlement;

/// A client's decision about a message that it has taken.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Settlement {
    /// Finishes a message under a native lease.
    Ack,
    /// Fails an attempt under a native lease. The message is retried after `delay_ms` or else the backoff.
    Nack { delay_ms: Option<u64>, code: u32, reason: String },
    /// A nack of [`PUSH_CONSUMER`](crate::PUSH_CONSUMER) that costs no attempt. It needs
    /// [`Level::Causes`](crate::Level::Causes).
    Excused {
        excuse: Excuse,
        delay_ms: Option<u64>,
        /// The HTTP status, or the pusher's code for a request without a response.
        code: u16,
        reason: String,
    },
    /// Dead-letters a message under a native lease.
    Reject { kind: RejectKind, code: u32, reason: String },
    /// Ends a native lease without charging an attempt.
    Release { delay_ms: Option<u64> },
    /// A release of a job that its worker cannot run.
    Misfit { delay_ms: Option<u64> },
    /// Makes a native lease end `lease_ms` from now. `None` renews it for the length of its take, and never shortens it.
    Extend { lease_ms: Option<u64> },
    /// Finishes a message under a visibility timeout, even if that has run out.
    Delete,
    /// Makes a visibility timeout end `ms` from now.
    Hide { ms: u64 },
    /// Ends a lease of either kind whose message was never started. The delivery is not counted.
    GiveBack,
    /// The broker's own end of any lease whose message it cannot read. The delivery is not counted, and the message is due
    /// after `delay_ms`. It needs [`Level::Holds`](crate::Level::Holds).
    SetAside { delay_ms: u64 },
}

/// The reason why the broker's pusher does not hold a failed push against its message. A nack that
/// carries one costs no attempt. The log stores these values, so they must not change.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum Excuse {
    /// The endpoint is overloaded, or the cause is not known yet. The message waits for the nack's delay.
    Deferred = 1,
    /// The endpoint is down. This opens the breaker.
    Outage = 2,
    /// The message was not sent, because its key is being slowed. The key waits for the nack's delay.
    KeyHeld = 3,
    /// The endpoint has responded with 410 Gone, and the subscription is about to be paused.
    Gone = 4,
}

impl Excuse {
    /// Returns the excuse for a 410. With fair sharing, only the message's tenant may be gone. So if keys have breakers,
    /// it is an outage, which stops just that key.
    #[must_use]
    pub fn of_gone_endpoint(rules: &SubscriptionRules) -> Self {
        if rules.is_fair() && rules.has_breaker() { Self::Outage } else { Self::Gone }
    }

    /// Returns a nack that carries this reason, and so costs no attempt.
    #[must_use]
    pub fn nack(self, code: u16, reason: String, delay_ms: Option<u64>) -> Settlement {
        Settlement::Excused { excuse: self, delay_ms, code, reason }
    }

    /// Returns the code that the log stores for a nack with this excuse.
    fn encode(self, code: u16) -> u32 {
        (self as u32) << 16 | u32::from(code)
    }

    /// Returns the excuse in a logged code of the pusher, and the nack's own code.
    pub(crate) fn decode(logged: u32) -> Option<(Self, u16)> {
        let all = [Self::Deferred, Self::Outage, Self::KeyHeld, Self::Gone];
        let excuse = all.into_iter().find(|it| *it as u32 == logged >> 16)?;
        Some((excuse, logged as u16))
    }
}

impl From<Settlement> for LoggedSettlement {
    fn from(settlement: Settlement) -> Self {
        match settlement {
            Settlement::Ack => Self::Ack,
            Settlement::Nack { delay_ms, code, reason } => Self::Nack { delay_ms, code, reason },
            Settlement::Excused { excuse, delay_ms, code, reason } => {
                Self::Nack { delay_ms, code: excuse.encode(code), reason }
            }
            Settlement::Reject { kind, code, reason } => Self::Reject { kind, code, reason },
            Settlement::Release { delay_ms } | Settlement::Misfit { delay_ms } => {
                Self::Release { delay_ms }
            }
            Settlement::Extend { lease_ms } => Self::Extend { lease_ms },
            Settlement::Delete => Self::Delete,
            Settlement::Hide { ms } => Self::Hide { ms },
            Settlement::GiveBack => Self::GiveBack,
            Settlement::SetAside { delay_ms } => Self::SetAside { delay_ms },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_excuse_is_logged_in_the_upper_half_of_the_code() {
        for (excuse, code) in [
            (Excuse::Deferred, 0x1_01f6),
            (Excuse::Outage, 0x2_01f6),
            (Excuse::KeyHeld, 0x3_01f6),
            (Excuse::Gone, 0x4_01f6),
        ] {
            let delay_ms = Some(7);
            let reason = "why".to_owned();
            let logged = LoggedSettlement::from(excuse.nack(502, reason.clone(), delay_ms));
            assert_eq!(logged, LoggedSettlement::Nack { delay_ms, code, reason });
            assert_eq!(Excuse::decode(code), Some((excuse, 502)));
        }
        assert_eq!([502, 0x5_01f6].map(Excuse::decode), [None; 2]);
    }
}
