//! The model's rules for dead letters, redrives and dead-letter purges. An unfinished message is either in the queue or
//! in the dead-letter topic, never both and never neither.

use std::collections::BTreeSet;

use millpond_protocol::control::{DeadFilter, DeadReason, RedriveTarget};
use millpond_protocol::{ErrorCode, Offset, SubscriptionId, TopicId};
use millpond_queue::{Applied, DeadLetter, Record};

use crate::coverage::Rule;
use crate::rules::apply::{Observed, reasons};
use crate::state::*;

impl Model {
    pub fn apply_dead_letter_record(&mut self, record: &Record<'_>, applied: &Observed<'_>) {
        match record {
            Record::Redrive { topic, source_topic, subscription, filter, rate_per_s, target } => {
                let all = DeadFilter { limit: None, ..filter.clone() };
                let letters = self.matching(*topic, source_topic, subscription, &all);
                let are_handled = letters.iter().all(|at| self.is_handled(*topic, *at));
                let total = (letters.len() as u64).min(filter.limit.unwrap_or(u64::MAX));
                let source = self.topic_named(source_topic);
                let sub = source.and_then(|source| self.sub_named(source, subscription));
                let to_sub = *target == RedriveTarget::Subscription;
                // Without a target nothing can be redriven, so the core may refuse.
                let no_target = source.is_none() || (to_sub && sub.is_none());
                if no_target && applied.code().is_some() {
                    return;
                }
                if letters.is_empty() && applied.code().is_some() {
                    return;
                }
                if !applied.accepted(&reasons(&[(
                    !self.topics.contains_key(topic),
                    ErrorCode::UnknownTopic,
                )])) {
                    return;
                }
                let Applied::Redrive(view) = applied.outcome else {
                    panic!("a redrive must return its view: {:?}", applied.outcome);
                };
                assert_eq!((view.total, view.done), (total, 0), "{view:?}");
                let redrive = Redrive {
                    dead: *topic,
                    source: (*source_topic).to_owned(),
                    sub: (*subscription).to_owned(),
                    target: *target,
                    total: view.total,
                    letters,
                    done: 0,
                    rate: *rate_per_s,
                    begun: applied.stamp,
                    cancelled: false,
                };
                if !view.finished {
                    assert!(
                        self.ids.insert(4 << 56 | view.job),
                        "a redrive's number was used twice"
                    );
                    self.redrives.insert(view.job, redrive);
                } else {
                    assert!(
                        total == 0 || are_handled,
                        "only a redrive with nothing to do finishes at once"
                    );
                }
            }

            Record::RedriveCancel { bulk_action } => {
                if let Some(redrive) = self.redrives.get_mut(bulk_action) {
                    assert_eq!(applied.code(), None);
                    redrive.cancelled |= !redrive.letters.is_empty();
                    redrive.letters.clear();
                }
            }
            Record::DeadPurge { topic, source_topic, subscription, filter } => {
                let letters = self.matching(*topic, source_topic, subscription, filter);
                if letters.is_empty() && applied.code().is_some() {
                    return;
                }
                assert_eq!(*applied.outcome, Applied::Purged { count: letters.len() as u64 });
                for at in &letters {
                    self.take_letter(*topic, *at, applied);
                }
                self.counts.purged += letters.len() as u64;
            }
            other => panic!("no rule for {other:?}"),
        }
    }

    /// Returns the offsets of the dead letters that match a filter.
    fn matching(
        &self,
        dead: TopicId,
        source: &str,
        sub: &str,
        filter: &DeadFilter,
    ) -> BTreeSet<u64> {
        let all = self.letters().filter(|(id, _, _)| *id == dead);
        let mine = all.filter(|(_, at, letter)| {
            letter.topic_name == source
                && letter.sub_name == sub
                && (filter.offsets.is_empty() || filter.offsets.contains(&Offset(*at)))
                && filter.reason.is_none_or(|reason| letter.reasons.contains(&reason))
        });
        let limit = filter.limit.map_or(usize::MAX, |limit| limit as usize);
        mine.map(|(_, at, _)| at).take(limit).collect()
    }

    pub fn take_letter(
        &mut self,
        dead: TopicId,
        at: u64,
        applied: &Observed<'_>,
    ) -> Option<ExpectedLetter> {
        let topic = self.topics.get_mut(&dead)?;
        let letter = topic.messages.get_mut(at as usize)?.letter.take()?;
        topic.gone.insert(at);
        let name = topic.name.clone();
        for sub in self.subs_of(dead) {
            if !self.subs[&sub].is_queue() {
                self.subs.get_mut(&sub).unwrap().gone.insert(at);
                continue;
            }
            if !self.item(sub, at).is_finished() {
                self.revoke(sub, at, Ending::Revoked);
                self.item(sub, at).state = State::Gone;
            }
        }
        self.drop_unused(&name, &letter.topic_name, &letter.sub_name, applied);
        Some(letter)
    }

    pub fn redrive_step(
        &mut self,
        redrive: u64,
        letters: &[Offset],
        next: Offset,
        applied: &Observed<'_>,
    ) {
        let Some(known) = self.redrives.get(&redrive).cloned() else {
            return;
        };
        let source = self.topic_named(&known.source);
        let sub = source.and_then(|source| self.sub_named(source, &known.sub));
        for at in letters {
            // The dead letter may have been handled since the step was proposed.
            if !self.redrives[&redrive].letters.contains(&at.0) || self.is_handled(known.dead, at.0)
            {
                continue;
            }
            let goes_to = match known.target {
                // A newer subscription or topic with the same name does not count.
                RedriveTarget::Subscription => self.letter_is_of(known.dead, at.0, sub),
                RedriveTarget::Topic => self.letter_is_from(known.dead, at.0, source),
            };
            if !goes_to || !self.can_arrive(known.dead, at.0, known.target) {
                continue;
            }
            self.redrives.get_mut(&redrive).unwrap().letters.remove(&at.0);
            let Some(letter) = self.take_letter(known.dead, at.0, applied) else {
                continue;
            };
            let state = self.redrives.get_mut(&redrive).unwrap();
            state.done += 1;
            if state.done == state.total {
                state.letters.clear();
            }
            self.counts.redriven += 1;
            match (known.target, sub, source) {
                (RedriveTarget::Subscription, Some(sub), _) => self.revive(sub, &letter, applied),
                (RedriveTarget::Topic, _, Some(source)) => self.copy(source, &letter, applied),
                _ => unreachable!("checked above"),
            }
        }
        // The redrive never revisits offsets below `next`.
        let state = self.redrives.get_mut(&redrive).unwrap();
        state.letters = state.letters.split_off(&next.0);
    }

    fn letter_is_from(&self, dead: TopicId, at: u64, source: Option<TopicId>) -> bool {
        let topic = self.topics.get(&dead);
        let letter = topic.and_then(|topic| topic.messages[at as usize].letter.as_ref());
        letter.is_none_or(|letter| Some(letter.topic) == source)
    }

    fn letter_is_of(&self, dead: TopicId, at: u64, sub: Option<SubscriptionId>) -> bool {
        let topic = self.topics.get(&dead);
        let letter = topic.and_then(|topic| topic.messages[at as usize].letter.as_ref());
        letter.is_none_or(|letter| Some(letter.sub) == sub)
    }

    /// Makes a dead message ready again. Its failure count restarts, while deliveries and releases keep counting.
    pub fn revive(&mut self, sub: SubscriptionId, letter: &ExpectedLetter, applied: &Observed<'_>) {
        if letter.sub != sub {
            return;
        }
        let item = self.item(sub, letter.offset);
        assert_eq!(item.state, State::Dead, "a message with a dead letter must be dead: {item:?}");
        self.make_ready_again(sub, letter.offset, applied);
    }

    /// Does for any finished message what [`Self::revive`] does for a dead one.
    pub fn make_ready_again(&mut self, sub: SubscriptionId, offset: u64, applied: &Observed<'_>) {
        let next = self.subs[&sub].items.len() as u64;
        let item = self.item(sub, offset);
        item.state = State::Ready;
        item.redriven_before = next;
        item.failures = 0;
        item.is_retrying = false;
        item.redrives += 1;
        item.redriven_at = applied.stamp;
        item.is_expired = false;
        item.leases_before_redrive = item.leases.len();
        item.first_taken = None;
        item.before_redrive = (item.deliveries, item.releases);
        item.failed_at = None;
        item.history.clear();
        item.is_suspect = false;
        item.was_interrupted = false;
        item.lost_last = None;
    }

    pub fn copy(&mut self, source: TopicId, letter: &ExpectedLetter, applied: &Observed<'_>) {
        let original = self
            .topics
            .get(&letter.topic)
            .map(|topic| topic.messages[letter.offset as usize].clone());
        let Some(original) = original else {
            return;
        };
        let at = self.topics[&source].next();
        assert_eq!(
            applied.core.body_of(source, Offset(at)),
            (letter.body.0, Offset(letter.body.1))
        );
        let message = Message {
            published: applied.stamp,
            delay_ms: 0,
            moved_to: None,
            ttl_ms: 0,
            letter: None,
            copy: true,
            ..original
        };
        self.add_message(source, message);
    }

    pub fn dead_letter_message(
        &mut self,
        id: SubscriptionId,
        offset: u64,
        reasons: Vec<DeadReason>,
        applied: &Observed<'_>,
    ) {
        let sub = &self.subs[&id];
        let topic_id = sub.topic;
        let parks = sub.dead_topic.is_empty();
        let item = sub.items[offset as usize].clone();
        self.item(id, offset).state = State::Dead;
        self.counts.dead += 1;
        if !parks {
            return self.expect_letter(id, offset, item, reasons, applied);
        }
        let topic = self.topics.get_mut(&topic_id).unwrap();
        let mut place = offset;
        if offset < topic.first || topic.gone.contains(&offset) {
            // The topic has removed its offset, so a copy is parked.
            place = topic.next();
            self.add_unclaimed_copy(topic_id, offset, applied);
        } else if item.has_returned() {
            topic.handled.remove(&offset);
        }
        let parked = self.item(id, place);
        parked.state = State::Dead;
        parked.is_parked = true;
        self.subs.get_mut(&id).unwrap().has_parked = true;
    }

    /// Notes that the current record must create a dead letter with the counters of `item`.
    pub fn expect_letter(
        &mut self,
        id: SubscriptionId,
        offset: u64,
        item: Item,
        reasons: Vec<DeadReason>,
        applied: &Observed<'_>,
    ) {
        let sub = &self.subs[&id];
        let topic = self.topics.get_mut(&sub.topic).unwrap();
        let message = &mut topic.messages[offset as usize];
        // A dead letter that fails again is replaced by its new one.
        if message.letter.take().is_some() {
            message.copy = true;
            self.reached.insert(Rule::DeadLetterChained);
        }
        self.new_dead_letters.push(ExpectedLetter {
            topic: sub.topic,
            topic_name: topic.name.clone(),
            sub: id,
            sub_name: sub.name.clone(),
            dead_topic: sub.dead_topic.clone(),
            offset,
            body: message.body,
            own: (message.max_attempts, message.initial_ms),
            reasons,
            place: item.failed_at.unwrap_or(applied.place),
            item,
            at: applied.stamp,
        });
    }

    /// Checks I6: the core created exactly one dead letter for each message that the current record dead-lettered.
    pub fn check_letters(&mut self, applied: &Observed<'_>) {
        while !self.new_dead_letters.is_empty() {
            let dead_name = self.new_dead_letters[0].dead_topic.clone();
            let dead = self.dead_topic(&dead_name, applied.core);
            let at = self.topics[&dead].next();
            let letter = applied.core.dead_letter_at(dead, Offset(at));
            let Some(letter) = letter else {
                panic!("no dead letter at {at} of {dead_name} for {:?}", self.new_dead_letters[0]);
            };
            let fits = |death: &ExpectedLetter| {
                death.dead_topic == dead_name
                    && (death.sub, death.offset) == (letter.subscription_id, letter.source_offset.0)
            };
            let found = self.new_dead_letters.iter().position(fits);
            let found = found.unwrap_or_else(|| panic!("unexpected dead letter: {letter:?}"));
            let mut death = self.new_dead_letters.remove(found);
            let doubled = self
                .letters()
                .any(|(_, _, other)| (other.sub, other.offset) == (death.sub, death.offset));
            assert!(!doubled, "I6: {letter:?} was dead-lettered twice");
            check_letter(&letter, &death);
            death.reasons = vec![letter.reason];
            let original = self.topics[&death.topic].messages[death.offset as usize].clone();
            let message = Message {
                published: applied.stamp,
                delay_ms: 0,
                moved_to: None,
                ttl_ms: 0,
                letter: Some(death),
                // A message's overrides apply only in the topic that it was published to.
                max_attempts: 0,
                initial_ms: 0,
                ..original
            };
            self.add_message(dead, message);
        }
        for (id, topic) in &self.topics {
            assert_eq!(
                applied.core.dead_letter_at(*id, Offset(topic.next())),
                None,
                "unexpected dead letter"
            );
        }
    }
}

fn check_letter(letter: &DeadLetter, death: &ExpectedLetter) {
    let item = &death.item;
    assert!(death.reasons.contains(&letter.reason), "{letter:?} but {death:?}");
    let reported = (letter.failures, letter.deliveries, letter.releases, letter.redrives);
    let real = (item.failures, item.deliveries, item.releases, item.redrives);
    let since = (
        item.failures,
        item.deliveries - item.before_redrive.0,
        item.releases - item.before_redrive.1,
        item.redrives,
    );
    assert!(
        reported == real || reported == since,
        "failures, deliveries, releases, redrives are {real:?}, not as in {letter:?}"
    );
    assert_eq!(letter.source, death.topic);
    assert_eq!(*letter.source_topic, *death.topic_name);
    assert_eq!(*letter.subscription, *death.sub_name);
    assert_eq!((letter.body.0, letter.body.1.0), death.body);
    assert_eq!((letter.dead_at, letter.place), (death.at, death.place), "{letter:?}");
    // The first attempt's time may be set only after a delivery, and must be set after a failure.
    let tried = letter.first_attempt_at.is_some();
    let was_seen = item.deliveries > 0 || item.leases_at_spared_take > 0;
    assert!(!tried || was_seen, "{letter:?}: {item:?}");
    assert!(tried || item.failures == 0, "{letter:?}: {item:?}");
}
