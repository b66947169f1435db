//! The shard's side of declarations: reads an object for a merge, and logs the merge's result if the object is unchanged.

pub(crate) mod values;

use std::collections::BTreeSet;

use millpond_api::settings::{SubscriptionSettings, TopicSettings};
use millpond_protocol::call::{self, ScheduleName};
use millpond_protocol::{ErrorCode, Timestamp, WireError};
use millpond_queue::internal::{Declared, DeclaredObject, DeclaredRecord, Queue, Record};
use millpond_wal::storage::Storage;

use self::values::Current;
use super::command::Declare;
use super::properties::properties;
use super::{Operator, Plan, Planned, schedules, subscriptions};
use crate::clock::Clock;
use crate::shard::Shard;
use crate::shard::respond::Origin;

/// The number of declared schedules that the description of a topic names.
const REPORTED_SCHEDULES_MAX: usize = 1_000;

properties! {
    Declare(c) => match &c.update {
        Some(update) => {
            let mut row = match_mutation!(&**update, update => update.properties());
            row.detail.get_or_insert_default()["declared"] = true.into();
            Properties { has_preview: false, ..row }
        }
        None => query("declare", &[c.name.topic()], On(Admin, c.name.topic())),
    };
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
    /// The declared settings whose owners have all been deleted.
    pub ownerless: BTreeSet<String>,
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

/// Returns `None` if the object does not exist. A schedule of another topic counts as missing.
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
            (
                DeclaredObject::Subscription(id),
                Current::Subscription(Box::new(settings)),
            )
        }
        Name::Schedule { topic, name } => {
            let (name, topic) = (name.clone(), Some(topic.clone()));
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
    Some(Observed {
        object,
        current,
        declared,
        ownerless,
    })
}

/// Returns a row `schedules.NAME` for each schedule of a topic that code declares.
pub(super) fn report_schedules(queue: &Queue, topic: &str) -> Vec<call::DeclaredSetting> {
    let names = queue.declared_schedules().map(|(name, _)| name);
    let own = names.filter(|name| queue.schedule_topic(name) == Some(topic));
    let row = |name| {
        let mut row = call::DeclaredSetting::default();
        (row.name, row.state) = (format!("schedules.{name}"), "in_force".to_owned());
        row
    };
    own.take(REPORTED_SCHEDULES_MAX).map(row).collect()
}

/// Returns the settings of an object that code states.
pub(super) fn report(queue: &Queue, name: &Name, now: Timestamp) -> Vec<call::DeclaredSetting> {
    let observed = observe(queue, name, now);
    let Some(observed) = observed.filter(|it| !it.declared.settings.is_empty()) else {
        return Vec::new();
    };
    let current = observed
        .current
        .values(|name| observed.declared.settings.contains_key(name));
    let rows = observed
        .declared
        .settings
        .into_iter()
        .filter_map(|(name, setting)| {
            let (stated, current) = (setting.stated?, current.get(&name)?);
            let mut row = call::DeclaredSetting::default();
            row.state = match (*current == stated, *current == setting.expected) {
                (true, _) => "in_force",
                (false, true) => "refused",
                (false, false) => "overridden",
            }
            .to_owned();
            (row.value, row.name) = (values::shown(&stated), name);
            Some(row)
        });
    rows.collect()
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
    /// Plans the result of a merge. It fails with `Busy` if the merge has not seen an earlier command, whether that is
    /// applied or still in the open group.
    pub(super) fn declare<'a>(
        &mut self,
        declare: &'a Declare,
        operator: &Operator,
        now: Timestamp,
    ) -> Planned<'a, ()> {
        let object = &declare.seen.object;
        let is_pending = self.pending.iter().any(|pending| {
            matches!(&pending.origin, Origin::Command(command) if command.configures.as_ref() == Some(object))
        });
        if is_pending || observe(&self.queue, &declare.name, now).as_ref() != Some(&declare.seen) {
            let text = "another request has changed it meanwhile";
            return Err(WireError::new(ErrorCode::Busy, text));
        }
        let record = DeclaredRecord {
            object: object.clone(),
            declared: declare.declared.clone(),
        };
        self.queue.check_declared(&record)?;
        let record = Record::Declared(Box::new(record));
        let Some(update) = &declare.update else {
            return Ok(Plan::done(record));
        };
        Ok(Plan {
            before: vec![record],
            ..Plan::done(self.plan(update, operator)?.record)
        })
    }
}
