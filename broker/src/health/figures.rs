//! The figures that a scrape reads from the shard with each slice of the status.

use millpond_protocol::call::{LaneCounts, Ledger};
use millpond_protocol::control::StatusView;
use millpond_queue::SubscriptionCounters;

use super::problems::{Code, Row};
use crate::host::clock;
use crate::observe::metrics::{self, Sample};
use crate::runner::view::ShardView;
use crate::shard::admin::status::StatusSlice;

#[derive(Default)]
pub(super) struct Figures {
    /// The dropped and the unclaimed messages of each topic in the status.
    topics: Vec<(u64, u64)>,
    /// One for each subscription in the status.
    subscriptions: Vec<(SubscriptionCounters, Option<LaneCounts>, Option<Ledger>)>,
    /// The runnable messages of the same subscriptions.
    runnable: Vec<u64>,
    /// The metrics of the whole queue.
    totals: Vec<Sample>,
}

impl Figures {
    /// Adds the figures of a slice. The shard's thread is busy meanwhile, so the rows become samples only later.
    pub fn collect(&mut self, shard: &dyn ShardView, slice: StatusSlice<'_>) {
        let queue = shard.queue();
        for id in slice.topics.iter().map(|view| view.id) {
            let counts = (queue.dropped_by_limit(id), queue.unclaimed_count(id));
            self.topics.push(counts);
        }
        for id in slice.subscriptions.iter().map(|view| view.id) {
            let counters = queue.subscription_counters(id).unwrap_or_default();
            let figures = (counters, shard.lane_counts(id), queue.ledger(id));
            self.subscriptions.push(figures);
        }
        let runnable = |view| queue.runnable(view, slice.now);
        self.runnable.extend(slice.subscriptions.iter().map(runnable));
        if slice.is_last {
            let totals = &mut self.totals;
            totals.push(metrics::of_topics(queue.topic_count()));
            totals.extend(metrics::of_counters(queue.counters()));
            totals.extend(metrics::of_tables(queue.table_usage()));
            totals.extend(metrics::of_schedules(queue.schedule_totals()));
            totals.extend(metrics::of_log_space(&shard.log_space()));
            let (lag_ms, overdue_ms) = shard.erasure_lag_ms();
            totals.extend(metrics::of_erasure(lag_ms, overdue_ms));
        }
    }

    /// Returns the metrics of the status that the figures were collected with, and their own.
    pub fn into_samples(self, status: &StatusView) -> Vec<Sample> {
        let mut samples = metrics::of_status(status);
        samples.push(metrics::of_clock(clock::behind_us(status.now)));
        samples.extend(self.totals);
        for (view, (dropped, unclaimed)) in status.topics.iter().zip(self.topics) {
            samples.push(metrics::of_drops(view, dropped));
            samples.push(metrics::of_unclaimed(view, unclaimed));
        }
        for (view, runnable) in status.subscriptions.iter().zip(self.runnable) {
            samples.extend(metrics::of_demand(view, runnable));
        }
        let subscriptions = status.subscriptions.iter().zip(self.subscriptions);
        for (view, (counters, lanes, ledger)) in subscriptions {
            samples.extend(metrics::of_subscription_counters(view, counters));
            samples.extend(lanes.iter().flat_map(|one| metrics::of_lanes(view, one)));
            samples.extend(ledger.iter().flat_map(|one| metrics::of_ledger(view, one)));
        }
        samples
    }
}

/// Returns a sample for each problem of a subscription and its tasks.
pub(super) fn problem_samples(row: &Row) -> impl Iterator<Item = Sample> {
    let all = row.own_problems.iter().chain(&row.task_problems);
    all.filter_map(|it| match it.code {
        Code::Subscription(kind) => Some(metrics::of_problem(&row.view, kind.as_str())),
        Code::Task(kind) => {
            let task = it.subject.task.as_deref();
            Some(metrics::of_task_problem(&row.view, task, kind))
        }
        _ => None,
    })
}
