//! Reports the health and the statistics of the broker, and the problems of its subscriptions. Tests its alerts.

use std::time::Duration;

use millpond_protocol::WireError;
use millpond_protocol::call::{
    AlertsTested, CheckHealth, HealthReport, ListProblems, ProblemList, ShowStats, Stats,
    TestAlerts,
};

use super::tasks::Handler;
use crate::health::problems;
use crate::runner::view::ShardView;
use crate::service::Context;
use crate::service::access::auth::Caller;
use crate::service::ask::stopped;
use crate::service::monitoring::stats;
use crate::shard::admin::properties::properties;
use crate::shard::admin::status::{StatusScan, StatusSlice};
use crate::status::finding::{Finding, is_critical};

/// How long a health check waits for one slice of the topics.
const SLICE_WAIT: Duration = Duration::from_secs(1);

properties! {
    TestAlerts(_) => action("alerts.test", &[], Broker(Admin));
    CheckHealth(_) => query("health.check", &[], Broker(Read));
    ListProblems(_) => query("status", &[], Nothing).lists();
    ShowStats(c) => query("stats.show", c.topic.as_deref().as_slice(), c.topic.as_deref().map_or(Nothing, See)).lists();
}

impl Handler for TestAlerts {
    async fn run(self, context: &Context, _: &Caller) -> Result<AlertsTested, WireError> {
        let mut tested = AlertsTested::default();
        tested.requests = Box::pin(context.alerts.test()).await;
        Ok(tested)
    }
}

impl Handler for CheckHealth {
    async fn run(self, context: &Context, _: &Caller) -> Result<HealthReport, WireError> {
        let mut report = context.cluster.check_health(&context.health).await;
        // A broker that is not ready may have a stale state, or a shard that does not respond.
        if !report.findings.iter().any(is_critical) {
            report.findings.extend(unclaimed(context).await);
        }
        report.findings.extend(context.health.small_socket_buffers());
        Ok(report)
    }
}

impl Handler for ListProblems {
    async fn run(self, context: &Context, caller: &Caller) -> Result<ProblemList, WireError> {
        let views = super::status(context, caller).await?.subscriptions;
        let limits = caller.limits().cloned().unwrap_or_default();
        let rows = context.health.survey_for(views, &limits).await;
        let rows = rows.map_err(|_| stopped())?;
        let of_topics = context.health.topic_problems(&limits).await;
        Ok(problems::list(&rows, &of_topics.map_err(|_| stopped())?))
    }
}

impl Handler for ShowStats {
    async fn run(self, context: &Context, caller: &Caller) -> Result<Stats, WireError> {
        stats::show(context, caller, self).await
    }
}

/// Finds the topics with unclaimed messages. This takes a scan of all topics, so the regular checks leave it out.
async fn unclaimed(context: &Context) -> Vec<Finding> {
    let collect: fn(&mut Vec<Finding>, &dyn ShardView, StatusSlice<'_>) =
        |found, shard, slice| slice.find_unclaimed(shard.engine(), found);
    let scan = StatusScan::for_metrics();
    let scanned = context.shard.status(scan, collect, SLICE_WAIT).await;
    scanned.map(|(_, found)| found).unwrap_or_default()
}
