//! Counts finished messages, and removes them from the history with one record for each call. The shard selects them,
//! and the bodies decide here for those whose task it does not know.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Instant;

use millpond_api::timestamp::rfc3339;
use millpond_protocol::call::{FinishedPurged, PurgeFinished, task_of};
use millpond_protocol::{Offset, SubscriptionId, TopicId, WireError};
use millpond_queue::{Erasure, Queue};

use super::scan::SCAN_TIME;
use crate::service::Context;
use crate::service::access::auth::Caller;
use crate::service::admin::command::{CountFinished, EraseFinished, Typed};
use crate::service::admin::tasks::{Handler, Prepare, replied};
use crate::service::admin::{Prepared, query};
use crate::service::consuming::body_reader::BodyReader;
use crate::shard::admin::properties::properties;
use crate::shard::admin::{messages, subscriptions, topics};

properties! {
    CountFinished(c) => query("message.finished", &[&c.of.topic, &c.of.subscription], Messages(&c.of.topic)).reads_log();
    PurgeFinished(c) => {
        let detail = given(json!({
            "outcomes": BTreeSet::from_iter(c.outcomes.iter().map(|outcome| outcome.as_str())),
            "tasks": c.tasks,
            "finished_since": c.finished_since.map(rfc3339),
            "finished_before": c.finished_before.map(rfc3339),
            "offset": c.offset,
            "limit": c.limit,
            "from": c.from,
        }));
        let purge = action("message.purge_finished", &[&c.topic, &c.subscription], On(Admin, &c.topic));
        Properties { is_action: !c.dry_run, ..purge.with(detail).reads_log() }
    };
}

impl Prepare for PurgeFinished {
    async fn prepare(self, context: &Context, _: &Caller, _: bool) -> Result<Prepared, WireError> {
        let is_dry_run = self.dry_run;
        let erasure = select(context, Arc::new(self), Queue::plan_erasure).await?;
        if is_dry_run || erasure.offsets.is_empty() {
            let mut reply = FinishedPurged::default();
            reply.count = erasure.offsets.len() as u64;
            reply.next = erasure.next;
            reply.finished_before = is_dry_run.then_some(erasure.before);
            return Ok(replied::<Self>(reply));
        }
        Ok((EraseFinished { erasure }.into_command(), None))
    }
}

impl Handler for CountFinished {
    async fn run(self, context: &Context, _: &Caller) -> Result<FinishedPurged, WireError> {
        let mut call = Arc::new(self.of);
        let started = Instant::now();
        let mut counted = FinishedPurged::default();
        loop {
            let slice = select(context, call.clone(), Queue::finished_to_count).await?;
            let count = slice.counted + slice.offsets.len() as u64;
            counted.count += count;
            counted.next = slice.next;
            counted.finished_before = Some(slice.before);
            let left = call.limit.map(|limit| limit - count);
            match slice.next.filter(|_| left != Some(0) && started.elapsed() < SCAN_TIME) {
                Some(next) => {
                    let call = Arc::make_mut(&mut call);
                    call.from = next;
                    call.limit = left;
                    call.finished_before = Some(slice.before);
                }
                None => return Ok(counted),
            }
        }
    }
}

/// Returns the next slice of the messages that meet all conditions of a call. `plan` finds its candidates.
async fn select(
    context: &Context,
    call: Arc<PurgeFinished>,
    plan: fn(&Queue, SubscriptionId, &PurgeFinished) -> Result<Erasure, WireError>,
) -> Result<Erasure, WireError> {
    let planned = query(context, move |queue, _| {
        // This refuses a stream subscription.
        messages::collection(queue, &call.topic, Some(&call.subscription))?;
        let id = subscriptions::find(queue, &call.topic, &call.subscription)?;
        let erasure = plan(queue, id, &call)?;
        let topic = topics::id(queue, &call.topic)?;
        let bodies = Vec::from_iter(erasure.unread.iter().map(|at| queue.body_of(topic, *at)));
        Ok((call, erasure, bodies))
    });
    let (call, mut erasure, bodies) = planned.await?;
    if let Some(tasks) = &call.tasks {
        keep_tasks(context, &mut erasure, &bodies, tasks).await?;
    }
    if let Some(limit) = call.limit.and_then(|limit| usize::try_from(limit).ok()) {
        erasure.next = erasure.offsets.get(limit).copied().or(erasure.next);
        erasure.offsets.truncate(limit);
    }
    Ok(erasure)
}

/// Drops the unread messages that are no jobs of these tasks. If their bodies take long to read, it leaves the rest to
/// the next call.
async fn keep_tasks(
    context: &Context,
    erasure: &mut Erasure,
    bodies: &[(TopicId, Offset)],
    tasks: &[String],
) -> Result<(), WireError> {
    let tasks = BTreeSet::from_iter(tasks.iter().map(String::as_str));
    let mut reader = BodyReader::new(&context.bodies);
    let started = Instant::now();
    let mut others = BTreeSet::new();
    for (nth, offset) in std::mem::take(&mut erasure.unread).into_iter().enumerate() {
        if nth > 0 && started.elapsed() >= SCAN_TIME {
            erasure.next = Some(offset);
            erasure.offsets.retain(|at| *at < offset);
            break;
        }
        let following = bodies[nth + 1..].iter().copied();
        let run = reader.read(bodies[nth], following).await?;
        let task = run.as_ref().and_then(|run| task_of(&run.messages));
        if !task.is_some_and(|task| tasks.contains(task)) {
            others.insert(offset);
        }
    }
    erasure.offsets.retain(|at| !others.contains(at));
    Ok(())
}
