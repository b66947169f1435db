//! Records events in the order in which the clients saw them, for the oracle to check.
//!
//! An operation is recorded before it is sent, and its response after it arrives, so the recorded order is valid
//! whatever happened in between. A query of the broker's state (stored messages, ack floors) reserves its slot in the
//! history before it is sent, so that responses which other clients get meanwhile come after it.

use std::collections::{BTreeMap, HashMap};
use std::ops::Range;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use jiff::Timestamp;

use crate::history::{
    Delivery, End, Event, History, ProducerIdentity, PublishAck, Seen, Sent, SettleKind,
    Settlement, SubNo, SubRules, TopicNo, TopicRules, TopicSeen,
};
use crate::oracle::check_history;

/// Subtracted from the time of every request, because the broker's clock may run 500 ppm fast.
const SLACK_US: u64 = 500;
/// The line that a member logs before it serves the first client of a leader epoch.
const EPOCH_BEGINS: &str = "this member now serves as the leader";
/// How long a client may take to pass on what it has received from a leader that no longer serves.
const STALE_US: u64 = 500_000;

pub struct Recorder {
    began: Instant,
    /// The same moment on the wall clock.
    began_at: Timestamp,
    inner: Mutex<Inner>,
}

#[derive(Default)]
struct Inner {
    topics: Vec<TopicRules>,
    subs: Vec<SubRules>,
    /// `None` is a reserved slot that has not been filled.
    events: Vec<Option<Event>>,
    /// The index in `events` of each message's first send, by digest.
    first_sent: HashMap<u64, usize>,
    /// The messages in flight from persistent producers, which resend them automatically.
    pending: BTreeMap<u64, (ProducerIdentity, TopicNo, Sent)>,
    /// Unsettled deliveries by subscription, session and offset: the delivery number, and `starts` at delivery.
    out: BTreeMap<(SubNo, u64, u64), (u32, u64)>,
    /// Settlements in flight by ID, with `starts` at the time of their delivery.
    settling: HashMap<u64, u64>,
    starts: u64,
    progress: BTreeMap<u64, ProducerProgress>,
    next_id: u64,
    /// The broker has stopped, and the next start is not recorded yet. A delivery in this window may come from the old
    /// process or, if the client reconnected quickly, from the new one.
    is_stopped: bool,
    counts: Counts,
    /// Errors that a client should never get.
    faults: Vec<String>,
    /// The time of each response to a settlement, by ID.
    settled_at: HashMap<u64, u64>,
    /// The periods in which clients may have heard from more than one leader epoch of a cluster.
    failovers: Vec<Range<u64>>,
}

/// Counts of completed operations and of broker outages.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    pub accepted: u64,
    /// The accepted messages that came from persistent producers.
    pub persistent: u64,
    pub settled: u64,
    pub delivered: u64,
    pub refused: u64,
    pub stops: u64,
    /// How often connections may have broken: at each stop, and before and after each pause.
    pub breaks: u64,
}

/// A producer's highest sent and accepted sequence numbers.
#[derive(Copy, Clone, Debug, Default)]
pub struct ProducerProgress {
    pub sent: u64,
    pub accepted: u64,
}

/// Whether a producer outlives a broker process, and resends after reconnecting.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum Persistent {
    Yes,
    No,
}

impl Recorder {
    pub fn new(topics: Vec<TopicRules>, subs: Vec<SubRules>) -> Self {
        let inner = Inner { topics, subs, ..Inner::default() };
        Self { began: Instant::now(), began_at: Timestamp::now(), inner: Mutex::new(inner) }
    }

    pub fn now_us(&self) -> u64 {
        SLACK_US + self.began.elapsed().as_micros() as u64
    }

    pub fn counts(&self) -> Counts {
        self.lock().counts
    }

    pub fn fault(&self, what: String) {
        self.lock().faults.push(what);
    }

    pub fn faults(&self) -> Vec<String> {
        self.lock().faults.clone()
    }

    pub fn sent(
        &self,
        producer: ProducerIdentity,
        topic: TopicNo,
        sent: Sent,
        persistent: Persistent,
    ) {
        let at = self.now_us() - SLACK_US;
        let mut inner = self.lock();
        let index = inner.events.len();
        inner.first_sent.entry(sent.digest).or_insert(index);
        let progress = inner.progress.entry(producer.key).or_default();
        progress.sent = progress.sent.max(sent.sequence);
        if persistent == Persistent::Yes {
            inner.pending.insert(sent.digest, (producer, topic, sent));
        }
        inner.push_send(producer, topic, sent);
        inner.push(Event::SendTaken { messages: vec![sent], at });
    }

    pub fn accepted(&self, producer: ProducerIdentity, topic: TopicNo, placed: PublishAck) {
        let mut inner = self.lock();
        let persistent = inner.pending.remove(&placed.digest).is_some();
        inner.counts.accepted += 1;
        inner.counts.persistent += u64::from(persistent);
        let progress = inner.progress.entry(producer.key).or_default();
        progress.accepted = progress.accepted.max(placed.sequence);
        inner.push(Event::Accepted { producer, topic, messages: vec![placed] });
    }

    /// Records that a message was definitely not appended.
    pub fn refused(&self, digest: u64) {
        let mut inner = self.lock();
        inner.pending.remove(&digest);
        inner.counts.refused += 1;
    }

    pub fn progress(&self, key: u64) -> ProducerProgress {
        self.lock().progress.get(&key).copied().unwrap_or_default()
    }

    pub fn delivered(&self, delivery: Delivery) {
        let mut inner = self.lock();
        inner.counts.delivered += 1;
        if inner.is_stopped && !inner.subs[delivery.sub].is_stream {
            // The delivery may come from the next process, and reuse the ID of a lost lease.
            inner.push(Event::Stopped);
        }
        let lease = (delivery.sub, delivery.session, delivery.offset);
        let starts = inner.starts;
        inner.out.insert(lease, (delivery.delivery, starts));
        inner.push(Event::Delivered(delivery));
        // The test cannot observe a broken connection, so the oracle must allow for one at any time.
        let session = delivery.session;
        inner.push(Event::SessionLeft { session });
    }

    /// Records a settlement that is about to be sent, and returns its ID.
    pub fn settling(&self, sub: SubNo, session: u64, item: Settlement) -> u64 {
        let at = self.now_us() - SLACK_US;
        let mut inner = self.lock();
        let delivered = inner.out.remove(&(sub, session, item.offset));
        let id = inner.id();
        let starts = delivered.map_or(inner.starts, |(_, starts)| starts);
        inner.settling.insert(id, starts);
        inner.push(Event::SettleTaken { id, sub, session, items: vec![item], at });
        id
    }

    pub fn settled(&self, id: u64, is_refused: bool) {
        let at = self.now_us();
        let mut inner = self.lock();
        inner.settled_at.insert(id, at);
        inner.counts.settled += u64::from(!is_refused);
        if inner.settling.remove(&id) != Some(inner.starts) || inner.is_stopped {
            // The lease may have been lost in a crash, and the message may be on its way to another consumer by the
            // time the late settlement is durable. The recording order proves nothing then, so the response is left
            // out.
            return;
        }
        let refused = if is_refused { vec![0] } else { Vec::new() };
        inner.push(Event::Settled { id, refused });
    }

    pub fn active(&self, sub: SubNo, session: u64, from: u64) {
        self.lock().push(Event::Active { sub, session, from });
    }

    pub fn committing(&self, sub: SubNo, next: u64) -> u64 {
        let mut inner = self.lock();
        let id = inner.id();
        inner.push(Event::CommitTaken { id, sub, next });
        id
    }

    pub fn committed(&self, id: u64, is_refused: bool) {
        let mut inner = self.lock();
        inner.counts.settled += u64::from(!is_refused);
        inner.push(Event::Committed { id, refused: is_refused });
    }

    /// Records that the broker process has exited.
    pub fn stopped(&self) {
        let mut inner = self.lock();
        inner.counts.stops += 1;
        inner.counts.breaks += 1;
        inner.is_stopped = true;
    }

    /// Records that connections may break, or have broken, although the broker has not exited.
    pub fn breaks(&self) {
        self.lock().counts.breaks += 1;
    }

    /// Records a period, on the clock of `now_us`, in which clients may have heard from more than one leader epoch. It
    /// may lie in the past, because a cluster can fail over without the test's doing.
    fn failover(&self, period: Range<u64>) {
        self.lock().failovers.push(period);
    }

    /// Allows for a deposed leader's last deliveries, from `since_us` until now.
    pub fn allow_stale_leader(&self, since_us: u64) {
        self.failover(since_us..self.now_us() + STALE_US);
    }

    /// Records a failover for each leader epoch in the members' text logs, and returns their number.
    pub fn failovers_logged(&self, logs: &str) -> u64 {
        // Logs have the time of the wall clock, which may have been set during the run. The first pair of readings
        // converts the lines before that, and the second those after it, so each line then also excuses a wrong period.
        // Otherwise both give the same one.
        let readings = [(SLACK_US, self.began_at), (self.now_us(), Timestamp::now())];
        let time = |line: &str| line.split(' ').next()?.parse::<Timestamp>().ok();
        let lines = logs.lines().filter(|line| line.contains(EPOCH_BEGINS));
        let mut epochs = 0;
        for began in lines.filter_map(time) {
            for (us, wall) in readings {
                let at = us.saturating_add_signed(began.duration_since(wall).as_micros() as i64);
                self.failover(at..at + STALE_US);
            }
            epochs += 1;
        }
        epochs
    }

    /// Records a broker start, and returns the slot that `found` fills with the recovered state. Persistent producers
    /// resend their messages in flight, which is recorded here too.
    pub fn started(&self) -> usize {
        let mut inner = self.lock();
        if std::mem::take(&mut inner.is_stopped) {
            inner.push(Event::Stopped);
        }
        let mut lost: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for ((sub, session, offset), (delivery, _)) in &inner.out {
            let leases = lost.entry((*sub, *session)).or_default();
            leases.push((*offset, *delivery));
        }
        inner.starts += 1;
        // Mark every open lease as possibly lost, so that its ID may be reused. This is harmless for those that
        // survive.
        for ((sub, session), leases) in lost {
            inner.push(Event::LeasesLost { sub, session, leases });
        }
        let slot = inner.reserve();
        let pending: Vec<_> = inner.pending.values().copied().collect();
        for (producer, topic, sent) in pending {
            inner.push_send(producer, topic, sent);
        }
        slot
    }

    /// Fills `slot` with the stored messages. They were read after the slot was reserved, so messages sent later are
    /// cut off. Returns the offset up to which each topic has now been checked.
    pub fn found(&self, slot: usize, mut topics: Vec<TopicSeen>) -> Vec<(TopicNo, u64)> {
        let at = self.now_us();
        let mut inner = self.lock();
        for topic in &mut topics {
            let is_later = |seen: &Seen| {
                let first = inner.first_sent.get(&seen.digest);
                first.is_some_and(|first| *first > slot)
            };
            if let Some(cut) = topic.messages.iter().position(is_later) {
                topic.next = topic.messages[cut].offset;
                topic.messages.truncate(cut);
            }
        }
        let ends = topics.iter().map(|seen| {
            let last = seen.messages.last();
            (seen.topic, last.map_or(seen.from, |last| last.offset + 1))
        });
        let ends = ends.collect();
        inner.events[slot] = Some(Event::Started { at, topics });
        ends
    }

    pub fn reserve(&self) -> usize {
        self.lock().reserve()
    }

    pub fn floor(&self, slot: usize, sub: SubNo, floor: u64) {
        self.lock().events[slot] = Some(Event::Floor { sub, floor });
    }

    /// Returns the events so far, followed by the final state if it is given.
    pub fn history(&self, end: Option<End>) -> History {
        let inner = self.lock();
        let mut events = in_order_of_sending(inner.events_with_failovers());
        events.extend(inner.is_stopped.then_some(Event::Stopped));
        events.extend(end.map(Event::End));
        History { topics: inner.topics.clone(), subs: inner.subs.clone(), events }
    }

    /// Runs the oracle on this recorder's `history`, and describes every violation and client error.
    pub fn violations(&self, history: &History) -> Vec<String> {
        let broken = check_history(history).into_iter();
        let broken = broken.map(|broken| broken.to_string());
        broken.chain(self.faults()).collect()
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Inner {
    /// Returns the events, with each failover treated as the time between a single broker's stop and its next start:
    /// a lease's ID may be reused, and the order of a response to a settlement proves nothing.
    fn events_with_failovers(&self) -> Vec<Event> {
        let spans_failover = |from: u64, to: u64| {
            let mut periods = self.failovers.iter();
            periods.any(|period| period.start <= to && from <= period.end)
        };
        let mut delivered_at = HashMap::new();
        let mut leased_at = HashMap::new();
        let mut last_delivery_at = 0;
        let mut events = Vec::new();
        for event in self.events.iter().flatten() {
            match event {
                Event::Delivered(new) if !self.subs[new.sub].is_stream => {
                    if spans_failover(std::mem::replace(&mut last_delivery_at, new.at), new.at) {
                        events.push(Event::Stopped);
                    }
                    delivered_at
                        .entry((new.sub, new.session, new.offset, new.delivery))
                        .or_insert(new.at);
                }
                Event::SettleTaken { id, sub, session, items, .. } => {
                    let lease = (*sub, *session, items[0].offset, items[0].delivery);
                    leased_at.insert(*id, delivered_at.get(&lease).copied().unwrap_or(0));
                }
                Event::Settled { id, .. } if spans_failover(leased_at[id], self.settled_at[id]) => {
                    continue;
                }
                _ => {}
            }
            events.push(event.clone());
        }
        events
    }

    fn push(&mut self, event: Event) {
        self.events.push(Some(event));
    }

    fn push_send(&mut self, producer: ProducerIdentity, topic: TopicNo, sent: Sent) {
        self.push(Event::Send { producer, topic, messages: vec![sent] });
    }

    fn reserve(&mut self) -> usize {
        self.events.push(None);
        self.events.len() - 1
    }

    fn id(&mut self) -> u64 {
        self.next_id += 1;
        self.next_id
    }
}

/// Moves each delivery that was overtaken before the later delivery of its message, and ends its lease there.
///
/// Two connections have no common order. If one is slow, its lease can end while the message is still on its way, and
/// the next delivery can reach another consumer first. A number that was seen before, or that follows a restart, stays.
fn in_order_of_sending(events: Vec<Event>) -> Vec<Event> {
    // Each event, preceded by those that were moved before it.
    let mut places: Vec<Vec<Event>> = Vec::new();
    let mut seen: HashMap<(SubNo, u64), Vec<(Delivery, usize)>> = HashMap::new();
    for event in events {
        match event {
            Event::Stopped => seen.clear(),
            Event::Delivered(new) => {
                let earlier = seen.entry((new.sub, new.offset)).or_default();
                let is_first = earlier.iter().all(|(old, _)| old.delivery != new.delivery);
                let overtaker = earlier.iter().find(|(old, _)| old.delivery > new.delivery);
                let overtaker = overtaker.filter(|(old, _)| is_first && old.session != new.session);
                let place = overtaker.map(|(_, place)| *place);
                earlier.push((new, place.unwrap_or(places.len())));
                if let Some(place) = place {
                    let place = &mut places[place];
                    let lost = Event::LeasesLost {
                        sub: new.sub,
                        session: new.session,
                        leases: vec![(new.offset, new.delivery)],
                    };
                    let at = place.len() - 1;
                    place.splice(at..at, [event, lost]);
                    continue;
                }
            }
            _ => {}
        }
        places.push(vec![event]);
    }
    places.into_iter().flatten().collect()
}

pub fn settling(offset: u64, delivery: u32, how: SettleKind) -> Settlement {
    Settlement { offset, delivery, how }
}

#[cfg(test)]
mod tests {
    use jiff::SignedDuration;

    use super::*;
    use crate::oracle::Invariant;

    #[test]
    fn an_overtaken_delivery_ends_no_other_lease_of_its_consumer() {
        let broken_by = |deliveries: &[(u64, u64, u32)]| {
            let rules = SubRules { max_attempts: 1, max_deliveries: 2, ..SubRules::default() };
            let recorder = Recorder::new(vec![TopicRules::default()], vec![rules]);
            for sequence in 1..=2 {
                let sent = Sent { sequence, digest: sequence, delay_ms: 0, ttl_ms: 0 };
                recorder.sent(ProducerIdentity { key: 1, epoch: 0 }, 0, sent, Persistent::Yes);
            }
            for &(session, offset, delivery) in deliveries {
                let digest = Some(offset + 1);
                let new = Delivery { sub: 0, session, offset, delivery, attempt: 1, digest, at: 0 };
                // `Recorder::delivered` would allow for a broken connection.
                recorder.lock().push(Event::Delivered(new));
            }
            let broken = check_history(&recorder.history(None));
            Vec::from_iter(broken.into_iter().map(|it| it.invariant))
        };
        // Session 1 holds message 0, and its delivery of message 1 arrives after that of session 2.
        assert_eq!(broken_by(&[(1, 0, 1), (2, 1, 2), (1, 1, 1)]), []);
        assert_eq!(broken_by(&[(1, 0, 1), (2, 1, 2), (1, 1, 1), (2, 0, 2)]), [Invariant::I6]);
    }

    #[test]
    fn a_logged_failover_keeps_its_time_if_the_wall_clock_is_set_back_later() {
        let recorder = Recorder {
            began: Instant::now(),
            began_at: Timestamp::now() + SignedDuration::from_secs(600),
            inner: Mutex::default(),
        };
        let logged = recorder.began_at + SignedDuration::from_secs(1);
        recorder.failovers_logged(&format!("{logged} INFO {EPOCH_BEGINS}"));
        let at = SLACK_US + 1_000_000;
        assert!(recorder.lock().failovers.contains(&(at..at + STALE_US)));
    }
}
