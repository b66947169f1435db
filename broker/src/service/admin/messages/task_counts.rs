//! Counts messages by the task that their header names, and explains the wait of a job without a handler.

use millpond_protocol::call::{
    CountTasks, Explanation, PendingState, Selection, TaskCount, TaskCounter, TaskCounts,
    WaitReason, task_of, tasks_of_filter,
};
use millpond_protocol::control::MessageState;
use millpond_protocol::filter::Filter;
use millpond_protocol::{Offset, Timestamp, TopicId, WireError};
use millpond_queue::{CandidateRow, Collection, Queue};

use super::dead_letters::search_dead;
use super::scan::{Scan, search_from};
use crate::health::problems::Waits;
use crate::service::Context;
use crate::service::access::auth::Caller;
use crate::service::admin::query;
use crate::service::admin::tasks::Handler;
use crate::service::consuming::body_reader::BodyReader;
use crate::service::tasks::waiting_tasks::was_released;
use crate::shard::admin::messages;
use crate::shard::admin::properties::properties;

properties! {
    CountTasks(c) => if c.dead {
        dead_letter_listing(&c.topic, &c.subscription)
    } else {
        query("message.tasks", &[&c.topic, &c.subscription], Messages(&c.topic)).reads_log()
    };
}

impl Handler for CountTasks {
    async fn run(self, context: &Context, _: &Caller) -> Result<TaskCounts, WireError> {
        let topic = self.topic;
        let name = self.subscription;
        let from = self.from;
        let selection = Selection::all().filter(self.filter);
        let (search, waits) = if self.dead {
            let search = search_dead(context, topic, name, selection, from);
            (search.await?, Waits::new())
        } else {
            let found = query(context, move |queue, now| {
                let collection = messages::collection(queue, &topic, Some(&name))?;
                let kept = kept_counts(queue, &collection, &selection.filter, now);
                let search = search_from(queue, collection, selection, None, from)?;
                Ok((search, kept.filter(|_| from == Offset(0)), now))
            });
            let (search, kept, now) = found.await?;
            let waits = match search.collection {
                Collection::Subscription(id) => context.health.symptoms().waits.of(id, now),
                _ => Waits::new(),
            };
            // Only the messages can tell which of them wait for a handler.
            let has_handler =
                |it: &TaskCount| it.task.as_ref().is_none_or(|it| !waits.contains_key(it.as_str()));
            if let Some(kept) = kept.filter(|kept| kept.iter().all(has_handler)) {
                let mut counts = TaskCounts::default();
                counts.tasks = kept;
                return Ok(counts);
            }
            (search, waits)
        };
        let mut scan = Scan::new(context, search, usize::MAX);
        let mut counter = TaskCounter::default();
        while let Some(candidate) = scan.next_match().await? {
            let body = scan.body(&candidate).await?;
            let task = body.as_ref().and_then(|body| task_of(&body.messages));
            let has_no_handler = task.is_some_and(|task| waits.contains_key(task));
            let mut one = count_of(&candidate.row, has_no_handler);
            one.task = task.map(str::to_owned);
            counter.add(one);
        }
        let mut counts = TaskCounts::default();
        counts.tasks = counter.finish();
        counts.next = scan.remainder();
        Ok(counts)
    }
}

/// Returns the counts that a queue of tasks keeps, if they are exact and the filter tests nothing but the task.
fn kept_counts(
    queue: &Queue,
    collection: &Collection,
    filter: &Filter,
    now: Timestamp,
) -> Option<Vec<TaskCount>> {
    let (Collection::Subscription(id), tasks) = (collection, tasks_of_filter(filter)) else {
        return None;
    };
    if filter.conditions().count() > usize::from(tasks.is_some()) {
        return None;
    }
    let is_selected = |task: &String| tasks.is_none_or(|tasks| tasks.contains(task));
    let mut counter = TaskCounter::default();
    for count in queue.kept_task_counts(*id, now)? {
        if count.task.as_ref().is_some_and(is_selected) {
            counter.add(count);
        }
    }
    Some(counter.finish())
}

/// Adds the reason `no_handler` if the message, whose body is at `body`, is a released job of a waiting task.
pub(super) async fn explain_wait(
    context: &Context,
    waits: &Waits,
    body: (TopicId, Offset),
    explanation: &mut Explanation,
) -> Result<(), WireError> {
    let is_waiting =
        matches!(explanation.state, Some(MessageState::Ready | MessageState::Scheduled));
    let was_released = was_released(explanation.deliveries, explanation.failures);
    if waits.is_empty() || !is_waiting || !was_released {
        return Ok(());
    }
    let mut reader = BodyReader::new(&context.bodies);
    let body = reader.read(body, std::iter::empty()).await?;
    let task = body.as_ref().and_then(|body| task_of(&body.messages));
    if let Some((task, wait)) = task.and_then(|task| waits.get_key_value(task)) {
        let mut reason = WaitReason::default();
        reason.code = "no_handler".to_owned();
        reason.text = format!("its task {task:?} waits for a worker that can run it");
        if !wait.reason.is_empty() {
            // The text goes to a terminal, and comes from a client.
            let said = wait.reason.replace(char::is_control, " ");
            reason.text = format!("{}; the last one said: {said}", reason.text);
        }
        explanation.reasons.insert(0, reason);
    }
    Ok(())
}

/// Returns the count of one message.
fn count_of(row: &CandidateRow, has_no_handler: bool) -> TaskCount {
    let mut one = TaskCount::default();
    let CandidateRow::Pending(message) = row else {
        one.dead = 1;
        return one;
    };
    match message.state {
        PendingState::Leased => one.leased = 1,
        PendingState::Delayed => one.delayed = 1,
        PendingState::Retrying => one.retrying = 1,
        _ => one.ready = 1,
    }
    let is_released = one.leased == 0 && was_released(message.deliveries, message.failures);
    one.no_handler = u64::from(has_no_handler && is_released);
    one
}
