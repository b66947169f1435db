//! Collects the figures that a dashboard polls, and decides which subscriptions need attention. Cancel-safe.
//!
//! Each query starts with an ordinary command, which checks the caller's rights and confirms that this broker still
//! leads. The activity of the subscriptions in its response is then read by id.

use millpond_api::internal::Problem;
use millpond_protocol::call::{LaneCounts, Ledger, TokenLimits};
use millpond_protocol::control::{StatusView, SubscriptionView};
use millpond_protocol::{Timestamp, WireError};
use millpond_queue::internal::{Activity, ConsumerInfo, TakerInfo};

use super::Context;
use super::admin::command::{ShowStatus, ShowSubscription, SubscriptionDetails, Target};
use super::admin::{self, Reply};
use super::ask::stopped;
use super::auth::{Action, Caller};
use super::stats::Streak;
use super::waiting_tasks::Waits;
use crate::shard::admin::push;
use crate::shard::admin::subscriptions::hide_error;

/// The maximum number of consumers listed for one subscription.
const CONSUMERS_MAX: usize = 100;
/// The number of subscriptions whose activity is read in one round.
const SLICE_ROWS_MAX: usize = 256;
/// How long a dead letter counts as new.
const DEAD_NEW_MS: u64 = 3_600_000;

/// The broker's status, with the subscriptions moved from it to `rows`.
pub struct Overview {
    pub status: StatusView,
    pub rows: Vec<Row>,
}

/// A subscription and its activity.
pub struct Row {
    pub view: SubscriptionView,
    pub activity: Activity,
    pub failing: Option<Streak>,
    /// Empty if the caller may not see the topic's messages.
    pub(crate) waits: Waits,
    /// The most urgent comes first.
    pub problems: Vec<Problem>,
}

/// One subscription with its consumers.
pub struct Details {
    pub row: Row,
    pub consumers: Vec<ConsumerInfo>,
    pub takers: Vec<TakerInfo>,
    pub lanes: Option<LaneCounts>,
    pub ledger: Option<Ledger>,
    pub now: Timestamp,
}

/// Returns the status and the subscriptions that `caller` may see.
pub async fn overview(context: &Context, caller: &Caller) -> Result<Reply<Overview>, WireError> {
    let Reply {
        value: mut status,
        effects,
        permit,
    } = admin::run(context, caller, ShowStatus {}).await?;
    let (views, now) = (std::mem::take(&mut status.subscriptions), status.now);
    let limits = caller.limits().cloned().unwrap_or_default();
    let (mut rows, mut views) = (Vec::with_capacity(views.len()), views.into_iter());
    while views.len() > 0 {
        let slice = Vec::from_iter(views.by_ref().take(SLICE_ROWS_MAX));
        let slice = context.shard.inspect_slice(move |shard| {
            let activity =
                |view: SubscriptionView| Some((shard.engine().activity(view.id, now)?, view));
            Vec::from_iter(slice.into_iter().filter_map(activity))
        });
        let slice = slice.await.map_err(|_| stopped())?.into_iter();
        for (activity, view) in slice {
            rows.push(Row::new(context, view, activity, &limits, now));
        }
    }
    let value = Overview { status, rows };
    Ok(Reply {
        value,
        effects,
        permit,
    })
}

/// Returns one subscription's activity and consumers.
pub async fn details(
    context: &Context,
    caller: &Caller,
    (topic, subscription): (String, String),
) -> Result<Details, WireError> {
    let at = Target {
        topic,
        subscription,
    };
    let shown = admin::run(context, caller, ShowSubscription { at }).await?;
    let SubscriptionDetails {
        view,
        lanes,
        ledger,
        ..
    } = shown.value;
    let limits = caller.limits().cloned().unwrap_or_default();
    let id = view.id;
    let found = context.shard.inspect(move |shard| {
        let now = shard.now();
        // The subscription may have been deleted since the command.
        let activity = shard.engine().activity(id, now).unwrap_or_default();
        let consumers = shard.engine().consumers(id, CONSUMERS_MAX);
        let takers = shard.engine().takers(id, CONSUMERS_MAX, now);
        (activity, consumers, takers, now)
    });
    let (activity, consumers, takers, now) = found.await.map_err(|_| stopped())?;
    Ok(Details {
        row: Row::new(context, view, activity, &limits, now),
        consumers,
        takers,
        lanes,
        ledger,
        now,
    })
}

impl Row {
    fn new(
        context: &Context,
        view: SubscriptionView,
        mut activity: Activity,
        limits: &TokenLimits,
        now: Timestamp,
    ) -> Self {
        hide_error(&mut activity.breaker, &view.topic, limits);
        let failing = context.stats.failing(view.id);
        let mut waits = match view.backlog {
            0 => Waits::new(),
            _ => context.waiting_tasks.of(view.id, now),
        };
        let mut problems = Vec::new();
        let mut add_if = |condition: bool, problem| problems.extend(condition.then_some(problem));
        let breaker = activity.breaker.as_ref();
        let is_open = breaker.is_some_and(|breaker| breaker.opened_at.is_some());
        let is_new = |at| now.ms_since(at) < DEAD_NEW_MS;
        let has_new_dead = activity.last_dead_at.is_some_and(is_new);
        let is_unserved =
            view.ready > 0 && !activity.is_consumed && !view.paused && !push::is_marked(&view);
        let is_explained = is_open || is_unserved || view.paused;
        add_if(is_open, Problem::BreakerOpen);
        add_if(failing.is_some() && !is_open, Problem::Failing);
        add_if(has_new_dead, Problem::NewDeadLetters);
        add_if(is_unserved, Problem::NoConsumers);
        add_if(!waits.is_empty(), Problem::NoHandler);
        add_if(view.paused, Problem::Paused);
        add_if(view.stalled.is_some() && !is_explained, Problem::Stalled);
        add_if(view.dead > 0 && !has_new_dead, Problem::DeadLetters);
        let allows = |action| limits.allows(action, Some(&view.topic));
        if !allows(Action::Read) && !allows(Action::Consume) {
            waits.clear();
        }
        Self {
            view,
            activity,
            failing,
            waits,
            problems,
        }
    }
}
