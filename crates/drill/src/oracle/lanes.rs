//! Checks the filter (I21), order by key (I22), that consumers do not idle (I23), and priorities and fair shares (I24).
//!
//! A delivery leaves after the commit of its lease, and dispatch chose it from the state before that commit. It is
//! therefore judged by the last two samples. A take may also get a message that the same commit has published, and is
//! then judged as if that message and the earlier ones had been waiting. That a message is skipped only if the filter
//! excludes it is part of I6, which requires every other message to be acknowledged or dead.

use std::collections::BTreeMap;

use super::Invariant::{I21, I22, I23, I24};
use super::Violations;
use crate::history::{Admin, Event, LaneEvent, LaneMessage, LaneRules, LaneState};

type Key = Option<u8>;

#[derive(Debug, Default)]
pub struct Lanes {
    rules: Option<LaneRules>,
    before: Sample,
    after: Sample,
    /// No sample up to `before` has had a message from this offset on.
    new_from: u64,
    /// For each ordered key, the unfinished message that a client has received, as it was then.
    holders: BTreeMap<Key, LaneMessage>,
}

#[derive(Debug, Default)]
struct Sample(Vec<LaneMessage>);

impl Sample {
    fn get(&self, offset: u64) -> Option<&LaneMessage> {
        self.0.iter().find(|message| message.offset == offset)
    }

    fn of_key(&self, key: Key) -> impl Iterator<Item = &LaneMessage> + Clone {
        self.0.iter().filter(move |message| message.label.key == key)
    }

    fn count(&self, key: Key, state: LaneState) -> usize {
        self.of_key(key).filter(|message| message.state == state).count()
    }

    fn unfinished(&self, key: Key) -> impl Iterator<Item = &LaneMessage> + Clone {
        self.of_key(key).filter(|message| message.state != LaneState::Dead)
    }

    /// Returns whether sorting and order certainly allow a lease of this message.
    fn is_free(&self, rules: LaneRules, message: &LaneMessage) -> bool {
        let key = message.label.key;
        let is_next = || {
            // A later message that has been delivered may hold the key.
            let mut others = self.unfinished(key).filter(|other| other.offset != message.offset);
            others.all(|other| {
                other.offset > message.offset
                    && other.state == LaneState::Waiting
                    && !other.has_due_time
            }) && !(rules.blocks_on_dead && self.count(key, LaneState::Dead) > 0)
        };
        message.state == LaneState::Waiting
            && !message.is_unsorted
            && (!orders(rules, key) || is_next())
    }
}

impl Lanes {
    pub fn observe(&mut self, now: usize, event: &Event, violations: &mut Violations) {
        if let Event::Lanes(LaneEvent::Rules(rules)) = event {
            self.rules = Some(*rules);
        }
        let Some(rules) = self.rules else {
            return;
        };
        match event {
            Event::Lanes(LaneEvent::Applied(messages)) => {
                self.before = std::mem::replace(&mut self.after, Sample(messages.clone()));
                let before = &self.before;
                let end = before.0.iter().map(|message| message.offset + 1).max();
                self.new_from = self.new_from.max(end.unwrap_or(0));
                self.holders.retain(|_, holder| {
                    let message = before.get(holder.offset);
                    message.is_some_and(|message| {
                        message.state != LaneState::Dead && message.redrives == holder.redrives
                    })
                });
                self.check_state(now, rules, violations);
            }
            Event::Lanes(LaneEvent::Idle(messages)) => {
                check_idle(now, rules, &Sample(messages.clone()), violations)
            }
            Event::Admin(Admin::Seek { .. } | Admin::Purge { .. }) => self.holders.clear(),
            Event::Delivered(delivery) if delivery.sub == rules.sub => {
                self.check_deliveries(now, rules, &[delivery.offset], violations)
            }
            Event::Taken(take) => {
                let offsets: Vec<_> = take
                    .messages
                    .iter()
                    .map(|(delivery, _)| delivery.offset)
                    // The same commit may publish, lease and remove a message, so that no sample has it.
                    .filter(|offset| *offset < self.new_from || self.after.get(*offset).is_some())
                    .collect();
                offsets.iter().for_each(|offset| self.add_new(*offset));
                if take.is_visibility {
                    self.check_deliveries(now, rules, &offsets, violations)
                } else {
                    offsets
                        .chunks(1)
                        .for_each(|one| self.check_deliveries(now, rules, one, violations))
                }
            }
            _ => {}
        }
    }

    /// Adds the messages up to `last` that the commit has published to the sample before it.
    fn add_new(&mut self, last: u64) {
        let new = self.new_from..=last;
        for message in self.after.0.iter().filter(|it| new.contains(&it.offset)) {
            let mut message = *message;
            if message.state == LaneState::Leased || message.offset == last {
                message.state = LaneState::Waiting;
                message.deliveries = 0;
            }
            self.before.0.push(message);
        }
        self.new_from = self.new_from.max(last + 1);
    }

    fn check_state(&self, now: usize, rules: LaneRules, violations: &mut Violations) {
        for message in self.after.0.iter().filter(|message| message.state != LaneState::Waiting) {
            violations.check(!message.label.is_excluded, I21, || {
                format!("event {now}: the filter excludes {message:?}")
            });
            let key = message.label.key;
            let leases = self.after.count(key, LaneState::Leased);
            violations.check(leases <= 1 || !orders(rules, key) || rules.has_batches, I22, || {
                format!("event {now}: the ordered key {key:?} has {leases} leases")
            });
            violations.check(is_in_limit(rules, leases), I24, || {
                format!(
                    "event {now}: the key {key:?} has {leases} leases, which is beyond its limit"
                )
            });
        }
    }

    /// Checks one delivery, or those of one take that may have a batch of each key.
    fn check_deliveries(
        &mut self,
        now: usize,
        rules: LaneRules,
        offsets: &[u64],
        violations: &mut Violations,
    ) {
        let mut last = BTreeMap::new();
        for offset in offsets {
            let message = self.before.get(*offset).copied();
            // With a filter alone, a delivery may precede the commit of its lease.
            let early = self.after.get(*offset).copied();
            let early = early.filter(|it| !rules.is_ordered && it.state == LaneState::Waiting);
            let mut candidates = message.into_iter().chain(early);
            let Some(message) = candidates.find(|it| !it.is_unsorted && !it.label.is_excluded)
            else {
                return violations.report(I21, || {
                    format!("event {now}: {offset} is delivered, although it was {message:?}")
                });
            };
            let key = message.label.key;
            match last.insert(key, *offset).filter(|_| orders(rules, key)) {
                Some(last) => {
                    let next = self.before.unfinished(key).find(|other| other.offset > last);
                    violations.check(next == Some(&message), I22, || {
                        format!("event {now}: {offset} is taken after {last}, instead of {next:?}")
                    });
                }
                None => {
                    if orders(rules, key) {
                        self.check_order(now, rules, message, violations);
                    }
                    self.check_turn(now, rules, message, violations);
                }
            }
        }
    }

    fn check_order(
        &mut self,
        now: usize,
        rules: LaneRules,
        new: LaneMessage,
        violations: &mut Violations,
    ) {
        // The commit may have acknowledged or evicted the holder before it leased this message.
        let holds_key = |it: &LaneMessage| it.state != LaneState::Dead || rules.blocks_on_dead;
        let is_left = |it: &&LaneMessage| {
            it.state != LaneState::Leased || self.after.get(it.offset).is_some_and(holds_key)
        };
        let key = new.label.key;
        let before = &Sample(self.before.of_key(key).filter(is_left).copied().collect());
        let holder = self.holders.insert(key, new);
        // A replayed message goes before the holder, whose delivery may have been recorded after the seek.
        let is_replayed = |holder: &LaneMessage| {
            new.offset < holder.offset && (new.deliveries, new.redrives) == (0, 0)
        };
        let holder = holder.filter(|it| before.get(it.offset).is_some() && !is_replayed(it));
        let mut earlier = before.unfinished(key).filter(|other| other.offset < new.offset);
        let is_next = match holder {
            Some(holder) => holder.offset == new.offset,
            // It may hold its key by a lease that no client has seen. Redrives and dead letters then wait for it.
            None if new.has_due_time && new.redrives == 0 || new.deliveries > 0 => {
                earlier.all(|other| other.redrives > 0)
            }
            None => {
                earlier.next().is_none()
                    && !(rules.blocks_on_dead && before.count(key, LaneState::Dead) > 0)
            }
        };
        // The first message of a visibility take returns without waiting for the later ones.
        let is_repeated = rules.has_batches && new.has_due_time;
        let mut leased = before.of_key(key).filter(|it| it.state == LaneState::Leased);
        let is_free = leased.all(|other| is_repeated && other.offset > new.offset);
        violations.check(is_next && is_free, I22, || {
            let messages: Vec<_> = before.of_key(key).collect();
            format!("event {now}: {} is delivered out of order; the holder is {holder:?}, among {messages:?}", new.offset)
        });
    }

    /// Checks that no message that was ready before the commit, and is still untouched after it, had to go first.
    fn check_turn(
        &self,
        now: usize,
        rules: LaneRules,
        new: LaneMessage,
        violations: &mut Violations,
    ) {
        let before = &self.before;
        let after = &self.after;
        let is_untouched = |message: &LaneMessage| {
            let has_other_reason = message.has_other_reason;
            after
                .get(message.offset)
                .is_some_and(|later| LaneMessage { has_other_reason, ..*later } == *message)
        };
        let is_ready = |message: &&LaneMessage| {
            !message.has_due_time && !message.is_set_apart && before.is_free(rules, message)
        };
        let leases = if orders(rules, new.label.key) {
            0
        } else {
            before.count(new.label.key, LaneState::Leased)
        };
        for rival in before.0.iter().filter(is_ready).filter(|rival| is_untouched(rival)) {
            // Any message of its key that has changed may have been leased first.
            let of_key = before.unfinished(rival.label.key);
            let rival_leases = of_key
                .filter(|other| other.state == LaneState::Leased || !is_untouched(other))
                .count();
            let goes_first = if rival.label.priority == new.label.priority {
                rival.label.key != new.label.key && rival_leases < leases
            } else {
                rival.label.priority > new.label.priority
            };
            let is_passed = goes_first && is_in_limit(rules, rival_leases + 1);
            violations.check(!is_passed || new.is_set_apart, I24, || {
                format!("event {now}: {new:?} with {leases} leases of its key passes {rival:?} with {rival_leases}")
            });
        }
    }
}

fn check_idle(now: usize, rules: LaneRules, sample: &Sample, violations: &mut Violations) {
    for message in sample.0.iter().filter(|message| !message.has_other_reason) {
        let leases = sample.count(message.label.key, LaneState::Leased);
        let is_deliverable = sample.is_free(rules, message) && is_in_limit(rules, leases + 1);
        violations.check(!is_deliverable, I23, || {
            format!("event {now}: a consumer with credit is idle beside {message:?}")
        });
    }
}

fn orders(rules: LaneRules, key: Key) -> bool {
    rules.is_ordered && key.is_some()
}

fn is_in_limit(rules: LaneRules, leases: usize) -> bool {
    rules.key_leases_max.is_none_or(|max| leases <= max)
}
