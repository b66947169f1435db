//! Applies a record to the model and checks the core's outcome and effects against it.
//!
//! [`Model::apply`] is the entry point. This file holds the rules for topics, tokens and reclaiming, and calls the
//! other modules for the rest. Where the semantics allow several results, the model checks that the core chose one of
//! them and then adopts it.

use std::collections::BTreeSet;

use millpond_protocol::name::{check_topic, default_dead_letter};
use millpond_protocol::{
    ErrorCode, Offset, SessionId, SubscriptionId, Timestamp, TopicConfig, TopicId,
};
use millpond_queue::{
    Applied, Effect, Expired, Keep, OffsetRun, PRODUCER_IDLE_MS, Queue, Record, RecordId, Rules,
};

use crate::rules::producers::Batch;
use crate::state::*;

/// The result of applying one record to the core.
pub struct Observed<'a> {
    pub place: RecordId,
    pub stamp: Timestamp,
    pub outcome: &'a Applied,
    pub effects: &'a [Effect],
    pub core: &'a Queue,
}

impl Observed<'_> {
    pub fn code(&self) -> Option<ErrorCode> {
        match self.outcome {
            Applied::Error(error) | Applied::PublishRefused { error, .. } => Some(error.code),
            _ => None,
        }
    }

    /// Asserts that the record was accepted if `reasons` is empty, and otherwise refused with one of those codes.
    /// Returns whether it was accepted.
    pub fn accepted(&self, reasons: &[ErrorCode]) -> bool {
        match (self.code(), reasons) {
            (None, []) => true,
            (Some(code), [_, ..]) if reasons.contains(&code) => false,
            (found, _) => panic!("got {found:?}, expected one of {reasons:?}: {:?}", self.outcome),
        }
    }
}

impl Model {
    pub fn apply(&mut self, record: &Record<'_>, applied: &Observed<'_>) {
        if let Record::WithRules(with) = record
            && let (update @ Record::TopicUpdate { topic, .. }, Rules::Topic(rules)) = with.parts()
        {
            if let Some(topic) = self.topics.get_mut(topic) {
                topic.memory.rule_ms = rules.history_ms.unwrap();
            }
            return self.apply(update, applied);
        }
        self.count_acked_suspects(record);
        self.new_dead_letters.clear();
        self.lost.clear();
        self.maybe_lost.clear();
        match record {
            Record::Start { recovery_epoch } => {
                self.recovery_epoch = *recovery_epoch;
                self.overtaken.clear();
                self.start(applied.stamp);
            }
            Record::TopicCreate { name, config } => self.topic_create(name, config, applied),
            Record::TopicUpdate { topic, patch } => {
                let old = self.topics.get(topic).map(|topic| topic.config.clone());
                let new = old.map(|old| old.patched(patch));
                if applied.accepted(&reasons(&[
                    (new.is_none(), ErrorCode::UnknownTopic),
                    (
                        new.as_ref().is_some_and(|new| new.check().is_err()),
                        ErrorCode::InvalidPolicy,
                    ),
                ])) {
                    let topic = self.topics.get_mut(topic).unwrap();
                    let new = new.unwrap();
                    if new.ttl_ms.is_none_or(|new| topic.config.ttl_ms.is_some_and(|old| new > old))
                    {
                        topic.outlived = 0;
                    }
                    topic.config = new;
                }
            }
            Record::TopicPurge { topic } => self.topic_purge(*topic, applied),
            Record::TopicDelete { topic } => self.topic_delete(*topic, applied),
            Record::SubscriptionCreate { topic, name, config, start } => {
                self.sub_create(*topic, name, config, *start, applied)
            }
            Record::SubscriptionUpdate { subscription, patch } => {
                self.sub_update(*subscription, patch, applied)
            }
            Record::SubscriptionPause { subscription } => self.pause(*subscription, true, applied),
            Record::SubscriptionResume { subscription } => {
                self.pause(*subscription, false, applied)
            }
            Record::SubscriptionSeek { subscription, to: target } => {
                self.seek(*subscription, *target, Keep::Nothing, applied)
            }
            Record::SubscriptionRewind { subscription, to, keep } => {
                self.seek(*subscription, *to, *keep, applied)
            }
            Record::SubscriptionDelete { subscription } => {
                if applied.accepted(&self.unknown_sub(*subscription)) {
                    self.leave_returned(*subscription, applied);
                    self.sub_delete(*subscription, applied);
                }
            }
            Record::OpenProducer { topic, producer_id, resume, .. } => {
                self.open_producer(*topic, *producer_id, *resume, applied)
            }
            Record::CloseProducer { producer, epoch } => {
                let known = self.producers.get(producer);
                if known.is_some_and(|known| known.name.is_none() && known.epoch == *epoch) {
                    self.producers.remove(producer);
                }
            }
            Record::Publish { .. } | Record::Admitted(_) => {
                let publish = record.as_publish().unwrap();
                let batch = Batch::read(publish.previous, publish.count, publish.messages);
                self.publish(publish.topic, publish.producer, publish.epoch, &batch, applied);
            }
            Record::SessionOpen { subscription, session, token, .. } => {
                self.session_open(*subscription, *session, *token, applied)
            }
            Record::Commit { subscription, session, next } => {
                self.commit(*subscription, *session, *next, applied)
            }
            Record::Append(publish) => self.append_all(publish, applied),
            Record::Take(take) => self.take(take, applied),
            Record::SettleTaken(settle) => self.settle_taken(settle, applied),
            Record::TimedOut(timed_out) => self.time_out(timed_out, applied),
            Record::SqsQueue(record) => self.apply_sqs_queue(record, applied),
            Record::Edit(record) => self.apply_edits(record, applied),
            Record::Trim { topic, first } => self.trim(*topic, first.0, applied),
            Record::Reclaim { topic, ranges } => self.reclaim(*topic, ranges, applied),
            Record::TokenAdd { name, hash } | Record::TokenAddLimited { name, hash, .. } => {
                let limits = match record {
                    Record::TokenAddLimited { limits, .. } => limits.clone(),
                    _ => Default::default(),
                };
                let known = self.tokens.contains_key(*name);
                if applied.accepted(&reasons(&[(known, ErrorCode::AlreadyExists)])) {
                    self.tokens.insert((*name).to_owned(), (*hash, limits));
                }
            }
            Record::TokenRevoke { name } => {
                let unknown = !self.tokens.contains_key(*name);
                if applied.accepted(&reasons(&[(unknown, ErrorCode::UnknownToken)])) {
                    self.tokens.remove(*name);
                }
            }
            Record::Skip { .. } | Record::Hint(_) | Record::ForgetFinished { .. } => {}
            Record::Digest(_) | Record::Declared(_) => {}
            Record::WithRules(with) => self.apply_with_rules(with, applied),
            // The model has only the newest rules, and every world begins by raising the level.
            Record::Level(_) => {}
            Record::Restored
            | Record::Identity(_)
            | Record::IdentifiedHint(..)
            | Record::Reports(_)
            | Record::Save(_)
            | Record::EraseFinished { .. }
            | Record::Operator { .. }
            | Record::Named(_) => {
                unreachable!("the model generates none")
            }
            Record::Expire(Expired::Producers { producers }) => {
                for key in producers {
                    let known = self.producers.get(key);
                    let over = known.map(|known| known.active.plus_ms(PRODUCER_IDLE_MS));
                    // The producer may have been active since the expiry was proposed.
                    if over.is_some_and(|over| over <= applied.stamp) {
                        self.producers.remove(key);
                    }
                }
            }
            _ => self.apply_lease_record(record, applied),
        }
        self.check_losses(record, applied);
        self.check_letters(applied);
        self.adopt_first(applied);
        self.note_handled();
        self.check_memory(record, applied);
        for sub in self.subs.values_mut() {
            sub.floor = sub.floor.max(sub.unfinished_after(sub.floor));
            while sub.gone.contains(&sub.committed) {
                sub.committed += 1;
            }
        }
    }

    /// Updates the allowance of suspects for a record that is about to be applied.
    fn count_acked_suspects(&mut self, record: &Record<'_>) {
        match record {
            Record::Settle { subscription: id, acks, .. } => {
                let Some(sub) = self.subs.get(id) else { return };
                let acked = acks.iter().flat_map(|ack| (ack.offset.0..).take(ack.run as usize));
                let suspects = acked.filter(|at| {
                    let was_isolated = self.isolated.iter().any(|it| (it.0, it.1) == (*id, *at));
                    sub.items.get(*at as usize).is_some_and(|item| {
                        !item.is_finished() && (was_isolated || item.may_be_isolated())
                    })
                });
                *self.suspects_acked.entry(*id).or_default() += suspects.count();
            }
            Record::SessionEnd { session, clean: false, .. } => {
                if let Some(session) = self.sessions.get(session) {
                    self.suspects_acked.remove(&session.sub);
                }
            }
            _ => {}
        }
    }

    /// Adopts the core's choice of offsets to reclaim, after checking that none of them is needed.
    fn reclaim(&mut self, id: TopicId, ranges: &[OffsetRun], applied: &Observed<'_>) {
        assert!(applied.accepted(&[]));
        let Some(topic) = self.topics.get(&id) else {
            return;
        };
        let first = topic.first;
        let next = topic.next();
        for range in ranges {
            let end = (range.offset.0 + u64::from(range.count)).min(next);
            for offset in range.offset.0.max(first)..end {
                self.adopt_reclaimed((id, offset), applied);
                // A body goes with its last copy.
                let message = &self.topics[&id].messages[offset as usize];
                if message.copy {
                    self.adopt_reclaimed(message.body, applied);
                }
            }
        }
    }

    fn adopt_reclaimed(&mut self, (id, offset): (TopicId, u64), applied: &Observed<'_>) {
        let is_kept = |topic: &Topic| offset >= topic.first && !topic.gone.contains(&offset);
        if self.topics.get(&id).is_some_and(is_kept)
            && (applied.core).is_reclaimed(id, Offset(offset), Offset(offset + 1))
        {
            assert!(self.may_reclaim(id, offset), "offset {offset} of {id:?} is still needed");
            let topic = self.topics.get_mut(&id).unwrap();
            topic.gone.insert(offset);
            topic.messages[offset as usize].letter = None;
        }
    }

    /// Returns whether an offset may be reclaimed: it is a handled dead letter, or a message that no subscription and no
    /// dead letter needs.
    fn may_reclaim(&self, id: TopicId, offset: u64) -> bool {
        let message = &self.topics[&id].messages[offset as usize];
        if message.letter.is_some() {
            return self.is_handled(id, offset);
        }
        let mut letters = self.letters();
        // A removed dead letter's body is stored at another offset, where it stays for any other dead letters.
        let has_letter = letters.any(|(.., letter)| {
            let can_return_here = (letter.topic, letter.offset) == (id, offset)
                && self.subs.contains_key(&letter.sub);
            letter.body == (id, offset) || can_return_here
        });
        !has_letter && !self.is_needed(id, offset)
    }

    /// Returns whether a dead letter was handled: at least one subscription has reached it, and all have finished it
    /// without it dying again.
    pub fn is_handled(&self, id: TopicId, offset: u64) -> bool {
        let subs = self.subs_of(id);
        let has_done = |id: &SubscriptionId| {
            let sub = &self.subs[id];
            if sub.is_queue() {
                matches!(sub.items[offset as usize].state, State::Acked | State::Gone)
            } else {
                offset < sub.committed || sub.gone.contains(&offset)
            }
        };
        !subs.is_empty() && !self.is_unhandled(id, offset) && subs.iter().all(has_done)
    }

    /// Applies a restart. It counts no failures, but every session must reattach.
    fn start(&mut self, stamp: Timestamp) {
        self.pending.clear();
        self.takers.clear();
        self.proposed_takers.clear();
        self.started_at = stamp;
        self.leases_suspended = false;
        for sub in self.subs.values_mut() {
            sub.last_take_at = None;
            for item in &mut sub.items {
                item.term.restarted_at = Some(stamp);
            }
        }
        for session in self.sessions.values_mut() {
            session.attached = false;
            session.since = stamp;
            session.alive = stamp;
            session.started_at.clear();
            session.sent.clear();
            session.begun = 0;
            session.taken_back = 0;
            session.held_max = None;
            session.read = None;
        }
    }

    pub fn fresh_id(&mut self, kind: u64, id: u64) {
        assert!(self.ids.insert(kind << 56 | id), "an id was used twice: {kind} {id}");
    }

    fn topic_create(&mut self, name: &str, config: &TopicConfig, applied: &Observed<'_>) {
        if applied.accepted(&reasons(&[
            (check_topic(name).is_err(), ErrorCode::InvalidName),
            (config.check().is_err(), ErrorCode::InvalidPolicy),
            (self.topic_named(name).is_some(), ErrorCode::AlreadyExists),
        ])) {
            let Applied::TopicCreated(id) = *applied.outcome else {
                panic!("a created topic has an id: {:?}", applied.outcome);
            };
            self.add_topic(id, name, config.clone(), false);
        }
    }

    pub fn add_topic(&mut self, id: TopicId, name: &str, config: TopicConfig, is_dead: bool) {
        self.fresh_id(1, u64::from(id.0));
        let topic = Topic {
            name: name.to_owned(),
            config,
            first: 0,
            messages: Vec::new(),
            gone: BTreeSet::new(),
            outlived: 0,
            sqs_floor: 0,
            is_dead,
            cancelled: BTreeSet::new(),
            handled: BTreeSet::new(),
            memory: Default::default(),
        };
        self.topics.insert(id, topic);
    }

    /// Returns the dead-letter topic with this name, adopting the one that the core created if it was missing.
    pub fn dead_topic(&mut self, name: &str, core: &Queue) -> TopicId {
        if let Some(id) = self.topic_named(name) {
            // It stays a dead-letter topic even if no subscription uses it any more.
            self.topics.get_mut(&id).unwrap().is_dead = true;
            return id;
        }
        let id = core.topic_id(name).expect("the core creates a missing dead-letter topic");
        let config = core.topic_view(id).expect("it was just found by its name").config;
        self.add_topic(id, name, config, true);
        id
    }

    fn topic_purge(&mut self, id: TopicId, applied: &Observed<'_>) {
        if !applied.accepted(&reasons(&[(!self.topics.contains_key(&id), ErrorCode::UnknownTopic)]))
        {
            return;
        }
        for sub in self.subs_of(id) {
            let next = self.topics[&id].next();
            for offset in 0..self.subs[&sub].items.len() as u64 {
                self.drop_message(sub, offset);
            }
            let sub = self.subs.get_mut(&sub).unwrap();
            sub.committed = sub.committed.max(next);
        }
        let topic = self.topics.get_mut(&id).unwrap();
        topic.first = topic.next();
        topic.messages.iter_mut().for_each(|message| message.letter = None);
    }

    /// Drops a message from a subscription, unless it is already finished.
    pub fn drop_message(&mut self, sub: SubscriptionId, offset: u64) {
        if !self.subs[&sub].items[offset as usize].is_finished() {
            self.revoke(sub, offset, Ending::Revoked);
            self.item(sub, offset).state = State::Gone;
        }
    }

    /// Ends the message's lease, if it has one. The caller must set the new state.
    pub fn revoke(&mut self, sub: SubscriptionId, offset: u64, ending: Ending) {
        let item = self.item(sub, offset);
        if let Some((session, delivery)) = item.lease() {
            item.end(Some(ending));
            self.lost.insert((session, name(offset, delivery)));
        }
    }

    pub fn item(&mut self, sub: SubscriptionId, offset: u64) -> &mut Item {
        &mut self.subs.get_mut(&sub).unwrap().items[offset as usize]
    }

    fn topic_delete(&mut self, id: TopicId, applied: &Observed<'_>) {
        let Some(topic) = self.topics.get(&id) else {
            applied.accepted(&[ErrorCode::UnknownTopic]);
            return;
        };
        let in_use = self.subs.values().any(|sub| sub.topic != id && sub.dead_topic == topic.name);
        if in_use && applied.code().is_some() {
            return;
        }
        assert!(applied.accepted(&[]));
        // Delete in name order, as the core does. If several share a dead-letter topic, the last one may delete it.
        let mut subs = self.subs_of(id);
        subs.sort_by_key(|sub| self.subs[sub].name.clone());
        for sub in subs {
            self.sub_delete(sub, applied);
        }
        self.remove_topic(id, applied);
        for (dead, topic) in &mut self.topics {
            for (offset, message) in topic.messages.iter_mut().enumerate() {
                let is_kept = applied.core.dead_letter_at(*dead, Offset(offset as u64)).is_some();
                if message.body.0 == id && !is_kept {
                    message.letter = None;
                }
            }
        }
    }

    pub fn remove_topic(&mut self, id: TopicId, applied: &Observed<'_>) {
        self.producers.retain(|_, producer| producer.topic != id);
        self.topics.remove(&id);
        assert!(
            applied.effects.contains(&Effect::TopicGone { topic: id }),
            "{:?}",
            applied.effects
        );
    }

    pub fn sub_delete(&mut self, id: SubscriptionId, applied: &Observed<'_>) {
        self.end_takers(id, applied);
        for offset in 0..self.subs.get(&id).map_or(0, |sub| sub.items.len() as u64) {
            if let Some((holder, delivery)) = self.item(id, offset).lease() {
                self.maybe_lost.insert((holder, name(offset, delivery)));
            }
        }
        for session in self.sessions_of(id) {
            let ended = Effect::SessionEnded { session, code: ErrorCode::Deleted };
            assert!(
                applied.effects.contains(&ended),
                "{ended:?} is missing in {:?}",
                applied.effects
            );
            self.sessions.remove(&session);
        }
        let Some(sub) = self.subs.remove(&id) else {
            return;
        };
        let topic = self.topics.get_mut(&sub.topic).unwrap();
        topic.outlived = 0;
        let name = topic.name.clone();
        self.drop_unused(&sub.dead_topic, &name, &sub.name, applied);
    }

    /// Deletes a subscription's default dead-letter topic if it is now unused.
    pub fn drop_unused(&mut self, dead: &str, topic: &str, sub: &str, applied: &Observed<'_>) {
        if dead == default_dead_letter(topic, sub)
            && let Some(dead) = self.topic_named(dead)
            && self.is_unused(dead)
        {
            self.remove_topic(dead, applied);
        }
    }

    /// Returns whether a topic has the default configuration, no messages, and no subscription that reads it or sends
    /// dead letters to it.
    fn is_unused(&self, id: TopicId) -> bool {
        let topic = &self.topics[&id];
        let uses = |sub: &Sub| sub.topic == id || sub.dead_topic == topic.name;
        topic.config == TopicConfig::default()
            && !self.subs.values().any(uses)
            && (topic.first..topic.next()).all(|at| topic.gone.contains(&at))
    }

    pub fn allow_losses(&mut self, session: SessionId) {
        let leases = self.applied_leases(session).into_iter();
        self.maybe_lost.extend(leases.map(|lease| (session, lease)));
    }

    /// Returns every dead letter, with its dead-letter topic and its offset there.
    pub fn letters(&self) -> impl Iterator<Item = (TopicId, u64, &ExpectedLetter)> {
        self.topics.iter().flat_map(|(id, topic)| {
            let all = topic.messages.iter().enumerate();
            all.filter_map(|(at, message)| Some((*id, at as u64, message.letter.as_ref()?)))
        })
    }

    pub fn add_message(&mut self, topic: TopicId, message: Message) {
        self.topics.get_mut(&topic).unwrap().messages.push(message);
        for id in self.subs_of(topic) {
            let sub = self.subs.get_mut(&id).unwrap();
            sub.awaited.insert(self.topics[&topic].next() - 1);
            if sub.is_queue() {
                sub.items.push(Item::default());
            }
        }
    }

    /// Returns whether any subscription has yet to finish this message, or it is unhandled.
    pub fn is_needed(&self, topic: TopicId, offset: u64) -> bool {
        self.is_wanted(topic, offset, |item| !item.is_finished())
    }

    /// Like [`Self::is_needed`], but ignores redriven messages, whose bodies are kept separately.
    pub fn is_unread(&self, topic: TopicId, offset: u64) -> bool {
        self.is_wanted(topic, offset, |item| !item.is_finished() && item.redrives == 0)
    }

    fn is_wanted(&self, topic: TopicId, offset: u64, counts: impl Fn(&Item) -> bool) -> bool {
        if self.topics[&topic].gone.contains(&offset) {
            return false;
        }
        let subs = self.subs_of(topic);
        let one_wants = |id: &SubscriptionId| {
            let sub = &self.subs[id];
            if sub.is_queue() {
                counts(&sub.items[offset as usize])
            } else {
                sub.committed <= offset && !sub.gone.contains(&offset)
            }
        };
        self.is_unhandled(topic, offset) || subs.iter().any(one_wants)
    }

    /// Returns whether the message's TTL has passed and its topic has no subscription.
    fn is_expired(&self, id: TopicId, offset: u64, stamp: Timestamp) -> bool {
        let topic = &self.topics[&id];
        let message = &topic.messages[offset as usize];
        let own = Some(message.ttl_ms).filter(|ms| *ms > 0);
        let ttl = own.or(topic.config.ttl_ms);
        let unread = self.subs_of(id).is_empty();
        unread && ttl.is_some_and(|ms| message.published.plus_ms(ms) <= stamp)
    }

    /// Adopts each topic's first retained offset from the core, after checking that only finished or expired messages
    /// were dropped.
    fn adopt_first(&mut self, applied: &Observed<'_>) {
        for id in self.topics.keys().copied().collect::<Vec<_>>() {
            let first = self.topics[&id].first;
            let reported = applied.core.first_kept(id).0;
            assert!(reported >= first, "the first offset moved back from {first} to {reported}");
            assert!(reported <= self.topics[&id].next(), "{reported} is beyond the end");
            for offset in first..reported {
                assert!(
                    !self.is_unread(id, offset) || self.is_expired(id, offset, applied.stamp),
                    "offset {offset} of {id:?} was dropped before it was finished"
                );
                self.topics.get_mut(&id).unwrap().messages[offset as usize].letter = None;
            }
            self.topics.get_mut(&id).unwrap().first = reported;
        }
    }
}

impl Sub {
    /// Returns the first unfinished offset at or after `from`.
    pub fn unfinished_after(&self, from: u64) -> u64 {
        let rest = self.items.iter().enumerate().skip(from as usize);
        let first = rest.filter(|(_, item)| !item.is_finished()).map(|(at, _)| at as u64).next();
        first.unwrap_or(self.items.len() as u64)
    }
}

/// Returns the codes whose condition is true.
pub fn reasons(all: &[(bool, ErrorCode)]) -> Vec<ErrorCode> {
    all.iter().filter(|(holds, _)| *holds).map(|(_, code)| *code).collect()
}
