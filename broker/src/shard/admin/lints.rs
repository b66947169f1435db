//! Finds the stored settings that probably do not do what their author intended, and turns them
//! into warnings for the status.

use std::collections::BTreeMap;

use millpond_protocol::control::{SubscriptionView, TopicView};
use millpond_protocol::name::default_dead_letter;
use millpond_protocol::{Offset, Timestamp, cron};
use millpond_queue::{Queue, StartPosition};

use crate::status::finding::{Finding, Severity};

/// The maximum number of warnings of one kind that the status lists in full.
const LISTED_MAX: usize = 10;
/// How long the messages of a new topic may wait for its first subscription without a warning.
const FIRST_SUBSCRIPTION_WAIT_US: u64 = 600_000_000;
/// The number of schedules that one slice of a status checks.
const SLICE_SCHEDULES_MAX: usize = 128;

/// The warnings about likely mistakes in the settings that the slices of a status have found so
/// far.
#[derive(Default)]
pub(super) struct Lints {
    filters: Warnings,
    schedules: Warnings,
    backlogs: Warnings,
    /// The last schedule that has been checked.
    last_schedule: Option<String>,
}

/// Warnings of one kind.
#[derive(Default)]
struct Warnings {
    listed: Vec<String>,
    more: usize,
}

/// Adds the topics with unclaimed messages to `found`, which keeps only the first few of each severity.
pub(crate) fn find_unclaimed(
    queue: &Queue,
    topics: &[TopicView],
    now: Timestamp,
    found: &mut Vec<Finding>,
) {
    for finding in topics.iter().filter_map(|view| unclaimed(queue, view, now)) {
        let alike = found.iter().filter(|it| it.severity == finding.severity);
        if alike.count() < LISTED_MAX {
            found.push(finding);
        }
    }
}

impl Lints {
    pub fn check_rows(
        &mut self,
        queue: &Queue,
        topics: &[TopicView],
        subscriptions: &[SubscriptionView],
        now: Timestamp,
    ) {
        let filters = subscriptions.iter();
        self.filters.add(filters.filter_map(|view| lint_filter(queue, view)));
        let found = topics.iter().filter_map(|view| unclaimed(queue, view, now));
        self.backlogs.add(found.map(|finding| finding.to_string()));
    }

    /// Checks the next schedules, if `is_visible` holds for their topics. Returns true once none is left.
    pub fn check_schedules(&mut self, queue: &Queue, is_visible: impl Fn(&str) -> bool) -> bool {
        let names = queue.schedule_names_after(self.last_schedule.as_deref());
        let names = Vec::from_iter(names.take(SLICE_SCHEDULES_MAX));
        let schedules = names.iter().filter_map(|name| queue.cron_schedule(name));
        for one in schedules.filter(|one| is_visible(one.topic)) {
            let warnings = cron::warnings(Some(&one.expression), Some(&one.zone));
            let named = |text| format!("schedule {}: {text}", one.name);
            self.schedules.add(warnings.into_iter().map(named));
        }
        self.last_schedule = names.last().map(|&name| name.to_owned());
        names.len() < SLICE_SCHEDULES_MAX
    }

    /// Returns all warnings for a status with these subscriptions.
    pub fn warnings(self, subscriptions: &[SubscriptionView]) -> impl Iterator<Item = String> {
        let mut shared = Warnings::default();
        shared.add(shared_defaults(subscriptions));
        let kinds = [
            (self.filters, "filters"),
            (self.schedules, "schedules"),
            (shared, "dead-letter topics"),
            (self.backlogs, "unclaimed messages"),
        ];
        kinds.into_iter().flat_map(|(Warnings { listed, more }, kind)| {
            let rest =
                (more > 0).then(|| format!("{more} more warnings about {kind} are not shown"));
            listed.into_iter().chain(rest)
        })
    }
}

impl Warnings {
    fn add(&mut self, mut warnings: impl Iterator<Item = String>) {
        let capacity = LISTED_MAX - self.listed.len();
        self.listed.extend(warnings.by_ref().take(capacity));
        self.more += warnings.count();
    }
}

fn lint_filter(queue: &Queue, view: &SubscriptionView) -> Option<String> {
    let filter = queue.subscription_rules(view.id)?.filter.as_ref()?;
    let refusal = filter.check().err().map(|error| error.to_string());
    let slip = refusal.or_else(|| filter.warnings().into_iter().next())?;
    let topic = &view.topic;
    let name = &view.name;
    Some(format!(
        "the filter of {topic}/{name} is doubtful, so set it again with `millpond subscription update`: {slip}"
    ))
}

/// Finds the default dead-letter topics that another topic uses too. A token that could create the subscription with that
/// default name can evict the other topic's dead letters.
fn shared_defaults(subscriptions: &[SubscriptionView]) -> impl Iterator<Item = String> {
    let owners = subscriptions
        .iter()
        .filter(|view| view.dead_letter == default_dead_letter(&view.topic, &view.name));
    let owners: BTreeMap<_, _> = owners.map(|view| (&view.dead_letter, view)).collect();
    subscriptions.iter().filter_map(move |view| {
        let owner = owners.get(&view.dead_letter).filter(|owner| owner.topic != view.topic)?;
        Some(format!(
            "{}/{} sends its dead letters to {}, which is also the default dead-letter topic of {}/{}; give it a \
             topic with another name, unless the two are meant to share their limits",
            view.topic, view.name, view.dead_letter, owner.topic, owner.name
        ))
    })
}

/// Reports a topic with unclaimed messages, which appear in no subscription's backlog. Dead-letter
/// topics are skipped, because dead letters are counted separately.
fn unclaimed(queue: &Queue, topic: &TopicView, now: Timestamp) -> Option<Finding> {
    if topic.dead_letters.is_some() {
        return None;
    }
    let name = &topic.name;
    let count = queue.unclaimed_count(topic.id);
    let (severity, problem, remedy) = match (count, topic.subscriptions) {
        (0, _) => return None,
        (_, 0) if may_lack_subscription(queue, topic, now) => return None,
        (_, 0) => (
            Severity::Warning,
            "has no subscription, so nothing handles its messages",
            format!(
                "restart its workers, or run `millpond subscription create {name} NAME`; if it needs none, give it a \
                 --ttl, which removes its messages"
            ),
        ),
        // This is only a notice, because a subscription may have been started after these messages
        // on purpose.
        _ => (
            Severity::Notice,
            "has messages that no subscription awaits",
            "to get them, start or seek a subscription at `earliest`".to_owned(),
        ),
    };
    let problem = format!("topic {name} {problem} ({count} unclaimed)");
    Some(Finding::new("unclaimed", severity, &problem, &remedy))
}

/// Returns whether it is plausible that a topic has no subscription, because it is waiting for its
/// first worker or is only read directly. That is assumed if no worker has finished a message, and
/// no message is much older than the retention.
fn may_lack_subscription(queue: &Queue, topic: &TopicView, now: Timestamp) -> bool {
    let ledger = queue.topic_ledger(topic.id).unwrap_or_default();
    let retention_us = topic.config.retention_ms.saturating_mul(1_000);
    let wait_us = retention_us.saturating_add(FIRST_SUBSCRIPTION_WAIT_US);
    let limit = Timestamp(now.0.saturating_sub(wait_us));
    let has_old = queue.stored_by(topic.id, limit).is_some_and(|old| {
        let end = StartPosition::At(Offset(old.last.0 + 1));
        queue.unclaimed_before(topic.id, end) > 0
    });
    ledger.acked + ledger.dead_lettered == 0 && !has_old
}
