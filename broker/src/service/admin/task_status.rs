//! Lists the tasks, the workers and the running jobs of all queues of tasks that the caller may read or consume.
//!
//! The shard visits the queues in slices, so a round covers at most one large queue and a few small ones. A listing
//! keeps only the rows of its page, and counts the others.

use std::collections::VecDeque;
use std::sync::Arc;

use millpond_api::json::request::TASK_PAGE_ROWS_MAX;
use millpond_protocol::call::{
    ListRunning, ListTasks, ListWorkers, RunningJob, RunningPage, StatsSpan, TaskPage, WorkerPage,
};
use millpond_protocol::limits::{NAME_BYTES_MAX, PAGE_ROWS_MAX};
use millpond_protocol::scope::Action;
use millpond_protocol::{ErrorCode, SubscriptionId, Timestamp, WireError};
use millpond_queue::{Queue, TaskView};

use super::query;
use super::tasks::Handler;
use crate::service::Context;
use crate::service::access::auth::Caller;
use crate::service::ask::stopped;
use crate::shard::admin::properties::{Need, Properties, properties, query as unaudited};
use crate::shard::admin::{subscriptions, topics};

properties! {
    ListTasks(c) => if c.with_points {
        // With its points, a page takes as much memory as a large message.
        listing("task.list", &c.topic, &c.subscription).reads_log()
    } else {
        listing("task.list", &c.topic, &c.subscription)
    };
    ListWorkers(c) => listing("task.workers", &c.topic, &c.subscription);
    ListRunning(c) => listing("task.running", &c.topic, &c.subscription);
}

/// A slice ends with the queue that brings it to this many rows.
const SLICE_ROWS: usize = 1_000;
/// A queue counts as this many rows besides its own, because even the view of one task surveys it.
const QUEUE_ROWS: usize = 100;
/// A page of workers ends once the names of their tasks take this much.
const WORKER_PAGE_BYTES: usize = 512 << 10;
const RUNNING_DEFAULT: u32 = 100;

/// The queues that a call asks for.
struct Scope {
    topic: Option<String>,
    subscription: Option<String>,
}

/// A page that is being collected.
trait Listing: Send + 'static {
    /// Adds the rows of one queue, and returns the number that it has examined.
    fn visit(&mut self, queue: &Queue, id: SubscriptionId, now: Timestamp) -> usize;
}

struct Tasks {
    call: ListTasks,
    page: TaskPage,
    late_after_ms: Option<u64>,
}

struct Workers {
    call: ListWorkers,
    page: WorkerPage,
    bytes: usize,
}

struct Running {
    call: ListRunning,
    page: RunningPage,
}

impl Handler for ListTasks {
    async fn run(self, context: &Context, caller: &Caller) -> Result<TaskPage, WireError> {
        let scope = Scope::new(&self.topic, &self.subscription, &self.task)?;
        let call = self;
        let page = TaskPage::default();
        let late_after_ms = context.health.symptoms().late_after_ms();
        let tasks = Tasks { call, page, late_after_ms };
        let (mut tasks, now) = scope.collect(context, caller, tasks).await?;
        tasks.page.now = now;
        Ok(tasks.page)
    }
}

impl Handler for ListWorkers {
    async fn run(self, context: &Context, caller: &Caller) -> Result<WorkerPage, WireError> {
        let scope = Scope::new(&self.topic, &self.subscription, &self.task)?;
        let call = self;
        let page = WorkerPage::default();
        let bytes = 0;
        let workers = Workers { call, page, bytes };
        let (mut workers, now) = scope.collect(context, caller, workers).await?;
        workers.page.now = now;
        Ok(workers.page)
    }
}

impl Handler for ListRunning {
    async fn run(self, context: &Context, caller: &Caller) -> Result<RunningPage, WireError> {
        let scope = Scope::new(&self.topic, &self.subscription, &self.task)?;
        let call = self;
        let page = RunningPage::default();
        let running = Running { call, page };
        let (mut running, now) = scope.collect(context, caller, running).await?;
        running.page.now = now;
        Ok(running.page)
    }
}

impl Listing for Tasks {
    fn visit(&mut self, queue: &Queue, id: SubscriptionId, now: Timestamp) -> usize {
        let skip = u64::from(self.call.skip).saturating_sub(self.page.total) as usize;
        let room = page_rows(self.call.limit) - self.page.tasks.len();
        let view = TaskView {
            task: self.call.task.as_deref(),
            span: self.call.span.unwrap_or(StatsSpan::Hour),
            with_points: self.call.with_points && room > 0,
            problems_only: false,
            late_after_ms: self.late_after_ms,
        };
        let mut all = queue.task_statuses(id, &view, now);
        let examined = all.len();
        all.retain(|task| !self.call.problems_only || !task.problems.is_empty());
        self.page.total += all.len() as u64;
        let listed = all.into_iter().skip(skip).take(room);
        self.page.tasks.extend(listed);
        examined
    }
}

impl Listing for Workers {
    fn visit(&mut self, queue: &Queue, id: SubscriptionId, now: Timestamp) -> usize {
        let skip = u64::from(self.call.skip).saturating_sub(self.page.total) as usize;
        let found = queue.task_workers(id, &self.call, skip, now);
        let Some((total, mut workers)) = found else {
            return 0;
        };
        self.page.total += total as u64;
        let mut examined = total;
        while self.page.workers.len() < page_rows(self.call.limit)
            && self.bytes < WORKER_PAGE_BYTES
            && let Some(worker) = workers.next()
        {
            let names = worker.tasks.iter();
            self.bytes += names.map(|name| size_of::<String>() + name.len()).sum::<usize>();
            examined += worker.tasks.len() + worker.running as usize;
            self.page.workers.push(worker);
        }
        examined
    }
}

impl Listing for Running {
    fn visit(&mut self, queue: &Queue, id: SubscriptionId, _: Timestamp) -> usize {
        let limit = match self.call.limit {
            0 => RUNNING_DEFAULT,
            limit => limit.min(PAGE_ROWS_MAX),
        } as usize;
        let (count, jobs) = queue.leased_jobs(id, self.call.task.as_deref(), limit);
        for mut job in jobs {
            if let Some(topic) = queue.topic_id(&job.topic) {
                let body = queue.body_of(topic, job.offset);
                job.id = queue.message_id(body).to_string();
            }
            self.page.jobs.push(job);
        }
        self.page.jobs.sort_by_key(seniority);
        self.page.jobs.truncate(limit);
        self.page.total += count as u64;
        count
    }
}

/// Orders jobs by their start, and puts those that have not started last.
const fn seniority(job: &RunningJob) -> (bool, Option<Timestamp>, u64) {
    (job.started_at.is_none(), job.started_at, job.offset.0)
}

fn page_rows(limit: u32) -> usize {
    match limit {
        1..TASK_PAGE_ROWS_MAX => limit as usize,
        _ => TASK_PAGE_ROWS_MAX as usize,
    }
}

impl Scope {
    fn new(
        topic: &Option<String>,
        subscription: &Option<String>,
        task: &Option<String>,
    ) -> Result<Self, WireError> {
        let malformed = |text: String| Err(WireError::new(ErrorCode::Malformed, text));
        if topic.is_none() && subscription.is_some() {
            return malformed("a subscription was given without its topic; give both".to_owned());
        }
        let bytes = task.as_ref().map(String::len);
        if let Some(bytes) = bytes.filter(|bytes| !(1..=NAME_BYTES_MAX).contains(bytes)) {
            return malformed(format!(
                "the task's name has {bytes} bytes, but must have 1 to {NAME_BYTES_MAX}"
            ));
        }
        Ok(Self { topic: topic.clone(), subscription: subscription.clone() })
    }

    /// Shows `listing` each of these queues, by topic and name. Returns it with the time of its last slice.
    async fn collect<L: Listing>(
        self,
        context: &Context,
        caller: &Caller,
        mut listing: L,
    ) -> Result<(L, Timestamp), WireError> {
        let limits = caller.limits().cloned().unwrap_or_default();
        let found = query(context, move |queue, now| Ok((self.queues(queue)?, now)));
        let (mut queues, mut now) = found.await?;
        let may_see = |topic: &str| {
            limits.allows(Action::Read, Some(topic)) || limits.allows(Action::Consume, Some(topic))
        };
        queues.retain(|((topic, _), _)| may_see(topic));
        queues.sort_unstable();
        let mut rest = VecDeque::from_iter(queues.into_iter().map(|(_, id)| id));
        while !rest.is_empty() {
            let slice = context.shard.inspect_slice(move |shard| {
                let now = shard.now();
                let mut rows = 0;
                while rows < SLICE_ROWS
                    && let Some(id) = rest.pop_front()
                {
                    rows += QUEUE_ROWS + listing.visit(shard.queue(), id, now);
                }
                (listing, rest, now)
            });
            (listing, rest, now) = slice.await.map_err(|_| stopped())?;
        }
        Ok((listing, now))
    }

    /// Returns the queues of tasks with their names. Fails if a topic or a subscription that was named does not exist.
    fn queues(&self, queue: &Queue) -> Result<Vec<(Names, SubscriptionId)>, WireError> {
        let topic = self.topic.as_deref();
        let subscription = self.subscription.as_deref();
        match (topic, subscription) {
            (Some(topic), Some(name)) => _ = subscriptions::find(queue, topic, name)?,
            (Some(topic), None) => _ = topics::id(queue, topic)?,
            (None, _) => {}
        }
        let named =
            queue.task_queues().filter_map(|id| Some((queue.names_of_subscription(id)?, id)));
        let is_wanted = |((of, name), _): &(Names, _)| {
            topic.is_none_or(|topic| topic == &**of)
                && subscription.is_none_or(|wanted| wanted == &**name)
        };
        Ok(named.filter(is_wanted).collect())
    }
}

/// The names of a topic and of its subscription.
type Names = (Arc<str>, Arc<str>);

/// Without a topic, a listing needs no rights, and has only the rows that the caller may see.
fn listing<'a>(
    name: &'static str,
    topic: &'a Option<String>,
    subscription: &Option<String>,
) -> Properties<'a> {
    let target = Vec::from_iter(topic.iter().chain(subscription).map(String::as_str));
    let need = topic.as_deref().map_or(Need::Nothing, Need::Messages);
    unaudited(name, &target, need).lists()
}
