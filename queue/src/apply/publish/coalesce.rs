//! Applies coalesce keys: stores their claims, and lets a debounced message replace the one before it.
//!
//! A debounce replaces only a message that is not due yet, and does so for the whole topic. From
//! `Level::Tasks` on, the new message must also cover the old one's `Demands`, and each
//! subscription merges the jobs that are due (`consume/siblings.rs`). From `Level::Holds` on, a
//! delayed message replaces one with other content that is due at the same time, as a debounce does.

use std::collections::BTreeMap;

use millpond_protocol::coalesce::Coalescing;
use millpond_protocol::message::MessageView;
use millpond_protocol::{Offset, SubscriptionId, Timestamp, TopicId};

use super::claims::Placed;
use crate::level::Level;
use crate::queue::Queue;
use crate::rules::messages::demands::{DUE_SLACK_MS_MAX, Demands, NO_STRETCH};
use crate::state::subscription::Subscription;
use crate::state::subscription::ledger::Cause;
use crate::state::subscriptions::Subscriptions;
use crate::state::topic::Topic;
use crate::state::topic::coalesced::{Origin, Terms};
use crate::state::volatile::sibling_events::SiblingEvent;

/// Finds the repeats that admission could not see, because the messages that claim their keys had
/// not been stored yet.
///
/// Such a claimant is delivered only after it has been applied. It therefore had not started when
/// the repeat was admitted, and can run in its place.
pub(super) struct RecentClaims<'a> {
    /// The topic's next offset at admission.
    from: u64,
    /// The last message of this batch that is stored with each key.
    in_batch: BTreeMap<&'a [u8], (u64, MessageView<'a>)>,
    /// The offset of the last message of this batch with each ordering key. It is tracked only once
    /// there is a message that another could repeat.
    last_in_order: BTreeMap<&'a [u8], u64>,
    now: Timestamp,
    level: Level,
}

impl<'a> RecentClaims<'a> {
    pub fn new(from: u64, now: Timestamp, level: Level) -> Self {
        Self { from, in_batch: BTreeMap::new(), last_in_order: BTreeMap::new(), now, level }
    }

    /// Notes a message of this batch that is stored.
    pub fn insert(
        &mut self,
        topic: &Topic,
        offset: u64,
        message: MessageView<'a>,
        coalescing: Option<Coalescing<'a>>,
    ) {
        if let Some(coalescing) = coalescing {
            self.in_batch.insert(coalescing.key, (offset, message));
        }
        if (!self.in_batch.is_empty() || topic.coalesced.has_stretches())
            && !message.key().is_empty()
        {
            self.last_in_order.insert(message.key(), offset);
        }
    }

    /// Returns the offset of the message of which this one is a repeat.
    pub fn claimant(
        &self,
        topic: &Topic,
        subscriptions: &Subscriptions,
        message: &MessageView<'_>,
        coalescing: Coalescing<'_>,
    ) -> Option<u64> {
        if coalescing.debounce_max_ms.is_some() {
            return None;
        }
        let (offset, earlier) = match self.in_batch.get(coalescing.key) {
            Some((offset, earlier)) => (*offset, Some(earlier)),
            None => (topic.claims.coalescing(coalescing.key)?.offset, None),
        };
        let gets_earlier = |sub: &Subscription| {
            sub.is_queue() && earlier.map_or(sub.rules.filter.is_none(), |it| sub.wants(it))
        };
        let subs = topic.subscriptions.values();
        let subs = subs.filter_map(|id| subscriptions.get(id));
        let mut recipients = subs.filter(|sub| sub.wants(message));
        if offset < self.from || !recipients.clone().all(gets_earlier) {
            return None;
        }
        if self.level < Level::Tasks {
            return Some(offset);
        }
        if self.level >= Level::Holds {
            let job = earlier.map(|it| topic.version_of(it)).or(topic.stored_version(offset));
            if !topic.version_of(message).is_served_by(job) {
                return None;
            }
        }
        let (job, send) = self.demands(topic, offset, earlier, message)?;
        let is_covered = if topic.subscriptions.is_empty() {
            job.cover(&send, None, offset)
        } else {
            recipients.all(|sub| job.cover(&send, Some(sub), offset))
        };
        is_covered.then_some(offset)
    }

    /// Returns the demands of a claimant and of a later message, if both are due at the same time. `earlier` is the
    /// claimant if it is in this batch.
    fn demands(
        &self,
        topic: &Topic,
        offset: u64,
        earlier: Option<&MessageView<'_>>,
        message: &MessageView<'_>,
    ) -> Option<(Demands, Demands)> {
        let mut job = match earlier {
            Some(earlier) => Demands::of_send(topic, earlier, self.now)?,
            None => Demands::of_stored(topic, offset)?,
        };
        let mut send = Demands::of_send(topic, message, self.now)?;
        // The topic does not know this batch's messages yet.
        if earlier.is_some_and(|it| !it.key().is_empty()) {
            job.terms.stretch = offset;
        }
        if let Some(last) = self.last_in_order.get(message.key()) {
            send.terms.stretch = if *last == offset { job.terms.stretch } else { NO_STRETCH };
        }
        // A later message of the same commit group may postpone a debounced message, even one
        // without a delay.
        let is_fixed = job.terms.origin == Origin::Plain;
        (is_fixed && job.are_due_with(&send, self.now)).then_some((job, send))
    }
}

impl Queue {
    /// Returns the newest message of the series in which this one was replaced by a debounce.
    #[must_use]
    pub fn replacement_of(&self, id: TopicId, offset: Offset) -> Option<Offset> {
        let claims = &self.topics.get(&id)?.claims;
        claims.replacement_of(None, offset.0).map(Offset)
    }

    /// Records that `new` has replaced `old`, in a whole topic or in one of its subscriptions.
    /// Lookups may come long after `due`, so the entry is kept beyond it for the idempotency window
    /// or the history, whichever is longer.
    pub(in crate::apply) fn note_replacement(
        &mut self,
        id: TopicId,
        sub: Option<SubscriptionId>,
        old: u64,
        new: u64,
        due: Timestamp,
    ) {
        let level = self.rule_level();
        if let Some(topic) = self.topics.get_mut(&id) {
            let window_ms = topic.rules.idempotency_window_or_default_ms();
            let until = due.plus_ms(window_ms.max(topic.history_ms()));
            topic.claims.note_replacement(sub, old, new, until, level);
            self.arm_sweep(id, self.last);
        }
    }

    /// Lets a message that has become due replace the one before it, in a topic without subscriptions.
    pub(in crate::apply) fn replace_unclaimed(&mut self, id: TopicId, new: u64) {
        let covered = self.topics.get(&id).and_then(|topic| {
            let newer = Demands::of_stored(topic, new)?;
            let old = newer.terms.previous?;
            let is_due = |at| topic.is_unhandled(at) && !topic.delays.contains(at);
            let is_covered = newer.cover(&Demands::of_stored(topic, old)?, None, old);
            (is_covered && is_due(old) && is_due(new) && !topic.is_outdated_by(new, old))
                .then_some(old)
        });
        if let Some(old) = covered {
            self.replace_in_topic(id, old, new, self.last);
        }
    }

    /// Claims the coalesce keys of the messages that a batch has just appended from `base` on.
    pub(super) fn claim_coalesce_keys(&mut self, id: TopicId, base: u64, placed: &[Placed<'_>]) {
        let level = self.rule_level();
        let keeps_terms = level >= Level::Tasks;
        for one in placed {
            if one.is_repeat {
                self.postpone_for(id, one);
                if self.has_level(Level::Failures)
                    && let Some(topic) = self.topics.get_mut(&id)
                {
                    topic.coalesced.note_repeat(one.offset, self.last);
                }
                continue;
            }
            let Some(topic) = self.topics.get_mut(&id) else {
                return;
            };
            if keeps_terms {
                topic.note_terms(one.offset, &one.message, self.last, level);
            }
            let Some(coalescing) = one.message.coalescing() else {
                continue;
            };
            if keeps_terms {
                let previous = topic.claims.coalescing(coalescing.key).map(|it| it.offset);
                topic.coalesced.set_previous(one.offset, previous);
                if one.message.delay_ms() == 0 {
                    self.applying.sibling_events.push_back(SiblingEvent::Due(id, one.offset));
                }
            }
            let deadline = match coalescing.debounce_max_ms {
                Some(max_ms) => self.debounce(id, base, one, coalescing.key, max_ms),
                None => {
                    self.replace_delayed(id, one);
                    self.last.plus_ms(one.message.full_delay_ms())
                }
            };
            if let Some(topic) = self.topics.get_mut(&id) {
                let overtime_ms = topic.rules.unique_max_or_default_ms();
                let claims = &mut topic.claims;
                claims.claim_coalescing(coalescing.key, one.offset, deadline, overtime_ms);
            }
        }
    }

    /// Moves the due time of a delayed job to that of its repeat, if that is slightly later.
    fn postpone_for(&mut self, id: TopicId, repeat: &Placed<'_>) {
        let wanted = self.last.plus_ms(repeat.message.full_delay_ms());
        // A resend with an idempotency key is also a repeat, and can arrive much later. It must not
        // postpone the job, so check that the two times are close.
        let is_close = |terms: Terms| {
            terms.origin == Origin::Plain && wanted <= terms.due.plus_ms(2 * DUE_SLACK_MS_MAX)
        };
        if let Some(topic) = self.topics.get(&id)
            && topic.coalesced.get(repeat.offset).is_some_and(is_close)
            && topic.delays.get(repeat.offset).is_some_and(|due| (self.last..wanted).contains(&due))
        {
            self.move_delay(id, repeat.offset, wanted);
        }
    }

    /// Lets `new` replace the delayed job before it, if it would be that job's repeat but for its content. Their due times
    /// differ slightly, so both would run otherwise, and the older one perhaps last.
    fn replace_delayed(&mut self, id: TopicId, new: &Placed<'_>) {
        let now = self.last;
        let found = self.topics.get(&id).and_then(|topic| {
            let send = Demands::of_stored(topic, new.offset)?;
            let old = send.terms.previous?;
            let job = Demands::of_stored(topic, old)?;
            let due = topic.delays.get(old).filter(|due| *due > now)?;
            let is_replaced = !send.terms.version?.is_served_by(job.terms.version)
                && job.are_due_with(&send, now)
                && self.subscriptions_of(topic).all(Subscription::is_queue)
                && self.may_replace(topic, old, new);
            is_replaced.then_some((old, job.terms.due, due))
        });
        let Some((old, first_due, due)) = found else {
            return;
        };
        let wanted = now.plus_ms(new.message.full_delay_ms());
        self.replace_in_topic(id, old, new.offset, due.max(wanted));
        if wanted < due {
            self.move_delay(id, new.offset, due);
        }
        // Later sends are compared with the first, so that a steady stream of them cannot postpone the run for ever.
        if let Some(topic) = self.topics.get_mut(&id) {
            topic.coalesced.set_due(new.offset, first_due);
        }
    }

    /// Replaces the message before `new` if possible, and returns the time by which their series must be due.
    fn debounce(
        &mut self,
        id: TopicId,
        base: u64,
        new: &Placed<'_>,
        key: &[u8],
        max_ms: u64,
    ) -> Timestamp {
        let now = self.last;
        let mut deadline = now.plus_ms(max_ms);
        let earlier = self.topics.get(&id).and_then(|topic| {
            let claim = topic.claims.coalescing(key)?;
            // A message of the same batch cannot have started either, even if it has no delay.
            let is_delayed = topic.delays.get(claim.offset).is_some_and(|due| due > now);
            let is_pending = is_delayed || (base..new.offset).contains(&claim.offset);
            (is_pending && self.may_replace(topic, claim.offset, new)).then_some(claim)
        });
        if let Some(earlier) = earlier {
            // An operator may have postponed it beyond its deadline. The longest wait then starts again.
            if earlier.deadline() > now {
                deadline = deadline.min(earlier.deadline());
            }
            self.replace_in_topic(id, earlier.offset, new.offset, deadline);
        }
        if deadline < now.plus_ms(new.message.full_delay_ms()) {
            self.move_delay(id, new.offset, deadline);
        }
        deadline
    }

    /// Replaces a message that has not started, for all present and future subscriptions.
    fn replace_in_topic(&mut self, id: TopicId, old: u64, new: u64, due: Timestamp) {
        if let Some(topic) = self.topics.get_mut(&id)
            && let Some(terms) = topic.coalesced.get(old)
        {
            topic.coalesced.set_previous(new, terms.previous);
            topic.coalesced.debounced.remove(terms.key, old);
        }
        self.end_delayed(id, old, Cause::Replaced);
        self.note_replacement(id, None, old, new, due);
    }

    /// Returns whether `new` may replace the message at `offset`: no subscription has started that
    /// message, and `new` covers its demands in every subscription that awaits it.
    fn may_replace(&self, topic: &Topic, offset: u64, new: &Placed<'_>) -> bool {
        // A message that was stored below `Level::Tasks` has no recorded demands, and counts as
        // covered.
        let both = Demands::of_stored(topic, offset).zip(Demands::of_stored(topic, new.offset));
        let covers = |sub: Option<&Subscription>| {
            both.is_none_or(|(old, new)| {
                old.terms.origin == new.terms.origin && new.cover(&old, sub, offset)
            })
        };
        if topic.subscriptions.is_empty() {
            return topic.is_unhandled(offset) && covers(None);
        }
        let mut queues = self.subscriptions_of(topic).filter(|sub| sub.is_queue());
        // The ledger shows whether an operator has run or ended the message. It proves nothing if
        // the topic has a stream subscription, which may have handled the message instead.
        let is_untouched =
            topic.is_unhandled(offset) || self.subscriptions_of(topic).any(|sub| !sub.is_queue());
        let mut is_awaited = false;
        let agrees = |sub: &Subscription| {
            if sub.is_finished(offset) {
                is_untouched && sub.rules.filter.is_some() || !sub.is_addressed(offset)
            } else {
                is_awaited = true;
                let is_exempt = self.has_level(Level::Outages) && sub.siblings.is_exempt(offset);
                sub.awaits_first_delivery(offset)
                    && !is_exempt
                    && sub.wants(&new.message)
                    && covers(Some(sub))
            }
        };
        queues.all(agrees) && is_awaited
    }
}
