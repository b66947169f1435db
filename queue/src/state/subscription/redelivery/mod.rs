//! The state that a queue subscription keeps for each message that was delivered but not finished.
//!
//! A [`Retry`] is exact and durable. It holds counters, an absolute due time and the failure history. Invariant: an
//! entry with a due time is waiting, and an entry without one is leased.

mod codec;
mod outage;
mod retries;
mod wait;

use std::sync::Arc;

use millpond_protocol::limits::HISTORY_MAX;
use millpond_protocol::{LogIndex, SessionId, Timestamp};
use serde::{Deserialize, Serialize};

pub use self::outage::{Clock, OutageFailures};
pub use self::retries::{Retries, Sweep};
pub use self::wait::Wait;
use crate::ids::RecordId;
use crate::record::{FailureKind, HistoryItem};
use crate::state::topic::Overrides;

/// The due time of a follow-up that waits for its parts.
pub const NEVER: Timestamp = Timestamp(u64::MAX);

/// The redelivery state of one message.
///
/// One allocation covers the common case of a single failure and a second lease. Optional fields are stored as a flag
/// and a value, because an `Option` of eight bytes takes sixteen. An absent value is all zeros, so that equal entries
/// have equal fields.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Retry {
    pub failures: u32,
    /// Deliveries since it entered the subscription or was redriven, except those that were recalled.
    pub deliveries: u32,
    pub releases: u32,
    /// The delivery number of the last lease.
    pub delivery: u32,
    /// The session that held the last lease.
    pub session: SessionId,
    /// The settlement with which that session ended the last lease, if it did.
    pub settled: Option<SettlementKind>,
    /// The message is a suspected poison message: it is charged if its consumer is lost, and a consumer gets one at a
    /// time.
    pub suspect: bool,
    /// The last failure was a lost session. If only one attempt is left, the message is delivered in isolation.
    pub lost: bool,
    /// A worker was lost while it ran this message, and no consumer has settled it since.
    pub was_interrupted: bool,
    /// It has replaced a failed job with its coalesce key, and has not been delivered since.
    pub inherits_backoff: bool,
    /// `None` until a rule of `Level::Failures` sets it.
    stored_wait: Option<Wait>,
    is_waiting: bool,
    has_started: bool,
    has_record_id: bool,
    has_earlier: bool,
    /// The number of redrives of a message whose overrides are the default, which then needs no `overflow` for either.
    plain_redrives: u8,
    due: Timestamp,
    first_attempt_at: Timestamp,
    index: LogIndex,
    record: u32,
    earlier_delivery: u32,
    earlier_session: SessionId,
    last: Option<Failure>,
    /// `None` if all its fields have their default values.
    overflow: Option<Box<Overflow>>,
}

/// The parts of a [`Retry`] that few messages need.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Overflow {
    redrives: u32,
    overrides: Option<Overrides>,
    /// The leases before the two most recent ones, oldest first.
    earlier: Vec<(u32, SessionId)>,
    /// Failures before the last one, oldest first.
    failures: Vec<Failure>,
    outage: Option<Box<OutageFailures>>,
}

/// A settlement that ended a lease, other than an ack.
#[derive(Copy, Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SettlementKind {
    Nack,
    Reject,
    Release,
}

/// The number of earlier leases that are remembered, so that a late ack for one of them is accepted.
pub const EARLIER_MAX: usize = 8;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Failure {
    pub at: Timestamp,
    pub duration_ms: u64,
    pub consumer: Arc<str>,
    pub kind: FailureKind,
    pub code: u32,
    /// The reason that a nack or reject gave, cut to `ERROR_BYTES_MAX`, or the text for a lost worker. Empty if there was none.
    pub error: Arc<str>,
}

impl Failure {
    /// Returns the memory of its texts. A decoded failure may have its own copy of each, with the counts of an `Arc` and the
    /// allocator's overhead.
    pub fn heap_bytes(&self) -> usize {
        let text = |text: &str| if text.is_empty() { 0 } else { text.len() + 32 };
        text(&self.consumer) + text(&self.error)
    }
}

impl Retry {
    /// Creates the entry for a message that has been delivered once.
    pub fn first(session: SessionId, delivery: u32) -> Self {
        Self { deliveries: 1, delivery, session, ..Self::default() }
    }

    /// Creates the entry for a message that has been redriven `redrives` times.
    pub fn redriven(redrives: u32, overrides: Option<Overrides>) -> Self {
        if overrides == Some(Overrides::default())
            && let Ok(plain_redrives @ 1..) = u8::try_from(redrives)
        {
            return Self { plain_redrives, ..Self::default() };
        }
        let overflow = Overflow { redrives, overrides, ..Overflow::default() };
        Self {
            overflow: (overflow != Overflow::default()).then(|| Box::new(overflow)),
            ..Self::default()
        }
    }

    /// Records a new lease of the message.
    pub fn lease(&mut self, session: SessionId, delivery: u32) {
        if self.deliveries > 0 {
            self.remember_lease(self.delivery, self.session);
        }
        self.set_due(None);
        self.deliveries += 1;
        self.delivery = delivery;
        self.session = session;
        self.settled = None;
        self.inherits_backoff = false;
    }

    /// Returns whether its next delivery follows a failure, either its own or that of a job that it has replaced.
    pub fn follows_failure(&self) -> bool {
        self.failures > 0 || self.inherits_backoff
    }

    /// Records that the last lease stands again after it had ended. No other leased entry has a settlement.
    pub fn mark_restored(&mut self) {
        self.settled = Some(SettlementKind::Release);
    }

    /// Returns whether the current lease has ended once before.
    pub fn is_restored(&self) -> bool {
        self.due().is_none() && self.settled.is_some()
    }

    /// Returns whether this is the message's last lease or one of the remembered earlier ones.
    pub fn was_leased(&self, session: SessionId, delivery: u32) -> bool {
        let lease = (delivery, session);
        lease == (self.delivery, self.session) || self.earlier().any(|earlier| earlier == lease)
    }

    pub fn remember(&mut self, failure: Failure) {
        if let Some(before) = self.last.replace(failure) {
            push_last(&mut self.overflow().failures, before, HISTORY_MAX - 1);
        }
    }

    /// Sets the earlier leases and the failures as read from a snapshot, both oldest first.
    pub fn restore_history(
        &mut self,
        mut earlier: Vec<(u32, SessionId)>,
        mut history: Vec<Failure>,
    ) {
        self.replace_earlier(earlier.pop());
        self.last = history.pop();
        if !earlier.is_empty() || !history.is_empty() {
            earlier.shrink_to_fit();
            history.shrink_to_fit();
            let overflow = self.overflow();
            overflow.earlier = earlier;
            overflow.failures = history;
        }
    }

    pub fn set_outage(&mut self, summary: Box<OutageFailures>) {
        self.overflow().outage = Some(summary);
    }

    pub fn set_due(&mut self, due: Option<Timestamp>) {
        self.is_waiting = due.is_some();
        self.due = due.unwrap_or_default();
    }

    pub fn set_first_attempt_at(&mut self, at: Option<Timestamp>) {
        self.has_started = at.is_some();
        self.first_attempt_at = at.unwrap_or_default();
    }

    pub fn set_record_id(&mut self, record_id: Option<RecordId>) {
        self.has_record_id = record_id.is_some();
        let record_id = record_id.unwrap_or_default();
        self.index = record_id.index;
        self.record = record_id.record;
    }

    /// Returns when the message may be delivered again, or `None` if it is leased.
    pub fn due(&self) -> Option<Timestamp> {
        self.is_waiting.then_some(self.due)
    }

    pub fn first_attempt_at(&self) -> Option<Timestamp> {
        self.has_started.then_some(self.first_attempt_at)
    }

    /// Returns the position of the record that logged the last failure.
    pub fn record_id(&self) -> Option<RecordId> {
        let index = self.index;
        let record = self.record;
        self.has_record_id.then_some(RecordId { index, record })
    }

    /// Returns the outage errors that have cost it no attempt.
    pub fn outage(&self) -> Option<&OutageFailures> {
        self.overflow.as_ref()?.outage.as_deref()
    }

    /// Returns its outage errors, unless a failure in its history has followed them.
    pub fn latest_outage(&self) -> Option<&OutageFailures> {
        self.outage().filter(|outage| self.history().all(|it| it.at < outage.last_at))
    }

    /// Returns the code and the text of its last failure, whether or not that cost an attempt.
    pub fn last_error(&self) -> Option<(u32, &Arc<str>)> {
        let free = self.latest_outage().map(|it| (it.code, &it.error));
        free.or_else(|| self.history().last().map(|it| (it.code, &it.error)))
    }

    pub fn redrives(&self) -> u32 {
        let overflow = self.overflow.as_ref();
        u32::from(self.plain_redrives) + overflow.map_or(0, |overflow| overflow.redrives)
    }

    /// Returns the message's overrides, which the entry holds once the message has been redriven.
    pub fn overrides(&self) -> Option<Overrides> {
        match self.plain_redrives {
            0 => self.overflow.as_ref()?.overrides,
            _ => Some(Overrides::default()),
        }
    }

    /// Returns the delivery number and session of each lease before the last one, oldest first.
    pub fn earlier(&self) -> impl Iterator<Item = (u32, SessionId)> {
        let before = self.overflow.iter().flat_map(|overflow| &overflow.earlier);
        before.copied().chain(self.last_earlier())
    }

    /// Returns the most recent failures, oldest first.
    pub fn history(&self) -> impl Iterator<Item = &Failure> {
        let before = self.overflow.iter().flat_map(|overflow| &overflow.failures);
        before.chain(&self.last)
    }

    /// Returns whether the next delivery is that of a suspect.
    pub fn needs_isolation(&self, max_attempts: u32) -> bool {
        self.suspect || (self.lost && self.failures + 1 >= max_attempts)
    }

    /// Returns whether it needs isolation under some limit of attempts.
    fn may_be_isolated(&self) -> bool {
        self.needs_isolation(0)
    }

    fn remember_lease(&mut self, delivery: u32, session: SessionId) {
        if let Some(before) = self.replace_earlier(Some((delivery, session))) {
            push_last(&mut self.overflow().earlier, before, EARLIER_MAX - 1);
        }
    }

    /// Returns the lease before the last one.
    fn last_earlier(&self) -> Option<(u32, SessionId)> {
        let lease = (self.earlier_delivery, self.earlier_session);
        self.has_earlier.then_some(lease)
    }

    fn replace_earlier(&mut self, lease: Option<(u32, SessionId)>) -> Option<(u32, SessionId)> {
        let before = self.last_earlier();
        self.has_earlier = lease.is_some();
        (self.earlier_delivery, self.earlier_session) = lease.unwrap_or_default();
        before
    }

    /// Returns the overflow part, allocating it if necessary. The caller must store a non-default value in it.
    fn overflow(&mut self) -> &mut Overflow {
        self.overflow.get_or_insert_default()
    }
}

/// Appends to a list that keeps only its last `max` items. The list gets no spare capacity, because it is short and
/// many messages may have one.
fn push_last<T>(list: &mut Vec<T>, item: T, max: usize) {
    if list.len() == max {
        list.remove(0);
    }
    if list.len() == list.capacity() {
        list.reserve_exact(1);
    }
    list.push(item);
}

/// Returns a message's failure history for a record, with the current failure `last` at the end.
pub fn history_with(retry: Option<&Retry>, last: &Failure) -> Vec<HistoryItem> {
    let before = retry.into_iter().flat_map(Retry::history);
    let all = before.chain(std::iter::once(last));
    let surplus =
        retry.map_or(0, |retry| (retry.history().count() + 1).saturating_sub(HISTORY_MAX));
    let item = |failure: &Failure| HistoryItem {
        at: failure.at,
        duration_ms: failure.duration_ms,
        consumer: failure.consumer.to_string(),
        outcome: failure.kind,
        code: failure.code,
    };
    all.skip(surplus).map(item).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn failure(nth: u32) -> Failure {
        Failure {
            at: Timestamp(u64::from(nth)),
            duration_ms: 1,
            consumer: "c".into(),
            kind: FailureKind::Nack,
            code: nth,
            error: format!("error {}", nth / 2).into(),
        }
    }

    /// Returns an entry that has failed `times` times and is leased again.
    fn tried(times: u32) -> Retry {
        let mut retry = Retry::first(SessionId(1), 1);
        for nth in 1..=times {
            retry.remember(failure(nth));
            retry.set_due(Some(Timestamp(0)));
            retry.lease(SessionId(u64::from(nth) + 1), nth + 1);
        }
        retry
    }

    #[test]
    fn one_failure_and_the_next_lease_are_stored_inline() {
        let once = tried(1);
        assert!(once.overflow.is_none());
        assert!(tried(2).overflow.is_some());
        assert_eq!(once.history().count() + once.earlier().count(), 2);
    }

    #[test]
    fn a_usual_redrive_is_stored_inline() {
        let overrides = Some(Overrides::default());
        for redrives in [0, 1, 255, 256] {
            let retry = Retry::redriven(redrives, overrides);
            assert_eq!((retry.redrives(), retry.overrides()), (redrives, overrides));
            assert_eq!(retry.overflow.is_none(), (1..=255).contains(&redrives));
        }
    }

    #[test]
    fn the_last_leases_and_failures_are_kept_oldest_first() {
        for times in 0..15 {
            let retry = tried(times);
            let earlier: Vec<_> = retry.earlier().map(|(delivery, _)| delivery).collect();
            let codes: Vec<_> = retry.history().map(|failure| failure.code).collect();
            let first_of = |max: usize| (times + 1).saturating_sub(max as u32).max(1);
            assert_eq!(earlier, Vec::from_iter(first_of(EARLIER_MAX)..=times));
            assert_eq!(codes, Vec::from_iter(first_of(HISTORY_MAX)..=times));
            let is_known = |delivery: u32| retry.was_leased(SessionId(delivery.into()), delivery);
            assert!((first_of(EARLIER_MAX)..=times + 1).all(is_known));
        }
    }

    #[test]
    fn a_decoded_entry_equals_the_original_and_a_truncated_one_is_refused() {
        use crate::table::codec::{Row, decode};
        let mut full = Retry::redriven(2, Some(Overrides::default()));
        full.was_interrupted = true;
        full.inherits_backoff = true;
        full.suspect = true;
        full.lost = true;
        full.releases = 9;
        full.settled = Some(SettlementKind::Reject);
        full.set_wait(Wait::Misfit { waited_s: 300 });
        full.set_due(Some(Timestamp(u64::MAX)));
        full.set_first_attempt_at(Some(Timestamp(0)));
        full.set_record_id(Some(RecordId::default()));
        for retry in (0..15).map(tried).chain([full]) {
            let mut bytes = Vec::new();
            retry.encode(&mut bytes);
            assert_eq!(decode(&bytes), Some(retry));
            assert!((0..bytes.len()).all(|len| decode::<Retry>(&bytes[..len]).is_none()));
        }
    }

    #[test]
    fn a_stored_reason_takes_no_room() {
        use crate::table::codec::{Row, decode};
        let encoded = |retry: &Retry| {
            let mut bytes = Vec::new();
            retry.encode(&mut bytes);
            bytes
        };
        for wait in [Wait::Backoff, Wait::Outage, Wait::Released, Wait::Postponed] {
            let mut retry = tried(1);
            retry.set_wait(wait);
            assert_eq!(encoded(&retry).len(), encoded(&tried(1)).len());
            assert_eq!(decode(&encoded(&retry)), Some(retry));
        }
        assert_eq!(size_of::<Retry>(), 144);
    }

    #[test]
    fn a_zero_field_differs_from_an_absent_one() {
        let mut retry = Retry::redriven(0, None);
        retry.set_due(Some(Timestamp(0)));
        retry.set_first_attempt_at(Some(Timestamp(0)));
        retry.set_record_id(Some(RecordId::default()));
        assert_ne!(retry, Retry::default());
        assert_eq!(
            (retry.due(), retry.first_attempt_at()),
            (Some(Timestamp(0)), Some(Timestamp(0)))
        );
        assert_eq!(retry.record_id(), Some(RecordId::default()));
        retry.set_due(None);
        retry.set_first_attempt_at(None);
        retry.set_record_id(None);
        assert_eq!(retry, Retry::default());
        assert_eq!(
            Retry::redriven(1, Some(Overrides::default())).overrides(),
            Some(Overrides::default())
        );
        assert_ne!(Retry::redriven(0, Some(Overrides::default())), Retry::default());
    }
}
