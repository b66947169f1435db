//! Reports and pauses *leftovers*: the schedules that an application once declared, and that no program has for a while.
//!
//! An omission proves little, because the schedule may belong to another program whose workers are down. So a leftover
//! is paused only by a worker that runs its task, and only if such a worker has declared it before. Any other keeps firing.
//!
//! The pause is stored as one that the code has made. `merge` therefore ends it at the next declaration of the schedule.
//!
//! A schedule that a topic file has named is never a leftover. See `admin/schedules.rs`.

use std::collections::BTreeSet;

use millpond_api::json::{Notice, NoticeKind};
use millpond_protocol::WireError;
use millpond_protocol::call::{ScheduleName, ScheduleSettings, UpdateSchedule};

use super::merge::OWN_TASK;
use super::notices::notice;
use super::{Name, Run, Wishes};
use crate::service::access::auth::Action;
use crate::service::admin;
use crate::service::admin::command::{Declare, Mutation};
use crate::service::ask::stopped;
use crate::shard::admin::declared::values::{IN_TOPIC_FILE, PAUSED, RUNNING, STOPPED, TIMING};
use crate::shard::admin::declared::{DeclaredPart, observe};

/// The number of schedules that one response reports as left over.
const LEFTOVERS_MAX: usize = 100;
/// The contest about whether any program still has a schedule. Even a token without `admin` ends it.
const EXISTENCE: &str = "existence";

/// A schedule that the declaring program lacks.
struct Omitted {
    topic: String,
    name: String,
    /// This program runs its task, as did one that has declared it.
    is_own: bool,
}

impl Run<'_> {
    /// Pauses the leftovers that were removed from this program's code, and reports all of its application's.
    pub(super) async fn leftovers(&self, wishes: &Wishes) -> Result<Vec<Notice>, WireError> {
        let mut stated = BTreeSet::new();
        for (name, _) in wishes {
            if let Name::Schedule { name: schedule, .. } = name {
                self.context.contests.end(name, EXISTENCE);
                stated.insert(schedule.clone());
            }
        }
        let subscriptions = self.declarer.subscriptions.clone();
        if subscriptions.is_empty() {
            return Ok(Vec::new());
        }
        let tasks = self.declarer.tasks.clone();
        let found = self.context.shard.inspect(move |shard| {
            let now = shard.now();
            let queue = shard.queue();
            let omitted = queue.declared_schedules().filter(|(name, declared)| {
                !stated.contains(*name) && !declared.settings.contains_key(IN_TOPIC_FILE)
            });
            let omitted = omitted.filter_map(|(name, declared)| {
                let topic = queue.schedule_topic(name)?;
                let task = declared.settings.get(OWN_TASK).and_then(|it| it.stated.as_deref());
                let is_own = task.is_some_and(|task| tasks.has(topic, task));
                let mut owners =
                    declared.settings.get(TIMING).into_iter().flat_map(|it| &it.owners);
                (is_own || owners.any(|owner| subscriptions.contains(owner))).then(|| Omitted {
                    topic: topic.to_owned(),
                    name: name.to_owned(),
                    is_own,
                })
            });
            (Vec::from_iter(omitted.take(LEFTOVERS_MAX)), now)
        });
        let (omitted, now) = found.await.map_err(|_| stopped())?;
        let mut notices = Vec::new();
        for Omitted { topic, name: schedule, is_own } in omitted {
            let may = |action| self.caller.authorize(action, Some(&topic)).is_ok();
            let name = Name::Schedule { topic: topic.clone(), name: schedule.clone() };
            if !may(Action::Read)
                || !self.context.contests.contest(&name, EXISTENCE, &self.declarer, now)
            {
                continue;
            }
            let command = format!("millpond schedule delete {schedule}");
            let is_paused = is_own && may(Action::Admin) && self.pause(&name, schedule).await;
            let text = if is_paused {
                format!(
                    "no running program declares it, so it is paused until one does; if it was removed from the code, \
                     delete it with `{command}`"
                )
            } else {
                format!(
                    "no running program declares it, but it still exists; if it was removed from the code, delete it \
                     with `{command}`, and cancel its waiting jobs if no worker has their task"
                )
            };
            let mut one = notice(NoticeKind::Leftover, &name, None, &text);
            one.command = Some(command);
            notices.push(one);
        }
        Ok(notices)
    }

    /// Returns whether the schedule has a pause that the next declaration ends. An operator's pause stays the operator's, and
    /// a schedule that an operator has resumed is not paused again. After a failure, the worker's next repeat tries again.
    async fn pause(&self, name: &Name, schedule: String) -> bool {
        let target = name.clone();
        let found = self.context.shard.inspect(move |shard| {
            let now = shard.now();
            observe(shard.queue(), &target, now)
        });
        let Ok(Some(seen)) = found.await else {
            return false;
        };
        if seen.declared.settings.contains_key(IN_TOPIC_FILE) {
            return false;
        }
        let mut declared = seen.declared.clone();
        let Some(setting) = declared.settings.get_mut(PAUSED) else {
            return false;
        };
        let is_running = seen.current.value(PAUSED) == RUNNING;
        if setting.expected != RUNNING || !is_running {
            return setting.expected != RUNNING && !is_running;
        }
        STOPPED.clone_into(&mut setting.expected);
        let topic = name.topic().to_owned();
        let mut settings = ScheduleSettings::new();
        settings.paused = Some(true);
        let schedule = ScheduleName { name: schedule, topic: Some(topic.clone()) };
        let update = Some(Mutation::UpdateSchedule(UpdateSchedule { schedule, settings }));
        let parts = vec![DeclaredPart { name: name.clone(), seen, declared, update, worker: None }];
        Box::pin(admin::run(self.context, self.caller, Declare { topic, parts })).await.is_ok()
    }
}
