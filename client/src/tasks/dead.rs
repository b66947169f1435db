//! Passes each dead letter of a queue to the hook `on_dead`, and leaves it in place.
//!
//! The hook has a subscription of the dead-letter topic, so it also learns of the jobs whose end no worker saw. An ack there
//! would remove the dead letter. A reject with `KEEP_CODE` finishes it for that subscription alone, and counts as a success.

use std::fmt;
use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use millpond_protocol::control::{KEEP_CODE, KEEP_REASON};
use millpond_protocol::{ErrorCode, StartAt, SubscriptionConfig};
use tokio_util::sync::CancellationToken;

use super::{SUBSCRIPTION, Task, codec, invalid, queue};
use crate::client::Client;
use crate::consumer::delivery::Reject;
use crate::consumer::job::Job;
use crate::consumer::outcome::{HandlerError, Outcome};
use crate::consumer::worker::OpenWorker;
use crate::error::Error;
use crate::message::dead_letter::DeadLetter;
use crate::message::received::Received;

/// The hook's subscription, which all languages share.
const HOOK: &str = "on_dead";

/// A job that has become a dead letter, as [`Tasks::on_dead`](crate::Tasks::on_dead) gets it. It dereferences to
/// [`DeadLetter`], which has the reason, the error and the payload.
#[derive(Clone)]
pub struct DeadJob {
    id: String,
    letter: DeadLetter,
    received: Received,
}

impl DeadJob {
    /// Returns the ID that the job's handle and its handler had.
    #[must_use]
    pub fn id(&self) -> &str {
        &self.id
    }

    /// Returns the name of its task, unless the message had none.
    #[must_use]
    pub fn task(&self) -> Option<&str> {
        self.received.task()
    }

    /// Returns true if it is a job of the task `T`.
    #[must_use]
    pub fn is<T: Task>(&self) -> bool {
        self.task() == Some(T::NAME)
    }

    /// Returns its arguments.
    ///
    /// # Errors
    /// `InvalidTask` if it is a job of another task, or if its arguments do not fit, which may be why it has died.
    pub fn args<T: Task>(&self) -> Result<T, Error> {
        if !self.is::<T>() {
            return Err(invalid::<T>("the dead job belongs to another task".to_owned()));
        }
        codec::decode_job(&self.received).map_err(|problem| {
            invalid::<T>(format!("the dead job's arguments do not fit: {problem}"))
        })
    }
}

impl Deref for DeadJob {
    type Target = DeadLetter;

    fn deref(&self) -> &DeadLetter {
        &self.letter
    }
}

impl fmt::Debug for DeadJob {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("DeadJob")
            .field("task", &self.task())
            .field("id", &self.id)
            .field("reason", &self.reason)
            .field("error", &self.error)
            .finish_non_exhaustive()
    }
}

pub(super) type DeadHook =
    Arc<dyn Fn(DeadJob) -> BoxFuture<'static, Result<(), HandlerError>> + Send + Sync>;

/// The open consumer of one queue's hook.
pub(super) struct HookWorker {
    topic: String,
    worker: OpenWorker,
    hook: DeadHook,
}

impl HookWorker {
    /// Creates the hook's subscription if it is missing, and opens it. Returns `None` if the token may not use it.
    pub async fn open(
        client: &Client,
        queue: &str,
        hook: DeadHook,
        concurrency: usize,
        drain_timeout: Duration,
    ) -> Result<Option<Self>, Error> {
        let topic = dead_letter_topic(queue);
        let opening = async {
            create_hook_subscription(client, queue).await?;
            let worker = client.subscribe(&topic, HOOK).of_task_worker().worker();
            worker.concurrency(concurrency).drain_timeout(drain_timeout).open().await
        };
        match opening.await {
            Ok(worker) => Ok(Some(Self { topic, worker, hook })),
            Err(error) if error.code() == Some(ErrorCode::Unauthorized) => {
                tracing::warn!(queue, %error, "the worker runs without its hook on_dead");
                Ok(None)
            }
            Err(error) => Err(error),
        }
    }

    /// Runs the hook until `stop` is cancelled. The queue does not depend on it, so its end is only logged.
    pub async fn serve(self, stop: CancellationToken) {
        let Self { topic, worker, hook } = self;
        let handler = move |job| run(Arc::clone(&hook), job);
        if let Err(error) = worker.serve(handler, stop.cancelled()).await {
            tracing::error!(topic, %error, "the hook on_dead has stopped");
        }
    }
}

/// Creates the subscription of a queue's hook if it is missing.
pub(super) async fn create_hook_subscription(client: &Client, queue: &str) -> Result<(), Error> {
    let topic = dead_letter_topic(queue);
    let create = || {
        client.create_subscription(&topic, HOOK, SubscriptionConfig::default(), StartAt::Earliest)
    };
    queue::unless_present(create).await
}

fn dead_letter_topic(queue: &str) -> String {
    format!("{queue}.{SUBSCRIPTION}.dead")
}

async fn run(hook: DeadHook, job: Job) -> Result<Outcome, HandlerError> {
    let letter = job
        .dead_letter()
        .ok_or("the message is no dead letter")
        .map_err(HandlerError::permanent)?;
    let id = job.client()?.message_id(job.topic(), job.offset()).await?;
    let received = Received::clone(&job);
    hook(DeadJob { id, letter, received }).await?;
    Ok(Outcome::Reject(Reject::new(KEEP_REASON).code(KEEP_CODE)))
}
