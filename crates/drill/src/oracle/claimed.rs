//! The oracle's checks of idempotency keys (I18) and of requests that acknowledge and publish (I19).
//!
//! They concern the messages that `Keyed` and `StepSent` events name, wherever those are later found.

use std::collections::{BTreeMap, BTreeSet};

use millpond_protocol::rules::IDEMPOTENCY_WINDOW_MS_DEFAULT;

use super::Invariant::{I18, I19};
use super::Violations;
use crate::history::{Admin, Event, History, TopicSeen};

/// All events concern the first topic and the first subscription.
#[derive(Debug, Default)]
pub struct Claimed {
    keeps_all: bool,
    /// The key of each message that has one, by digest, and when the shard first received the message.
    keys: BTreeMap<u64, u64>,
    taken_at: BTreeMap<u64, u64>,
    /// The messages that were acknowledged as repeats, each with the offset that it was given.
    repeats: BTreeMap<u64, u64>,
    /// The offset of each message that is known to be stored, by digest.
    stored: BTreeMap<u64, u64>,
    /// The outputs of the requests that were sent for each offset.
    requests: BTreeMap<u64, BTreeSet<Vec<u64>>>,
    /// A seek may have made finished messages unfinished.
    has_sought: bool,
}

impl Claimed {
    pub fn new(history: &History) -> Self {
        let keeps_all = history.topics.first().is_some_and(|topic| topic.keeps_all);
        Self { keeps_all, ..Self::default() }
    }

    pub fn observe(&mut self, now: usize, event: &Event, violations: &mut Violations) {
        match event {
            Event::Keyed { digest, key } => _ = self.keys.insert(*digest, *key),
            Event::SendTaken { messages, at } => {
                for sent in messages.iter().filter(|sent| self.keys.contains_key(&sent.digest)) {
                    self.taken_at.entry(sent.digest).or_insert(*at);
                }
            }
            Event::KeyAcked { digest, offset, is_repeat: true, .. } => {
                _ = self.repeats.insert(*digest, *offset)
            }
            Event::KeyAcked { digest, offset, at, .. } => {
                self.check_unclaimed(now, *digest, *offset, *at, violations)
            }
            Event::StepSent { offset, outputs } => {
                _ = self.requests.entry(*offset).or_default().insert(outputs.clone())
            }
            Event::Accepted { topic: 0, messages, .. } => {
                self.stored
                    .extend(messages.iter().filter_map(|ack| Some((ack.digest, ack.offset?))));
            }
            Event::Started { topics, .. } | Event::MemberRead { topics, .. } => self.read(topics),
            Event::Admin(Admin::Seek { sub: 0 }) => self.has_sought = true,
            Event::Admin(Admin::Purge { topic: 0 }) => self.keeps_all = false,
            Event::Taken(take) => {
                for (delivery, _) in &take.messages {
                    violations.check(self.has_sought || self.published_requests(delivery.offset) == 0, I19, || {
                        format!("event {now}: offset {} was taken although the outputs of its request exist", delivery.offset)
                    });
                }
            }
            Event::End(end) => {
                self.read(&end.topics);
                self.check_repeats(violations);
                self.check_requests(violations);
            }
            _ => {}
        }
    }

    fn read(&mut self, topics: &[TopicSeen]) {
        let messages = topics.iter().filter(|seen| seen.topic == 0).flat_map(|seen| &seen.messages);
        self.stored.extend(messages.map(|message| (message.digest, message.offset)));
    }

    /// Checks that a message which was stored at `offset` by the time `at` follows no claim that still held.
    fn check_unclaimed(
        &self,
        now: usize,
        digest: u64,
        offset: u64,
        at: u64,
        violations: &mut Violations,
    ) {
        let key = self.keys.get(&digest);
        for (other, _) in self.keys.iter().filter(|(_, other)| Some(*other) == key) {
            let is_earlier = self.stored.get(other).is_some_and(|stored| *stored < offset);
            let held_until = self
                .taken_at
                .get(other)
                .map_or(0, |taken| taken + IDEMPOTENCY_WINDOW_MS_DEFAULT * 1_000);
            violations.check(!is_earlier || held_until <= at, I18, || {
                format!(
                    "event {now}: offset {offset} was stored while offset {} had claimed its key",
                    self.stored[other]
                )
            });
        }
    }

    fn check_repeats(&self, violations: &mut Violations) {
        let digests: BTreeMap<_, _> =
            self.stored.iter().map(|(digest, offset)| (*offset, *digest)).collect();
        for (digest, offset) in &self.repeats {
            violations.check(!self.stored.contains_key(digest), I18, || {
                format!("a repeat of offset {offset} was stored at offset {}", self.stored[digest])
            });
            let is_claimant = digests
                .get(offset)
                .map_or(!self.keeps_all, |other| self.keys.get(other) == self.keys.get(digest));
            violations.check(is_claimant, I18, || {
                format!("a message was acknowledged as a repeat of offset {offset}, which does not have its key")
            });
        }
    }

    fn check_requests(&self, violations: &mut Violations) {
        for (offset, requests) in &self.requests {
            violations.check(self.has_sought || self.published_requests(*offset) <= 1, I19, || {
                format!("the outputs of several requests for offset {offset} exist")
            });
            let stored = |outputs: &Vec<u64>| {
                outputs.iter().filter(|digest| self.stored.contains_key(digest)).count()
            };
            let are_whole =
                requests.iter().all(|outputs| [0, outputs.len()].contains(&stored(outputs)));
            violations.check(are_whole || !self.keeps_all, I19, || {
                format!("only some outputs of a request for offset {offset} exist")
            });
        }
    }

    /// Counts the requests for this offset that have a stored output.
    fn published_requests(&self, offset: u64) -> usize {
        let requests = self.requests.get(&offset).into_iter().flatten();
        requests
            .filter(|outputs| outputs.iter().any(|digest| self.stored.contains_key(digest)))
            .count()
    }
}
