//! The operations of which sequences consist.
//!
//! An operator's command starts from current listings, books what the manual says that it does to each message, and ends
//! with an audit. It also compares its preview, its response and that effect. Every operation is valid in every state,
//! so that any of them can be removed from a sequence, and returns whether it had anything to act on.

pub mod coalesce;
pub mod dead_letters;
mod deploy;
mod edits;
mod finished;
pub mod lifecycle;
pub mod overlap;
mod queries;
mod resets;
pub mod tasks;
mod traffic;
pub mod updates;

use anyhow::{Result, ensure};
use serde_json::Value;

use self::dead_letters::Target;
use crate::book::Effect;
use crate::features::Feature;
use crate::jobs::count;
use crate::user::User;
use crate::world::Request;
use crate::{push, reader, remedies};

named_enum! {
    pub enum Operation {
        Publish,
        Work,
        Hold,
        Settle,
        AckAndPublish,
        ReadDeadLetters,
        UpdateSubscription,
        UpdateTopic,
        Pause,
        SteerSchedule,
        Deploy,
        Redrive,
        RedriveToTopic,
        Resend,
        PurgeDeadLetters,
        Seek,
        Replay,
        Purge,
        PurgeFinished,
        Cancel,
        DeadLetter,
        Reschedule,
        RunAgain,
        EditDelayed,
        Coalesce,
        Subscribe,
        Unsubscribe,
        ReplaceReader,
        ReplaceTopic,
        Query,
        Remedy,
        Overlap,
        Race,
        Interrupt,
        DeployWorker,
        ControlTask,
        ChangeTaskOrder,
        TaskOutage,
        TakeOtherTasks,
        ExplainHeldTask,
    }
}

impl Operation {
    /// Returns how often the operation is drawn, relative to the others.
    pub fn weight(self, features: &[Feature]) -> usize {
        use Operation::*;
        let with = |feature, weight| {
            if features.contains(&feature) { weight } else { 0 }
        };
        match self {
            Publish => 44,
            Work => 40,
            Seek => 9,
            Replay => 3,
            Hold => 8,
            Overlap | Remedy => 6,
            Redrive | Cancel | Reschedule => 5,
            Settle | Subscribe | Unsubscribe | UpdateSubscription | AckAndPublish => 4,
            RedriveToTopic | Resend | RunAgain | DeadLetter | Query => 3,
            UpdateTopic | Pause | PurgeDeadLetters | Purge | Race => 2,
            ReplaceTopic => 1,
            PurgeFinished => with(Feature::History, 10).max(with(Feature::Results, 4)),
            ReadDeadLetters => with(Feature::DeadLetterReader, 8),
            ReplaceReader => with(Feature::DeadLetterReader, 3),
            SteerSchedule => with(Feature::Schedule, 3),
            Deploy => with(Feature::Declared, 8),
            EditDelayed => with(Feature::Delay, 6).max(with(Feature::Coalesce, 3)),
            Coalesce => with(Feature::Coalesce, 40),
            ControlTask => with(Feature::Tasks, 14),
            DeployWorker | TaskOutage | ExplainHeldTask => with(Feature::Tasks, 8),
            TakeOtherTasks => with(Feature::Tasks, 5),
            ChangeTaskOrder => with(Feature::Tasks, 2),
            // It has fixed places in every sequence.
            Interrupt => 0,
        }
    }

    pub async fn run(self, user: &mut User) -> Result<bool> {
        use Operation::*;
        if !matches!(self, Publish | Work | Hold | Pause) {
            user.refresh().await?;
        }
        let needs_subscription =
            !matches!(self, Publish | UpdateTopic | Purge | EditDelayed | Subscribe | Interrupt);
        if needs_subscription && user.book.accounts.is_empty() {
            user.refresh().await?;
            return lifecycle::subscribe(user).await.map(|_| false);
        }
        user.at = user.dice.pick((0..user.book.accounts.len()).chain([0]));
        let had_effect = match self {
            Publish => traffic::publish(user).await,
            Work => traffic::work(user).await,
            Hold => traffic::hold(user).await,
            Settle => traffic::settle_held(user).await,
            AckAndPublish => traffic::ack_and_publish(user).await,
            ReadDeadLetters => reader::read_some(user).await,
            UpdateSubscription => updates::subscription(user).await,
            UpdateTopic => updates::topic(user).await,
            Pause => updates::set_paused(user, true).await,
            SteerSchedule => updates::schedule(user).await,
            Deploy => deploy::deploy(user).await,
            Redrive => dead_letters::redrive(user, Target::Subscription).await,
            RedriveToTopic => dead_letters::redrive(user, Target::Topic).await,
            Resend => dead_letters::resend(user).await,
            PurgeDeadLetters => dead_letters::purge(user).await,
            Seek => resets::seek(user).await,
            Replay => resets::replay(user).await,
            Purge => resets::purge(user).await,
            PurgeFinished => finished::purge(user).await,
            Cancel => edits::cancel(user).await,
            DeadLetter => edits::dead_letter(user).await,
            Reschedule => edits::reschedule(user).await,
            RunAgain => edits::run_again(user).await,
            EditDelayed => edits::delayed(user).await,
            Coalesce => coalesce::send(user).await,
            Subscribe => lifecycle::subscribe(user).await,
            Unsubscribe => lifecycle::unsubscribe(user).await,
            ReplaceReader => reader::replace(user).await,
            ReplaceTopic => lifecycle::replace_topic(user).await,
            Query => queries::check(user).await,
            Remedy => remedies::follow_any(user).await,
            Overlap => overlap::together(user).await,
            Race => overlap::cancel_against_take(user).await,
            Interrupt => overlap::interrupted(user).await,
            DeployWorker => tasks::deploy(user).await,
            ControlTask => tasks::control_any(user).await,
            ChangeTaskOrder => tasks::change_order(user).await,
            TaskOutage => tasks::outage(user).await,
            TakeOtherTasks => tasks::take_others(user).await,
            ExplainHeldTask => tasks::explain_held(user).await,
        }?;
        push::release_if_revoked(user).await?;
        Ok(had_effect)
    }
}

/// Previews a change, makes it, and returns the response, whose `fields` must equal the preview's.
async fn previewed(user: &User, request: &Request, fields: &[&str]) -> Result<Value> {
    let mut dry_run = request.clone();
    dry_run.path += if request.path.contains('?') { "&preview=true" } else { "?preview=true" };
    let preview: Value = user.api.send(&dry_run).await?.json()?;
    let response: Value = user.api.send(request).await?.json()?;
    for field in fields {
        let promised = &preview[field];
        let told = &response[field];
        ensure!(
            promised == told && !told.is_null(),
            "the preview and the response differ in `{field}`: {promised} and {told}"
        );
    }
    Ok(response)
}

/// Compares the losses that a command has reported in `field`, and its dead letters, with its effect. It may have counted
/// `doubt` more of each.
fn check_report(
    command: &str,
    told: &Value,
    field: &str,
    effect: &Effect,
    doubt: usize,
) -> Result<()> {
    let lost = effect.lost.len();
    let died = effect.died.len();
    let told_lost = count(told, field)? as usize;
    let told_dead = told["dead_lettered"].as_u64().unwrap_or(0) as usize;
    // An estimate may take one kind of loss for the other, but must not promise fewer.
    let is_enough = if told["exact"] == true {
        lost <= told_lost && died <= told_dead
    } else {
        effect.lost.union(&effect.died).count() <= told_lost + told_dead
    };
    ensure!(
        is_enough,
        "{command} reports too few losses: {told_lost} and {told_dead} dead, for {effect:?}"
    );
    ensure!(
        told_lost <= lost + effect.maybe_lost.len() + doubt && told_dead <= died + doubt,
        "{command} reports too many losses: {told_lost} and {told_dead} dead, for {effect:?}"
    );
    Ok(())
}
