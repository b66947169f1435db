//! The digests in the golden logs. They cover values, but neither names nor the texts of errors, which may be reworded.

use std::hash::Hasher;

use serde::Serialize;
use siphasher::sip::SipHasher13;

use crate::{AppendedRun, Applied, Effect, Queue};

pub fn of_outcome(outcome: &Applied, effects: &[Effect]) -> [u8; 4] {
    let mut digest = Digest::default();
    digest.outcome(outcome);
    for effect in effects {
        digest.effect(effect);
    }
    (digest.0.finish() as u32).to_le_bytes()
}

pub fn of_snapshot(queue: &Queue) -> [u8; 8] {
    let mut digest = Digest::default();
    for (id, bytes) in queue.chunks() {
        digest.add("chunk", (id, bytes.len()));
        digest.0.write(&bytes);
    }
    digest.0.finish().to_le_bytes()
}

#[derive(Default)]
struct Digest(SipHasher13);

impl Digest {
    fn outcome(&mut self, outcome: &Applied) {
        match outcome {
            Applied::Done => self.add("done", ()),
            Applied::Error(error) => self.add("error", error.code),
            Applied::TopicCreated(id) => self.add("topic", id),
            Applied::SubscriptionCreated(id) => self.add("subscription", id),
            Applied::ProducerOpened { topic, producer, epoch, last_sequence } => {
                self.add("producer", (topic, producer, epoch, last_sequence));
            }
            Applied::Published { rows, last_accepted, .. } => {
                self.add("published", last_accepted);
                self.ack_rows(rows);
            }
            Applied::Keyed { topic, rows, .. } => {
                self.add("keyed", topic);
                self.ack_rows(rows);
            }
            Applied::AckAndPublish { result, .. } => self.add("ack and publish", result),
            Applied::PublishRefused { last_accepted, error } => {
                self.add("refused", (last_accepted, error.code));
            }
            Applied::SessionOpened {
                session,
                topic,
                subscription,
                mode,
                lease_ms,
                position,
                active,
            } => {
                self.add(
                    "opened",
                    (session, topic, subscription, mode, lease_ms, position, active),
                );
            }
            Applied::SessionEnded => self.add("ended", ()),
            Applied::Settled { count, refused } => {
                self.add("settled", count);
                for refusal in refused {
                    self.add("refusal", (refusal.ordinal, refusal.code, refusal.state));
                }
            }
            Applied::Committed { next } => self.add("committed", next),
            Applied::Redrive(view) => self.add("redrive", view),
            Applied::Purged { count } => self.add("purged", count),
            Applied::Taken(messages) => {
                self.add("taken", ());
                for it in messages {
                    self.add("message", (it.lease, it.attempt, it.receives, it.first_received_at));
                }
            }
            Applied::Move(view) => self.add("move", view),
            Applied::Edited(messages) => {
                self.add("edited", ());
                for message in messages {
                    self.add("message", (message.offset, message.result as u8));
                }
            }
            Applied::BulkAction(it) => {
                self.add("bulk action", (it.job, it.state as u8, it.changed, it.skipped, it.total));
            }
            Applied::Resent(offset) => self.add("resent", offset),
            Applied::Continues(id) => self.add("continues", id),
            Applied::Completed(id, outcome) => {
                self.add("completed", id);
                self.outcome(outcome);
            }
        }
        for AppendedRun { topic, base, count, skip } in outcome.appended() {
            self.add("appended", (topic, base, count, skip));
        }
    }

    fn ack_rows(&mut self, rows: &[millpond_protocol::hot::AckRow]) {
        for row in rows {
            self.add("row", (row.last_sequence, row.offset, row.count, row.kind as u8));
        }
    }

    fn effect(&mut self, effect: &Effect) {
        match effect {
            Effect::LeasesLost { session, leases, reason } => {
                self.add("leases lost", (session, leases, reason));
            }
            Effect::SessionEnded { session, code } => self.add("session ended", (session, code)),
            Effect::Active { session, from } => self.add("active", (session, from)),
            Effect::ProducerFenced { producer, epoch } => self.add("fenced", (producer, epoch)),
            Effect::TopicGone { topic } => self.add("topic gone", topic),
            // Waiting takes are volatile, and no subscription expires at these levels.
            Effect::TakerEnded { .. } | Effect::SubscriptionExpired(_) => panic!("{effect:?}"),
        }
    }

    fn add(&mut self, label: &str, values: impl Serialize) {
        self.0.write(&postcard::to_vec(&(label, values)).unwrap());
    }
}
