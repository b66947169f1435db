//! A job that is yet to be sent, and its options.

use std::fmt;
use std::future::IntoFuture;
use std::marker::PhantomData;
use std::time::{Duration, SystemTime};

use futures_util::future::BoxFuture;
use millpond_protocol::coalesce::COALESCE_KEY_HEADER;
use millpond_protocol::{Message, TraceContext};

use super::codec::optional::{self, OPTIONAL_HEADER};
use super::group::{self, GroupOptions};
use super::handle::JobHandle;
use super::tree::{JobTree, delay_until, unix_ms};
use super::{Task, check_task, codec, invalid, producers, stored_key};
use crate::client::Client;
use crate::error::Error;
use crate::message::inherited_trace;
use crate::message::received::TASK_HEADER;

/// # Sending jobs
impl Client {
    /// Sends a job when the returned value is awaited. Set its options before that. The task's queue is created if it is
    /// missing.
    ///
    /// The result is the job's handle, once the job is durable. Concurrent sends share their syncs. If the future is
    /// dropped, the job may still be stored.
    ///
    /// ```no_run
    /// # use std::time::Duration;
    /// # use millpond_client::{Client, Task};
    /// # #[derive(serde::Serialize, serde::Deserialize)]
    /// # struct Charge { order: u64 }
    /// # impl Task for Charge { const NAME: &str = "charge"; type Output = String; }
    /// # async fn example(client: Client) -> anyhow::Result<()> {
    /// let job = client.send(&Charge { order: 7 }).idempotency_key("7").await?;
    /// let payment: String = job.result(Duration::from_secs(10)).await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// `InvalidTask` if an option is invalid, or if the arguments would not arrive as they are, like a NaN. Otherwise the
    /// same as [`Producer::send`](crate::Producer::send): only after `Ambiguous` may the job have been stored.
    pub fn send<T: Task>(&self, args: &T) -> NewJob<T, Client> {
        NewJob::with_sender(args, self.clone())
    }
}

/// A job that is yet to be sent, with its options.
///
/// Await the one from [`Client::send`]. One from [`NewJob::new`] is for [`TaskJob::send_on_ack`](crate::TaskJob::send_on_ack)
/// or the [outbox](Self::into_outbox_row). Invalid arguments and options are reported at that point.
#[must_use = "the job is not sent until it is awaited, or passed to `send_on_ack`"]
pub struct NewJob<T, Sender = ()> {
    sender: Sender,
    /// The message, or the first problem with it.
    message: Result<Message, String>,
    is_delayed: bool,
    at_ms: Option<u64>,
    debounce: Option<Duration>,
    debounce_max: Option<Duration>,
    pub(super) group: Option<Box<GroupOptions>>,
    task: PhantomData<fn() -> T>,
}

impl<T: Task> NewJob<T> {
    /// Creates a job with these arguments.
    pub fn new(args: &T) -> Self {
        Self::with_sender(args, ())
    }
}

impl<T: Task> From<&T> for NewJob<T> {
    fn from(args: &T) -> Self {
        Self::new(args)
    }
}

impl<T: Task, Sender> NewJob<T, Sender> {
    fn with_sender(args: &T, sender: Sender) -> Self {
        let payload = codec::encode_arguments(args)
            .map_err(|problem| format!("its arguments cannot be sent: {problem}"));
        let message = payload.map(|payload| match optional::header_for::<T>(&payload) {
            Some(names) => Message::new(payload).header(OPTIONAL_HEADER, names),
            None => Message::new(payload),
        });
        Self {
            sender,
            message,
            is_delayed: false,
            at_ms: None,
            debounce: None,
            debounce_max: None,
            group: None,
            task: PhantomData,
        }
    }

    /// Delays the first attempt by at most 366 days.
    pub fn delay(mut self, delay: Duration) -> Self {
        self.is_delayed = true;
        self.at_ms = None;
        self.set(|message| message.delay(delay))
    }

    /// Delays the first attempt until `time`, by this machine's clock, however much later the job is sent. The past means now.
    pub fn at(self, time: impl Into<SystemTime>) -> Self {
        let at_ms = unix_ms(time.into());
        // The checks see the present delay, which only gets shorter.
        let mut job = self.delay(Duration::from_millis(delay_until(at_ms)));
        job.at_ms = Some(at_ms);
        job
    }

    /// Sets the time after which an unfinished job becomes a dead letter. It includes the delay, and is at most 30 days.
    pub fn ttl(self, ttl: Duration) -> Self {
        self.set(|message| message.ttl(ttl))
    }

    /// Sets the priority, from 0 to 9. A queue with priorities runs higher ones first. Default: 4.
    pub fn priority(self, priority: u8) -> Self {
        self.set(|message| message.with_priority(priority))
    }

    /// Sets the key, by which a queue can keep jobs in order or share its workers fairly. At most 1 KiB.
    pub fn key(self, key: impl AsRef<[u8]>) -> Self {
        self.set(|message| message.key(key))
    }

    /// Appends a header, whose name must not start with `mp-`.
    pub fn header(self, name: impl Into<String>, value: impl AsRef<[u8]>) -> Self {
        self.set(|message| message.header(name, value))
    }

    /// Makes the job continue a distributed trace. Default: that of the job whose handler sends it.
    pub fn trace_context(self, context: &TraceContext) -> Self {
        self.set(|message| message.trace_context(context))
    }

    /// Overrides the task's attempts for this job. From 1 to 65,535.
    pub fn max_attempts(self, attempts: u32) -> Self {
        self.try_set(|message| match u16::try_from(attempts) {
            Ok(attempts @ 1..) => Ok(message.max_attempts(attempts)),
            _ => Err(format!("max_attempts must be at least 1, and at most {}", u16::MAX)),
        })
    }

    /// Overrides the task's first backoff for this job.
    pub fn backoff_initial(self, wait: Duration) -> Self {
        self.set(|message| message.backoff_initial(wait))
    }

    /// Stores only the first job of this task with this key, within the queue's idempotency window of 1 hour by default. A
    /// later send, from any language, gets the first one's handle. The key and the task's name may have 199 bytes together.
    pub fn idempotency_key(self, key: impl AsRef<str>) -> Self {
        let key = stored_key::<T>(key.as_ref());
        self.try_set(|message| Ok(message.with_idempotency_key(key?)))
    }

    /// Like [`idempotency_key`](Self::idempotency_key), which it replaces, but the key is free again once the job is
    /// finished.
    pub fn unique_key(self, key: impl AsRef<str>) -> Self {
        let key = stored_key::<T>(key.as_ref());
        self.try_set(|message| Ok(message.with_unique_key(key?)))
    }

    /// Merges the jobs of this task with this key while they wait, and runs them one at a time. A run follows each send.
    pub fn coalesce_key(self, key: impl AsRef<str>) -> Self {
        let key = stored_key::<T>(key.as_ref());
        self.try_set(|message| Ok(message.with_coalesce_key(key?)))
    }

    /// Replaces the job with the same [`coalesce_key`](Self::coalesce_key) that is not due yet, and is due after `quiet`.
    /// From 1 ms to 30 days.
    pub fn debounce(mut self, quiet: Duration) -> Self {
        self.debounce = Some(quiet);
        self
    }

    /// Sets the longest wait after the first of the sends that replace each other. Default: ten times
    /// [`debounce`](Self::debounce).
    pub fn debounce_max(mut self, wait: Duration) -> Self {
        self.debounce_max = Some(wait);
        self
    }

    /// Returns the job as a message for the topic [`T::QUEUE`](Task::QUEUE).
    ///
    /// # Errors
    /// `InvalidTask` for invalid arguments or options, and `Message` if the message exceeds a limit. One message cannot
    /// hold [`after`](Self::after), [`join`](Self::join) or [`part_key`](Self::part_key), so those are invalid here.
    pub fn into_message(self) -> Result<Message, Error> {
        let root = self.into_outermost().1?;
        if root.after.is_some() || root.join {
            let problem = "a message or a row of the outbox cannot have after or join; send a job that starts the group";
            return Err(invalid::<T>(problem.to_owned()));
        }
        Ok(root.message_now())
    }

    /// Like [`into_tree`](Self::into_tree), for a job that is not inside `after`.
    pub(super) fn into_outermost(self) -> (Sender, Result<JobTree, Error>) {
        let (sender, tree) = self.into_tree();
        let check = |tree: JobTree| tree.check_outermost().map(|()| tree).map_err(invalid::<T>);
        (sender, tree.and_then(check))
    }

    /// Checks the arguments and the options, and returns the job with its parts.
    pub(super) fn into_tree(self) -> (Sender, Result<JobTree, Error>) {
        let message = self.message.and_then(|message| {
            check_task::<T>()?;
            match (self.debounce, self.debounce_max) {
                (None, None) => Ok(message),
                (None, Some(_)) => Err("debounce_max needs debounce".to_owned()),
                (Some(_), _) if self.is_delayed => {
                    Err("debounce sets the due time, so it cannot have a delay too".to_owned())
                }
                (Some(quiet), longest) => debounced(message, quiet, longest),
            }
        });
        let tree = message.map_err(invalid::<T>).and_then(|mut message| {
            inherited_trace::add_to(&mut message);
            // Of repeated headers, the last names the task.
            let message = message.header(TASK_HEADER, T::NAME);
            message.check()?;
            let options = self.group.map_or_else(GroupOptions::default, |boxed| *boxed);
            JobTree::new(T::QUEUE, message, self.at_ms, options).map_err(invalid::<T>)
        });
        (self.sender, tree)
    }

    fn set(self, change: impl FnOnce(Message) -> Message) -> Self {
        self.try_set(|message| Ok(change(message)))
    }

    pub(super) fn try_set(
        mut self,
        change: impl FnOnce(Message) -> Result<Message, String>,
    ) -> Self {
        self.message = self.message.and_then(change);
        self
    }
}

fn debounced(
    message: Message,
    quiet: Duration,
    longest: Option<Duration>,
) -> Result<Message, String> {
    let mut names = message.headers.iter().map(|(name, _)| name);
    if !names.any(|name| name == COALESCE_KEY_HEADER) {
        return Err("debounce needs a coalesce_key".to_owned());
    }
    if quiet.is_zero() || longest.is_some_and(|longest| longest < quiet) {
        return Err("debounce must be at least 1 ms, and at most debounce_max".to_owned());
    }
    let message = message.with_debounce(quiet);
    Ok(match longest {
        Some(longest) => message.with_debounce_max(longest),
        None => message,
    })
}

impl<T: Task> IntoFuture for NewJob<T, Client> {
    type Output = Result<JobHandle<T>, Error>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        let (client, tree) = self.into_outermost();
        Box::pin(async move {
            let tree = tree?;
            if tree.join {
                let problem =
                    "only a running part can add a job to its group; pass the job to send_on_ack";
                return Err(invalid::<T>(problem.to_owned()));
            }
            let key = tree.message.idempotency_key();
            let key = key.map(|key| String::from_utf8_lossy(key.bytes).into_owned());
            let sent = match tree.after {
                // Boxed, so that other sends do not reserve space for it.
                Some(_) => Box::pin(group::send(&client, tree)).await?,
                None => producers::send(&client, &tree).await?,
            };
            Ok(JobHandle::sent(client, sent, key))
        })
    }
}

impl<T: Task, Sender> fmt::Debug for NewJob<T, Sender> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("NewJob")
            .field("queue", &T::QUEUE)
            .field("task", &T::NAME)
            .finish_non_exhaustive()
    }
}
