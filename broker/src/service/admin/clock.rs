//! Moves a manual clock for a client, which runs hours of delays and retries in a test. Cancel-safe.

use std::sync::Arc;
use std::time::{Duration, Instant};

use millpond_protocol::{ErrorCode, SubscriptionId, Timestamp, WireError};

use super::command::{ShowSubscription, Target};
use crate::runner::view::ShardView;
use crate::service::Context;
use crate::service::access::auth::{Action, Caller};
use crate::service::ask::stopped;
use crate::shard::time::manual_time::{Handlers, TimeStep};

const POLL: Duration = Duration::from_millis(1);
/// How long time stands still for push requests. After an endpoint has taken longer, that call waits for none again.
const PUSH_WAIT: Duration = Duration::from_millis(500);

/// Moves the clock from timer to timer for `by_ms`, or until one of the `watched` subscriptions has a message ready after
/// a timer. Returns the time, and the milliseconds that remain.
pub async fn advance(
    context: &Context,
    caller: &Caller,
    by_ms: u64,
    watched: Vec<Target>,
) -> Result<(Timestamp, u64), WireError> {
    caller.authorize(Action::Admin, None)?;
    if !context.has_manual_clock {
        let text = "this broker follows the real clock; for tests, start one with --manual-clock";
        return Err(WireError::new(ErrorCode::WrongMode, text));
    }
    let mut ids = Vec::new();
    for at in watched {
        let shown = super::run(context, caller, ShowSubscription { at }).await?;
        ids.push(shown.value.view.id);
    }
    let ids: Arc<[SubscriptionId]> = ids.into();
    let start = context.shard.inspect(|shard| shard.now()).await;
    let end = start.map_err(|_| stopped())?.plus_ms(by_ms);
    // A message can be ready and yet be held back, as by a rate limit. Passing one timer in any case ends a caller's loop.
    let mut has_moved = false;
    let mut push_deadline = Instant::now() + PUSH_WAIT;
    loop {
        let ids = Arc::clone(&ids);
        let pushes = Arc::clone(&context.shard.push_subscriptions().borrow());
        let awaits_pushes = Instant::now() < push_deadline;
        let step = context.shard.inspect(move |shard| {
            let before = shard.now();
            if awaits_pushes && pushes.keys().any(|id| has_leases(shard, *id, before)) {
                return None;
            }
            let stops = has_moved && ids.iter().any(|id| has_ready(shard, *id, before));
            let step = shard.step_time(if stops { before } else { end }, Handlers::Ignore);
            Some((step, before, shard.now()))
        });
        let Some((step, before, now)) = step.await.map_err(|_| stopped())? else {
            tokio::time::sleep(POLL).await;
            continue;
        };
        if awaits_pushes && now > before {
            push_deadline = Instant::now() + PUSH_WAIT;
        }
        has_moved |= now > before;
        match step {
            TimeStep::Reached => return Ok((now, end.ms_since(now))),
            TimeStep::Working => {}
            TimeStep::Sorting | TimeStep::Awaiting(..) => tokio::time::sleep(POLL).await,
        }
    }
}

fn has_ready(shard: &dyn ShardView, id: SubscriptionId, now: Timestamp) -> bool {
    let view = shard.queue().subscription_view(id, now);
    view.is_some_and(|view| view.ready > 0 && !view.paused)
}

fn has_leases(shard: &dyn ShardView, id: SubscriptionId, now: Timestamp) -> bool {
    let view = shard.queue().subscription_view(id, now);
    view.is_some_and(|view| view.in_flight > 0)
}
