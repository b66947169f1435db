//! Interprets the applications that have tasks.
//!
//! A task's queue and name are constants, so each possible task has a type. [`AnyJob`] hides it from the interpreter.

use std::sync::Mutex;
use std::time::{Duration, SystemTime};

use futures_util::FutureExt;
use futures_util::future::{BoxFuture, try_join_all};
use millpond_client::{
    Client, Error, HandlerError, NewJob, PartFilter, Parts, QueueSettings, Task, TaskJob,
    TaskPolicy, Tasks,
};
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::plan::{App, How, Op, PLAN, SendOp, TaskPlan, Varies};
use crate::world::{RETRY, Run, Shutdown, write};

const NAMES: [&str; 3] = ["main", "part", "last"];
const PART: usize = 1;

macro_rules! queues {
    ($($number:literal)*) => {
        const QUEUES: &[&str] = &[$(concat!("app-", $number)),*];

        fn all_tasks(client: &Client) -> Tasks<Client> {
            let tasks = Tasks::new(client.clone());
            $(let tasks = with_queue::<$number>(tasks);)*
            tasks
        }
    };
}

queues!(0 1 2 3 4 5 6 7 8 9 10 11 12 13 14 15 16 17 18 19);

/// Runs a worker until the shutdown.
pub async fn run(client: &Client, shutdown: &Shutdown) -> Result<(), Error> {
    let drain_timeout = Duration::from_millis(PLAN.drain_timeout_ms);
    let worker = loop {
        let worker = client.task_worker(all_tasks(client));
        match shutdown.or(worker.drain_timeout(drain_timeout).start()).await {
            None => return Ok(()),
            Some(Err(error)) if error.is_retriable() => tokio::time::sleep(RETRY).await,
            Some(started) => break started?,
        }
    };
    write(json!({ "kind": "ready" }));
    worker.run_until(shutdown.wait()).await.map(drop)
}

#[derive(Serialize, Deserialize)]
struct Arguments {
    id: String,
    /// The run that has sent the job, if its data varies.
    sender: Option<String>,
}

/// The task `NAMES[N]` of the queue `QUEUES[Q]`.
#[derive(Serialize, Deserialize)]
#[serde(transparent)]
struct Of<const Q: usize, const N: usize>(Arguments);

impl<const Q: usize, const N: usize> Task for Of<Q, N> {
    const NAME: &str = NAMES[N];
    const QUEUE: &str = QUEUES[Q];
    type Output = String;

    fn policy() -> TaskPolicy {
        policy(task_plan(Self::QUEUE, Self::NAME).expect("only a planned task is handled"))
    }
}

fn app(queue: &str) -> Option<&'static App> {
    PLAN.apps.iter().find(|app| app.queue == queue)
}

fn task_plan(queue: &str, name: &str) -> Option<&'static TaskPlan> {
    app(queue)?.tasks.get(name).filter(|it| it.is_deployed)
}

fn policy(task: &TaskPlan) -> TaskPolicy {
    let mut policy = TaskPolicy::new();
    if let Some(attempts) = task.max_attempts {
        policy = policy.max_attempts(attempts);
    }
    if let Some(wait) = task.backoff_ms.map(Duration::from_millis) {
        policy = policy.backoff_initial(wait).backoff_max(wait);
    }
    if let Some(ms) = task.outage_max_ms {
        policy = policy.outage_max(Duration::from_millis(ms));
    }
    if let Some(ms) = task.timeout_ms {
        policy = policy.processing_timeout(Duration::from_millis(ms));
    }
    if let Some(jobs) = task.max_in_flight {
        policy = policy.max_in_flight(jobs);
    }
    policy
}

fn settings(app: &App) -> QueueSettings {
    let mut settings = QueueSettings::new()
        .concurrency(app.concurrency)
        .setting("lease", format!("{}ms", PLAN.lease_ms));
    if app.order_by_key {
        settings = settings.order_by_key();
    }
    if let Some(jobs) = app.max_in_flight_per_key {
        settings = settings.setting("max_in_flight_per_key", jobs);
    }
    settings
}

fn with_queue<const Q: usize>(tasks: Tasks<Client>) -> Tasks<Client> {
    let Some(app) = app(QUEUES[Q]) else {
        return tasks;
    };
    let mut tasks = tasks.queue(QUEUES[Q], settings(app));
    if app.on_dead {
        tasks = with_hook(tasks, QUEUES[Q]);
    }
    with_task::<Q, 2>(with_task::<Q, 1>(with_task::<Q, 0>(tasks)))
}

fn with_hook(tasks: Tasks<Client>, queue: &'static str) -> Tasks<Client> {
    tasks.on_dead(queue, move |dead, _| async move {
        let Arguments { id, .. } = dead.json()?;
        write(json!({ "kind": "on_dead", "app": queue, "id": id }));
        anyhow::Ok(())
    })
}

fn with_task<const Q: usize, const N: usize>(tasks: Tasks<Client>) -> Tasks<Client> {
    let Some(plan) = task_plan(QUEUES[Q], NAMES[N]) else {
        return tasks;
    };
    tasks.handle(move |job: TaskJob<Of<Q, N>>, client| {
        let Arguments { id, sender } = &job.args.0;
        let run =
            Run::start(QUEUES[Q], id.clone(), NAMES[N], job.id(), job.attempt(), sender.as_deref());
        handle(Box::new(job), client, run, plan).boxed()
    })
}

type Done<'a, V = ()> = BoxFuture<'a, Result<V, HandlerError>>;

/// A job of any task.
trait AnyJob: Send + Sync {
    fn run_step<'a>(&'a self, name: &'a str, work: Done<'a, String>) -> Done<'a, String>;
    fn save_position<'a>(&'a self, name: &'a str, position: &'a u32) -> Done<'a>;
    fn position(&self, name: &str) -> Result<Option<u32>, HandlerError>;
    /// Returns `None` unless it is a follow-up.
    fn succeeded_parts(&self) -> Option<Parts>;
    fn send(&self, client: &Client, op: &SendOp, args: Arguments) -> Done<'static>;
}

impl<const Q: usize, const N: usize> AnyJob for TaskJob<Of<Q, N>> {
    fn run_step<'a>(&'a self, name: &'a str, work: Done<'a, String>) -> Done<'a, String> {
        Box::pin(self.step(name, || work))
    }

    fn save_position<'a>(&'a self, name: &'a str, position: &'a u32) -> Done<'a> {
        Box::pin(self.save(name, position))
    }

    fn position(&self, name: &str) -> Result<Option<u32>, HandlerError> {
        self.saved(name)
    }

    fn succeeded_parts(&self) -> Option<Parts> {
        (self.parts()).map(|_| self.part_results(PartFilter::Succeeded))
    }

    fn send(&self, client: &Client, op: &SendOp, args: Arguments) -> Done<'static> {
        match op.task.as_str() {
            "main" => send::<Q, N, 0>(self, client, op, args),
            "part" => send::<Q, N, 1>(self, client, op, args),
            _ => send::<Q, N, 2>(self, client, op, args),
        }
    }
}

fn send<const Q: usize, const N: usize, const TO: usize>(
    job: &TaskJob<Of<Q, N>>,
    client: &Client,
    op: &SendOp,
    args: Arguments,
) -> Done<'static> {
    let args = Of::<Q, TO>(args);
    let id = args.0.id.as_str();
    let new = || with_options(NewJob::new(&args), op, id);
    ready(match op.how {
        How::Now => return send_now(with_options(client.send(&args), op, id), id),
        How::Ack => job.send_on_ack(new()),
        How::Join => job.send_on_ack(new().join().part_key(id)),
    })
}

fn ready(result: Result<(), Error>) -> Done<'static> {
    std::future::ready(result.map_err(HandlerError::from)).boxed()
}

fn send_now<T: Task>(job: NewJob<T, Client>, id: &str) -> Done<'static> {
    let sending = job.idempotency_key(id).into_future();
    Box::pin(async move {
        let sent = sending.await.map(drop);
        sent.map_err(|error| format!("send failed: {error}").into())
    })
}

fn with_options<const Q: usize, const TO: usize, Sender>(
    mut job: NewJob<Of<Q, TO>, Sender>,
    op: &SendOp,
    id: &str,
) -> NewJob<Of<Q, TO>, Sender> {
    if let Some(delay) = op.delay_ms.map(Duration::from_millis) {
        job = match op.varies {
            Some(Varies::Time) => job.at(SystemTime::now() + delay),
            _ => job.delay(delay),
        };
    }
    match op.parts {
        Some(count) => job.after(parts::<Q>(id, count)).partial(op.partial == Some(true)),
        None => job,
    }
}

fn parts<const Q: usize>(of: &str, count: u32) -> Vec<NewJob<Of<Q, PART>>> {
    let ids = (0..count).map(|nth| format!("{of}/{nth}"));
    ids.map(|id| NewJob::new(&Of(Arguments { id, sender: None }))).collect()
}

async fn handle(
    job: Box<dyn AnyJob>,
    client: Client,
    run: Run,
    plan: &TaskPlan,
) -> Result<String, HandlerError> {
    let scope = Scope { job: &*job, client: &client, run: &run, round: None, transaction: None };
    let result = async {
        scope.list_parts().await?;
        scope.all(&plan.body).await
    };
    let result = result.await;
    let id = run.id.clone();
    run.end(result).map(|()| id)
}

/// The place in a program at which an operation runs.
#[derive(Copy, Clone)]
struct Scope<'a> {
    job: &'a dyn AnyJob,
    client: &'a Client,
    run: &'a Run,
    /// The name of the enclosing loop, and its round.
    round: Option<(&'a str, u32)>,
    /// The effects that wait for the commit.
    transaction: Option<&'a Mutex<Vec<String>>>,
}

impl<'a> Scope<'a> {
    async fn list_parts(self) -> Result<(), HandlerError> {
        let Some(mut parts) = self.job.succeeded_parts() else {
            return Ok(());
        };
        let mut results = Vec::new();
        while let Some(part) = parts.next().await {
            // Reading a result checks only the task's name.
            results.push(part?.result::<Of<0, PART>>()?);
        }
        self.run.write(json!({ "kind": "parts", "results": results }));
        Ok(())
    }

    fn all(self, body: &'a [Op]) -> Done<'a> {
        Box::pin(async move {
            for op in body {
                self.one(op).await?;
            }
            Ok(())
        })
    }

    async fn one(self, op: &'a Op) -> Result<(), HandlerError> {
        match op {
            Op::Effect { name } => match self.transaction {
                Some(effects) => effects.lock().expect("no panic").push(self.name(name)),
                None => self.run.effect(&self.name(name)),
            },
            Op::Call { name } => self.run.call(&self.name(name)).await?,
            Op::Block { ms } => std::thread::sleep(Duration::from_millis(*ms)),
            Op::Step { name, body } => {
                let name = self.name(name);
                let work = async { self.all(body).await.map(|()| self.run.name.clone()) };
                let value = self.job.run_step(&name, work.boxed()).await?;
                self.run.write(json!({ "kind": "step", "name": name, "value": value }));
            }
            Op::Parallel { body } => {
                let each = Vec::from_iter(body.chunks(1).map(|op| self.all(op)));
                try_join_all(each).await?;
            }
            Op::Loop { name, count, body } => {
                for nth in self.job.position(name)?.unwrap_or(0)..*count {
                    let round = Some((name.as_str(), nth));
                    Scope { round, ..self }.all(body).await?;
                }
            }
            Op::Save => {
                let (name, nth) = self.round.expect("a save is in a loop");
                self.job.save_position(name, &(nth + 1)).await?;
            }
            Op::Transaction { body } => {
                let effects = Mutex::default();
                let transaction = Some(&effects);
                Scope { transaction, ..self }.all(body).await?;
                for name in effects.into_inner().expect("no panic") {
                    self.run.effect(&name);
                }
            }
            Op::Try { body, on_error } => {
                if let Err(error) = self.all(body).await {
                    let reason = error.reason();
                    let row =
                        json!({ "kind": "compensated", "is_signalled": false, "error": reason });
                    self.run.write(row);
                    // The run ends with the first error, whatever becomes of this branch.
                    let _ = self.all(on_error).await;
                    return Err(error);
                }
            }
            Op::If { suffix, body } if self.run.id.ends_with(suffix) => self.all(body).await?,
            Op::If { .. } => {}
            Op::Send(op) => {
                let id = format!("{}/{}", self.run.id, self.name(&op.name));
                let sender = (op.varies == Some(Varies::Data)).then(|| self.run.name.clone());
                self.job.send(self.client, op, Arguments { id, sender }).await?;
            }
        }
        Ok(())
    }

    fn name(self, name: &str) -> String {
        match self.round {
            Some((_, nth)) => format!("{name}-{nth}"),
            None => name.to_owned(),
        }
    }
}
