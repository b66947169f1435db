//! Collects the figures that a dashboard polls, with the problems of each subscription. Cancel-safe.
//!
//! Each query starts with an ordinary command, which checks the caller's rights and confirms that this broker still
//! leads. The subscriptions and their activity are read after it.

use millpond_protocol::call::{LaneCounts, Ledger};
use millpond_protocol::control::StatusView;
use millpond_protocol::{ErrorCode, Timestamp, WireError};
use millpond_queue::{ConsumerInfo, Orphans, TakerInfo};

use crate::health::problems::{Page, ProblemSet, Row, Scan};
use crate::service::Context;
use crate::service::access::auth::Caller;
use crate::service::admin::command::{ShowStatus, ShowSubscription, SubscriptionDetails, Target};
use crate::service::admin::{self, Reply};
use crate::service::ask::stopped;

/// The maximum number of consumers listed for one subscription.
const CONSUMERS_MAX: usize = 100;
/// The maximum number of deleted subscriptions listed for their dead letters.
const ORPHANS_MAX: usize = 100;

/// The broker's status, with a scan of all topics and subscriptions.
pub(crate) struct Overview {
    pub status: StatusView,
    /// The problems of topics and schedules.
    pub topic_problems: ProblemSet,
    pub orphans: Vec<Orphans>,
    scan: Scan,
}

impl Overview {
    /// Returns the next topics and subscriptions, or `None` after the last.
    pub async fn next_page(&mut self) -> Result<Option<Page>, WireError> {
        Box::pin(self.scan.next_page()).await.map_err(|_| stopped())
    }
}

/// One subscription with its consumers.
pub(crate) struct Details {
    pub row: Row,
    pub consumers: Vec<ConsumerInfo>,
    pub takers: Vec<TakerInfo>,
    pub lanes: Option<LaneCounts>,
    pub ledger: Option<Ledger>,
    pub now: Timestamp,
}

/// Returns the status and the subscriptions that `caller` may see.
pub(crate) async fn overview(
    context: &Context,
    caller: &Caller,
) -> Result<Reply<Overview>, WireError> {
    let Reply { value: status, effects, permit } =
        admin::run(context, caller, ShowStatus {}).await?;
    let limits = caller.limits().cloned().unwrap_or_default();
    let mut scan = context.health.scan_for(limits.clone(), context.push_origins.clone());
    scan.reuse(&status);
    let topic_problems = context.health.topic_problems(&limits).await;
    let topic_problems = topic_problems.map_err(|_| stopped())?;
    let orphans = context.shard.inspect(move |shard| {
        let visible = shard.queue().orphans().filter(|it| limits.covers(Some(&*it.topic)));
        visible.take(ORPHANS_MAX).collect::<Vec<_>>()
    });
    let orphans = orphans.await.map_err(|_| stopped())?;
    let value = Overview { status, topic_problems, orphans, scan };
    Ok(Reply { value, effects, permit })
}

/// Returns one subscription's activity and consumers.
pub(crate) async fn details(
    context: &Context,
    caller: &Caller,
    topic: String,
    subscription: String,
) -> Result<Details, WireError> {
    let at = Target { topic, subscription };
    let shown = admin::run(context, caller, ShowSubscription { at }).await?;
    let SubscriptionDetails { view, lanes, ledger, .. } = shown.value;
    let limits = caller.limits().cloned().unwrap_or_default();
    let id = view.id;
    let found = context.shard.inspect(move |shard| {
        let now = shard.now();
        let consumers = shard.queue().consumers(id, CONSUMERS_MAX);
        let takers = shard.queue().takers(id, CONSUMERS_MAX, now);
        (consumers, takers, now)
    });
    let (consumers, takers, now) = found.await.map_err(|_| stopped())?;
    let text = format!("subscription {}/{} has just been deleted", view.topic, view.name);
    let rows = context.health.survey_for(vec![view], &limits).await;
    let row = rows.map_err(|_| stopped())?.pop();
    Ok(Details {
        row: row.ok_or_else(|| WireError::new(ErrorCode::UnknownSubscription, text))?,
        consumers,
        takers,
        lanes,
        ledger,
        now,
    })
}
