//! Makes settings and schedules follow the code of the applications that declare them.
//!
//! A topic, its subscriptions and the policies of their tasks take the same steps together, as a `unit`:
//!
//! 1. The shard reads their settings and what was declared before.
//! 2. `merge` decides which settings change. Usually none does, and nothing is logged.
//! 3. The changes are previewed as the caller's own updates. If any change is forbidden, is invalid or would drop
//!    messages, none is made.
//! 4. The shard logs the updates and the new declarations in one entry, unless an object has changed since step 1. Then
//!    the steps begin again.
//!
//! A problem with one unit is a notice and never an error, because it must not stop a worker.

mod contests;
mod digests;
mod leftovers;
mod merge;
mod notices;
mod unit;
mod wish;

use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use futures_util::future::join_all;
use millpond_api::json::{DeclarationResult, Notice, NoticeKind};
use millpond_protocol::call::CreateSchedule;
use millpond_protocol::{ErrorClass, ErrorCode, WireError};
use millpond_queue::Registration;

pub(super) use self::contests::Contests;
use self::contests::REPEAT_MS;
pub(crate) use self::digests::Digests;
use self::merge::{Declarer, WorkerTasks};
use self::notices::notice;
pub(crate) use self::wish::{Stated, Wish};
use super::access::auth::{Action, Caller};
use super::admin::command::Ping;
use super::ask::stopped;
use super::tasks::registration::{Presence, WorkerQueue};
use super::{Context, admin};
pub(crate) use crate::shard::admin::declared::Name;
use crate::shard::admin::declared::observe;

/// The number of units of one request that are in progress at once. Their records share a commit.
const CONCURRENT_MAX: usize = 64;
/// The number of tries for a unit that other requests keep changing, and the wait between them.
const TRIES_MAX: usize = 5;
const RETRY_WAIT: Duration = Duration::from_millis(20);

/// The objects of a declaration, each with its settings or the reason why they are invalid.
pub(crate) type Wishes = Vec<(Name, Result<Wish, WireError>)>;

/// A worker's queues of tasks, each with its statement or the reason why that is invalid.
pub(crate) type Queues = Vec<(Name, Result<WorkerQueue, WireError>)>;

/// The part of a request that all programs with the same code share. It depends on no state of the broker.
pub(crate) struct Declaration {
    pub wishes: Wishes,
    pub queues: Queues,
}

/// One application's declaration in progress.
struct Run<'a> {
    context: &'a Context,
    caller: &'a Caller,
    declarer: Declarer,
    /// For each of the worker's queues of tasks, its ID there, or why its tasks are refused.
    registrations: HashMap<Name, Result<String, WireError>>,
}

/// Merges an application's declaration. Cancel-safe.
pub(crate) async fn run(
    context: &Context,
    caller: &Caller,
    declaration: &Declaration,
    worker: Option<Registration>,
    is_repeat: bool,
) -> Result<DeclarationResult, WireError> {
    // A member that has lost its leadership must not judge by its own state.
    admin::run(context, caller, Ping {}).await?;
    let store_id = context.shard.inspect(|shard| shard.store_id()).await.map_err(|_| stopped())?;
    let wishes = &declaration.wishes;
    let subscriptions = wishes.iter().filter_map(|(name, _)| match name {
        Name::Subscription { topic, name } if caller.sees(Some(topic)) => {
            Some(format!("{topic}/{name}"))
        }
        _ => None,
    });
    let tasks = match &worker {
        Some(worker) => tasks_of(context, worker.id.clone(), &declaration.queues).await?,
        None => WorkerTasks::default(),
    };
    let declarer = Declarer { subscriptions: subscriptions.collect(), tasks, is_repeat };
    let registrations = match worker {
        Some(worker) => register(context, caller, worker, declaration.queues.clone()).await?,
        None => HashMap::new(),
    };
    let run = Run { context, caller, declarer, registrations };
    let (mut notices, complete) = run.declare_all(wishes).await;
    notices.extend(run.leftovers(wishes).await?);
    let store_id = hex::encode(store_id);
    Ok(DeclarationResult { notices, complete, repeat_ms: REPEAT_MS, store_id, digest: None })
}

/// Registers a worker, whose policies do not count yet. It leaves out the queues that it cannot consume.
async fn register(
    context: &Context,
    caller: &Caller,
    registration: Registration,
    mut queues: Queues,
) -> Result<HashMap<Name, Result<String, WireError>>, WireError> {
    queues.retain(|(name, _)| caller.authorize(Action::Consume, Some(name.topic())).is_ok());
    let noted = context.shard.inspect(move |shard| {
        let mut all = HashMap::new();
        for (name, queue) in queues {
            match queue.and_then(|queue| shard.note_worker(&registration, queue)) {
                Ok(None) => {}
                Err(error)
                    if matches!(
                        error.code,
                        ErrorCode::UnknownTopic | ErrorCode::UnknownSubscription
                    ) => {}
                result => _ = all.insert(name, result.map(|_| registration.id.clone())),
            }
        }
        all
    });
    noted.await.map_err(|_| stopped())
}

impl Run<'_> {
    /// Returns the notices in the order of their objects, and false if a unit has failed for a reason that may pass.
    async fn declare_all(&self, wishes: &Wishes) -> (Vec<Notice>, bool) {
        let mut notices = HashMap::<&Name, Vec<Notice>>::new();
        let mut units = BTreeMap::<_, (Vec<_>, Vec<_>)>::new();
        let failure = |kind, name: &Name, error: &WireError| {
            let text = format!("the declared settings are not applied: {}", error.message);
            notice(kind, name, None, &text)
        };
        for (name, wish) in wishes {
            let own = notices.entry(name).or_default();
            let schedule = matches!(name, Name::Schedule { .. }).then(|| name.to_string());
            let (objects, obstacles) = units.entry((name.topic(), schedule)).or_default();
            match wish.as_ref().map(|wish| (wish, self.check_rights(name))) {
                Ok((wish, Ok(()))) => {
                    own.extend(doubts(name, wish));
                    objects.push((name, wish));
                }
                Ok((wish, Err(_))) if wish.stated.is_empty() => {}
                Ok((_, Err(error))) => own.push(failure(NoticeKind::Refused, name, &error)),
                Err(error) => {
                    own.push(failure(NoticeKind::Invalid, name, error));
                    obstacles.push((name, format!("the settings of the {name}")));
                }
            }
            if let Some(Err(error)) = self.registrations.get(name) {
                obstacles.push((name, format!("the tasks of the {name} ({})", error.message)));
            }
        }
        let units = Vec::from_iter(units.into_values());
        let mut is_complete = true;
        for some in units.chunks(CONCURRENT_MAX) {
            let mut running = Vec::new();
            for (objects, obstacles) in some {
                running.push(self.declare(objects, obstacles));
            }
            for ((objects, _), outcome) in some.iter().zip(join_all(running).await) {
                let found = outcome.unwrap_or_else(|error| {
                    is_complete &= !may_pass(&error);
                    let names = objects.iter().map(|(name, _)| *name);
                    names.map(|name| (name, failure(NoticeKind::Refused, name, &error))).collect()
                });
                for (name, notice) in found {
                    notices.entry(name).or_default().push(notice);
                }
            }
        }
        let ordered = wishes.iter().filter_map(|(name, _)| notices.remove(name));
        (ordered.flatten().collect(), is_complete)
    }

    fn check_rights(&self, name: &Name) -> Result<(), WireError> {
        self.caller.authorize_seeing(name.topic())?;
        match name {
            Name::Schedule { .. } => self.caller.authorize(Action::Read, Some(name.topic())),
            _ => Ok(()),
        }
    }

    /// Returns the ID under which the declaring worker is registered with this queue of tasks.
    fn worker_of(&self, name: &Name) -> Option<String> {
        self.registrations.get(name)?.as_ref().ok().cloned()
    }

    /// Declares one unit. A missing topic or subscription is skipped, because it gets these settings at its creation.
    async fn declare<'a>(
        &self,
        objects: &[(&'a Name, &'a Wish)],
        obstacles: &[unit::Obstacle<'a>],
    ) -> Result<Vec<(&'a Name, Notice)>, WireError> {
        let mut notices = Vec::new();
        for _ in 0..TRIES_MAX {
            let names = Vec::from_iter(objects.iter().map(|(name, _)| (*name).clone()));
            let found = self.context.shard.inspect(move |shard| {
                let now = shard.now();
                let seen = names.iter().map(|name| observe(shard.queue(), name, now));
                (Vec::from_iter(seen), now)
            });
            let (seen, now) = found.await.map_err(|_| stopped())?;
            let mut existing = Vec::new();
            for (&(name, wish), seen) in objects.iter().zip(seen) {
                existing.extend(seen.map(|seen| (name, wish, seen)));
            }
            let missing = objects.first().filter(|_| existing.is_empty());
            let result = match missing
                .and_then(|&(name, wish)| Some((name, wish.new_schedule(name)?)))
            {
                None => self.follow(existing, obstacles, now).await,
                Some((name, create)) => match self.create_schedule(create).await {
                    Ok(true) => {
                        notices.push((name, notice(NoticeKind::Changed, name, None, "created")));
                        continue;
                    }
                    Ok(false) => {
                        let text = "it is missing, and returns when a worker starts; to stop it, pause it or switch it off in the code";
                        Ok(vec![(name, notice(NoticeKind::Overridden, name, None, text))])
                    }
                    Err(error) => Err(error),
                },
            };
            match result {
                Err(error) if error.code == ErrorCode::Busy => tokio::time::sleep(RETRY_WAIT).await,
                result => {
                    notices.extend(result?);
                    return Ok(notices);
                }
            }
        }
        Err(WireError::new(ErrorCode::Busy, "other requests keep changing it"))
    }

    /// Creates a schedule, and returns whether it has. A repeat creates only one that the limit on schedules has kept out.
    async fn create_schedule(&self, create: CreateSchedule) -> Result<bool, WireError> {
        self.caller.authorize(Action::Admin, Some(&create.topic))?;
        let topic = create.topic.clone();
        let name = create.name.clone();
        let facts = self.context.shard.inspect(move |shard| {
            let now = shard.now();
            let found = shard.queue().schedule_topic(&name);
            let is_refused = shard.queue().is_schedule_refused(&name, now);
            (found.is_some_and(|found| found != topic), is_refused)
        });
        let (is_foreign, is_refused) = facts.await.map_err(|_| stopped())?;
        if is_foreign {
            let text =
                "a schedule of another topic has this name; rename this one, or delete that one";
            return Err(WireError::new(ErrorCode::AlreadyExists, text));
        }
        if self.declarer.is_repeat && !is_refused {
            return Ok(false);
        }
        match admin::run(self.context, self.caller, create).await {
            // Another worker has been faster.
            Err(error) if error.code == ErrorCode::AlreadyExists => {
                Err(WireError::new(ErrorCode::Busy, error.message))
            }
            result => result.map(|_| true),
        }
    }
}

/// Returns the tasks that a worker runs. A repeat leaves out those that the worker has stated before.
async fn tasks_of(
    context: &Context,
    worker: String,
    queues: &Queues,
) -> Result<WorkerTasks, WireError> {
    let mut tasks = WorkerTasks::default();
    let mut unstated = Vec::new();
    for (name, queue) in queues {
        if let Ok(WorkerQueue { presence: Presence::Stated { statement, .. }, .. }) = queue {
            tasks.add(name.topic(), statement.policies.keys().cloned());
        } else if let Name::Subscription { topic, name } = name {
            unstated.push((topic.clone(), name.clone()));
        }
    }
    let found = context.shard.inspect(move |shard| {
        let queue = shard.queue();
        for (topic, name) in &unstated {
            if let Some(id) = queue.topic_id(topic).and_then(|id| queue.subscription_id(id, name)) {
                tasks.add(topic, queue.tasks_of_worker(id, &worker).into_iter());
            }
        }
        tasks
    });
    found.await.map_err(|_| stopped())
}

/// Returns a notice for each declared value that is valid but may have been meant differently.
fn doubts(name: &Name, wish: &Wish) -> Vec<Notice> {
    let doubt = |(setting, text): &(&str, String)| {
        let text = format!("{setting}: {text}");
        notice(NoticeKind::Ambiguous, name, Some(&setting.to_string()), &text)
    };
    wish.doubts().iter().map(doubt).collect()
}

fn may_pass(error: &WireError) -> bool {
    use ErrorClass::{Ambiguous, Backpressure, Retriable};
    matches!(error.code.class(), Retriable | Backpressure | Ambiguous)
}
