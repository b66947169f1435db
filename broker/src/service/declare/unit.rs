//! Declares one *unit*: a schedule, or a topic with the application's subscriptions of it. Each object is a *part*.
//!
//! A part changes as a whole or not at all, and a subscription takes the policies of its tasks along. A change to the
//! topic ties all parts together, because it concerns every subscription. Without one, each subscription is on its own.
//! If only an operator's value stands in the way, just the related settings stay behind.

use millpond_api::json::{Notice, NoticeKind};
use millpond_api::settings::{Settings, SubscriptionSettings};
use millpond_protocol::call::Impact;
use millpond_protocol::{Timestamp, WireError};
use millpond_queue::{DeclarationState, DeclaredRecord};

use super::merge::{Merge, Sender, is_new_code, merge};
use super::{Name, Run, Wish, may_pass, notices};
use crate::service::access::auth::Action;
use crate::service::admin;
use crate::service::admin::command::{Command, Declare, Kind, Mutation};
use crate::service::ask::stopped;
use crate::shard::admin::declared::values::{self, Values};
use crate::shard::admin::declared::{DeclaredPart, Observed, related};

/// An object that exists, and the result of its merge.
pub(super) struct Part<'a> {
    pub name: &'a Name,
    pub wish: &'a Wish,
    seen: Observed,
    /// The values of the settings that are declared, now or before.
    pub current: Values,
    /// Its `changes` shrink to those that are made.
    pub merge: Merge,
    /// The changes that are at fault, each with the reason.
    pub refused: Values,
    /// The changes that stay behind with those, each with a description of what it waits for.
    pub held: Values,
    /// Whether nothing of it may change.
    is_blocked: bool,
}

/// An object whose settings or tasks are not valid, with a description of them.
pub(super) type Obstacle<'a> = (&'a Name, String);

impl Run<'_> {
    /// Merges the declarations of a unit's objects, logs the result, and returns the notices of each. It fails with
    /// `Busy` if another request has changed one since it was observed.
    pub(super) async fn follow<'a>(
        &self,
        objects: Vec<(&'a Name, &'a Wish, Observed)>,
        obstacles: &[Obstacle<'a>],
        now: Timestamp,
    ) -> Result<Vec<(&'a Name, Notice)>, WireError> {
        let Some(&(first, ..)) = objects.first() else {
            return Ok(Vec::new());
        };
        // Without this check, each repeat by such a token would be a denial in the audit log.
        let admin = self.caller.authorize(Action::Admin, Some(first.topic()));
        let mut parts = self.merged(objects, admin.is_ok(), now);
        let allowed = match admin {
            Ok(()) => self.check_room(&parts).await?,
            denied => denied,
        };
        let is_judged = match &allowed {
            Ok(()) => self.judge(&mut parts, obstacles).await?,
            Err(error) => {
                for part in &mut parts {
                    let settings = std::mem::take(&mut part.merge.changes).into_keys();
                    part.refused = settings.map(|it| (it, error.message.clone())).collect();
                }
                true
            }
        };
        if allowed.is_ok() {
            self.log(&parts).await?;
        }
        let mut all = Vec::new();
        for part in &parts {
            all.extend(notices::of_part(part).into_iter().map(|it| (part.name, it)));
            if is_judged {
                all.extend(self.rule_on_tasks(part).await?.map(|it| (part.name, it)));
            }
        }
        Ok(all)
    }

    fn merged<'a>(
        &self,
        objects: Vec<(&'a Name, &'a Wish, Observed)>,
        is_admin: bool,
        now: Timestamp,
    ) -> Vec<Part<'a>> {
        // New code for one part is new code for all, even if another part returns to earlier settings.
        let is_deployment = objects.iter().any(|(_, wish, seen)| {
            !seen.declared.fingerprints.is_empty() && is_new_code(seen, wish, &self.declarer)
        });
        let contests = is_admin.then_some(&self.context.contests);
        let part = |(name, wish, seen): (&'a Name, &'a Wish, Observed)| {
            let current = wish.current_values(&seen);
            let by = Sender { declarer: &self.declarer, is_deployment };
            Part {
                merge: merge(name, wish, by, &seen, &current, contests, now),
                name,
                wish,
                seen,
                current,
                refused: Values::new(),
                held: Values::new(),
                is_blocked: false,
            }
        };
        objects.into_iter().map(part).collect()
    }

    /// Returns whether the new declarations may be stored.
    async fn check_room(&self, parts: &[Part<'_>]) -> Result<Result<(), WireError>, WireError> {
        let changed = parts.iter().filter(|part| part.needs_record());
        let records = Vec::from_iter(changed.map(|part| DeclaredRecord {
            object: part.seen.object.clone(),
            declared: part.merge.declared.clone(),
        }));
        if records.is_empty() {
            return Ok(Ok(()));
        }
        let checked = self.context.shard.inspect(move |shard| {
            let mut records = records.iter();
            records.try_for_each(|record| shard.queue().check_declared(record))
        });
        checked.await.map_err(|_| stopped())
    }

    /// Leaves in each part only the changes that may be made. Returns false for a repeat of changes that have all been
    /// refused before, which are not previewed again because that may read a whole backlog.
    async fn judge(
        &self,
        parts: &mut [Part<'_>],
        obstacles: &[Obstacle<'_>],
    ) -> Result<bool, WireError> {
        let changing = parts.iter().filter(|part| !part.merge.changes.is_empty());
        let attempt =
            Vec::from_iter(changing.map(|it| (it.name, &it.merge.changes, &it.seen.current)));
        let attempt = (!attempt.is_empty()).then(|| format!("{attempt:?} {obstacles:?}"));
        let refusals = &self.context.contests;
        if self.declarer.is_repeat && attempt.as_ref().is_some_and(|it| refusals.was_refused(it)) {
            for part in parts {
                part.merge.changes.clear();
            }
            return Ok(false);
        }

        let is_topic = |name: &Name| matches!(name, Name::Topic(_));
        let is_tied = obstacles.iter().any(|(name, _)| is_topic(name))
            || parts.iter().any(|it| is_topic(it.name) && !it.merge.changes.is_empty());
        let mut causes = obstacles.to_vec();
        for part in parts.iter_mut() {
            if let Some(setting) = self.find_faults(part).await? {
                causes.push((part.name, format!("{setting} of the {}", part.name)));
            }
        }
        for part in parts.iter_mut() {
            let own = causes.iter().find(|(name, _)| *name == part.name);
            if let Some((_, cause)) = own.or(causes.first().filter(|_| is_tied)) {
                part.is_blocked = true;
                part.hold(cause, |_| true);
            }
        }
        if let Some(attempt) = attempt
            && parts.iter().all(|part| part.merge.changes.is_empty())
        {
            refusals.note_refusal(&attempt);
        }
        Ok(true)
    }

    /// Refuses the changes of a part that cannot be made. Returns one of them if the others must stay behind too.
    async fn find_faults(&self, part: &mut Part<'_>) -> Result<Option<String>, WireError> {
        if self.objection(part, &part.merge.changes).await?.is_none() {
            return Ok(None);
        }
        let mut passed = Values::new();
        let mut refused = Values::new();
        for (setting, value) in &part.merge.changes {
            passed.insert(setting.clone(), value.clone());
            if let Some(reason) = self.objection(part, &passed).await? {
                passed.remove(setting);
                refused.insert(setting.clone(), reason);
            }
        }
        let mut unrelated = passed.clone();
        unrelated.retain(|setting, _| !refused.keys().any(|it| related::are_related(it, setting)));
        let may_go_on = self.is_due_to_override(part).await?
            && self.objection(part, &unrelated).await?.is_none();
        let first = refused.keys().next().cloned();
        part.merge.changes = passed;
        part.refused.extend(refused);
        if let Some(first) = first.as_ref().filter(|_| may_go_on) {
            part.hold(first, |setting| !unrelated.contains_key(setting));
        }
        Ok(first.filter(|_| !may_go_on))
    }

    /// Returns whether a part's changes could be made if its other settings were as the code has them.
    async fn is_due_to_override(&self, part: &Part<'_>) -> Result<bool, WireError> {
        let wish = part.wish;
        let changes = &part.merge.changes;
        let mut others = part.seen.current.values(|it| !changes.contains_key(it));
        others.retain(|setting, value| {
            let is_chosen = wish.stated.contains_key(setting) || !wish.is_default(setting, value);
            *value != wish.value(setting) && is_chosen
        });
        let is_fixed =
            |name: &String| SubscriptionSettings::setting(name).is_some_and(|it| it.is_fixed);
        if others.is_empty() || changes.keys().any(is_fixed) {
            return Ok(false);
        }
        // No preview can undo a choice that was made at creation.
        if others.keys().any(is_fixed) {
            return Ok(changes.keys().any(|it| related::is_limit(it)));
        }
        let mut all = changes.clone();
        all.extend(others.into_keys().map(|it| (it.clone(), wish.value(&it))));
        Ok(self.objection(part, &all).await?.is_none())
    }

    /// Returns the reason why these changes must not be made, if there is one.
    async fn objection(
        &self,
        part: &Part<'_>,
        changes: &Values,
    ) -> Result<Option<String>, WireError> {
        let update = match part.wish.update(part.name, &part.seen.current, changes) {
            // A schedule has no preview, and its changes drop nothing.
            Ok(None | Some(Mutation::UpdateSchedule(_))) => return Ok(None),
            Ok(Some(update)) => update,
            Err(error) => return Ok(Some(error.message)),
        };
        let preview = Command { kind: Kind::Mutation(update), is_preview: true, position: None };
        match Box::pin(admin::run_any(self.context, self.caller, preview)).await {
            Ok(reply) => Ok(harm(&reply.effects.impact, changes).map(|harm| {
                let arguments =
                    Vec::from_iter(changes.values().map(|value| values::arguments(value)));
                format!(
                    "the change would {harm}; to make it, run `{}`",
                    notices::update_command(part.name, &arguments.join(" "))
                )
            })),
            Err(error) if may_pass(&error) => Err(error),
            Err(error) => Ok(Some(error.message)),
        }
    }

    /// Logs the new declarations, their updates and the policies of the tasks, all in one entry.
    async fn log(&self, parts: &[Part<'_>]) -> Result<(), WireError> {
        let mut logged = Vec::new();
        for part in parts.iter().filter(|part| part.needs_record()) {
            let changes = &part.merge.changes;
            let mut declared = part.merge.declared.clone();
            for (setting, value) in changes {
                let entry = declared.settings.entry(setting.clone());
                entry.and_modify(|it| it.expected.clone_from(value));
            }
            let takes_over = !changes.is_empty() && part.state() == DeclarationState::InForce;
            logged.push(DeclaredPart {
                name: part.name.clone(),
                seen: part.seen.clone(),
                declared,
                update: part.wish.update(part.name, &part.seen.current, changes)?,
                worker: self.worker_of(part.name).filter(|_| takes_over),
            });
        }
        if let Some(topic) = logged.first().map(|part| part.name.topic().to_owned()) {
            let parts = logged;
            Box::pin(admin::run(self.context, self.caller, Declare { topic, parts })).await?;
        }
        Ok(())
    }

    /// Tells a queue whether the worker's policies count. Returns a notice if some of them are not applied.
    async fn rule_on_tasks(&self, part: &Part<'_>) -> Result<Option<Notice>, WireError> {
        let Some(worker) = self.worker_of(part.name) else {
            return Ok(None);
        };
        let object = part.seen.object.clone();
        let state = part.state();
        let differs = self
            .context
            .shard
            .inspect(move |shard| shard.note_declaration(&object, &worker, state));
        let kind = match (differs.await.map_err(|_| stopped())?, state) {
            (false, _) | (_, DeclarationState::InForce) => return Ok(None),
            (true, DeclarationState::Waiting) => NoticeKind::Waiting,
            (true, DeclarationState::Refused) => NoticeKind::Refused,
        };
        Ok(Some(notices::of_tasks(kind, part.name)))
    }
}

impl Part<'_> {
    fn needs_record(&self) -> bool {
        self.merge.declared != self.seen.declared || !self.merge.changes.is_empty()
    }

    /// Keeps the chosen changes from being made, because of `cause`.
    fn hold(&mut self, cause: &str, is_chosen: impl Fn(&str) -> bool) {
        let settings = self.merge.changes.keys().filter(|it| is_chosen(it));
        self.held.extend(settings.map(|it| (it.clone(), cause.to_owned())));
        self.merge.changes.retain(|it, _| !is_chosen(it));
    }

    fn state(&self) -> DeclarationState {
        if self.is_blocked || self.refused.keys().any(|it| related::is_limit(it)) {
            DeclarationState::Refused
        } else if self.merge.waiting.is_empty() {
            DeclarationState::InForce
        } else {
            DeclarationState::Waiting
        }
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
