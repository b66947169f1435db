//! Decides which of the topics and subscriptions that a file omits are deleted.
//!
//! A dead-letter topic stays while a remaining subscription uses it. SQS queues, dead letters and the schedules that
//! applications keep at run time each need a flag of their own, because no file can bring them back.

use std::collections::BTreeSet;

use clap::Args;
use millpond_queue::counted;

use super::schedules::ScheduleChange;
use super::step::Step;
use crate::admin::topic_file::SQS_SUBSCRIPTION;
use crate::admin::topic_file::live::{Live, LiveTopic};
use crate::admin::topic_file::read::TopicFile;
use crate::admin::topic_file::schedules::is_run_time;
use crate::failure::Problem;

#[derive(Copy, Clone, Debug, Args)]
#[expect(clippy::struct_excessive_bools, reason = "each is a flag")]
pub struct PruneArgs {
    /// Delete the topics, subscriptions and schedules that the file omits, with their messages.
    #[arg(long)]
    pub prune: bool,
    /// With --prune, also delete the SQS queues that the file omits.
    #[arg(long, requires = "prune")]
    prune_sqs: bool,
    /// With --prune, also delete the schedules that applications keep at run time, and the omitted topics that have some.
    #[arg(long, requires = "prune")]
    prune_run_time_schedules: bool,
    /// With --prune, also delete topics and subscriptions that have dead letters, and those dead letters.
    #[arg(long, requires = "prune")]
    force: bool,
}

/// An object that the file omits, but that is not deleted.
pub struct Kept {
    pub topic: String,
    pub subscription: Option<String>,
    pub reason: String,
}

#[derive(Default)]
pub struct Pruning {
    /// All subscriptions come before all topics, because the broker keeps a topic that is still a dead-letter topic.
    pub steps: Vec<Step>,
    pub kept: Vec<Kept>,
    pub problems: Vec<Problem>,
}

impl Pruning {
    /// `targets` holds the dead-letter topics of the declared subscriptions.
    pub fn new(
        file: &TopicFile,
        live: &Live,
        mut targets: BTreeSet<String>,
        args: PruneArgs,
    ) -> Self {
        let mut pruning = Self::default();
        let mut omitted = Vec::new();
        for (name, topic) in live {
            let declared = file.topics.get(name);
            let reason = declared.is_none().then(|| reason_to_keep(topic, args)).flatten();
            for schedule in topic.schedules.keys().filter(|_| reason.is_none()) {
                let is_kept = is_run_time(name, schedule) && !args.prune_run_time_schedules;
                if !is_kept && declared.is_none_or(|topic| !topic.schedules.contains_key(schedule))
                {
                    pruning.steps.push(Step::of_schedule(name, schedule, ScheduleChange::Delete));
                }
            }
            for (subscription, current) in &topic.subscriptions {
                if declared.is_some_and(|topic| topic.subscriptions.contains_key(subscription)) {
                    continue;
                }
                let is_queue = subscription == SQS_SUBSCRIPTION && !args.prune_sqs;
                if reason.is_none() && !is_queue {
                    pruning.delete_subscription(name, subscription, current.view.dead, args);
                    continue;
                }
                targets.extend(current.dead_letter_topic().map(str::to_owned));
                if reason.is_none() {
                    pruning.keep(name, Some(subscription), SQS_REASON.to_owned());
                }
            }
            match reason {
                Some(reason) => pruning.keep(name, None, reason),
                None if declared.is_none() => omitted.push(name),
                None => {}
            }
        }
        for Kept { topic, subscription, reason } in std::mem::take(&mut pruning.kept) {
            if [SQS_REASON, RUN_TIME_REASON].contains(&&*reason) || !targets.contains(&topic) {
                pruning.keep(&topic, subscription.as_deref(), reason);
                continue;
            }
            // A dead-letter topic in use would stay anyway, so only its subscriptions need an explanation.
            for name in live[&topic].subscriptions.keys() {
                let reason = "its topic holds dead letters; --force deletes it".to_owned();
                pruning.keep(&topic, Some(name), reason);
            }
        }
        for name in omitted.into_iter().filter(|name| !targets.contains(*name)) {
            pruning.steps.push(Step::delete_topic(name, args.force));
        }
        // An empty file is more often a failed export than a wish.
        if file.topics.is_empty() && !pruning.steps.is_empty() {
            let text = "the file has no topics, so --prune would delete all of them; use `millpond topic delete` for that";
            pruning.problems = vec![Problem::of_file(text)];
        }
        pruning
    }

    fn delete_subscription(&mut self, topic: &str, name: &str, dead: u64, args: PruneArgs) {
        if dead > 0 && !args.force {
            self.problems.push(Problem::of_file(&format!(
                "--prune would delete subscription {topic}/{name}, to which {} could no longer be redriven; redrive or purge them first, or add --force",
                counted(dead, "dead letter")
            )));
        }
        self.steps.push(Step::delete_subscription(topic, name));
    }

    fn keep(&mut self, topic: &str, subscription: Option<&str>, reason: String) {
        self.kept.push(Kept {
            topic: topic.to_owned(),
            subscription: subscription.map(str::to_owned),
            reason,
        });
    }
}

/// Returns why an omitted topic stays, together with all of its subscriptions.
fn reason_to_keep(topic: &LiveTopic, args: PruneArgs) -> Option<String> {
    if topic.subscriptions.contains_key(SQS_SUBSCRIPTION) && !args.prune_sqs {
        return Some(SQS_REASON.to_owned());
    }
    let mut schedules = topic.schedules.keys();
    if schedules.any(|name| is_run_time(&topic.view.name, name)) && !args.prune_run_time_schedules {
        return Some(RUN_TIME_REASON.to_owned());
    }
    let letters = topic.view.dead_letters.filter(|count| *count > 0 && !args.force)?;
    Some(format!("it holds {}; --force deletes it", counted(letters, "dead letter")))
}

const RUN_TIME_REASON: &str =
    "an application keeps schedules in it at run time; --prune-run-time-schedules deletes it";
const SQS_REASON: &str = "it is an SQS queue; --prune-sqs deletes it";
