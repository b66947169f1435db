//! Counters per subscription. They are read for the subscriptions in a status, which bounds them.

use millpond_protocol::call::{LaneCounts, Ledger, QueueProblem};
use millpond_protocol::control::SubscriptionView;
use millpond_queue::SubscriptionCounters;

use super::Sample;

/// Returns the counters of one subscription.
pub(crate) fn of_subscription_counters(
    view: &SubscriptionView,
    counters: SubscriptionCounters,
) -> [Sample; 5] {
    let counter = |name, help, value| {
        Sample::counter(name, help, value)
            .with("topic", &view.topic)
            .with("subscription", &view.name)
    };
    [
        counter(
            "subscription_delivered",
            "Deliveries to consumers, including redeliveries",
            counters.delivered,
        ),
        counter(
            "subscription_acked",
            "Messages acknowledged, or committed in stream mode",
            counters.acked,
        ),
        counter(
            "subscription_failed",
            "Failed attempts, such as nacks, rejects and timeouts",
            counters.failed,
        ),
        counter("subscription_dead", "Messages that became dead letters", counters.dead),
        counter(
            "subscription_breaker_openings",
            "Times that the circuit breaker has opened",
            counters.breaker_openings,
        ),
    ]
}

/// Returns the sample of a problem that none of the subscription's tasks accounts for.
pub(crate) fn of_problem(view: &SubscriptionView, problem: &str) -> Sample {
    let help = "1 while the subscription has this problem; `millpond doctor` describes it";
    Sample::gauge("subscription_problem", help, 1.0)
        .with("topic", &view.topic)
        .with("subscription", &view.name)
        .with("problem", problem)
}

/// Returns the sample of a problem of a topic or a schedule. The label `schedule` is empty for the former.
pub(crate) fn of_topic_problem(problem: &QueueProblem) -> Sample {
    let help = "1 while the topic or its schedule has this problem; `millpond doctor` describes it";
    Sample::gauge("topic_problem", help, 1.0)
        .with("topic", &problem.topic)
        .with("schedule", problem.schedule.as_deref().unwrap_or_default())
        .with("problem", &problem.code)
}

/// Returns the figures to scale a subscription's workers by.
pub(crate) fn of_demand(view: &SubscriptionView, runnable: u64) -> [Sample; 2] {
    let gauge = |name, help, value: u64| {
        Sample::gauge(name, help, value as f64)
            .with("topic", &view.topic)
            .with("subscription", &view.name)
    };
    [
        gauge(
            "subscription_runnable",
            "Messages that could be delivered now if there were enough consumers",
            runnable,
        ),
        gauge(
            "subscription_demand",
            "Messages that are runnable or in flight",
            runnable + view.in_flight,
        ),
    ]
}

/// Returns the counts of a subscription's ledger, except the unfinished messages, which are its backlog.
pub(crate) fn of_ledger(view: &SubscriptionView, ledger: &Ledger) -> Vec<Sample> {
    let counter = |name, help, value| {
        Sample::counter(name, help, value)
            .with("topic", &view.topic)
            .with("subscription", &view.name)
    };
    let entered = "Messages that have entered the subscription, across restarts";
    let finished = "Finished messages by cause, across restarts";
    let mut samples = vec![counter("subscription_ledger_entered", entered, ledger.entered)];
    samples.extend(ledger.finished().into_iter().map(|(cause, count)| {
        counter("subscription_ledger_finished", finished, count).with("cause", cause)
    }));
    samples
}

/// Returns the metrics of a subscription that has order by key, fair sharing, priorities or a filter.
pub(crate) fn of_lanes(view: &SubscriptionView, counts: &LaneCounts) -> Vec<Sample> {
    let gauge = |name, help, value: u64| Sample::gauge(name, help, value as f64);
    let unsorted = "Messages whose key, priority and headers have yet to be read";
    let filtered = "Messages that the filter has excluded";
    let mut samples = vec![
        gauge("subscription_unsorted", unsorted, counts.unsorted),
        Sample::counter("subscription_filtered", filtered, counts.filtered),
    ];
    let help = "Keys with unfinished messages";
    samples.extend(counts.keys.map(|keys| gauge("subscription_keys", help, keys)));
    for (priority, count) in counts.priorities.iter().enumerate() {
        let sample =
            gauge("subscription_priority_backlog", "Unfinished messages by priority", *count);
        samples.push(sample.with("priority", priority.to_string()));
    }
    let labelled =
        |sample: Sample| sample.with("topic", &view.topic).with("subscription", &view.name);
    samples.into_iter().map(labelled).collect()
}
