//! Makes settings and schedules follow the code of the applications that declare them.
//!
//! Each object takes the same steps:
//!
//! 1. The shard reads its settings and what was declared before.
//! 2. `merge` decides which settings change. Usually none does, and nothing is logged.
//! 3. The changes are previewed as the caller's own update, which leaves out those that are forbidden, invalid or
//!    would drop messages.
//! 4. The shard logs the update together with the new declaration, unless the object has changed since step 1. Then
//!    the steps begin again.
//!
//! A problem with one object is a notice and never an error, because it must not stop a worker.

mod contests;
mod merge;
mod wish;

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::join_all;
use millpond_api::internal::{DeclarationResult, Notice, NoticeKind};
use millpond_protocol::call::{CreateSchedule, Impact};
use millpond_protocol::{ErrorClass, ErrorCode, Timestamp, WireError};
use millpond_queue::internal::DeclaredRecord;

pub(super) use self::contests::Contests;
use self::contests::{QUIET_MS, REPEAT_MS};
use self::merge::{Declarer, Merge, merge};
pub(crate) use self::wish::{Stated, Wish};
use super::admin::command::{Command, Declare, Kind, Mutation, Ping};
use super::ask::stopped;
use super::auth::{Action, Caller};
use super::{Context, admin};
pub(crate) use crate::shard::admin::declared::Name;
use crate::shard::admin::declared::values::{self, MESSAGE, PAUSED, RUNNING, TIMING, Values};
use crate::shard::admin::declared::{Observed, observe};

/// The number of objects of one request that are in progress at once. Their records share a commit.
const CONCURRENT_MAX: usize = 64;
/// The number of tries for an object that other requests keep changing, and the wait between them.
const TRIES_MAX: usize = 5;
const RETRY_WAIT: Duration = Duration::from_millis(20);
/// The number of schedules that one response reports as left over.
const LEFTOVERS_MAX: usize = 100;
/// The contest about whether any program still has a schedule. It leads only to a notice, so it needs no `admin`.
const EXISTENCE: &str = "existence";

/// One application's declaration in progress.
struct Run<'a> {
    context: &'a Context,
    caller: &'a Caller,
    declarer: Declarer,
}

/// Merges an application's declaration. `wishes` has the error of each object whose settings are invalid. Cancel-safe.
pub(crate) async fn run(
    context: &Context,
    caller: &Caller,
    wishes: Vec<(Name, Result<Wish, WireError>)>,
    is_repeat: bool,
) -> Result<DeclarationResult, WireError> {
    // A member that has lost its leadership must not judge by its own state.
    admin::run(context, caller, Ping {}).await?;
    let subscriptions = wishes.iter().filter_map(|(name, _)| match name {
        Name::Subscription { topic, name } if caller.sees(Some(topic)) => {
            Some(format!("{topic}/{name}"))
        }
        _ => None,
    });
    let declarer = Declarer {
        subscriptions: subscriptions.collect(),
        is_repeat,
    };
    let run = Run {
        context,
        caller,
        declarer,
    };
    let mut result = DeclarationResult {
        notices: Vec::new(),
        complete: true,
        repeat_ms: REPEAT_MS,
    };
    for some in wishes.chunks(CONCURRENT_MAX) {
        let mut running = Vec::new();
        for (name, wish) in some {
            running.push(run.declare(name, wish));
        }
        for ((name, wish), outcome) in some.iter().zip(join_all(running).await) {
            match outcome {
                Ok(notices) => result.notices.extend(notices),
                Err(error) => {
                    result.complete &= !may_pass(&error);
                    let text = format!("the declared settings are not applied: {}", error.message);
                    let kind = match wish {
                        Ok(_) => NoticeKind::Refused,
                        Err(_) => NoticeKind::Invalid,
                    };
                    result.notices.push(notice(kind, name, None, &text));
                }
            }
        }
    }
    let names = wishes.into_iter().map(|(name, _)| name);
    result.notices.extend(run.leftovers(names).await?);
    Ok(result)
}

impl Run<'_> {
    async fn declare(
        &self,
        name: &Name,
        wish: &Result<Wish, WireError>,
    ) -> Result<Vec<Notice>, WireError> {
        let wish = wish.as_ref().map_err(Clone::clone)?;
        let seeing = self.caller.authorize_seeing(name.topic());
        if seeing.is_err() {
            return if wish.stated.is_empty() {
                Ok(Vec::new())
            } else {
                seeing.map(|()| Vec::new())
            };
        }
        if matches!(name, Name::Schedule { .. }) {
            self.caller.authorize(Action::Read, Some(name.topic()))?;
        }
        let mut notices = Vec::from_iter(wish.doubts().iter().map(|(setting, text)| {
            let text = format!("{setting}: {text}");
            notice(
                NoticeKind::Ambiguous,
                name,
                Some(&setting.to_string()),
                &text,
            )
        }));
        for _ in 0..TRIES_MAX {
            let owned = name.clone();
            let found = self.context.shard.inspect(move |shard| {
                let now = shard.now();
                (observe(shard.engine(), &owned, now), now)
            });
            let result = match (found.await.map_err(|_| stopped())?, name, &wish.given) {
                ((Some(seen), now), ..) => self.follow(name, wish, seen, now).await,
                (
                    _,
                    Name::Schedule {
                        topic,
                        name: schedule,
                    },
                    Stated::Schedule(settings),
                ) if settings.paused != Some(true) => {
                    let (topic, settings) = (topic.clone(), (**settings).clone());
                    let create = CreateSchedule {
                        name: schedule.clone(),
                        topic,
                        settings,
                    };
                    match self.create_schedule(create).await {
                        Ok(true) => {
                            notices.push(notice(NoticeKind::Changed, name, None, "created"));
                            continue;
                        }
                        Ok(false) => {
                            let text = "it is missing, and returns when a worker starts; to stop it, pause it or switch it off in the code";
                            Ok(vec![notice(NoticeKind::Overridden, name, None, text)])
                        }
                        Err(error) => Err(error),
                    }
                }
                // It is created with these settings when it is needed, which a schedule that is off is not.
                _ => Ok(Vec::new()),
            };
            match result {
                Err(error) if error.code == ErrorCode::Busy => tokio::time::sleep(RETRY_WAIT).await,
                result => {
                    notices.extend(result?);
                    return Ok(notices);
                }
            }
        }
        Err(WireError::new(
            ErrorCode::Busy,
            "other requests keep changing it",
        ))
    }

    /// Creates a schedule unless the declaration is a repeat, and returns whether it has.
    async fn create_schedule(&self, create: CreateSchedule) -> Result<bool, WireError> {
        self.caller.authorize(Action::Admin, Some(&create.topic))?;
        let (topic, name) = (create.topic.clone(), create.name.clone());
        let is_foreign = self.context.shard.inspect(move |shard| {
            let found = shard.engine().schedule_topic(&name);
            found.is_some_and(|found| found != topic)
        });
        if is_foreign.await.map_err(|_| stopped())? {
            let text =
                "a schedule of another topic has this name; rename this one, or delete that one";
            return Err(WireError::new(ErrorCode::AlreadyExists, text));
        }
        if self.declarer.is_repeat {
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

    /// Merges the declaration of an object that exists, and logs the result.
    async fn follow(
        &self,
        name: &Name,
        wish: &Wish,
        seen: Observed,
        now: Timestamp,
    ) -> Result<Vec<Notice>, WireError> {
        let current = seen.current.values(|setting| {
            wish.stated.contains_key(setting) || seen.declared.settings.contains_key(setting)
        });
        // Without this check, each repeat by such a token would be a denial in the audit log.
        let mut allowed = self.caller.authorize(Action::Admin, Some(name.topic()));
        let Merge {
            mut declared,
            changes,
            waiting,
            overridden,
        } = merge(
            name,
            wish,
            &self.declarer,
            (&seen, &current),
            allowed.is_ok().then_some(&self.context.contests),
            now,
        );
        if allowed.is_ok() && (declared != seen.declared || !changes.is_empty()) {
            let record = DeclaredRecord {
                object: seen.object.clone(),
                declared: declared.clone(),
            };
            let checked = self
                .context
                .shard
                .inspect(move |shard| shard.engine().check_declared(&record));
            allowed = checked.await.map_err(|_| stopped())?;
        }
        let mut refused = Values::new();
        let mut accepted = Values::new();
        match &allowed {
            Err(error) => refused.extend(
                changes
                    .keys()
                    .map(|name| (name.clone(), error.message.clone())),
            ),
            Ok(()) if self.objection(name, wish, &seen, &changes).await?.is_none() => {
                accepted.clone_from(&changes)
            }
            // Find the changes that are at fault, so that they do not hold up the others.
            Ok(()) => {
                for (setting, value) in &changes {
                    accepted.insert(setting.clone(), value.clone());
                    if let Some(reason) = self.objection(name, wish, &seen, &accepted).await? {
                        accepted.remove(setting);
                        refused.insert(setting.clone(), reason);
                    }
                }
            }
        }
        for (setting, value) in &accepted {
            declared
                .settings
                .entry(setting.clone())
                .and_modify(|it| it.expected.clone_from(value));
        }
        if allowed.is_ok() && (declared != seen.declared || !accepted.is_empty()) {
            let update = wish.update(name, &seen.current, &accepted)?.map(Box::new);
            let name = name.clone();
            let declare = Declare {
                name,
                seen,
                declared,
                update,
            };
            admin::run(self.context, self.caller, declare).await?;
        }

        let about = |kind, setting: &String, text: &str| {
            let state = match (setting.as_str(), kind) {
                (MESSAGE, NoticeKind::Changed) => "the message now follows the code".to_owned(),
                (MESSAGE, _) => "the message differs from the code's".to_owned(),
                _ => {
                    let (has, wants) = (
                        values::shown(&current[setting]),
                        values::shown(&wish.value(setting)),
                    );
                    match kind {
                        NoticeKind::Changed => {
                            format!("{setting} follows the code from {has} to {wants}")
                        }
                        _ => format!("{setting} is {has}, not {wants} as in the code"),
                    }
                }
            };
            notice(kind, name, Some(setting), &format!("{state}{text}"))
        };
        let mut notices = Vec::from_iter(accepted.iter().map(|(setting, value)| {
            let text = match setting == "filter" && values::shown(value) != "none" {
                true => "; new messages that do not match it are discarded",
                false => "",
            };
            about(NoticeKind::Changed, setting, text)
        }));
        for setting in &waiting {
            let text = format!(
                "; this code may be outdated, so its value applies after {} s in which no program declares the other",
                QUIET_MS / 1_000
            );
            notices.push(about(NoticeKind::Waiting, setting, &text));
        }
        for (setting, reason) in &refused {
            let mut one = about(NoticeKind::Refused, setting, &format!(": {reason}"));
            one.command = Some(command(name, setting, &wish.value(setting)));
            notices.push(one);
        }
        for setting in &overridden {
            let command = command(name, setting, &wish.value(setting));
            let restart = if setting == MESSAGE {
                " and restart a worker"
            } else {
                ""
            };
            let text = format!(
                ", because it was set outside the code; to follow the code, run `{command}`{restart}"
            );
            let mut one = about(NoticeKind::Overridden, setting, &text);
            one.command = Some(command);
            notices.push(one);
        }
        Ok(notices)
    }

    /// Returns the reason why these changes must not be made, if there is one.
    async fn objection(
        &self,
        name: &Name,
        wish: &Wish,
        seen: &Observed,
        changes: &Values,
    ) -> Result<Option<String>, WireError> {
        let update = match wish.update(name, &seen.current, changes) {
            // A schedule has no preview, and its changes drop nothing.
            Ok(None | Some(Mutation::UpdateSchedule(_))) => return Ok(None),
            Ok(Some(update)) => update,
            Err(error) => return Ok(Some(error.message)),
        };
        let preview = Command {
            kind: Kind::Mutation(update),
            is_preview: true,
        };
        match Box::pin(admin::run_any(self.context, self.caller, preview)).await {
            Ok(reply) => Ok(harm(&reply.effects.impact, changes).map(|harm| {
                let arguments =
                    Vec::from_iter(changes.values().map(|value| values::arguments(value)));
                format!(
                    "the change would {harm}; to make it, run `{}`",
                    update_command(name, &arguments.join(" "))
                )
            })),
            Err(error) if may_pass(&error) => Err(error),
            Err(error) => Ok(Some(error.message)),
        }
    }

    /// Reports the schedules that this application once declared, and that no program has declared for a while.
    async fn leftovers(&self, names: impl Iterator<Item = Name>) -> Result<Vec<Notice>, WireError> {
        let mut stated = BTreeSet::new();
        for name in names {
            if let Name::Schedule { name: schedule, .. } = &name {
                self.context.contests.end(&name, EXISTENCE);
                stated.insert(schedule.clone());
            }
        }
        let subscriptions = self.declarer.subscriptions.clone();
        if subscriptions.is_empty() {
            return Ok(Vec::new());
        }
        let found = self.context.shard.inspect(move |shard| {
            let now = shard.now();
            let queue = shard.engine();
            let omitted = queue.declared_schedules().filter(|(name, declared)| {
                let mut owners = declared
                    .settings
                    .get(TIMING)
                    .into_iter()
                    .flat_map(|it| &it.owners);
                !stated.contains(*name) && owners.any(|owner| subscriptions.contains(owner))
            });
            let named = omitted.filter_map(|(name, _)| {
                Some((queue.schedule_topic(name)?.to_owned(), name.to_owned()))
            });
            (Vec::from_iter(named.take(LEFTOVERS_MAX)), now)
        });
        let (omitted, now) = found.await.map_err(|_| stopped())?;
        let mut notices = Vec::new();
        for (topic, name) in omitted {
            let command = format!("millpond schedule delete {name}");
            let may_read = self.caller.authorize(Action::Read, Some(&topic)).is_ok();
            let name = Name::Schedule { topic, name };
            if may_read
                && self
                    .context
                    .contests
                    .contest(&name, EXISTENCE, &self.declarer, now)
            {
                let text = format!(
                    "the code no longer has it, but it still exists; delete it with `{command}`, and cancel \
                     its waiting jobs if no worker has their task"
                );
                let mut one = notice(NoticeKind::Leftover, &name, None, &text);
                one.command = Some(command);
                notices.push(one);
            }
        }
        Ok(notices)
    }
}

/// Describes what an update would do to messages that exist. It has no count, so that a repeated warning is the same.
fn harm(impact: &Impact, changes: &Values) -> Option<&'static str> {
    // The preview of any update of a topic counts the finished messages that are about to be removed anyway.
    let limits = ["retention", "ttl", "max_bytes", "max_messages", "on_limit"];
    let may_remove = limits.iter().any(|name| changes.contains_key(*name));
    if impact.dropped > 0 {
        Some("drop unfinished messages")
    } else if impact.dead_lettered > 0 {
        Some("dead-letter unfinished messages")
    } else if impact.expire_before_due > 0 {
        Some("let waiting messages expire before they are due")
    } else {
        (may_remove && impact.removed > 0).then_some("remove messages that are kept for replay")
    }
}

/// Returns the command that gives a setting this value.
fn command(name: &Name, setting: &str, value: &str) -> String {
    match name {
        Name::Schedule { name, .. } if setting == MESSAGE => {
            format!("millpond schedule delete {name}")
        }
        Name::Schedule { name, .. } if setting == PAUSED => {
            let verb = if value == RUNNING { "resume" } else { "pause" };
            format!("millpond schedule {verb} {name}")
        }
        _ => update_command(name, &values::arguments(value)),
    }
}

fn update_command(name: &Name, arguments: &str) -> String {
    match name {
        Name::Topic(name) => format!("millpond topic update {name} {arguments}"),
        Name::Subscription { topic, name } => {
            format!("millpond subscription update {topic} {name} {arguments}")
        }
        Name::Schedule { name, .. } => format!("millpond schedule update {name} {arguments}"),
    }
}

fn notice(kind: NoticeKind, name: &Name, setting: Option<&String>, text: &str) -> Notice {
    Notice {
        kind,
        object: name.to_string(),
        setting: setting.cloned(),
        message: format!("{name}: {text}"),
        command: None,
    }
}

fn may_pass(error: &WireError) -> bool {
    use ErrorClass::{Ambiguous, Backpressure, Retriable};
    matches!(error.code.class(), Retriable | Backpressure | Ambiguous)
}
