//! The call that says why a message is in its state, and the status of a circuit breaker.

use super::history::{EarlierOutcome, MessageOutcome};
use crate::basics::ids::{Offset, Timestamp};
use crate::call::delivery::groups::{PartCounts, PartOf};
use crate::call::delivery::saved_values::SavedValueSummary;
use crate::wire::control::{DeadReason, MessageState};
use crate::wire::fields::tagged;

tagged! {
    /// Asks for the history of one message in a queue subscription, and for every reason why it waits.
    pub struct Explain {
        1 => topic: String,
        2 => subscription: String,
        3 => offset: Offset,
    }
}

tagged! {
    /// The reply to [`Explain`]. A finished message has counts and a history only while its topic retains it, or while it
    /// has a dead letter.
    #[non_exhaustive]
    pub struct Explanation {
        /// Always present.
        1 => state: Option<MessageState>,
        2 => failures: u32,
        /// The number of failures at which the message is dead-lettered.
        3 => max_attempts: u32,
        4 => deliveries: u32,
        5 => redrives: u32,
        /// When its delay or backoff ends, if it has one.
        6 => due: Option<Timestamp>,
        /// The name of the consumer that holds it.
        7 => consumer: Option<String>,
        /// Why it died, while its dead letter exists.
        8 => dead_reason: Option<DeadReason>,
        /// Its offset in the dead-letter topic.
        9 => dead_letter: Option<Offset>,
        /// The last ten failures, oldest first.
        10 => history: Vec<FailedAttempt>,
        /// Not empty exactly if the message is ready or scheduled.
        11 => reasons: Vec<WaitReason>,
        /// The state `Acked` covers every finished message that is no dead letter. For such a message, this names the
        /// counts of the [`Ledger`](crate::call::Ledger) that it can be in. Empty if that is not known.
        12 => finished_as: Vec<String>,
        /// How it was finished. `None` if it is unfinished, or if `no_history` says why that is not known.
        13 => outcome: Option<MessageOutcome>,
        14 => finished_at: Option<Timestamp>,
        /// The consumer or the token behind the outcome, unless the broker decided it.
        15 => finished_by: Option<String>,
        /// The outcomes that it had before, oldest first. At least the last four are kept.
        16 => earlier: Vec<EarlierOutcome>,
        /// Why a finished message has no outcome: `no_retention`, `not_retained` or `not_recorded`.
        17 => no_history: Option<WaitReason>,
        /// If a newer message with its coalesce key has replaced it, the offset of the one that runs in its place. It needs no history.
        18 => replaced_by: Option<Offset>,
        /// The JSON text that came with the ack which finished it last. Like the next three, it needs the right to read
        /// the topic, and a search leaves it out.
        19 => result: Option<String>,
        /// Why an acknowledged message has no result to show, although it may have had one.
        20 => result_error: Option<String>,
        /// The JSON text that came with the latest renewal of its current lease.
        21 => progress: Option<String>,
        /// The stack traces of its latest failures, oldest first.
        22 => stacks: Vec<Stack>,
        /// The time since the take of its current lease, or from the take to an ack that had a result.
        23 => duration_ms: Option<u64>,
        /// The UUID that consumers see, unless the state is `Gone`. A search leaves this and the next out.
        24 => id: Option<String>,
        /// Its task, if it names one and its topic still stores it.
        25 => task: Option<String>,
        /// The failures that cost it no attempt. `failures`, `deliveries` and `history` leave them out.
        26 => outage_failures: Option<OutageFailures>,
        /// The counts of its parts, if it is a follow-up and its group is not forgotten.
        27 => parts: Option<PartCounts>,
        /// Its follow-up, if it is a part and its group is not forgotten.
        28 => part_of: Option<PartOf>,
        /// The values that it has saved, in the order in which their names were first saved. They need the rights of `result`.
        30 => saved: Vec<SavedValueSummary>,
    }
}

tagged! {
    /// A stack trace that came with one or more failures of a message.
    #[non_exhaustive]
    pub struct Stack {
        /// At most 16 KiB.
        1 => text: String,
        /// The [times](FailedAttempt::at) of those failures, oldest first.
        2 => failed_at: Vec<Timestamp>,
    }
}

tagged! {
    /// One failure of a message.
    #[non_exhaustive]
    pub struct FailedAttempt {
        1 => at: Timestamp,
        /// How long the handler ran; 0 if unknown.
        2 => duration_ms: u64,
        3 => consumer: String,
        /// `nack`, `reject`, `processing_timeout` or `session_lost`. [`Self::cause`] tells a lost worker from a timeout.
        4 => outcome: String,
        /// The application's error code; 0 if there is none.
        5 => code: u32,
        /// The text of the nack or reject, or the broker's for a lost worker. At most 256 bytes; empty if there is none.
        6 => error: String,
    }
}

tagged! {
    /// One reason why a message is not being delivered.
    #[non_exhaustive]
    pub struct WaitReason {
        /// A stable name for programs, such as `backoff` or `no_consumer`. Later versions may add more.
        1 => code: String,
        /// A sentence for people.
        2 => text: String,
        /// A command that helps, if there is one.
        3 => command: Option<String>,
    }
}

tagged! {
    /// The state of a subscription's circuit breaker.
    #[non_exhaustive]
    pub struct BreakerStatus {
        /// `closed`, `open`, or `half_open` while a probe is out or the last one succeeded.
        1 => state: String,
        /// When the breaker opened, unless it is closed.
        2 => opened_at: Option<Timestamp>,
        /// The earliest time of the next probe, unless the breaker is closed or a probe is out.
        3 => next_probe_at: Option<Timestamp>,
        /// The temporary limit on leases that follows an outage. It grows with every ack.
        4 => in_flight_limit: Option<u32>,
        /// With fair sharing, the number of keys for which the breaker is open, unless it is closed or open for all.
        5 => open_keys: Option<u32>,
        /// The failure that last opened it. `None` if it is closed, or if the caller may not read the topic's messages.
        6 => opened_by: Option<FailedAttempt>,
    }
}

tagged! {
    /// The outage errors of a task's job that cost it no attempt, since it was sent or last redriven.
    #[non_exhaustive]
    pub struct OutageFailures {
        1 => count: u32,
        2 => first_at: Timestamp,
        3 => last_at: Timestamp,
        /// The code of the last one.
        4 => code: u32,
        /// Its text, at most 256 bytes. It is a worker's, so escape it for a terminal.
        5 => error: String,
    }
}

impl Explanation {
    /// Returns whether it is a follow-up that waits for its parts.
    #[must_use]
    pub fn waits_for_parts(&self) -> bool {
        self.reasons.iter().any(|reason| reason.code == "parts")
    }

    /// Returns whether it waits for a retry after a failure. Any other message that is not due yet is delayed.
    #[must_use]
    pub fn is_retrying(&self) -> bool {
        self.reasons.iter().any(|reason| reason.code == "backoff")
    }

    /// Returns the text of its last failure, whether or not that cost an attempt.
    #[must_use]
    pub fn last_error(&self) -> Option<&str> {
        let free = self.outage_failures.iter().map(|it| (it.last_at, &*it.error));
        let all = free.chain(self.history.last().map(|it| (it.at, &*it.error)));
        all.max_by_key(|(at, _)| *at).map(|(_, error)| error)
    }
}
