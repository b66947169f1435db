//! Reports the health and the statistics of the broker.

use millpond_protocol::WireError;
use millpond_protocol::call::{CheckHealth, HealthReport, ShowStats, Stats};

use super::tasks::Handler;
use crate::service::auth::Caller;
use crate::service::{Context, stats};
use crate::shard::admin::properties::properties;

properties! {
    CheckHealth(_) => query("health.check", &[], Broker(Read));
    ShowStats(c) => query("stats.show", c.topic.as_deref().as_slice(), c.topic.as_deref().map_or(Nothing, See)).lists();
}

impl Handler for CheckHealth {
    async fn run(self, context: &Context, _: &Caller) -> Result<HealthReport, WireError> {
        Ok(context.cluster.check_health(&context.health).await)
    }
}

impl Handler for ShowStats {
    async fn run(self, context: &Context, caller: &Caller) -> Result<Stats, WireError> {
        stats::show(context, caller, self).await
    }
}
