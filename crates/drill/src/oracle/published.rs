//! The producer side of the oracle. It compares what producers sent, what was acknowledged, and what was later found on
//! the disk or delivered. It checks I1 to I4 and I8.

use std::collections::{BTreeMap, BTreeSet};

use millpond_protocol::limits::DEDUP_BATCHES_MAX;
use millpond_protocol::policy::OnLimit;

use super::Invariant::{I1, I2, I3, I4, I8};
use super::Violations;
use crate::history::{
    Admin, Delivery, Event, History, PublishAck, Sent, TopicNo, TopicRules, TopicSeen,
};

#[derive(Debug)]
pub struct Published {
    rules: Vec<TopicRules>,
    messages: BTreeMap<u64, MessageState>,
    topics: Vec<TopicState>,
    /// The digest of the message with each (producer key, sequence number).
    sequences: BTreeMap<(u64, u64), u64>,
    /// Number of acknowledged batches per producer.
    batches: BTreeMap<u64, usize>,
    /// Digests of the messages that were sent but not yet seen at any offset.
    unlocated: BTreeSet<u64>,
}

#[derive(Debug)]
struct TopicState {
    /// The digest at each offset, learned from acks, deliveries and disk reads.
    at: BTreeMap<u64, u64>,
    /// One above the highest offset that was acknowledged.
    acknowledged_until: u64,
    /// One above the highest offset read from the disk.
    read_until: u64,
    /// The last disk read skipped offsets that were reclaimed before they were ever observed. Any message without a
    /// known offset may have been stored there.
    has_unobserved_offsets: bool,
    is_purged: bool,
}

/// The known facts about one message.
#[derive(Debug)]
struct MessageState {
    topic: TopicNo,
    sent: Sent,
    sent_at: usize,
    /// The earliest timestamp at which the shard received it.
    taken: Option<u64>,
    /// The index of the event at which it was first found missing since it was last sent.
    absent: Option<usize>,
    offset: Option<u64>,
    is_acknowledged: bool,
    is_appended: bool,
}

impl Published {
    pub fn new(history: &History) -> Self {
        let topics = history.topics.iter().map(|_| TopicState {
            at: BTreeMap::new(),
            acknowledged_until: 0,
            read_until: 0,
            has_unobserved_offsets: false,
            is_purged: false,
        });
        Self {
            rules: history.topics.clone(),
            messages: BTreeMap::new(),
            topics: topics.collect(),
            sequences: BTreeMap::new(),
            batches: BTreeMap::new(),
            unlocated: BTreeSet::new(),
        }
    }

    pub fn observe(&mut self, now: usize, event: &Event, violations: &mut Violations) {
        match event {
            Event::Send { topic, messages, .. } => {
                for sent in messages {
                    self.sent(now, *topic, *sent);
                }
            }
            Event::SendTaken { messages, at } => {
                for sent in messages {
                    if let Some(message) = self.messages.get_mut(&sent.digest) {
                        // After a crash, the clock can fall below timestamps that never became durable.
                        message.taken = Some(message.taken.map_or(*at, |taken| taken.min(*at)));
                        // A request that was sent just before a start can reach the new broker.
                        if message.absent.take().is_some() {
                            self.unlocated.insert(sent.digest);
                        }
                    }
                }
            }
            Event::Accepted { producer, topic, messages } => {
                self.accepted(now, producer.key, *topic, messages, violations)
            }
            Event::ProducerOpened { producer, last_sequence, last_known } => {
                violations.check(last_sequence >= last_known, I3, || {
                    format!(
                        "event {now}: producer {} reopened with last sequence {last_sequence}, but \
                     {last_known} was acknowledged",
                        producer.key
                    )
                })
            }
            Event::ProducerForgotten { producer, last_known } => violations.report(I3, || {
                format!(
                    "event {now}: producer {producer} was forgotten after acks up to {last_known}"
                )
            }),
            Event::Delivered(delivery) => self.delivered(now, delivery, violations),
            Event::Taken(take) => {
                for (delivery, _) in &take.messages {
                    self.delivered(now, delivery, violations);
                }
            }
            Event::Started { topics, .. } => {
                for seen in topics {
                    self.check_stored(now, seen, violations);
                }
                self.mark_lost(now);
            }
            Event::MemberRead { topics, .. } => {
                for seen in topics {
                    self.check_stored(now, seen, violations);
                }
            }
            Event::Admin(Admin::Purge { topic }) => self.topics[*topic].is_purged = true,
            Event::End(end) => {
                for seen in &end.topics {
                    self.check_stored(now, seen, violations);
                    self.check_acked_present(seen.topic, violations);
                }
            }
            _ => {}
        }
    }

    /// Returns the offsets known to hold a message in the topic.
    pub fn offsets(&self, topic: TopicNo) -> impl Iterator<Item = u64> {
        self.topics[topic].at.keys().copied()
    }

    pub fn is_purged(&self, topic: TopicNo) -> bool {
        self.topics[topic].is_purged
    }

    /// Returns the message at this offset, and a lower bound on its publish timestamp.
    pub fn sent_at(&self, topic: TopicNo, offset: u64) -> Option<(Sent, u64)> {
        let digest = self.topics[topic].at.get(&offset)?;
        let message = self.messages.get(digest)?;
        Some((message.sent, message.taken?))
    }

    fn sent(&mut self, now: usize, topic: TopicNo, sent: Sent) {
        let message = self.messages.entry(sent.digest).or_insert(MessageState {
            topic,
            sent,
            sent_at: now,
            taken: None,
            absent: None,
            offset: None,
            is_acknowledged: false,
            is_appended: false,
        });
        message.sent_at = now;
        message.absent = None;
        if message.offset.is_none() {
            self.unlocated.insert(sent.digest);
        }
    }

    fn delivered(&mut self, now: usize, delivery: &Delivery, violations: &mut Violations) {
        if let Some(digest) = delivery.digest {
            let known = self.messages.get(&digest).map(|message| message.topic);
            match known {
                Some(topic) => self.found(now, topic, delivery.offset, digest, violations),
                None => violations.report(I8, || {
                    format!("event {now}: delivered bytes that were never sent: {delivery:?}")
                }),
            }
        }
    }

    fn accepted(
        &mut self,
        now: usize,
        producer: u64,
        topic: TopicNo,
        messages: &[PublishAck],
        violations: &mut Violations,
    ) {
        *self.batches.entry(producer).or_default() += 1;
        let mut before: Option<u64> = None;
        for placed in messages {
            let other = self.sequences.insert((producer, placed.sequence), placed.digest);
            violations.check(other.is_none_or(|other| other == placed.digest), I3, || {
                format!(
                    "event {now}: producer {producer} got acks for two messages with sequence {}",
                    placed.sequence
                )
            });
            let Some(message) = self.messages.get_mut(&placed.digest) else {
                violations
                    .report(I1, || format!("event {now}: acknowledged, never sent: {placed:?}"));
                continue;
            };
            message.is_acknowledged = true;
            if !placed.is_duplicate {
                let again = std::mem::replace(&mut message.is_appended, true);
                violations.check(!again, I3, || {
                    format!("event {now}: appended for the second time: {placed:?}")
                });
            }
            let Some(offset) = placed.offset else {
                let batches = self.batches.get(&producer).copied().unwrap_or(0);
                violations.check(batches > DEDUP_BATCHES_MAX, I3, || {
                    format!("event {now}: the offset of {placed:?} was forgotten after {batches} batches")
                });
                continue;
            };
            if !placed.is_duplicate {
                violations.check(before.is_none_or(|before| offset == before + 1), I4, || {
                    format!("event {now}: a batch with a gap or out of order at {placed:?}")
                });
                before = Some(offset);
            }
            let until = &mut self.topics[topic].acknowledged_until;
            *until = (*until).max(offset + 1);
            self.found(now, topic, offset, placed.digest, violations);
        }
    }

    /// Records that a message was seen at an offset, and checks that against all earlier observations.
    fn found(
        &mut self,
        now: usize,
        topic: TopicNo,
        offset: u64,
        digest: u64,
        violations: &mut Violations,
    ) {
        let Some(message) = self.messages.get_mut(&digest) else {
            return violations.report(I1, || {
                format!("event {now}: offset {offset} of topic {topic} holds bytes never sent")
            });
        };
        self.unlocated.remove(&digest);
        if let Some(absent) = message.absent {
            violations.report(I2, || {
                format!(
                    "event {now}: {:?}, last sent at event {}, was missing at event {absent} but \
                     reappeared at offset {offset} of topic {topic}",
                    message.sent, message.sent_at
                )
            });
        }
        let before = *message.offset.get_or_insert(offset);
        violations.check(before == offset && message.topic == topic, I3, || {
            format!(
                "event {now}: {:?} is at both offset {before} and {offset} of topic {topic}",
                message.sent
            )
        });
        let other = *self.topics[topic].at.entry(offset).or_insert(digest);
        if other != digest {
            let acknowledged = self.messages.get(&other).is_some_and(|m| m.is_acknowledged);
            let invariant = if acknowledged { I1 } else { I4 };
            violations.report(invariant, || {
                format!("event {now}: the bytes at offset {offset} of topic {topic} changed")
            });
        }
    }

    /// Checks a topic as read from the disk.
    fn check_stored(&mut self, now: usize, seen: &TopicSeen, violations: &mut Violations) {
        let no = seen.topic;
        let until = self.topics[no].acknowledged_until;
        violations.check(seen.next >= until, I1, || {
            format!(
                "event {now}: topic {no} ends before offset {}, acknowledged up to {until}",
                seen.next
            )
        });
        let mut expected = seen.from;
        for message in &seen.messages {
            violations.check(message.offset >= expected, I4, || {
                format!("event {now}: offset {} of topic {no} appears twice", message.offset)
            });
            if self.rules[no].keeps_all && !self.topics[no].is_purged {
                violations.check(message.offset <= expected, I1, || {
                    format!(
                        "event {now}: offsets {expected}..{} of topic {no} are missing",
                        message.offset
                    )
                });
            }
            expected = message.offset + 1;
            self.found(now, no, message.offset, message.digest, violations);
        }
        let topic = &mut self.topics[no];
        let mut maybe_reclaimed = topic.read_until..seen.first_kept.min(seen.next);
        topic.has_unobserved_offsets = maybe_reclaimed.any(|at| !topic.at.contains_key(&at));
        topic.read_until = topic.read_until.max(expected);
        if self.rules[no].keeps_all && !self.topics[no].is_purged {
            violations.check(seen.first_kept == 0, I1, || {
                format!("event {now}: topic {no} dropped the offsets below {}", seen.first_kept)
            });
            violations.check(expected == seen.next, I1, || {
                format!(
                    "event {now}: offsets {expected}..{} of topic {no} cannot be read",
                    seen.next
                )
            });
        }
    }

    /// Checks that every acknowledged message has been seen at some offset, even if it was acknowledged as a duplicate.
    fn check_acked_present(&self, topic: TopicNo, violations: &mut Violations) {
        if !self.rules[topic].keeps_all || self.topics[topic].is_purged {
            return;
        }
        let of_topic = self.messages.values().filter(|m| m.topic == topic);
        for message in of_topic.filter(|m| m.is_acknowledged && m.offset.is_none()) {
            violations.report(I1, || {
                let sent = message.sent;
                format!("{sent:?} was acknowledged but is missing from topic {topic}")
            });
        }
    }

    /// Marks as lost the messages that were sent before this startup but not recovered.
    fn mark_lost(&mut self, now: usize) {
        for digest in std::mem::take(&mut self.unlocated) {
            let message = self.messages.get_mut(&digest);
            let Some(message) = message.filter(|message| message.offset.is_none()) else {
                continue;
            };
            // The topic's limit may have dead-lettered it, in which case a redrive can bring it back.
            let may_be_dead = self.rules[message.topic].on_limit == OnLimit::DeadLetter;
            if may_be_dead || self.topics[message.topic].has_unobserved_offsets {
                self.unlocated.insert(digest);
            } else {
                message.absent = Some(now);
            }
        }
    }
}
