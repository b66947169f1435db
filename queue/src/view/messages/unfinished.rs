//! Describes the messages that a purge of their topic would remove unfinished, so that they can be sent again.

use millpond_protocol::message::send_id;
use millpond_protocol::{MessageView, Offset, Timestamp, TopicId};

use crate::queue::Queue;
use crate::state::subscription::Subscription;
use crate::state::topic::{Overrides, Topic};

/// The part of an unfinished message that its body does not tell.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq)]
pub struct UnfinishedMessage {
    /// The end of its delay or its backoff. With several subscriptions, the earliest.
    pub due: Option<Timestamp>,
    /// The end of its own time to live.
    pub expires_at: Option<Timestamp>,
    /// The end of its claim on its idempotency key or unique key, unless a later message has taken the key.
    pub claim_ends_at: Option<Timestamp>,
    /// If it has a coalesce key, the offset at which it was first sent.
    pub sent_as: Option<u64>,
    /// Whether a subscription that does not await it would receive a copy.
    pub is_finished_elsewhere: bool,
}

impl Queue {
    /// Returns the first message from `from` on that a subscription awaits. Without subscriptions, that is one which a
    /// new subscription would get.
    #[must_use]
    pub fn next_awaited(&self, id: TopicId, from: Offset) -> Option<Offset> {
        let topic = self.topics.get(&id)?;
        let of_subscriptions = self.subscriptions_of(topic);
        let awaited = of_subscriptions.map(|sub| self.next_awaited_by(sub, from.0));
        let unhandled = || Some(topic.ledger.as_ref()?.next_unhandled(from.0));
        let next = awaited.min().or_else(unhandled)?;
        (next < topic.next).then_some(Offset(next))
    }

    /// Describes a message that [`Self::next_awaited`] has returned.
    #[must_use]
    pub fn unfinished_message(
        &self,
        (id, Offset(offset)): (TopicId, Offset),
        body: &MessageView<'_>,
    ) -> UnfinishedMessage {
        let Some(topic) = self.topics.get(&id) else {
            return UnfinishedMessage::default();
        };
        let (awaiting, others): (Vec<_>, Vec<_>) =
            self.subscriptions_of(topic).partition(|sub| !sub.is_finished(offset));
        let timings = awaiting.iter().map(|sub| timing(sub, topic, offset));
        let (due, expires_at) = timings.min().unwrap_or_else(|| {
            let expires_at = topic.overrides_of(offset).expires_at;
            (topic.delays.get(offset), expires_at)
        });
        let claim = body.idempotency_key();
        let claim = claim.and_then(|key| topic.claim_on(key.bytes));
        UnfinishedMessage {
            due,
            expires_at,
            claim_ends_at: claim
                .filter(|claim| claim.offset == offset)
                .map(|claim| claim.expires_at),
            sent_as: body.coalescing().map(|_| {
                let sent_as = topic.coalesced.lineage(offset).map_or(offset, |it| it.sent_as);
                send_id::first_offset(body).unwrap_or(sent_as)
            }),
            is_finished_elsewhere: others.iter().any(|sub| sub.wants(body)),
        }
    }

    /// Returns whether a consumer of any subscription holds a lease of a message.
    #[must_use]
    pub fn is_held_by_consumer(&self, id: TopicId, Offset(offset): Offset) -> bool {
        let topic = self.topics.get(&id).into_iter();
        let mut subs = topic.flat_map(|topic| self.subscriptions_of(topic));
        subs.any(|sub| sub.leases.get(offset).is_some())
    }

    /// Returns whether an unfinished message has saved values or a role in a group, which a new message would lack.
    #[must_use]
    pub fn has_job_state(&self, id: TopicId, Offset(offset): Offset) -> bool {
        let subs = self.topics.get(&id).into_iter();
        let mut subs = subs.flat_map(|topic| self.subscriptions_of(topic));
        let has_state = |sub: &Subscription| {
            sub.saved_values.size(offset).is_some() || sub.groups.all.contains(offset)
        };
        let mut deleted = self.groups.deleted_in(id);
        subs.any(|sub| !sub.is_finished(offset) && has_state(sub))
            || deleted.any(|(id, _)| self.groups.link((id, offset)).is_some())
    }

    /// Returns the sum of the purged messages in the ledgers of a topic and of its subscriptions. Every purge that removes
    /// an unfinished message raises it.
    #[must_use]
    pub fn purged_in_ledgers(&self, id: TopicId) -> Option<u64> {
        let subs = self.subscriptions_of(self.topics.get(&id)?);
        let ledgers = subs.filter_map(|sub| self.ledger(sub.id));
        Some(self.topic_ledger(id)?.purged + ledgers.map(|ledger| ledger.purged).sum::<u64>())
    }

    fn next_awaited_by(&self, sub: &Subscription, from: u64) -> u64 {
        // A stream passes a message that was cancelled for the whole topic only when it gets there.
        let cancelled = self.edits.cancelled(sub.topic).filter(|_| !sub.is_queue());
        let mut next = sub.next_unfinished(from);
        while cancelled.is_some_and(|set| set.contains(next)) {
            next = sub.next_unfinished(next + 1);
        }
        next
    }
}

/// Returns when an unfinished message is due in a subscription, and when its own time to live ends.
fn timing(
    sub: &Subscription,
    topic: &Topic,
    offset: u64,
) -> (Option<Timestamp>, Option<Timestamp>) {
    let retry = sub.retries.get(offset);
    let retry = retry.as_deref();
    let due = retry.map_or_else(|| topic.delays.get(offset), |retry| retry.due());
    // A redrive ends the time to live, and is the only source of a retry's own overrides.
    let Overrides { expires_at, .. } =
        retry.and_then(|retry| retry.overrides()).unwrap_or_else(|| topic.overrides_of(offset));
    (due, expires_at)
}
