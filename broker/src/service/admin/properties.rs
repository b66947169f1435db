//! The table of commands: the rights that each needs, its entry in the audit log, the memory for its reply, and whether
//! it has a preview.
//!
//! The matches are exhaustive, so a new command does not compile until it has a row.

use millpond_api::json::Conditions;
use millpond_api::settings::{
    Change, Edit as SettingEdit, Kind as SettingKind, Settings, Storage, SubscriptionChange,
    Value as SettingValue,
};
use millpond_api::timestamp::rfc3339;
use millpond_protocol::call::{
    BulkEdit, Edit, EditAction, NewToken, ScheduleSettings, UpdateSchedule,
};
use millpond_protocol::limits::FRAME_BYTES_MAX;
use millpond_protocol::scope::Action::{self, Admin, Consume, Publish, Read};
use millpond_protocol::{SubscriptionMode, push};
use millpond_queue::internal::QueueChange;
use serde_json::{Value, json};

use super::command::{Command, CreateSubscription, Kind, Mutation, Query, Target, Task};
use crate::service::audit::{self, PendingEntry};
use crate::service::auth::Caller;
use crate::service::rights::DefaultLink;
use crate::service::rights::Need::{
    self, Broker, DeadLetters, Job, Messages, Nothing, On, ReadAny, See, Unlimited,
};

/// The memory reserved for a listing: enough for a thousand topics with one subscription each. A longer listing is only
/// partly accounted for.
const LISTING_BYTES: u64 = 1 << 20;

/// One row of the table.
pub(in crate::service) struct Properties<'a> {
    pub need: Need<'a>,
    /// Whether it is audited even when it is allowed. Queries and previews are audited only when they are denied.
    pub is_action: bool,
    /// Whether it can be planned and checked without any effect.
    pub has_preview: bool,
    /// The memory to reserve before the reply is built, or 0 for a small reply.
    pub reply_bytes: u64,
    name: &'static str,
    target: String,
    detail: Option<Value>,
}

#[rustfmt::skip]
fn of_mutation(mutation: &Mutation) -> Properties<'_> {
    use Mutation as M;
    match mutation {
        M::CreateTopic(c) => action("topic.create", &[&c.name], On(Admin, &c.name)).with(settings(&c.change, true)),
        M::UpdateTopic(c) => action("topic.update", &[&c.name], On(Admin, &c.name)).with(settings(&c.change, false)).previews(),
        M::PurgeTopic(c) => action("topic.purge", &[&c.name], On(Admin, &c.name)).previews(),
        M::DeleteTopic(c) => action("topic.delete", &[&c.name], On(Admin, &c.name)).with(json!({"force": c.force})).previews(),

        M::CreateSubscription(c) => Properties::of_new_subscription(c),
        // Each of its creations is checked and audited as a command of its own.
        M::CreateSubscriptions(_) => query("subscription.create", &[], Nothing),
        M::UpdateSubscription(c) => {
            let need = subscription_need(Admin, &c.at, &c.change, c.change.gives("dead_letter").then_some(DefaultLink::Always));
            action("subscription.update", &path(&c.at), need).with(settings(&c.change, false)).previews()
        }
        M::PauseSubscription(c) => action("subscription.pause", &path(&c.at), On(Admin, &c.at.topic)),
        M::ResumeSubscription(c) => action("subscription.resume", &path(&c.at), On(Admin, &c.at.topic)),
        M::SeekSubscription(c) => action("subscription.seek", &path(&c.at), On(Admin, &c.at.topic)).with(json!({"to": c.to})).previews(),
        M::DeleteSubscription(c) => action("subscription.delete", &path(&c.at), On(Admin, &c.at.topic)).previews(),
        M::RotatePushSecret(c) => action("subscription.rotate_secret", &[&c.topic, &c.subscription], On(Admin, &c.topic)).previews(),
        M::RetirePushSecret(c) => action("subscription.retire_secret", &[&c.topic, &c.subscription], On(Admin, &c.topic)).previews(),

        M::EditMessages(c) => {
            let detail = json!({"offsets": c.offsets, "at": c.edit.at.map(rfc3339), "delay_ms": c.edit.delay_ms});
            Properties { is_action: !c.dry_run, ..edit(&c.edit, &c.topic, &c.subscription).with(detail) }
        }
        M::BulkEdit(c) => bulk_edit(c),
        M::StepJob(c) => action("job.step", &[&c.job.to_string()], Job(Admin, c.job)),
        M::CancelJob(c) => action("job.cancel", &[&c.job.to_string()], Job(Admin, c.job)).previews(),

        M::Redrive(c) => bulk_edit(&c.job),
        M::CancelRedrive(c) => action("redrive.cancel", &[&c.job.to_string()], Job(Admin, c.job)).previews(),
        M::PurgeMatches(c) => bulk_edit(&c.job),
        M::PurgeDeadLetters(c) => action("dead_letters.purge", &path(&c.at), DeadLetters(Admin, &c.at.topic, &c.at.subscription))
            .with(json!({"filter": c.filter})).previews(),

        M::CreateSchedule(c) => {
            action("schedule.create", &[&c.name], Need::Publishing(&c.topic)).with(schedule_settings(Some(&c.topic), &c.settings))
        }
        M::UpdateSchedule(UpdateSchedule { schedule, settings }) => {
            let (name, need) = match settings.paused {
                Some(true) if *settings == ScheduleSettings::new().paused(true) => ("schedule.pause", Need::Schedule(Admin, schedule)),
                Some(false) if *settings == ScheduleSettings::new().paused(false) => ("schedule.resume", Need::SchedulePublishing(schedule)),
                _ => ("schedule.update", Need::SchedulePublishing(schedule)),
            };
            action(name, &[&schedule.name], need).with(schedule_settings(None, settings))
        }
        M::RunSchedule(c) => action("schedule.run_now", &[&c.schedule.name], Need::SchedulePublishing(&c.schedule)),
        M::DeleteSchedule(c) => action("schedule.delete", &[&c.schedule.name], Need::Schedule(Admin, &c.schedule)).previews(),

        M::Declare(c) => match &c.update {
            Some(update) => {
                let mut row = of_mutation(update);
                row.detail.get_or_insert_default()["declared"] = true.into();
                Properties { has_preview: false, ..row }
            }
            None => query("declare", &[c.name.topic()], On(Admin, c.name.topic())),
        },

        M::RevokeToken(c) => action("token.revoke", &[&c.name], Broker(Admin)).previews(),
        // No API sends these two, which would skip the checks of their tasks.
        M::StoreToken(c) => action("token.create", &[&c.name], Unlimited),
        M::StoreCopy(_) => action("dead_letters.resend", &[], Unlimited),

        // A new queue starts with its default dead-letter topic, even if it is given another at once.
        M::CreateQueue(c) => {
            action("queue.create", &[&c.at.topic], queue_need(Admin, &c.at, &c.change, true)).with(queue_change(&c.change))
        }
        M::UpdateQueue(c) => {
            action("queue.update", &[&c.at.topic], queue_need(Admin, &c.at, &c.change, false)).with(queue_change(&c.change))
        }
        M::ShareFairly(c) => {
            action("queue.update", &[&c.at.topic], queue_need(Publish, &c.at, &c.change, false)).with(json!({"fair": true}))
        }
        M::DeleteQueue(c) => action("queue.delete", &[&c.at.topic], On(Admin, &c.at.topic)),
        M::ClearClaims(c) => action("queue.clear_keys", &[&c.topic], On(Admin, &c.topic)),
        M::StartMove(c) => action("queue.move", &[&c.at.topic], Need::Move(&c.at.topic, c.destination.as_deref()))
            .with(json!({"destination": c.destination, "rate_per_s": c.rate_per_s})),
        M::CancelMove(c) => action("queue.cancel_move", &[&c.at.topic], On(Admin, &c.at.topic)).with(json!({"task": c.task})),
    }
}

/// A listing that needs `Nothing` has only the rows that the caller may see.
#[rustfmt::skip]
fn of_query(asked: &Query) -> Properties<'_> {
    use Query as Q;
    match asked {
        Q::Ping(_) => query("ping", &[], Nothing),
        Q::ShowStatus(_) => query("status", &[], Nothing).lists(),
        Q::ShowLogSpace(_) => query("status", &[], Nothing),
        Q::ListTopics(_) => query("topic.list", &[], Nothing).lists(),
        Q::ShowTopic(c) => query("topic.show", &[&c.name], See(&c.name)),
        Q::ListSubscriptions(c) => query("subscription.list", &[&c.topic], See(&c.topic)).lists(),
        Q::ShowSubscription(c) => query("subscription.show", &path(&c.at), See(&c.at.topic)),
        Q::ShowPushSecrets(c) => action("subscription.push_secret", &[&c.topic, &c.subscription], On(Admin, &c.topic)),
        Q::ListReady(c) => query("subscription.browse", &[&c.topic, &c.subscription], Messages(&c.topic)),
        Q::ShowMessage(c) => query("subscription.browse", &[&c.topic, &c.subscription], Messages(&c.topic)),
        Q::ListJobs(_) => query("job.list", &[], Nothing).lists(),
        Q::ShowJob(c) => query("job.show", &[&c.job.to_string()], Job(Read, c.job)),
        Q::ListRedrives(_) => query("redrive.list", &[], Nothing),
        Q::ShowRedrive(c) => query("redrive.show", &[&c.job.to_string()], Job(Read, c.job)),
        Q::ListSchedules(c) => {
            let topic = c.topic.as_deref();
            query("schedule.list", topic.as_slice(), topic.map_or(Nothing, |topic| On(Read, topic))).lists()
        }
        Q::ShowSchedule(c) => query("schedule.show", &[&c.schedule.name], Need::Schedule(Read, &c.schedule)).lists(),
        Q::ListTokens(_) | Q::ListTokenNames(_) => query("token.list", &[], Broker(Admin)).lists(),
        // The SQS API has reserved the memory for its whole response, and must not wait for more.
        Q::DescribeQueue(c) => query(c.audited_as, &[&c.at.topic], See(&c.at.topic)),
        Q::ListQueues(_) => query("queue.list", &[], Nothing),
        Q::ListMoves(c) => query("queue.show", &[&c.at.topic], See(&c.at.topic)),
    }
}

#[rustfmt::skip]
fn of_task(task: &Task) -> Properties<'_> {
    use Task as T;
    let dead_letters = |topic, name| query("dead_letters.list", &[topic, name], DeadLetters(Read, topic, name)).reads_log();
    match task {
        T::Peek(c) => query("topic.peek", &[&c.topic], On(Read, &c.topic)).reads_log(),
        T::ReadMessages(c) => query("topic.browse", &[&c.topic], Messages(&c.topic)).reads_log(),
        // Without a topic, it searches those that the caller may read.
        T::FindMessages(c) => {
            let topic = c.query.topic.as_deref();
            query("message.find", topic.as_slice(), topic.map_or(ReadAny, |topic| On(Read, topic))).reads_log()
        }
        T::ListMessages(c) => query("message.list", &names(&c.topic, &c.subscription), Messages(&c.topic)).reads_log(),
        T::Explain(c) => query("message.explain", &[&c.topic, &c.subscription], Messages(&c.topic)),
        T::ListFinished(c) => query("message.finished", &[&c.topic, &c.subscription], Messages(&c.topic)).reads_log(),
        T::ListKeys(c) => query("subscription.keys", &[&c.topic, &c.subscription], Messages(&c.topic)).reads_log(),
        T::CountTasks(c) if c.dead => dead_letters(&c.topic, &c.subscription),
        T::CountTasks(c) => query("message.tasks", &[&c.topic, &c.subscription], Messages(&c.topic)).reads_log(),
        T::CountMatches(c) => Properties { is_action: false, ..bulk_edit(&c.job).reads_log() },

        T::ListDeadLetters(c) => dead_letters(c.at.topic.as_str(), c.at.subscription.as_str()),
        T::FindDeadLetters(c) => dead_letters(&c.topic, &c.subscription),
        T::GroupDeadLetters(c) => dead_letters(&c.topic, &c.subscription),
        T::GroupDeadLetterShapes(c) => dead_letters(&c.of.topic, &c.of.subscription),
        // The new contents are left out: they are the user's data.
        T::ResendDeadLetter(c) => action("dead_letters.resend", &[&c.topic, &c.subscription], DeadLetters(Admin, &c.topic, &c.subscription))
            .with(json!({"offset": c.offset, "target": c.target})).reads_log().previews(),

        // `tokens::mint` also checks that the new token is no wider than the caller's.
        T::NewToken(c) => action("token.create", &[&c.name], Broker(Admin)).with(token_limits(c)),
        T::ShowSqsKey(_) => action(audit::SHOW_SQS_KEY, &[], Nothing),

        T::CheckHealth(_) => query("health.check", &[], Broker(Read)),
        T::ShowStats(c) => query("stats.show", c.topic.as_deref().as_slice(), c.topic.as_deref().map_or(Nothing, See)).lists(),
        T::ShowCluster(_) => query("cluster.status", &[], Broker(Read)),
        // A member holds all keys and data for good.
        T::InviteMember(_) => action("cluster.invite", &[], Unlimited),
        T::TransferLeader(c) => action("cluster.transfer", &[c.to.as_deref().unwrap_or_default()], Broker(Admin)),
        T::RemoveMember(c) => action("cluster.remove", &[&c.member], Broker(Admin)).previews(),
        T::UpgradeCluster(_) => action("cluster.upgrade", &[], Broker(Admin)).previews(),

        // The keys stay valid after the token has expired.
        T::BeginBackup(c) if c.with_keys => action("backup.begin", &[], Unlimited).with(json!({"with_keys": true})).reads_log(),
        T::BeginBackup(_) => action("backup.begin", &[], Broker(Admin)).reads_log(),
        T::ReadBackup(_) => query("backup.read", &[], Broker(Admin)).reads_log(),
        T::EndBackup(_) => query("backup.end", &[], Broker(Admin)),
    }
}

fn query<'a>(name: &'static str, target: &[&str], need: Need<'a>) -> Properties<'a> {
    Properties {
        need,
        is_action: false,
        has_preview: false,
        reply_bytes: 0,
        name,
        target: target.join("/"),
        detail: None,
    }
}

fn action<'a>(name: &'static str, target: &[&str], need: Need<'a>) -> Properties<'a> {
    Properties {
        is_action: true,
        ..query(name, target, need)
    }
}

impl<'a> Properties<'a> {
    pub fn of(command: &'a Command) -> Self {
        match &command.kind {
            Kind::Mutation(mutation) => of_mutation(mutation),
            Kind::Query(query) => of_query(query),
            Kind::Task(task) => of_task(task),
        }
    }

    /// Returns the row for a new subscription, which a command or the consumer that opens it creates.
    pub fn of_new_subscription(new: &'a CreateSubscription) -> Self {
        let is_queue = new.change.on_defaults().config.mode == SubscriptionMode::Queue;
        let need = subscription_need(
            // Consuming must not be enough to make the broker send requests.
            if new.change.sets_push() {
                Admin
            } else {
                Consume
            },
            &new.at,
            &new.change,
            is_queue.then_some(DefaultLink::IfNew),
        );
        action("subscription.create", &path(&new.at), need).with(settings(&new.change, true))
    }

    /// Starts the command's entry in the audit log.
    pub fn audit(self, caller: &Caller) -> PendingEntry {
        audit::begin(caller, self.name, self.target).detail(self.detail)
    }

    fn with(mut self, detail: Value) -> Self {
        self.detail = Some(detail);
        self
    }

    fn previews(mut self) -> Self {
        self.has_preview = true;
        self
    }

    fn lists(mut self) -> Self {
        self.reply_bytes = LISTING_BYTES;
        self
    }

    /// Reserves enough for a message of the maximum size.
    fn reads_log(mut self) -> Self {
        self.reply_bytes = FRAME_BYTES_MAX as u64;
        self
    }
}

fn path(at: &Target) -> [&str; 2] {
    [&at.topic, &at.subscription]
}

fn names<'a>(topic: &'a str, subscription: &'a Option<String>) -> Vec<&'a str> {
    [topic].into_iter().chain(subscription.as_deref()).collect()
}

fn subscription_need<'a>(
    action: Action,
    at: &'a Target,
    change: &'a SubscriptionChange,
    link: Option<DefaultLink>,
) -> Need<'a> {
    let dead_letter = match change.edit("dead_letter") {
        Some(SettingEdit::Set(SettingValue::Text(name))) => Some(name.as_str()),
        _ => None,
    };
    let [topic, name] = path(at);
    Need::Subscription {
        action,
        topic,
        name,
        dead_letter,
        link,
    }
}

fn queue_need<'a>(
    action: Action,
    at: &'a Target,
    change: &'a QueueChange,
    is_new: bool,
) -> Need<'a> {
    let (chosen, link) = match &change.dead_letter {
        None => (None, Some(DefaultLink::IfUnlinked)),
        Some(None) => (None, Some(DefaultLink::Always)),
        Some(Some(chosen)) => (Some(chosen.topic.as_str()), None),
    };
    let link = is_new.then_some(DefaultLink::IfNew).or(link);
    Need::Queue {
        action,
        at,
        chosen,
        link,
    }
}

fn edit<'a>(edit: &Edit, topic: &'a str, subscription: &'a Option<String>) -> Properties<'a> {
    let name = match edit.action {
        EditAction::Cancel if edit.running => "message.cancel_running",
        EditAction::Cancel => "message.cancel",
        EditAction::RunAgain => "message.run_again",
        EditAction::Reschedule => "message.reschedule",
        EditAction::RunNow => "message.run_now",
        EditAction::DeadLetter => "message.dead_letter",
        EditAction::Redrive | EditAction::RedriveToTopic => "dead_letters.redrive",
        EditAction::Purge => "dead_letters.purge",
        _ => "message.edit",
    };
    let need = match subscription {
        Some(name) if edit.action.is_for_dead_letters() => DeadLetters(Admin, topic, name),
        _ => On(Admin, topic),
    };
    action(name, &names(topic, subscription), need)
}

fn bulk_edit(job: &BulkEdit) -> Properties<'_> {
    let mut detail = json!({
        "action": job.edit.action.as_str(),
        "selection": Conditions::from(&job.selection),
        "at": job.edit.at.map(rfc3339),
        "delay_ms": job.edit.delay_ms,
        "limit": job.limit,
        "rate_per_s": job.rate_per_s,
        "rate_per_hour": job.rate_per_hour,
    });
    if !job.selection.offsets.is_empty() {
        detail["selection"]["offsets"] = json!(job.selection.offsets);
    }
    if let Some(target) = job.edit.action.redrive_target() {
        // These are the fields that a plain redrive has always had.
        detail["target"] = json!(target);
        detail["filter"] = json!(job.selection.to_dead_filter(job.limit));
    }
    edit(&job.edit, &job.topic, &job.subscription).with(detail)
}

/// Returns the settings that a change gives, in their stored form. A creation also has the rest of its configuration.
fn settings<S: Settings>(change: &Change<S>, is_creation: bool) -> Value {
    let stored = json!(change.on_defaults());
    let config = stored["config"].as_object().filter(|_| is_creation);
    let mut detail = config.cloned().unwrap_or_default();
    let parts = change
        .edits()
        .filter(|(setting, _)| setting.storage == Storage::Backoff);
    let parts = parts.count();
    for (setting, edit) in change.edits() {
        let (name, value) = match (setting.storage, edit.value()) {
            // A path or a query may hold a credential.
            (_, Some(SettingValue::Text(url))) if setting.kind == SettingKind::Url => {
                (setting.field, push::hidden(url).into())
            }
            (Storage::Rule, _) => (setting.field, stored["rules"][setting.field].clone()),
            // An update may give some of the three parts of an exponential backoff. The others are not known here.
            (Storage::Backoff, part)
                if !is_creation
                    && parts < 3
                    && stored["config"]["backoff"]["exponential"].is_object() =>
            {
                (
                    setting.name,
                    json!(part.map(|part| setting.kind.format(part))),
                )
            }
            _ => (setting.field, stored["config"][setting.field].clone()),
        };
        detail.insert(name.to_owned(), value);
    }
    detail.into()
}

/// Returns the settings that are given. The message is left out: it is the user's data.
fn schedule_settings(topic: Option<&str>, settings: &ScheduleSettings) -> Value {
    given(json!({
        "topic": topic,
        "cron": settings.cron,
        "time_zone": settings.time_zone,
        "every_ms": settings.every_ms,
        "missed": settings.missed.map(|missed| missed.as_str()),
        "overlap": settings.overlap.map(|overlap| overlap.as_str()),
        "paused": settings.paused,
        "message_changed": millpond_queue::internal::Queue::changes_message(settings).then_some(true),
    }))
}

/// Returns the parts of a change that are given. The values of labels are left out: they are the user's text.
fn queue_change(change: &QueueChange) -> Value {
    let labels = |is_set| {
        let labels = change
            .labels
            .iter()
            .filter(|(_, value)| value.is_some() == is_set);
        Some(labels.map(|(key, _)| key).collect::<Vec<_>>()).filter(|keys| !keys.is_empty())
    };
    let mut detail = given(
        json!({"max_age_ms": change.max_age_ms, "set": labels(true), "unset": labels(false)}),
    );
    if let Some(link) = &change.dead_letter {
        detail["dead_letter"] = json!(link);
    }
    detail
}

fn token_limits(new: &NewToken) -> Value {
    let allow: Vec<_> = new.allow.iter().map(ToString::to_string).collect();
    json!({"allow": allow, "expires_in_ms": new.expires_in_ms, "publish_rate_per_s": new.publish_rate_per_s})
}

/// Removes the fields that are null.
fn given(mut object: Value) -> Value {
    if let Some(fields) = object.as_object_mut() {
        fields.retain(|_, value| !value.is_null());
    }
    object
}
