//! Lists finished messages. The shard selects them from their history, and the log supplies their contents.

use std::collections::VecDeque;
use std::ops::Range;
use std::time::Instant;

use bytes::Bytes;
use millpond_protocol::call::{
    FinishedMessage, FinishedPage, ListFinished, ListFinishedJobs, task_of,
};
use millpond_protocol::limits::PAGE_ROWS_MAX;
use millpond_protocol::{Offset, Timestamp, WireError};
use millpond_queue::{Collection, FinishedWindow};

use super::scan::SCAN_TIME;
use crate::service::Context;
use crate::service::access::auth::Caller;
use crate::service::admin::tasks::Handler;
use crate::service::admin::{PAGE_BYTES, outage_bytes, query};
use crate::service::consuming::body_reader::BodyReader;
use crate::shard::admin::properties::properties;
use crate::shard::admin::{messages, topics};

properties! {
    ListFinished(c) => query("message.finished", &[&c.topic, &c.subscription], Messages(&c.topic)).reads_log();
    ListFinishedJobs(c) => c.of.properties();
}

/// An upper bound on the fields of a finished message, apart from its bytes and its texts.
const ROW_BYTES: usize = 192;

impl Handler for ListFinished {
    async fn run(self, context: &Context, _: &Caller) -> Result<FinishedPage, WireError> {
        read_page(context, self, None, Timestamp(0)..Timestamp(u64::MAX)).await
    }
}

impl Handler for ListFinishedJobs {
    /// Returns the first page that has a job, unless that takes long to find.
    async fn run(self, context: &Context, _: &Caller) -> Result<FinishedPage, WireError> {
        let mut call = self.of;
        let started = Instant::now();
        let period = self.since.unwrap_or_default()..self.until.unwrap_or(Timestamp(u64::MAX));
        loop {
            let page = read_page(context, call.clone(), Some(&self.task), period.clone()).await?;
            if !page.messages.is_empty() || page.next.is_none() || started.elapsed() >= SCAN_TIME {
                return Ok(page);
            }
            call.before = page.next;
        }
    }
}

async fn read_page(
    context: &Context,
    call: ListFinished,
    task: Option<&str>,
    period: Range<Timestamp>,
) -> Result<FinishedPage, WireError> {
    let window = FinishedWindow {
        outcome: call.outcome,
        before: call.before.unwrap_or(Offset(u64::MAX)),
        messages_max: call.limit.clamp(1, PAGE_ROWS_MAX) as usize,
        bytes_max: PAGE_BYTES as u64,
    };
    let wanted = task.map(str::to_owned);
    let selected = query(context, move |queue, _| {
        let found = match messages::collection(queue, &call.topic, Some(&call.subscription))? {
            Collection::Subscription(id) => {
                queue.finished_jobs(id, window, wanted.as_ref(), period)
            }
            _ => None,
        };
        let (page, unread) = found.unwrap_or_default();
        let topic = topics::id(queue, &call.topic)?;
        let rising = page.messages.iter().rev();
        let bodies: Vec<_> = rising.map(|one| queue.body_of(topic, one.offset)).collect();
        let mut maker = queue.id_maker();
        let ids = Vec::from_iter(bodies.iter().map(|body| maker.id(*body)));
        Ok((page, unread, bodies, ids))
    });
    let (mut page, unread, bodies, ids) = selected.await?;

    // The log is read forward. If the page turns out too large, its lowest offsets are left to the next one.
    let mut reader = BodyReader::new(&context.bodies);
    let mut kept = VecDeque::new();
    let mut bytes = 0;
    let rising = std::mem::take(&mut page.messages).into_iter().rev();
    for (nth, mut message) in rising.enumerate() {
        let following = bodies[nth + 1..].iter().copied();
        let run = reader.read(bodies[nth], following).await?;
        if unread.contains(&message.offset)
            && run.as_ref().and_then(|it| task_of(&it.messages)) != task
        {
            continue;
        }
        if let Some(run) = run {
            // Copied, so that the page does not keep whole records in memory.
            message.published_at = Some(run.stamp);
            message.message = Bytes::copy_from_slice(&run.messages);
        }
        message.id = ids[nth].to_string();
        bytes += bytes_of(&message);
        kept.push_front(message);
        while (bytes > PAGE_BYTES || kept.len() > window.messages_max)
            && kept.len() > 1
            && let Some(lowest) = kept.pop_back()
        {
            bytes -= bytes_of(&lowest);
            page.next = Some(lowest.offset.next());
        }
    }
    page.messages = kept.into();
    Ok(page)
}

fn bytes_of(message: &FinishedMessage) -> usize {
    let name = message.finished_by.as_ref().map_or(0, String::len);
    ROW_BYTES
        + name
        + message.error.len()
        + message.message.len()
        + outage_bytes(message.outage_failures.as_ref())
}
