//! Follows each message of a subscription from record to record, and checks the filter (I21), the order of each key
//! (I22) and the limit per key (I24).

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use bytes::Bytes;
use millpond_protocol::control::{LeaseName, MessageState};
use millpond_protocol::rules::SubscriptionRules;
use millpond_protocol::{Offset, SessionId, SubscriptionId, Timestamp, TopicId};
use millpond_queue::{Change, EditRecord, LaneRecord, LeaseKind, Queue, Record, StartPosition};

use super::Case;

/// The parts of a message that the lanes read.
#[derive(Copy, Clone, Debug)]
pub struct Label {
    pub key: Key,
    pub priority: Option<u8>,
    pub region: Option<&'static str>,
    /// The sorter cannot read its body.
    pub is_corrupt: bool,
}

pub type Key = Option<&'static str>;

type Condition = fn(Label) -> bool;

/// The conditions that the tests use, each with the oracle's own reading of it.
pub const FILTERS: [(&str, Condition); 4] = [
    ("region=eu,us", |label| matches!(label.region, Some("eu" | "us"))),
    ("region!=eu", |label| label.region != Some("eu")),
    ("@key^=a", |label| label.key.is_some_and(|key| key.starts_with('a'))),
    ("region", |label| label.region.is_some()),
];

#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum State {
    Waiting,
    Leased,
    Dead,
    Finished,
}

#[derive(Copy, Clone, Debug)]
pub struct Message {
    pub label: Label,
    body: Offset,
    pub state: State,
    /// `None` for a message that has neither a delay nor a retry.
    pub due: Option<Timestamp>,
    /// It is known to be sorted. The queue does not show that for a leased message, so one of those may be sorted too.
    pub is_sorted: bool,
    /// It has been sorted under earlier rules, so no filter applies to it again.
    has_passed: bool,
    /// The filter that tests it, as an index into `FILTERS`: the one in force when it arrived or was replayed.
    filter: Option<usize>,
    /// The filter of a seek that came before its test, and would have replayed it.
    second_filter: Option<usize>,
    /// It was replayed among messages that a replaced filter has yet to test, and matches that filter.
    matches_replaced_filter: bool,
    /// Replayed messages before it may be unsorted.
    pub is_behind_replay: bool,
    /// It was unfinished when a seek replayed an earlier message, and has had no lease since.
    is_overtaken: bool,
    /// It has been delivered or redriven since the last seek, so no filter applies to it.
    was_handed_out: bool,
    /// It died before it was sorted, so it blocks no key, and has no place in its key until it is sorted.
    died_unsorted: bool,
    /// The number of leases that had been granted when it became free to be delivered, unless it has a due time.
    pub free_since: Option<u64>,
}

#[derive(Debug)]
pub struct Sub {
    pub id: SubscriptionId,
    pub topic: TopicId,
    pub name: &'static str,
    pub rules: SubscriptionRules,
    /// Whether `rules` has been read from the queue yet.
    has_rules: bool,
    /// A seek spares the waiting messages below this offset, which arrived before the current filter.
    filter_from: u64,
    /// By offset.
    pub messages: Vec<Message>,
    /// The message that holds each ordered key.
    pub holders: BTreeMap<Key, u64>,
    /// The number of the last lease in each lane.
    pub served: BTreeMap<(Key, u8), u64>,
    leases_granted: u64,
    /// The time of the last `Wake` record, until the next deliveries. They need not consider what came due after it.
    pub woken_at: Option<Timestamp>,
    /// The queue's count of filtered messages.
    pub filtered: u64,
}

impl Message {
    pub fn is_unfinished(&self) -> bool {
        matches!(self.state, State::Waiting | State::Leased)
    }
}

/// The rules and their consequences.
impl Sub {
    pub fn sorts(&self) -> bool {
        layout(&self.rules).is_some()
    }

    /// Returns whether deliveries take turns. With a filter alone, they come in the order that the main model checks.
    pub fn takes_turns(&self) -> bool {
        layout(&self.rules).is_some_and(|layout| layout != (false, false))
    }

    pub fn uses_keys(&self) -> bool {
        layout(&self.rules).is_some_and(|(uses_keys, _)| uses_keys)
    }

    pub fn key(&self, message: &Message) -> Key {
        message.label.key.filter(|_| self.uses_keys())
    }

    pub fn priority(&self, message: &Message) -> u8 {
        let priority = message.label.priority.filter(|_| self.rules.priorities == Some(true));
        priority.unwrap_or(4)
    }

    pub fn orders(&self, key: Key) -> bool {
        self.rules.order_by_key == Some(true) && key.is_some()
    }

    pub fn key_limit(&self) -> u64 {
        self.rules.max_in_flight_per_key.map_or(u64::MAX, u64::from)
    }

    pub fn of_key(&self, key: Key) -> impl Iterator<Item = (u64, &Message)> {
        (0..).zip(&self.messages).filter(move |(_, message)| self.key(message) == key)
    }

    /// Returns the possible numbers of a key's leases that the lanes know of.
    pub fn leases(&self, key: Key) -> RangeInclusive<u64> {
        let leased = self.of_key(key).filter(|(_, message)| message.state == State::Leased);
        let (sorted, all) = leased.fold((0, 0), |(sorted, all), (_, message)| {
            (sorted + u64::from(message.is_sorted), all + 1)
        });
        sorted..=all
    }

    /// Returns the unfinished offsets of an ordered key that have a place in its order.
    fn line(&self, key: Key) -> impl Iterator<Item = u64> {
        let has_place = |message: &Message| message.is_unfinished() && !message.died_unsorted;
        self.of_key(key).filter(move |(_, message)| has_place(message)).map(|(offset, _)| offset)
    }

    pub fn next_in_order(&self, key: Key) -> Option<u64> {
        self.holders.get(&key).copied().or(self.line(key).next())
    }

    /// Returns the number of dead letters that block a key.
    pub fn blockers(&self, key: Key) -> u64 {
        let blocks = self.orders(key) && self.rules.block_key_on_dead == Some(true);
        let dead = self.of_key(key).filter(|(_, message)| blocks && message.state == State::Dead);
        dead.filter(|(_, message)| !message.died_unsorted).count() as u64
    }

    /// Returns whether sorting and order allow a lease of this message.
    pub fn is_free(&self, offset: u64) -> bool {
        let message = &self.messages[offset as usize];
        let key = self.key(message);
        let is_next = || {
            let has_holder = self.holders.contains_key(&key);
            let is_idle = *self.leases(key).end() == 0;
            self.next_in_order(key) == Some(offset)
                && (is_idle || has_holder)
                && (has_holder || self.blockers(key) == 0)
        };
        message.state == State::Waiting
            && (message.is_sorted || !self.sorts())
            && !message.is_behind_replay
            && (!self.orders(key) || is_next())
    }

    pub fn is_drained(&self) -> bool {
        !self.messages.iter().any(Message::is_unfinished)
    }

    /// Returns the index of the current filter in `FILTERS`.
    fn filter(&self) -> Option<usize> {
        let condition = self.rules.filter.as_ref()?.conditions().next()?;
        FILTERS.iter().position(|filter| filter.0 == condition)
    }
}

impl Sub {
    pub fn new(id: SubscriptionId, topic: TopicId, name: &'static str) -> Self {
        Self {
            id,
            topic,
            name,
            rules: SubscriptionRules::new(),
            has_rules: false,
            filter_from: 0,
            messages: Vec::new(),
            holders: BTreeMap::new(),
            served: BTreeMap::new(),
            leases_granted: 0,
            woken_at: None,
            filtered: 0,
        }
    }

    /// Adds the messages that have been appended to the topic, as unsorted ones.
    pub fn learn_labels(&mut self, core: &Queue, bodies: &BTreeMap<Offset, (Label, Bytes)>) {
        for offset in self.messages.len() as u64..core.topic_view(self.topic).unwrap().next.0 {
            // A reference that has been removed has no body, and is finished for every subscription.
            let (_, body) = core.body_of(self.topic, Offset(offset));
            let (label, _) = bodies.get(&body).or(bodies.values().next()).unwrap();
            // The filter spares this subscription's own dead letter if that is redriven to the topic.
            let has_left = |(at, message): (u64, &Message)| {
                let status = core.message_status(self.id, Offset(at), core.last_timestamp());
                (message.state, message.body) == (State::Dead, body)
                    && status.unwrap().dead_reason.is_none()
            };
            let is_spared = self.filter().is_some() && (0..).zip(&self.messages).any(has_left);
            if is_spared {
                self.filter_from = offset + 1;
            }
            self.messages.push(Message {
                label: *label,
                body,
                state: State::Waiting,
                due: None,
                is_sorted: false,
                has_passed: is_spared,
                filter: self.filter(),
                second_filter: None,
                matches_replaced_filter: false,
                is_behind_replay: false,
                is_overtaken: false,
                was_handed_out: false,
                died_unsorted: false,
                free_since: None,
            });
        }
    }

    /// Checks what a record has done, and takes over the new state.
    pub fn observe(&mut self, core: &Queue, record: &Record<'_>, reached: &mut BTreeSet<Case>) {
        let now = core.last_timestamp();
        self.follow_rules(core);
        match record {
            Record::SubscriptionSeek { subscription, to } if *subscription == self.id => {
                self.follow_seek(core, *to)
            }
            Record::Lanes(lanes) if **lanes == (LaneRecord::Wake { subscription: self.id }) => {
                self.woken_at = Some(now)
            }
            _ => {}
        }
        self.check_grants(core, record, reached);
        let is_sort = matches!(record, Record::Lanes(lanes) if matches!(**lanes, LaneRecord::Sort { subscription, .. } if subscription == self.id));
        let unsorted_before = self.unsorted();
        for offset in in_record_order(record, self.messages.len() as u64) {
            if self.messages[offset as usize].state != State::Finished || runs_again(record) {
                let before = self.messages[offset as usize];
                let filtered = self.filtered;
                self.observe_message(core, record, is_sort, offset, reached);
                self.end_holding(offset);
                self.follow_replay(offset, before, is_sort && self.filtered == filtered, reached);
            }
        }
        let filtered = core.subscription_counters(self.id).unwrap().filtered;
        assert_eq!(filtered, self.filtered, "I21: the count of filtered messages after {record:?}");
        if is_sort && unsorted_before > 0 && self.unsorted() == unsorted_before {
            reached.insert(Case::StaleSortIgnored);
        }
        for offset in 0..self.messages.len() {
            let is_free = self.messages[offset].due.is_none() && self.is_free(offset as u64);
            let message = &mut self.messages[offset];
            // Sorting a leased message sends its lane to the back.
            let since = message.free_since.filter(|_| !is_sort);
            message.free_since = is_free.then_some(since.unwrap_or(self.leases_granted));
        }
    }

    /// Takes the key from a holder that is finished. If more of its take is leased, the next message holds the key.
    fn end_holding(&mut self, offset: u64) {
        let message = &self.messages[offset as usize];
        let key = self.key(message);
        if message.is_unfinished() || self.holders.get(&key) != Some(&offset) {
            return;
        }
        let is_inherited = *self.leases(key).end() > 0 && self.blockers(key) == 0;
        // A replayed message has no place in its key until it is sorted.
        let may_inherit = |at: &u64| *at > offset && self.messages[*at as usize].is_sorted;
        let heir = self.line(key).find(|at| is_inherited && may_inherit(at));
        self.holders.remove(&key);
        self.holders.extend(heir.map(|heir| (key, heir)));
    }

    /// Notes that an ack has replayed an overtaken message, or that a replayed one has been sorted, which frees its key
    /// unless it follows the holder's whole take. `may_enter` is set if a sort has not filtered it.
    fn follow_replay(
        &mut self,
        offset: u64,
        before: Message,
        may_enter: bool,
        reached: &mut BTreeSet<Case>,
    ) {
        let after = self.messages[offset as usize];
        let had_lease =
            before.state == State::Leased || before.was_handed_out && before.due.is_some();
        if had_lease && after.state == State::Waiting && after.due.is_none() {
            assert!(before.is_overtaken, "I22: {offset} is replayed without a seek: {self:?}");
            reached.insert(Case::ReplayedAfterAck);
            self.messages[offset as usize].state = State::Finished;
            self.end_holding(offset);
            self.messages[offset as usize] =
                Message { is_overtaken: false, was_handed_out: false, has_passed: true, ..after };
        }
        let is_passed = |it: Message| it.is_sorted && !it.is_behind_replay;
        let has_entered =
            if after.is_unfinished() { is_passed(after) } else { !before.label.is_corrupt };
        if may_enter
            && before.is_unfinished()
            && !before.was_handed_out
            && !is_passed(before)
            && has_entered
        {
            let key = self.key(&after);
            let is_leased_later =
                self.of_key(key).any(|(at, it)| at > offset && it.state == State::Leased);
            if is_leased_later || self.holders.get(&key).is_some_and(|holder| *holder > offset) {
                self.holders.remove(&key);
            }
        }
    }

    fn unsorted(&self) -> usize {
        self.messages.iter().filter(|message| message.is_unfinished() && !message.is_sorted).count()
    }

    /// Takes over changed rules. Every message is unsorted again if they need other lanes.
    fn follow_rules(&mut self, core: &Queue) {
        let is_new = !std::mem::replace(&mut self.has_rules, true);
        let rules = core.subscription_rules(self.id).unwrap();
        if layout(rules) != layout(&self.rules) {
            self.served.clear();
            for message in &mut self.messages {
                message.has_passed &= layout(rules).is_some();
                message.is_sorted = false;
                message.free_since = None;
            }
        }
        if !is_new && self.rules.filter != rules.filter {
            self.filter_from = self.messages.len() as u64;
        }
        self.rules = rules.clone();
        let filter = self.filter();
        // An update does not change the filter of a message that has arrived, except by removing all filtering.
        if is_new || filter.is_none() {
            self.messages.iter_mut().for_each(|message| message.filter = filter);
        }
    }

    /// Takes over the messages that a seek has replayed, which the current filter must test.
    fn follow_seek(&mut self, core: &Queue, to: StartPosition) {
        let filter = self.filter();
        let now = core.last_timestamp();
        let sorts = self.sorts();
        let target = match to {
            StartPosition::Earliest => 0,
            StartPosition::At(offset) => offset.0,
            StartPosition::Latest => return,
        };
        let is_untested = |message: &Message| {
            message.is_unfinished() && (!message.has_passed || message.is_behind_replay)
        };
        let first_untested = self.messages.iter().position(is_untested);
        let untested = first_untested.map_or(u64::MAX, |at| at as u64)..self.filter_from;
        let waiting = self.messages.iter().filter(|message| is_untested(message));
        let replaced = BTreeSet::from_iter(waiting.map(|message| message.filter));
        let mut has_replayed = false;
        for (offset, message) in (0..).zip(&mut self.messages).skip(target as usize) {
            let state = core.message_status(self.id, Offset(offset), now).unwrap().state;
            if message.is_unfinished() {
                message.second_filter = filter;
                // It keeps its lane, but waits until the sorter has reached it again.
                message.is_behind_replay = sorts;
                message.is_overtaken |= has_replayed;
            } else if matches!(state, Some(MessageState::Ready | MessageState::Scheduled)) {
                has_replayed = true;
                message.is_overtaken = false;
                let mut filters = replaced.iter().copied().chain([message.filter]);
                message.matches_replaced_filter = untested.contains(&offset)
                    && filters.any(|it| it.is_none_or(|at| FILTERS[at].1(message.label)));
                message.state = State::Waiting;
                message.filter = filter;
                message.second_filter = None;
                message.is_sorted = false;
                message.has_passed = false;
                message.was_handed_out = false;
                message.died_unsorted = false;
            }
        }
    }

    /// Checks each lease that a record has granted against the state before it.
    fn check_grants(&mut self, core: &Queue, record: &Record<'_>, reached: &mut BTreeSet<Case>) {
        let Some((_, holder, leases)) = leases_in(record).filter(|(id, ..)| *id == self.id) else {
            return;
        };
        let mut previous = None;
        for lease in leases {
            let offset = lease.offset.0;
            let message = self.messages[lease.offset.0 as usize];
            if message.state != State::Waiting
                || !core.holds_lease(self.id, lease.offset, lease.delivery)
            {
                reached.insert(Case::LeaseRefused);
                continue;
            }
            assert!(
                message.is_sorted || !self.sorts(),
                "I21: {offset} is leased before it is sorted: {self:?}"
            );
            let key = self.key(&message);
            let follows = |last| self.line(key).find(|at| *at > last) == Some(offset);
            let batch = previous.filter(|(of, _)| {
                *of == key && self.orders(key) && holder == LeaseKind::Visibility.holder()
            });
            if let Some((_, last)) = batch {
                let is_first = self.line(key).next() == self.next_in_order(key);
                assert!(
                    follows(last) && is_first && self.blockers(key) == 0,
                    "I22: {offset} may not be taken with {last}: {self:?}"
                );
                reached.insert(Case::BatchOfOneKey);
            } else if self.orders(key) {
                assert!(self.is_free(offset), "I22: {offset} is leased out of order: {self:?}");
                let is_in_turn = |at| at >= offset || self.messages[at as usize].was_handed_out;
                assert!(
                    self.line(key).all(is_in_turn),
                    "I22: {offset} passes a replayed message: {self:?}"
                );
                if self.line(key).next() != Some(offset) {
                    reached.insert(Case::HolderBeforeRedriven);
                }
                self.holders.insert(key, offset);
            }
            previous = Some((key, offset));
            self.note_lease(offset);
        }
    }

    fn note_lease(&mut self, offset: u64) {
        let message = self.messages[offset as usize];
        let key = self.key(&message);
        let is_in_limit = *self.leases(key).start() < self.key_limit();
        assert!(
            is_in_limit || !message.is_sorted,
            "I24: {offset} is leased beyond its key's limit: {self:?}"
        );
        self.leases_granted += 1;
        self.served.insert((key, self.priority(&message)), self.leases_granted);
        let message = &mut self.messages[offset as usize];
        message.state = State::Leased;
        message.was_handed_out = true;
        message.is_overtaken = false;
    }

    fn observe_message(
        &mut self,
        core: &Queue,
        record: &Record<'_>,
        is_sort: bool,
        offset: u64,
        reached: &mut BTreeSet<Case>,
    ) {
        let now = core.last_timestamp();
        let status = core.message_status(self.id, Offset(offset), now).unwrap();
        let state = match status.state.unwrap() {
            MessageState::Ready | MessageState::Scheduled => State::Waiting,
            MessageState::Leased => State::Leased,
            MessageState::Dead => State::Dead,
            MessageState::Acked | MessageState::Gone => State::Finished,
        };
        let before = self.messages[offset as usize];
        if state == State::Leased && before.state != State::Leased {
            let is_restored =
                matches!(record, Record::SettleTaken(_)) && !self.orders(self.key(&before));
            assert!(is_restored, "I22: {record:?} has leased {offset}: {self:?}");
            self.note_lease(offset);
        }
        let mut message = Message { state, due: status.due, ..self.messages[offset as usize] };
        message.is_behind_replay &=
            state == State::Leased || reasons(core, self.id, offset, now).contains("unsorted");
        if before.state == State::Dead {
            message.is_sorted = false;
            message.was_handed_out = true;
        }
        // A message that runs again has no place in its key until its body has been read once more.
        if before.state == State::Finished && state == State::Waiting {
            message.is_sorted = false;
            message.was_handed_out = true;
            message.died_unsorted = self.sorts();
        }
        if self.sorts() && !message.is_sorted {
            message.is_sorted = match state {
                State::Waiting => !reasons(core, self.id, offset, now).contains("unsorted"),
                State::Leased => core.lane_status(self.id).unwrap().unsorted == 0,
                State::Dead | State::Finished => false,
            };
            message.has_passed |= message.is_sorted;
            message.died_unsorted &= !message.is_sorted;
            match (before.state, state) {
                (State::Dead, State::Waiting) if !message.is_sorted => {
                    reached.insert(Case::RedrivenUnsorted)
                }
                (_, State::Leased) if !message.is_sorted => {
                    reached.insert(Case::LeasedWhileUnsorted)
                }
                _ => false,
            };
            if before.is_unfinished() {
                self.check_sorting(record, is_sort, offset, before, &mut message, reached);
            }
        }
        self.messages[offset as usize] = message;
    }

    /// Checks what a record has done to a message that was unsorted before it.
    fn check_sorting(
        &mut self,
        record: &Record<'_>,
        is_sort: bool,
        offset: u64,
        before: Message,
        after: &mut Message,
        reached: &mut BTreeSet<Case>,
    ) {
        let is_spared = before.has_passed || before.was_handed_out;
        let fails = |filter: Option<usize>| filter.is_some_and(|at| !FILTERS[at].1(before.label));
        let is_excluded =
            fails(before.filter) && fails(before.second_filter.or(before.filter)) && !is_spared;
        let may_pass = !is_excluded || before.matches_replaced_filter;
        let sorts = is_sort || matches!(record, Record::Append(_));
        let is_right = match after.state {
            State::Waiting | State::Leased => {
                if after.is_sorted && fails(self.filter()) {
                    reached.insert(Case::SparedByFilter);
                }
                !after.is_sorted || may_pass
            }
            State::Finished if sorts && is_excluded => {
                self.filtered += 1;
                reached.insert(if is_sort {
                    Case::FilteredInBacklog
                } else {
                    Case::FilteredInPublish
                });
                true
            }
            State::Finished => !sorts || self.rules.drop_expired == Some(true),
            State::Dead if is_sort && !before.label.is_corrupt => {
                reached.insert(Case::ExpiredWhenSorted);
                after.died_unsorted = false;
                may_pass
            }
            // Only its lease or the loss of its body may kill a message whose key and headers are unknown.
            State::Dead => {
                after.died_unsorted = true;
                is_sort || before.state == State::Leased || matches!(record, Record::Damaged { .. })
            }
        };
        assert!(
            is_right,
            "I21: {record:?} has turned the unsorted message {offset} from {before:?} into {after:?} under {:?}",
            self.rules
        );
    }
}

fn runs_again(record: &Record<'_>) -> bool {
    matches!(record, Record::Edit(edit) if matches!(**edit, EditRecord::Edit { change: Change::RunAgain, .. }))
}

/// Returns whether the rules use keys and priorities, or `None` if they need no sorting.
fn layout(rules: &SubscriptionRules) -> Option<(bool, bool)> {
    let uses_keys = rules.order_by_key == Some(true)
        || rules.fair == Some(true)
        || rules.max_in_flight_per_key.is_some();
    let uses_priorities = rules.priorities == Some(true);
    (uses_keys || uses_priorities || rules.filter.is_some()).then_some((uses_keys, uses_priorities))
}

/// Returns the codes of the reasons why a message waits.
pub fn reasons(core: &Queue, id: SubscriptionId, offset: u64, now: Timestamp) -> BTreeSet<String> {
    let explanation = core.explain(id, Offset(offset), now).unwrap();
    explanation.reasons.into_iter().map(|reason| reason.code).collect()
}

/// Returns the subscription, the holder and the leases that a record asks for.
pub fn leases_in(record: &Record<'_>) -> Option<(SubscriptionId, SessionId, Vec<LeaseName>)> {
    let (id, holder, ranges) = match record {
        Record::Lease { subscription, session, ranges } => (*subscription, *session, ranges),
        Record::Take(take) => (take.subscription, take.kind.holder(), &take.ranges),
        _ => return None,
    };
    let leases = ranges.iter().flat_map(|range| {
        let offsets = (range.offset.0..).take(range.count as usize);
        offsets.map(|offset| crate::state::name(offset, range.delivery))
    });
    Some((id, holder, leases.collect()))
}

/// Returns all offsets below `end`. Those whose timed leases the record ends come first, in its order.
fn in_record_order(record: &Record<'_>, end: u64) -> Vec<u64> {
    let leases: Vec<_> = match record {
        Record::SettleTaken(it) => it.items.iter().map(|item| item.lease).collect(),
        Record::TimedOut(it) => it.released.clone(),
        _ => Vec::new(),
    };
    let place = |offset: &u64| leases.iter().position(|lease| lease.offset.0 == *offset);
    let mut offsets: Vec<_> = (0..end).collect();
    offsets.sort_by_key(|offset| place(offset).unwrap_or(usize::MAX));
    offsets
}
