//! The shard's side of *declarations*, in which an application's code states the settings of its
//! topics, subscriptions and schedules.
//!
//! `service::declare` merges a declaration with the current settings. This module reads an object
//! for that merge, and logs the result if the object has not changed in the meantime.

pub(crate) mod related;
pub(crate) mod values;

use std::collections::BTreeSet;

use millpond_api::settings::{SubscriptionSettings, TopicSettings};
use millpond_protocol::call::{self, ScheduleName};
use millpond_protocol::{ErrorCode, SubscriptionId, Timestamp, WireError};
use millpond_queue::{DeclarationState, Declared, DeclaredObject, DeclaredRecord, Queue, Record};
use millpond_wal::storage::Storage;

use self::values::{Current, IN_TOPIC_FILE};
use super::command::{Declare, Mutation, Target};
use super::properties::properties;
use super::{Operator, Plan, Planned, schedules, subscriptions};
use crate::host::clock::Clock;
use crate::shard::Shard;
use crate::shard::respond::Origin;

/// The maximum number of declared schedules that the description of a topic lists.
const REPORTED_SCHEDULES_MAX: usize = 1_000;

properties! {
    // Each update in the declaration is checked and audited as a separate command.
    Declare(c) => query("declare", &[&c.topic], On(Admin, &c.topic));
    StateTasks(c) => action("task.state", &path(&c.at), On(Consume, &c.at.topic));
}

/// The name of something that code can declare.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Name {
    Topic(String),
    Subscription { topic: String, name: String },
    Schedule { topic: String, name: String },
}

/// Everything about an object that a merge depends on.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Observed {
    pub object: DeclaredObject,
    pub current: Current,
    pub declared: Declared,
    /// The declared settings whose owners, the subscriptions that declared them, have all been
    /// deleted.
    pub ownerless: BTreeSet<String>,
}

/// The result of a merge for one object. It applies only if the object still matches `seen`.
#[derive(Clone, Debug)]
pub struct DeclaredPart {
    pub name: Name,
    pub seen: Observed,
    pub declared: Declared,
    pub update: Option<Mutation>,
    /// The worker whose policies take effect with the update of its queue.
    pub worker: Option<String>,
}

impl Name {
    pub fn topic(&self) -> &str {
        match self {
            Self::Topic(topic)
            | Self::Subscription { topic, .. }
            | Self::Schedule { topic, .. } => topic,
        }
    }
}

impl std::fmt::Display for Name {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Topic(name) => write!(f, "topic {name}"),
            Self::Subscription { topic, name } => write!(f, "subscription {topic}/{name}"),
            Self::Schedule { name, .. } => write!(f, "schedule {name}"),
        }
    }
}

/// Reads the state of an object for a merge. Returns `None` if the object does not exist. A
/// schedule that belongs to another topic counts as missing.
pub fn observe(queue: &Queue, name: &Name, now: Timestamp) -> Option<Observed> {
    let topic_id = queue.topic_id(name.topic())?;
    let (object, current) = match name {
        Name::Topic(_) => {
            let config = queue.topic_view(topic_id)?.config;
            let rules = queue.topic_rules(topic_id)?.clone();
            let current = Current::Topic(TopicSettings { config, rules });
            (DeclaredObject::Topic(topic_id), current)
        }
        Name::Subscription { topic, name } => {
            let id = queue.subscription_id(topic_id, name)?;
            let config = queue.subscription_config(id)?.clone();
            let rules = queue.subscription_rules(id)?.clone();
            let settings = SubscriptionSettings { config, rules };
            let settings = values::with_implicit_dead_letter(settings, topic, name);
            (DeclaredObject::Subscription(id), Current::Subscription(Box::new(settings)))
        }
        Name::Schedule { topic, name } => {
            let name = name.clone();
            let topic = Some(topic.clone());
            let target = ScheduleName { name, topic };
            let current = Current::of_schedule(schedules::show(queue, &target, now).ok()?);
            (DeclaredObject::Schedule(target.name), current)
        }
    };
    let declared = queue.declared(&object).cloned().unwrap_or_default();
    let exists = |path: &String| {
        let names = path.split_once('/');
        names.is_some_and(|(topic, name)| subscriptions::find(queue, topic, name).is_ok())
    };
    let settings = declared.settings.iter();
    let ownerless = settings.filter(|(_, setting)| !setting.owners.iter().any(exists));
    let ownerless = ownerless.map(|(name, _)| name.clone()).collect();
    Some(Observed { object, current, declared, ownerless })
}

/// Returns a row `schedules.NAME` for each schedule of a topic that code declares.
pub(super) fn report_schedules(queue: &Queue, topic: &str) -> Vec<call::DeclaredSetting> {
    let is_in_code = |it: &Declared| it.settings.keys().any(|name| name != IN_TOPIC_FILE);
    let names = queue.declared_schedules().filter(|(_, it)| is_in_code(it)).map(|(name, _)| name);
    let own = names.filter(|name| queue.schedule_topic(name) == Some(topic));
    let row = |name| {
        let mut row = call::DeclaredSetting::default();
        row.name = format!("schedules.{name}");
        row.state = "in_force".to_owned();
        row
    };
    own.take(REPORTED_SCHEDULES_MAX).map(row).collect()
}

/// Returns the settings that code has declared for an object, each with its state: in force,
/// refused or overridden.
pub(super) fn report(queue: &Queue, name: &Name, now: Timestamp) -> Vec<call::DeclaredSetting> {
    let observed = observe(queue, name, now);
    let Some(observed) = observed.filter(|it| !it.declared.settings.is_empty()) else {
        return Vec::new();
    };
    let current = observed.current.values(|name| observed.declared.settings.contains_key(name));
    let rows = observed.declared.settings.into_iter().filter_map(|(name, setting)| {
        let stated = setting.stated?;
        let current = current.get(&name)?;
        let mut row = call::DeclaredSetting::default();
        row.state = match (*current == stated, *current == setting.expected) {
            (true, _) => "in_force",
            (false, true) => "refused",
            (false, false) => "overridden",
        }
        .to_owned();
        row.value = values::shown(&stated);
        row.name = name;
        Some(row)
    });
    rows.collect()
}

/// Returns whether a subscription's application has declared a value that has not been applied,
/// either for the subscription or for its topic.
pub(in crate::shard) fn has_refused_settings(
    queue: &Queue,
    id: SubscriptionId,
    at: &Target,
) -> bool {
    let topic = queue.topic_id(&at.topic).map(DeclaredObject::Topic);
    let objects = topic.into_iter().chain([DeclaredObject::Subscription(id)]);
    let mut settings = objects.filter_map(|it| queue.declared(&it)).flat_map(|it| &it.settings);
    settings.any(|(name, setting)| {
        // Ignore qualifiers, such as `burst`. One may be unapplied only because an operator has
        // overridden the setting that it qualifies, and that blocks nothing else.
        setting.stated.as_ref().is_some_and(|it| *it != setting.expected)
            && !related::is_qualifier(name)
            && setting.owners.contains(&format!("{}/{}", at.topic, at.subscription))
    })
}

/// Returns the object whose settings or declarations a record changes.
pub(super) fn configured_by(record: &Record<'_>) -> Option<DeclaredObject> {
    Some(match record.without_rules() {
        Record::TopicUpdate { topic, .. } => DeclaredObject::Topic(*topic),
        Record::SubscriptionUpdate { subscription, .. } => {
            DeclaredObject::Subscription(*subscription)
        }
        Record::Schedule(record) => DeclaredObject::Schedule(record.name.clone()),
        Record::Declared(record) => record.object.clone(),
        _ => return None,
    })
}

impl<S: Storage, C: Clock> Shard<S, C> {
    /// Plans the records for the merges of a topic and its objects. Fails with `Busy` if another
    /// command has changed one of the objects since it was read, whether that command has been
    /// applied or is still in the open group.
    pub(super) fn declare<'a>(
        &mut self,
        declare: &'a Declare,
        operator: &Operator,
        now: Timestamp,
    ) -> Planned<'a, ()> {
        let mut before = Vec::new();
        for part in &declare.parts {
            let object = &part.seen.object;
            let is_pending = self.group.pending.iter().any(|pending| {
                matches!(&pending.origin, Origin::Command(command) if command.configures.contains(object))
            });
            if is_pending || observe(&self.queue, &part.name, now).as_ref() != Some(&part.seen) {
                let text = "another request has changed it meanwhile";
                return Err(WireError::new(ErrorCode::Busy, text));
            }
            let record = DeclaredRecord { object: object.clone(), declared: part.declared.clone() };
            self.queue.check_declared(&record)?;
            before.push(Record::Declared(Box::new(record)));
        }
        // Update the topic last, so that its new limits take effect under the new settings of its
        // subscriptions.
        for update in declare.parts.iter().rev().filter_map(|it| it.update.as_ref()) {
            before.push(self.plan(update, operator)?.record);
        }
        // This step changes the states of workers, so it comes after everything that can fail.
        for part in &declare.parts {
            if let (DeclaredObject::Subscription(id), Some(worker)) =
                (&part.seen.object, &part.worker)
            {
                let policies = self.queue.deploy_policies(*id, worker, now);
                before.extend(policies.map(|record| Record::Tasks(Box::new(record))));
            }
        }
        let last = before.pop();
        let last =
            last.ok_or_else(|| WireError::new(ErrorCode::Malformed, "nothing is declared"))?;
        Ok(Plan { before, ..Plan::done(last) })
    }

    /// Records the state of a worker's declaration for a queue. Returns true if the declaration is
    /// not in force and some task has a policy that differs from this worker's.
    pub(crate) fn note_declaration(
        &mut self,
        object: &DeclaredObject,
        worker: &str,
        state: DeclarationState,
    ) -> bool {
        let DeclaredObject::Subscription(id) = *object else {
            return false;
        };
        self.queue.set_declaration_state(id, worker, state);
        state != DeclarationState::InForce && self.queue.has_other_policies(id, worker)
    }
}
