//! The reference model's state: one entry per message and subscription, searched linearly. It follows the documented
//! semantics and shares no logic with the core.
//!
//! Durable state changes only when a record is applied (see `apply.rs`). Volatile state (credit, start times and
//! pending proposals) changes when the driver makes the corresponding call on the core.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use millpond_protocol::control::{DeadReason, LeaseName, RedriveTarget};
use millpond_protocol::rules::SubscriptionRules;
use millpond_protocol::{
    Delivery, Epoch, ProducerKey, SessionId, SubscriptionConfig, SubscriptionId, SubscriptionMode,
    Timestamp, TopicConfig, TopicId,
};
use millpond_queue::{FailureKind, Labels, LeaseKind, LeaseRange, Record, RecordId, Taker};

use crate::checks::takers::WaitingTake;
use crate::coverage::Rule;
use crate::rules::edits::BulkAction;
use crate::rules::flow::{Breaker, Spending};
use crate::rules::moves::Move;

/// The precision with which the core applies a topic's TTL or a subscription's maximum age.
pub const AGE_SLACK_MS: u64 = 1_100;

#[derive(Debug, Default)]
pub struct Model {
    pub topics: BTreeMap<TopicId, Topic>,
    pub subs: BTreeMap<SubscriptionId, Sub>,
    pub producers: BTreeMap<ProducerKey, Producer>,
    pub sessions: BTreeMap<SessionId, Session>,
    pub redrives: BTreeMap<u64, Redrive>,
    /// The subscription and the task ID of each bulk action that is a move task.
    pub move_actions: BTreeMap<u64, (SubscriptionId, u64)>,
    /// The bulk actions for which the test has built steps itself, unknown to dispatch.
    pub stepped_by_hand: BTreeSet<u64>,
    pub bulk_actions: BTreeMap<u64, BulkAction>,
    pub tokens: BTreeMap<String, ([u8; 32], millpond_protocol::call::TokenLimits)>,
    /// Every ID assigned so far, tagged with its kind in the top byte.
    pub ids: BTreeSet<u64>,
    /// Records proposed but not yet applied, in order.
    pub pending: Vec<Record<'static>>,
    /// The leases of suspects. A session may hold one, and one more for each of `suspects_acked`.
    pub isolated: BTreeSet<(SubscriptionId, u64, Delivery)>,
    /// The number of possible suspects that each subscription's sessions have acked since one of them was lost.
    pub suspects_acked: BTreeMap<SubscriptionId, usize>,
    /// The time at which each lease was proposed.
    pub proposed_at: BTreeMap<(SessionId, LeaseName), Timestamp>,
    /// The offsets of those leases in each subscription.
    pub proposed_offsets: BTreeSet<(SubscriptionId, u64)>,
    /// The waiting retries, as (due time, offset), that a later one has overtaken, and when that first happened.
    pub overtaken: BTreeMap<(SubscriptionId, (Timestamp, u64)), Timestamp>,
    /// The ID of every lease that has become durable.
    pub names: BTreeSet<(SubscriptionId, SessionId, LeaseName)>,
    /// New leases are suspended.
    pub leases_suspended: bool,
    pub recovery_epoch: u32,
    pub counts: Counts,
    /// Messages that the current record dead-letters. They must match the core's new dead letters.
    pub new_dead_letters: Vec<ExpectedLetter>,
    /// Leases that the current record revokes. Its effects must report them.
    pub lost: BTreeSet<(SessionId, LeaseName)>,
    /// Leases that the current record's effects may report as lost, but need not.
    pub maybe_lost: BTreeSet<(SessionId, LeaseName)>,
    /// Proposed leases that a seek invalidated before they were applied.
    pub invalidated: BTreeSet<(SubscriptionId, LeaseName)>,
    /// The waiting takes, by ID.
    pub takers: BTreeMap<u64, WaitingTake>,
    /// The take behind each `Take` record in `pending`, in order.
    pub proposed_takers: VecDeque<Taker>,
    /// The time of the last restart.
    pub started_at: Timestamp,
    pub reached: BTreeSet<Rule>,
}

/// Event counts. They are compared with the core's counters, and show that the tests reach every feature.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    pub published: u64,
    pub dedup_hits: u64,
    pub delivered: u64,
    pub acked: u64,
    pub released: u64,
    pub failures: u64,
    pub dead: u64,
    pub redriven: u64,
    pub purged: u64,
    pub fenced: u64,
    pub gaps: u64,
    pub late: u64,
}

#[derive(Debug)]
pub struct Topic {
    pub name: String,
    pub config: TopicConfig,
    pub first: u64,
    /// Every message ever appended, by offset.
    pub messages: Vec<Message>,
    /// Offsets reclaimed out of order, and those of removed dead letters. They count as finished for any subscription
    /// that is created or seeks there later.
    pub gone: BTreeSet<u64>,
    /// Records have expired the messages below this offset by the topic's TTL. Reset when a subscription is deleted or
    /// the TTL grows.
    pub outlived: u64,
    /// The messages below this offset were there when the topic's SQS queue was deleted.
    pub sqs_floor: u64,
    /// The topic is, or once was, some subscription's dead-letter topic.
    pub is_dead: bool,
    /// Delayed messages that an operator has cancelled for every queue subscription, present and future.
    pub cancelled: BTreeSet<u64>,
    /// The messages that earlier records have ended for a cause.
    pub handled: BTreeSet<u64>,
    pub memory: crate::rules::history::Memory,
}

#[derive(Clone, Debug)]
pub struct Message {
    pub published: Timestamp,
    pub bytes: u64,
    pub delay_ms: u64,
    /// The time to which an operator has moved the end of its delay.
    pub moved_to: Option<Timestamp>,
    pub ttl_ms: u64,
    pub max_attempts: u32,
    pub initial_ms: u64,
    /// The topic and offset at which its body was originally published.
    pub body: (TopicId, u64),
    pub letter: Option<ExpectedLetter>,
    /// The message refers to another's body without being a dead letter, as after a redrive to the topic or a move.
    pub copy: bool,
}

/// The expected contents of a dead letter.
#[derive(Clone, Debug)]
pub struct ExpectedLetter {
    pub topic: TopicId,
    pub topic_name: String,
    pub sub: SubscriptionId,
    pub sub_name: String,
    pub dead_topic: String,
    pub offset: u64,
    pub body: (TopicId, u64),
    /// The message's own `max_attempts` and `initial_ms`.
    pub own: (u32, u64),
    /// The acceptable reasons. There are several when one failure reaches two limits.
    pub reasons: Vec<DeadReason>,
    pub item: Item,
    pub place: RecordId,
    pub at: Timestamp,
}

#[derive(Debug)]
pub struct Sub {
    pub id: SubscriptionId,
    pub topic: TopicId,
    pub name: String,
    pub config: SubscriptionConfig,
    pub dead_topic: String,
    pub paused: bool,
    /// The lowest offset at which the subscription has ever been positioned.
    pub start: u64,
    /// Queue mode: the state of each message, by offset.
    pub items: Vec<Item>,
    /// The messages that were unfinished before the current record.
    pub awaited: BTreeSet<u64>,
    /// The ack floor. Every message below it is finished, except redriven ones.
    pub floor: u64,
    /// Stream mode: the committed offset.
    pub committed: u64,
    /// Stream mode: offsets to skip, because they were reclaimed earlier or their dead letter was removed.
    pub gone: BTreeSet<u64>,
    /// Stream mode: the sessions in line, with the active one first.
    pub line: Vec<SessionId>,
    /// A seek has moved the subscription.
    pub was_moved: bool,
    pub labels: Labels,
    pub created_at: Timestamp,
    pub changed_at: Timestamp,
    /// Expired messages are dropped instead of dead-lettered.
    pub drops_expired: bool,
    /// A message has died while the subscription had no dead-letter topic.
    pub has_parked: bool,
    /// Every move task, oldest first.
    pub moves: Vec<Move>,
    pub rules: SubscriptionRules,
    pub breaker: Breaker,
    pub spending: Spending,
    /// The time of the last take since the last restart.
    pub last_take_at: Option<Timestamp>,
}

/// The state of one message in one queue subscription.
#[derive(Clone, Debug, Default)]
pub struct Item {
    pub state: State,
    pub failures: u32,
    pub deliveries: u32,
    /// Deliveries that were recalled, or spared by an outage. They use up a delivery number but are not among
    /// `deliveries`.
    pub recalls: u32,
    pub releases: u32,
    pub redrives: u32,
    /// The time of the last redrive, from which its age counts.
    pub redriven_at: Timestamp,
    /// The end of the topic at that time.
    pub redriven_before: u64,
    /// The lease under which its time since the redrive ran out. A limit leaves it to that lease.
    pub overdue_lease: Option<(SessionId, Delivery)>,
    /// It died in a subscription without a dead-letter topic.
    pub is_parked: bool,
    /// Deliveries and releases before the last redrive. A redrive restarts the delivery limit.
    pub before_redrive: (u32, u32),
    pub is_suspect: bool,
    /// It has failed, perhaps at no cost, and its consumer has not released it since.
    pub is_retrying: bool,
    /// Its session was lost while it ran, and no consumer has settled it since.
    pub was_interrupted: bool,
    /// Set if the last failure was a lost session. Holds whether only one attempt remained after it.
    pub lost_last: Option<bool>,
    pub first_attempt: Option<Timestamp>,
    /// Every lease of this message, oldest first.
    pub leases: Vec<PastLease>,
    /// The record that caused the last failure.
    pub failed_at: Option<RecordId>,
    pub history: Vec<(Timestamp, FailureKind, u32)>,
    /// The message expired while leased, so it is dead-lettered when the lease ends.
    pub is_expired: bool,
    /// A seek has affected the message, so the core may have forgotten its earlier settlements.
    pub was_moved: bool,
    /// The length of `leases` at the last replay, and at the last redrive.
    pub leases_before_seek: usize,
    pub leases_before_redrive: usize,
    /// The term of the latest timed lease.
    pub term: Term,
    /// The time of the first take that was not given back.
    pub first_taken: Option<Timestamp>,
    /// The length of `leases` when an outage last spared a timed lease. A client has seen it, although it is uncounted.
    pub leases_at_spared_take: usize,
    /// A late receipt has restored the latest lease after it had ended.
    pub is_restored: bool,
    /// An operator has given it a due time in this subscription. From then on it counts as a retry, and its topic's delay
    /// no longer applies.
    pub is_rescheduled: bool,
    /// An operator has run it again, which lets its delivery numbers skip some.
    pub has_run_again: bool,
}

/// The beginning and the end of a timed lease.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Term {
    pub taken_at: Timestamp,
    pub deadline: Timestamp,
    /// The length that its take asked for.
    pub lease_ms: u64,
    /// Its take had other messages too.
    pub is_batch: bool,
    /// The last restart since the take.
    pub restarted_at: Option<Timestamp>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum State {
    #[default]
    Ready,
    Leased {
        session: SessionId,
        delivery: Delivery,
        at: Timestamp,
    },
    /// Due between `from` and `to`. Jitter makes them differ.
    Scheduled {
        from: Timestamp,
        to: Timestamp,
    },
    Acked,
    Dead,
    Gone,
}

/// One lease of a message, and how it ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PastLease {
    pub session: SessionId,
    pub delivery: Delivery,
    pub ending: Option<Ending>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ending {
    Ack,
    Nack,
    Reject,
    Release,
    /// Ended by a timeout, a recall or the end of the session.
    Taken,
    /// Ended by an admin operation, or because the message expired.
    Revoked,
    /// Ended because an operator cancelled its message.
    Cancelled,
}

#[derive(Clone, Debug)]
pub struct Producer {
    pub topic: TopicId,
    /// The producer ID, or `None` for an anonymous producer.
    pub name: Option<String>,
    pub epoch: Epoch,
    /// The holder of the previous epoch started this one by resuming.
    pub was_resumed: bool,
    pub last: u64,
    /// The accepted sequence numbers and their offsets, oldest first.
    pub accepted: Vec<(u64, u64)>,
    /// The index in `accepted` at which each batch starts.
    pub batches: Vec<usize>,
    pub active: Timestamp,
}

#[derive(Clone, Debug)]
pub struct Session {
    pub sub: SubscriptionId,
    pub token: u64,
    pub attached: bool,
    /// The time of the last attach or detach.
    pub since: Timestamp,
    /// The time of the consumer's last activity.
    pub alive: Timestamp,
    /// The time at which the session was last resumed.
    pub resumed: Timestamp,
    /// The time of the last delivery. A new lease always gets its full duration.
    pub delivered_at: Timestamp,
    pub max_messages: u64,
    pub max_bytes: u64,
    /// The deliveries since the last attach, in order.
    pub sent: Vec<LeaseName>,
    pub begun: u64,
    /// The length of `sent` up to and including the last lease taken back by the hold timeout.
    pub taken_back: u64,
    /// After a hold timeout, the maximum number of leases: those already started, plus one for each started since.
    pub held_max: Option<u64>,
    /// The time at which processing of each lease started.
    pub started_at: BTreeMap<LeaseName, Timestamp>,
    /// Stream mode: the next offset to send, if anything was sent since the last attach.
    pub read: Option<u64>,
}

/// A redrive in progress.
#[derive(Clone, Debug)]
pub struct Redrive {
    pub dead: TopicId,
    pub source: String,
    pub sub: String,
    pub target: RedriveTarget,
    pub letters: BTreeSet<u64>,
    pub total: u64,
    pub done: u64,
    pub rate: Option<u32>,
    pub begun: Timestamp,
    pub cancelled: bool,
}

impl Topic {
    pub fn next(&self) -> u64 {
        self.messages.len() as u64
    }
}

impl Message {
    pub fn ready_at(&self) -> Timestamp {
        self.moved_to.unwrap_or(self.published.plus_ms(self.delay_ms))
    }
}

impl Item {
    pub fn is_finished(&self) -> bool {
        matches!(self.state, State::Acked | State::Dead | State::Gone)
    }

    pub fn is_waiting(&self) -> bool {
        !self.is_finished() && self.lease().is_none()
    }

    /// Returns whether it is unfinished after a redrive or a request to run it again.
    pub fn has_returned(&self) -> bool {
        self.redrives > 0 && !self.is_finished()
    }

    /// Returns whether its next delivery would be a first delivery.
    pub fn is_untried(&self) -> bool {
        self.deliveries + self.recalls + self.redrives == 0 && !self.is_rescheduled
    }

    /// Returns the number of deliveries since the last redrive.
    pub fn receives(&self) -> u32 {
        self.deliveries - self.before_redrive.0
    }

    /// Returns whether this message may count as a suspect.
    pub fn may_be_isolated(&self) -> bool {
        self.is_suspect || self.lost_last.is_some()
    }

    /// Records how the latest lease ended.
    pub fn end(&mut self, ending: Option<Ending>) {
        if let Some(last) = self.leases.last_mut() {
            last.ending = ending;
        }
    }

    pub fn lease(&self) -> Option<(SessionId, Delivery)> {
        match self.state {
            State::Leased { session, delivery, .. } => Some((session, delivery)),
            _ => None,
        }
    }
}

impl PastLease {
    /// Returns the kind of a timed lease, or `None` for a session's.
    pub fn kind(&self) -> Option<LeaseKind> {
        LeaseKind::of(self.session)
    }
}

impl Session {
    pub fn seen(&self) -> Timestamp {
        self.alive.max(self.delivered_at)
    }
}

impl Sub {
    pub fn is_queue(&self) -> bool {
        self.config.mode == SubscriptionMode::Queue
    }

    pub fn count(&self, which: impl Fn(&Item) -> bool) -> u64 {
        self.items.iter().filter(|item| which(item)).count() as u64
    }
}

impl Model {
    pub fn topic_named(&self, name: &str) -> Option<TopicId> {
        let found = self.topics.iter().find(|(_, topic)| topic.name == name);
        found.map(|(id, _)| *id)
    }

    pub fn sub_named(&self, topic: TopicId, name: &str) -> Option<SubscriptionId> {
        let is_it = |sub: &&Sub| sub.topic == topic && sub.name == name;
        self.subs.values().find(is_it).map(|sub| sub.id)
    }

    pub fn subs_of(&self, topic: TopicId) -> Vec<SubscriptionId> {
        let all = self.subs.values();
        all.filter(|sub| sub.topic == topic).map(|sub| sub.id).collect()
    }

    pub fn sessions_of(&self, sub: SubscriptionId) -> Vec<SessionId> {
        let all = self.sessions.iter();
        all.filter(|(_, session)| session.sub == sub).map(|(id, _)| *id).collect()
    }

    pub fn message(&self, sub: &Sub, offset: u64) -> &Message {
        &self.topics[&sub.topic].messages[offset as usize]
    }

    /// Returns the earliest time at which the message may be delivered, and the time from which it must be available.
    /// Returns `None` if it is leased or finished.
    pub fn available(&self, sub: &Sub, offset: u64) -> Option<(Timestamp, Timestamp)> {
        let item = &sub.items[offset as usize];
        match item.state {
            State::Ready if item.is_rescheduled => Some((Timestamp(0), Timestamp(0))),
            State::Ready => {
                let ready_at = self.message(sub, offset).ready_at();
                // A redriven message need not wait for its publish delay.
                let from = if item.redrives > 0 { Timestamp(0) } else { ready_at };
                Some((from, ready_at))
            }
            State::Scheduled { from, to } => Some((from, to)),
            _ => None,
        }
    }

    /// Returns a session's leases, both applied and proposed.
    pub fn leases_of(&self, session: SessionId) -> Vec<LeaseName> {
        let mut out = self.applied_leases(session);
        for record in &self.pending {
            if let Record::Lease { session: to, ranges, .. } = record
                && *to == session
            {
                for range in ranges {
                    let all = range.offset.0..range.offset.0 + u64::from(range.count);
                    out.extend(all.map(|offset| name(offset, range.delivery)));
                }
            }
        }
        out
    }

    /// Returns a subscription's leases that are proposed but not yet applied.
    pub fn proposed_of(&self, sub: SubscriptionId) -> Vec<LeaseName> {
        let mut out = Vec::new();
        for range in self.proposed_ranges(sub) {
            let all = range.offset.0..range.offset.0 + u64::from(range.count);
            out.extend(all.map(|offset| name(offset, range.delivery)));
        }
        out
    }

    fn proposed_ranges(&self, sub: SubscriptionId) -> impl Iterator<Item = &LeaseRange> {
        self.pending.iter().flat_map(move |record| match record {
            Record::Lease { subscription, ranges, .. } if *subscription == sub => &ranges[..],
            Record::Take(take) if take.subscription == sub => &take.ranges[..],
            _ => &[],
        })
    }

    pub fn applied_leases(&self, session: SessionId) -> Vec<LeaseName> {
        let Some(known) = self.sessions.get(&session) else {
            return Vec::new();
        };
        let items = self.subs[&known.sub].items.iter().enumerate();
        let mine = items.filter_map(|(offset, item)| match item.lease() {
            Some((holder, delivery)) if holder == session => Some(name(offset as u64, delivery)),
            _ => None,
        });
        mine.collect()
    }

    /// Returns whether a lease on this message is proposed but not yet applied.
    pub fn is_proposed(&self, sub: SubscriptionId, offset: u64) -> bool {
        self.proposed_ranges(sub).any(|range| {
            (range.offset.0..range.offset.0 + u64::from(range.count)).contains(&offset)
        })
    }

    /// Counts a subscription's applied leases, and its proposed leases that no seek has invalidated.
    pub fn in_flight(&self, sub: &Sub) -> (u64, u64) {
        let leased = sub.count(|item| item.lease().is_some());
        let proposed = self.proposed_of(sub.id).into_iter();
        let stand = proposed.filter(|lease| !self.invalidated.contains(&(sub.id, *lease)));
        (leased, stand.count() as u64)
    }

    /// Returns the number of failures after which the message is dead-lettered.
    pub fn max_attempts(&self, sub: &Sub, offset: u64) -> u32 {
        match self.message(sub, offset).max_attempts {
            0 => sub.config.max_attempts,
            own => own,
        }
    }

    /// Returns whether the message is too old to be delivered, or `None` if either result is acceptable.
    pub fn outlived(&self, sub: &Sub, offset: u64, now: Timestamp) -> Option<bool> {
        let message = self.message(sub, offset);
        let item = &sub.items[offset as usize];
        if item.redrives > 0 {
            let limits = [self.topics[&sub.topic].config.ttl_ms, sub.config.max_age_ms];
            let mut limits = limits.into_iter().flatten();
            return Some(limits.any(|ms| item.redriven_at.plus_ms(ms) <= now));
        }
        if message.copy {
            return None;
        }
        let mut result = Some(false);
        if message.ttl_ms > 0 && message.published.plus_ms(message.ttl_ms) <= now {
            return Some(true);
        }
        let topic_ttl = self.topics[&sub.topic].config.ttl_ms;
        let of_topic = topic_ttl.filter(|_| message.ttl_ms == 0);
        for ms in [of_topic, sub.config.max_age_ms].into_iter().flatten() {
            if message.published.plus_ms(ms + AGE_SLACK_MS) <= now {
                return Some(true);
            }
            if message.published.plus_ms(ms) <= now {
                result = None;
            }
        }
        result
    }
}

pub fn name(offset: u64, delivery: Delivery) -> LeaseName {
    LeaseName { offset: millpond_protocol::Offset(offset), delivery }
}
