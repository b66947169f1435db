//! Removes finished messages from the history, one record for each call. The shard selects them by outcome and time, and
//! their bodies decide here whether they belong to the selected tasks.

use std::collections::BTreeSet;
use std::time::Instant;

use millpond_api::timestamp::rfc3339;
use millpond_protocol::call::{FinishedPurged, PurgeFinished, task_of};
use millpond_protocol::{Offset, TopicId, WireError};
use millpond_queue::internal::Erasure;

use super::command::{EraseFinished, Typed};
use super::scan::SCAN_TIME;
use super::tasks::{Prepare, replied};
use super::{Prepared, query};
use crate::service::Context;
use crate::service::auth::Caller;
use crate::service::body_reader::BodyReader;
use crate::shard::admin::properties::properties;
use crate::shard::admin::{messages, subscriptions, topics};

properties! {
    PurgeFinished(c) => {
        let detail = given(json!({
            "outcomes": BTreeSet::from_iter(c.outcomes.iter().map(|outcome| outcome.as_str())),
            "tasks": c.tasks,
            "finished_before": c.finished_before.map(rfc3339),
            "limit": c.limit,
            "from": c.from,
        }));
        let purge = action("message.purge_finished", &[&c.topic, &c.subscription], On(Admin, &c.topic));
        Properties { is_action: !c.dry_run, ..purge.with(detail).reads_log() }
    };
}

impl Prepare for PurgeFinished {
    async fn prepare(self, context: &Context, _: &Caller, _: bool) -> Result<Prepared, WireError> {
        let planned = query(context, move |queue, _| {
            // This refuses a stream subscription.
            messages::collection(queue, &self.topic, Some(&self.subscription))?;
            let id = subscriptions::find(queue, &self.topic, &self.subscription)?;
            let (erasure, topic) = (
                queue.plan_erasure(id, &self)?,
                topics::id(queue, &self.topic)?,
            );
            let bodies = Vec::from_iter(erasure.offsets.iter().map(|at| queue.body_of(topic, *at)));
            Ok((self, erasure, bodies))
        });
        let (call, mut erasure, bodies) = planned.await?;
        if let Some(tasks) = &call.tasks {
            keep_tasks(context, &mut erasure, &bodies, tasks).await?;
        }
        if let Some(limit) = call.limit.and_then(|limit| usize::try_from(limit).ok()) {
            erasure.next = erasure.offsets.get(limit).copied().or(erasure.next);
            erasure.offsets.truncate(limit);
        }
        if call.dry_run || erasure.offsets.is_empty() {
            let mut reply = FinishedPurged::default();
            (reply.count, reply.next) = (erasure.offsets.len() as u64, erasure.next);
            return Ok(replied::<Self>(reply));
        }
        Ok((EraseFinished { erasure }.into_command(), None))
    }
}

/// Keeps only the jobs of these tasks. If their bodies take long to read, it leaves the rest to the next call.
async fn keep_tasks(
    context: &Context,
    erasure: &mut Erasure,
    bodies: &[(TopicId, Offset)],
    tasks: &[String],
) -> Result<(), WireError> {
    let tasks = BTreeSet::from_iter(tasks.iter().map(String::as_str));
    let (mut reader, started) = (BodyReader::new(&context.bodies), Instant::now());
    for (nth, offset) in std::mem::take(&mut erasure.offsets).into_iter().enumerate() {
        if nth > 0 && started.elapsed() >= SCAN_TIME {
            erasure.next = Some(offset);
            break;
        }
        let following = bodies[nth + 1..].iter().copied();
        if let Some(run) = reader.read(bodies[nth], following).await?
            && task_of(&run.messages).is_some_and(|task| tasks.contains(task))
        {
            erasure.offsets.push(offset);
        }
    }
    Ok(())
}
