//! The model's rules for SQS queues: their labels, and dead-letter links that may form chains but no cycle.

use millpond_protocol::name::{check_topic, default_dead_letter};
use millpond_protocol::{ErrorCode, Offset, SubscriptionConfig, SubscriptionId, TopicConfig};
use millpond_queue::{Applied, LABEL_BYTES_MAX, Labels, QueueChange, SqsQueueRecord};

use crate::coverage::Rule;
use crate::rules::apply::{Observed, reasons};
use crate::state::*;
use crate::world::World;

/// The delivery limit of a queue without a dead-letter link.
const DELIVERIES_MAX: u32 = 1_000_000;

impl Model {
    pub fn apply_sqs_queue(&mut self, record: &SqsQueueRecord, applied: &Observed<'_>) {
        match *record {
            SqsQueueRecord::Create { ref topic, ref subscription, ref change } => {
                self.create_queue(topic, subscription, change, applied)
            }
            SqsQueueRecord::CreateWithRules { .. } | SqsQueueRecord::ShareFairly { .. } => {
                unreachable!("the model generates none")
            }
            SqsQueueRecord::Update { subscription, ref change } => {
                self.update_queue(subscription, change, applied)
            }
            SqsQueueRecord::Delete { subscription } => self.delete_queue(subscription, applied),
            SqsQueueRecord::StartMove { subscription, destination, rate_per_s } => {
                self.start_move(subscription, destination, rate_per_s, applied)
            }
            SqsQueueRecord::MoveStep { subscription, task, ref offsets, next } => {
                self.move_step(subscription, task, offsets, next, applied)
            }
            SqsQueueRecord::CancelMove { subscription, task } => {
                self.cancel_move(subscription, task, applied)
            }
        }
    }

    fn create_queue(
        &mut self,
        name: &str,
        sub: &str,
        change: &QueueChange,
        applied: &Observed<'_>,
    ) {
        let config = SubscriptionConfig {
            max_attempts: 65_535,
            max_deliveries: DELIVERIES_MAX,
            max_in_flight: 120_000,
            ..SubscriptionConfig::default()
        };
        let existing = self.topic_named(name);
        let default = default_dead_letter(name, sub);
        let is_dead_topic = existing.is_some_and(|id| self.topics[&id].is_dead);
        let exists = existing.is_some_and(|id| self.sub_named(id, sub).is_some());
        let is_default_taken =
            !is_dead_topic && existing.is_some_and(|id| self.cycle(id, &default));
        let mut refusals = self.refusals_of_change(name, &config, &Labels::new(), change);
        refusals.extend(reasons(&[
            (exists, ErrorCode::AlreadyExists),
            (check_topic(name).is_err(), ErrorCode::InvalidName),
            (is_default_taken, ErrorCode::DeadLetterCycle),
        ]));
        if !applied.accepted(&refusals) {
            return;
        }
        let Applied::SubscriptionCreated(id) = *applied.outcome else {
            panic!("a created queue has an id: {:?}", applied.outcome);
        };
        let topic = existing.unwrap_or_else(|| {
            let topic = applied.core.topic_id(name).expect("the topic was created");
            self.add_topic(topic, name, TopicConfig::default(), false);
            topic
        });
        let first = self.topics[&topic].first.max(self.topics[&topic].sqs_floor);
        self.add_sub(id, topic, sub, &config, first, applied);
        if !is_dead_topic && self.topic_named(&default).is_some() {
            self.relink(id, None, applied);
        }
        self.change_queue(id, change, applied);
        if existing.is_some() {
            return;
        }
        // Links to an earlier queue of this name hold again, unless they would close a cycle.
        for source in self.subs.keys().copied().collect::<Vec<_>>() {
            let sub = &self.subs[&source];
            if sub.config.dead_letter.as_deref() == Some(name) && !self.cycle(sub.topic, name) {
                self.relink(source, Some(name), applied);
                self.reached.insert(Rule::LinkRestored);
            }
        }
    }

    fn update_queue(&mut self, id: SubscriptionId, change: &QueueChange, applied: &Observed<'_>) {
        let refusals = match self.subs.get(&id) {
            None => vec![ErrorCode::UnknownSubscription],
            Some(sub) if !sub.is_queue() => vec![ErrorCode::WrongMode],
            Some(sub) => {
                let name = &self.topics[&sub.topic].name;
                self.refusals_of_change(name, &sub.config, &sub.labels, change)
            }
        };
        if applied.accepted(&refusals) {
            self.change_queue(id, change, applied);
            if change.is_setting {
                self.subs.get_mut(&id).unwrap().changed_at = applied.stamp;
            }
        } else if refusals == [ErrorCode::DeadLetterCycle] {
            self.reached.insert(Rule::CycleRefused);
        } else if refusals == [ErrorCode::LimitReached] {
            self.reached.insert(Rule::LabelsRefused);
        }
    }

    /// Returns the reasons to refuse a change to a subscription of the topic with this name.
    fn refusals_of_change(
        &self,
        topic: &str,
        config: &SubscriptionConfig,
        labels: &Labels,
        change: &QueueChange,
    ) -> Vec<ErrorCode> {
        let target = target_of(change);
        let is_missing = target.is_some_and(|name| self.topic_named(name).is_none());
        let both = self.topic_named(topic).zip(target);
        let is_cycle = both.is_some_and(|(topic, target)| self.cycle(topic, target));
        let is_invalid = changed_config(config, change).check().is_err();
        let labels = changed_labels(labels, change);
        let bytes: usize = labels.iter().map(|(k, v)| k.len() + v.len()).sum();
        reasons(&[
            (is_missing || is_invalid, ErrorCode::InvalidPolicy),
            (is_cycle, ErrorCode::DeadLetterCycle),
            (bytes > LABEL_BYTES_MAX, ErrorCode::LimitReached),
        ])
    }

    fn change_queue(&mut self, id: SubscriptionId, change: &QueueChange, applied: &Observed<'_>) {
        let sub = self.subs.get_mut(&id).unwrap();
        sub.config = changed_config(&sub.config, change);
        sub.labels = changed_labels(&sub.labels, change);
        sub.drops_expired |= change.max_age_ms.is_some();
        if change.dead_letter.is_some() || sub.dead_topic.is_empty() {
            self.relink(id, target_of(change), applied);
        }
    }

    fn delete_queue(&mut self, id: SubscriptionId, applied: &Observed<'_>) {
        if !applied.accepted(&self.unknown_sub(id)) {
            return;
        }
        let topic = self.subs[&id].topic;
        let backlog = self.subs[&id].awaited.clone();
        self.sub_delete(id, applied);
        let kept = self.topics.get_mut(&topic).unwrap();
        kept.handled.extend(backlog);
        kept.sqs_floor = kept.messages.len() as u64;
        if !self.subs_of(topic).is_empty() {
            return;
        }
        let name = self.topics[&topic].name.clone();
        for source in self.sources_of(&name) {
            self.relink(source, None, applied);
            self.reached.insert(Rule::TargetDeleted);
        }
        // The topic stays if it is the default dead-letter topic of a source.
        if self.sources_of(&name).is_empty() {
            self.remove_topic(topic, applied);
        }
    }

    /// Sends a subscription's dead letters to `target`, or else to its default topic unless that closes a cycle.
    fn relink(&mut self, id: SubscriptionId, target: Option<&str>, applied: &Observed<'_>) {
        let sub = &self.subs[&id];
        let topic = self.topics[&sub.topic].name.clone();
        let name = sub.name.clone();
        let default = default_dead_letter(&topic, &name);
        let is_usable = check_topic(&default).is_ok() && !self.cycle(sub.topic, &default);
        let new = target.or(is_usable.then_some(&default));
        if let Some(new) = new {
            self.dead_topic(new, applied.core);
        }
        let dead_topic = &mut self.subs.get_mut(&id).unwrap().dead_topic;
        let old = std::mem::replace(dead_topic, new.unwrap_or_default().to_owned());
        self.drop_unused(&old, &topic, &name, applied);
    }

    fn sources_of(&self, topic: &str) -> Vec<SubscriptionId> {
        let sources = self.subs.values().filter(|sub| sub.dead_topic == topic);
        sources.map(|sub| sub.id).collect()
    }
}

impl World {
    /// Compares the views of an SQS queue with the model, and checks that each unfinished message has its body.
    pub fn check_sqs_queue(&self, sub: &Sub) {
        let core = &self.core;
        let model = &self.model;
        let info = core.queue_info(sub.id, self.now).unwrap();
        assert_eq!(*info.labels, sub.labels);
        assert_eq!(
            (info.created_at, info.changed_at, info.max_age_ms),
            (sub.created_at, sub.changed_at, sub.config.max_age_ms)
        );
        assert_eq!(
            info.ready + info.delayed + info.not_visible,
            sub.count(|item| !item.is_finished())
        );
        // A message counts as ready once its lease is overdue.
        let overdue = sub.deadlines().filter(|at| *at <= self.now).count() as u64;
        let leased = sub.count(|item| item.lease().is_some());
        assert!(info.ready >= overdue && info.not_visible >= leased - overdue);
        let sources = model.sources_of(&model.topics[&sub.topic].name);
        let sources = sources.iter().map(|id| &model.subs[id]);
        let sources = sources.filter(|source| source.name == sub.name);
        let mut sources: Vec<_> = sources.map(|s| &*model.topics[&s.topic].name).collect();
        sources.sort_unstable();
        assert_eq!(info.sources, sources);
        let moves = sub.moves.iter().rev().take(10);
        assert!(core.moves(sub.id).iter().eq(moves.map(|task| &task.view)));
        for (at, _) in (0..).zip(&sub.items).filter(|(_, i)| !i.is_finished()) {
            let (topic, offset) = core.body_of(sub.topic, Offset(at));
            assert_eq!((topic, offset.0), model.message(sub, at).body);
            assert!(core.is_live(topic, offset), "{at} of {sub:?} has no body");
        }
    }
}

fn target_of(change: &QueueChange) -> Option<&str> {
    Some(&change.dead_letter.as_ref()?.as_ref()?.topic)
}

fn changed_config(config: &SubscriptionConfig, change: &QueueChange) -> SubscriptionConfig {
    let mut config = config.clone();
    config.max_age_ms = change.max_age_ms.or(config.max_age_ms);
    if let Some(link) = &change.dead_letter {
        config.dead_letter = link.as_ref().map(|link| link.topic.clone());
        config.max_deliveries = link.as_ref().map_or(DELIVERIES_MAX, |l| l.max_deliveries);
    }
    config
}

fn changed_labels(labels: &Labels, change: &QueueChange) -> Labels {
    let mut labels = labels.clone();
    for (key, value) in &change.labels {
        labels.remove(key);
        labels.extend(value.clone().map(|value| (key.clone(), value)));
    }
    labels
}
