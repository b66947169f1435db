//! Reports the health and the statistics of the broker, and the problems of its subscriptions. Tests its alerts.

use std::time::Duration;

use millpond_protocol::WireError;
use millpond_protocol::call::{
    AlertsTested, CheckHealth, HealthReport, ListProblems, ProblemList, ShowStats, Stats,
    TestAlerts,
};

use super::tasks::Handler;
use crate::health::problems::{self, Tasks};
use crate::service::Context;
use crate::service::access::auth::Caller;
use crate::service::ask::stopped;
use crate::service::monitoring::stats;
use crate::shard::admin::properties::properties;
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
        let limits = caller.limits().cloned().unwrap_or_default();
        let mut all = context.health.topic_problems(&limits).await.map_err(|_| stopped())?;
        let mut scan = context.health.scan_for(limits, context.push_origins.clone());
        Box::pin(scan.add_to(&mut all)).await.map_err(|_| stopped())?;
        Ok(problems::list(all))
    }
}

impl Handler for ShowStats {
    async fn run(self, context: &Context, caller: &Caller) -> Result<Stats, WireError> {
        stats::show(context, caller, self).await
    }
}

/// Finds the topics with unclaimed messages. This takes a scan of all topics, so the regular checks leave it out.
async fn unclaimed(context: &Context) -> Vec<Finding> {
    let scan = context.health.scan(Tasks::WithProblems, SLICE_WAIT);
    Box::pin(scan.into_unclaimed()).await.unwrap_or_default()
}
