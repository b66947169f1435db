//! Creates, updates and deletes SQS queues (see `record/admin/sqs_queue.rs`).
//!
//! Their dead-letter rules are more lenient than those of `subscriptions.rs`. Any topic may be the target, including
//! one that has a dead-letter topic of its own, as long as no cycle results. The target may change or be deleted while
//! it holds dead letters. Without a target, dead letters go to the subscription's default dead-letter topic.

use std::collections::BTreeSet;
use std::sync::Arc;

use millpond_protocol::name::{check_topic, default_dead_letter};
use millpond_protocol::policy::{Backoff, Jitter, SubscriptionPatch};
use millpond_protocol::rules::SubscriptionRules;
use millpond_protocol::{
    ErrorCode, Offset, SubscriptionConfig, SubscriptionId, TopicConfig, TopicId,
};

use super::lanes::rule_conflict;
use crate::apply::unknown_subscription;
use crate::effect::{Applied, Effect};
use crate::level::Level;
use crate::limits::{ALL_LABEL_BYTES_MAX, LABEL_BYTES_MAX, LABELS_MAX};
use crate::queue::{Queue, RecordMeta};
use crate::record::{QueueChange, QueueRules, SqsQueueRecord, StartPosition};
use crate::state::dirty;
use crate::state::subscription::sqs_queue::{Labels, label_bytes};

/// The highest limits that a subscription can have. Records depend on these values.
const ATTEMPTS_MAX: u32 = 65_535;
const DELIVERIES_MAX: u32 = 1_000_000;
const IN_FLIGHT_MAX: u32 = 120_000;

/// A change that has been checked.
struct Checked {
    labels: Labels,
    patch: SubscriptionPatch,
    /// The topic that the change names as the dead-letter topic.
    target: Option<TopicId>,
}

impl Queue {
    pub(crate) fn apply_sqs_queue(
        &mut self,
        at: RecordMeta,
        record: &SqsQueueRecord,
        out: &mut Vec<Effect>,
    ) -> Applied {
        let result = match record {
            SqsQueueRecord::Create { topic, subscription, change } => {
                self.create_sqs_queue(at, topic, subscription, change, out)
            }
            SqsQueueRecord::CreateWithRules { topic, subscription, change, rules } => {
                self.create_with_rules(at, topic, subscription, change, rules, out)
            }
            SqsQueueRecord::Update { subscription, change } => {
                self.update_sqs_queue(at, *subscription, change, out)
            }
            SqsQueueRecord::Delete { subscription } => {
                self.delete_sqs_queue(at, *subscription, out)
            }
            SqsQueueRecord::StartMove { subscription, destination, rate_per_s } => {
                Ok(self.start_move(at, *subscription, *destination, *rate_per_s))
            }
            SqsQueueRecord::MoveStep { subscription, task, offsets, next } => {
                Ok(self.move_step(at, *subscription, *task, offsets, *next, out))
            }
            SqsQueueRecord::CancelMove { subscription, task } => {
                Ok(self.cancel_move(*subscription, *task))
            }
            SqsQueueRecord::ShareFairly { subscription, change } => self
                .update_sqs_queue(at, *subscription, change, out)
                .inspect(|_| self.share_fairly(at, *subscription)),
        };
        result.unwrap_or_else(|error| error)
    }

    fn create_with_rules(
        &mut self,
        at: RecordMeta,
        topic: &str,
        subscription: &str,
        change: &QueueChange,
        rules: &QueueRules,
        out: &mut Vec<Effect>,
    ) -> Result<Applied, Applied> {
        if let Err(error) = rules.topic.check().and(rules.subscription.check()) {
            return Err(Applied::error(ErrorCode::InvalidPolicy, error.to_string()));
        }
        if let Some(text) = rule_conflict(None, &rules.subscription) {
            return Err(Applied::error(ErrorCode::InvalidPolicy, text));
        }
        let created = self.create_sqs_queue(at, topic, subscription, change, out)?;
        if let (Some(topic), Applied::SubscriptionCreated(id)) = (self.topic_id(topic), &created) {
            self.change_topic_rules(topic, &rules.topic);
            self.change_rules(*id, &rules.subscription, at.timestamp);
        }
        Ok(created)
    }

    fn create_sqs_queue(
        &mut self,
        at: RecordMeta,
        name: &str,
        subscription: &str,
        change: &QueueChange,
        out: &mut Vec<Effect>,
    ) -> Result<Applied, Applied> {
        let existing = self.topic_id(name);
        if existing.is_some_and(|topic| self.subscription_id(topic, subscription).is_some()) {
            return Err(Applied::error(
                ErrorCode::AlreadyExists,
                format!("queue {name:?} already exists"),
            ));
        }
        // The backoff applies only to native consumers, because the end of a visibility timeout is no failure.
        let mut config = SubscriptionConfig {
            max_attempts: ATTEMPTS_MAX,
            max_deliveries: DELIVERIES_MAX,
            max_in_flight: IN_FLIGHT_MAX,
            ..SubscriptionConfig::default()
        };
        if !self.has_level(Level::Accounting) {
            config.backoff = Backoff::Fixed { wait_ms: 0 };
            config.jitter = Jitter::None;
        }
        let checked = self.check_change(existing, &config, &Labels::new(), change)?;
        let topic = match existing {
            Some(topic) => topic,
            None => match self.topic_create(at, name, &TopicConfig::default()) {
                Applied::TopicCreated(topic) => topic,
                error => return Err(error),
            },
        };
        let start = self.topics.get(&topic).map_or(0, |it| it.sqs_floor);
        let start = StartPosition::At(Offset(start));
        let created = self.subscription_create(at, topic, subscription, &config, start);
        let Applied::SubscriptionCreated(id) = created else {
            if existing.is_none() {
                self.remove_topic(topic, out);
            }
            return Err(created);
        };
        self.apply_change(at, id, change, checked, out);
        if existing.is_none() {
            self.restore_links(at, topic, name, out);
        }
        Ok(created)
    }

    fn share_fairly(&mut self, at: RecordMeta, id: SubscriptionId) {
        let fair = SubscriptionRules::new().fair(true);
        let sub = self.subscriptions.get(&id);
        if sub.is_some_and(|sub| rule_conflict(Some(&sub.rules), &fair).is_none()) {
            self.change_rules(id, &fair, at.timestamp);
        }
    }

    fn update_sqs_queue(
        &mut self,
        at: RecordMeta,
        id: SubscriptionId,
        change: &QueueChange,
        out: &mut Vec<Effect>,
    ) -> Result<Applied, Applied> {
        let sub = self.subscriptions.get(&id).ok_or_else(unknown_subscription)?;
        if !sub.is_queue() {
            return Err(Applied::error(
                ErrorCode::WrongMode,
                "a stream subscription cannot be used as a queue",
            ));
        }
        let checked =
            self.check_change(Some(sub.topic), &sub.config, &sub.sqs_queue.labels, change)?;
        self.apply_change(at, id, change, checked, out);
        if let Some(sub) = self.subscriptions.get_mut(&id).filter(|_| change.is_setting) {
            sub.sqs_queue.changed_at = Some(at.timestamp);
        }
        Ok(Applied::Done)
    }

    /// Checks a change to a subscription of `topic`, which is `None` if the topic has yet to be created.
    fn check_change(
        &self,
        topic: Option<TopicId>,
        config: &SubscriptionConfig,
        labels: &Labels,
        change: &QueueChange,
    ) -> Result<Checked, Applied> {
        let link = change.dead_letter.as_ref();
        let patch = SubscriptionPatch {
            max_age_ms: change.max_age_ms.map(Some),
            max_deliveries: link
                .map(|link| link.as_ref().map_or(DELIVERIES_MAX, |link| link.max_deliveries)),
            ..SubscriptionPatch::default()
        };
        if let Err(error) = config.patched(&patch).check() {
            return Err(Applied::error(ErrorCode::InvalidPolicy, error.to_string()));
        }
        let target = link.and_then(Option::as_ref).map(|link| {
            let name = &link.topic;
            let missing = format!("the dead-letter topic {name:?} does not exist; create it first");
            let target = self.topic_id(name).ok_or_else(|| Applied::error(ErrorCode::InvalidPolicy, missing))?;
            if topic.is_some_and(|topic| self.leads_to(target, topic)) {
                let text = format!("the dead letters of {name:?} would lead back to this queue; choose another target");
                return Err(Applied::error(ErrorCode::DeadLetterCycle, text));
            }
            Ok(target)
        });
        Ok(Checked {
            target: target.transpose()?,
            labels: self.changed_labels(labels, change)?,
            patch,
        })
    }

    fn changed_labels(&self, current: &Labels, change: &QueueChange) -> Result<Labels, Applied> {
        let mut labels = current.clone();
        for (key, value) in &change.labels {
            match value {
                Some(value) => labels.insert(key.clone(), value.clone()),
                None => labels.remove(key),
            };
        }
        let count = labels.len();
        let bytes = label_bytes(&labels);
        let before = label_bytes(current);
        if count > LABELS_MAX || bytes > LABEL_BYTES_MAX {
            let text = format!(
                "the queue would have {count} tags and attributes of {bytes} bytes, but the limits are {LABELS_MAX} and \
                 {LABEL_BYTES_MAX} bytes; remove some"
            );
            return Err(Applied::error(ErrorCode::LimitReached, text));
        }
        let all = self.subscriptions.values().map(|sub| label_bytes(&sub.sqs_queue.labels));
        if bytes > before && all.sum::<usize>() + bytes - before > ALL_LABEL_BYTES_MAX {
            let text = format!(
                "the tags and attributes of all queues would exceed {ALL_LABEL_BYTES_MAX} bytes; remove some"
            );
            return Err(Applied::error(ErrorCode::LimitReached, text));
        }
        Ok(labels)
    }

    fn apply_change(
        &mut self,
        at: RecordMeta,
        id: SubscriptionId,
        change: &QueueChange,
        checked: Checked,
        out: &mut Vec<Effect>,
    ) {
        self.subscription_update(at, id, &checked.patch, out);
        let Some(sub) = self.subscriptions.get_mut(&id) else {
            return;
        };
        sub.sqs_queue.labels = Arc::new(checked.labels);
        if change.max_age_ms.is_some() {
            sub.rules.drop_expired = Some(true);
        }
        if let Some(link) = &change.dead_letter {
            sub.config.dead_letter = link.as_ref().map(|link| link.topic.clone());
        }
        self.dirty.mark(dirty::sqs_queue(id, 0));
        if change.dead_letter.is_some() || sub.dead_topic.is_none() {
            self.relink(at, id, checked.target, out);
        }
    }

    fn delete_sqs_queue(
        &mut self,
        at: RecordMeta,
        id: SubscriptionId,
        out: &mut Vec<Effect>,
    ) -> Result<Applied, Applied> {
        let topic = self.subscriptions.get(&id).ok_or_else(unknown_subscription)?.topic;
        self.give_up_backlog(id);
        self.remove_subscription(id, out);
        if self.has_level(Level::Accounting)
            && let Some(topic) = self.topics.get_mut(&topic)
        {
            topic.sqs_floor = topic.next;
            self.dirty.mark(dirty::sqs_floor(topic.id, 0));
        }
        let Some(unused) = self.topics.get(&topic).filter(|topic| topic.subscriptions.is_empty())
        else {
            return Ok(Applied::Done);
        };
        // The sources keep the target's name in their settings, for `restore_links`.
        for source in unused.sources.clone() {
            self.relink(at, source, None, out);
        }
        // Keep the topic if it is the default dead-letter topic of one of its sources.
        if self.topics.get(&topic).is_some_and(|topic| topic.sources.is_empty()) {
            self.remove_topic(topic, out);
        }
        Ok(Applied::Done)
    }

    /// Restores the links to a topic that has been deleted and created again. They come from the
    /// subscriptions whose settings still name it as their dead-letter topic.
    fn restore_links(&mut self, at: RecordMeta, topic: TopicId, name: &str, out: &mut Vec<Effect>) {
        let subs = self.subscriptions.values();
        let sources = subs.filter(|sub| sub.config.dead_letter.as_deref() == Some(name));
        let sources: Vec<_> = sources.map(|sub| (sub.id, sub.topic)).collect();
        for (source, source_topic) in sources {
            if !self.leads_to(topic, source_topic) {
                self.relink(at, source, Some(topic), out);
            }
        }
    }

    /// Makes `target`, or else the default, the subscription's dead-letter topic. If the default cannot be used, dead
    /// messages stay in the subscription's own topic.
    fn relink(
        &mut self,
        at: RecordMeta,
        id: SubscriptionId,
        target: Option<TopicId>,
        out: &mut Vec<Effect>,
    ) {
        let Some(sub) = self.subscriptions.get(&id) else {
            return;
        };
        let topic = sub.topic;
        let name = sub.name.clone();
        let old = sub.dead_topic;
        let dead = target.or_else(|| self.default_dead_topic(at, topic, &name));
        self.unlink_dead_topic(id, old);
        self.link_dead_topic(id, dead);
        if let Some(sub) = self.subscriptions.get_mut(&id) {
            sub.dead_topic = dead;
        }
        self.dirty.mark(dirty::subscription(id, 0));
        self.remove_unused_dead_topic(old, topic, &name, out);
    }

    fn default_dead_topic(
        &mut self,
        at: RecordMeta,
        topic: TopicId,
        subscription: &str,
    ) -> Option<TopicId> {
        let name = default_dead_letter(&self.topics.get(&topic)?.name, subscription);
        check_topic(&name).ok()?;
        match self.topic_id(&name) {
            Some(dead) => (!self.leads_to(dead, topic)).then_some(dead),
            None => self.new_topic(at, &name, TopicConfig::default()),
        }
    }

    /// Returns whether `to` is `from`, or can be reached from it through dead-letter topics.
    pub(super) fn leads_to(&self, from: TopicId, to: TopicId) -> bool {
        let mut open = vec![from];
        let mut seen = BTreeSet::from([from]);
        while let Some(topic) = open.pop() {
            let subs =
                self.topics.get(&topic).into_iter().flat_map(|topic| self.subscriptions_of(topic));
            open.extend(subs.filter_map(|sub| sub.dead_topic).filter(|dead| seen.insert(*dead)));
        }
        seen.contains(&to)
    }
}
