//! Loads the tasks of some queues, and finds one by its name.
//!
//! The broker keeps rows only for queues of tasks. For another subscription that the user has named, it reads and counts
//! the messages instead, so that the tasks of workers that do not register can be listed, paused and retried too.

use std::collections::BTreeSet;

use clap::Args;
use millpond_client::{
    Client, Error, ErrorCode, Filter, ListTasks, Selection, TaskCount, TaskPage, TaskStatus,
    Timestamp,
};
use millpond_protocol::limits::NAME_BYTES_MAX;
use millpond_protocol::message_id::MessageId;
use millpond_protocol::name;

use super::words::queue_name;
use crate::failure::Failure;
use crate::output::{self, Format};

/// The subscription that the libraries give every queue.
pub const RUN: &str = "run";
/// The maximum number of names that an error suggests.
const SUGGESTIONS_MAX: usize = 5;
/// The maximum number of queues that an error lists.
const QUEUES_LISTED_MAX: usize = 20;

// The queues that a command concerns. A doc comment here would replace the help text of the commands.
#[derive(Clone, Debug, Args)]
pub struct QueueArgs {
    /// Only this queue: a topic, or TOPIC/SUBSCRIPTION [default: all that the token may read or consume].
    #[arg(long, value_name = "QUEUE", value_parser = parse_queue)]
    queue: Option<Queue>,
    /// Whether the command has a token, which may hide some queues.
    #[arg(skip)]
    pub(super) has_token: bool,
}

#[derive(Clone, Debug, Args)]
#[command(mut_arg("queue", |arg| arg.help("The task's queue, if several have a task of this name: a topic, or TOPIC/SUBSCRIPTION")))]
pub struct TaskArgs {
    /// The name of the task.
    #[arg(value_parser = parse_task)]
    task: String,
    #[command(flatten)]
    pub(super) queues: QueueArgs,
}

#[derive(Clone, Debug)]
struct Queue {
    topic: String,
    subscription: Option<String>,
}

/// The result of a look-up.
pub(super) struct Found<T> {
    pub rows: T,
    pub now: Timestamp,
    /// Whether the rows come from counting messages. They then have only the numbers of jobs by state.
    pub is_counted: bool,
}

impl From<TaskPage> for Found<Vec<TaskStatus>> {
    fn from(page: TaskPage) -> Self {
        Self { rows: page.tasks, now: page.now, is_counted: false }
    }
}

/// Warns that the row of this task comes from counting messages.
pub(super) fn warn_of_counting(task: &TaskStatus, format: Format) {
    let queue = queue_name(&task.topic, &task.subscription);
    let text = format!(
        "no worker has registered its tasks with {queue}, so the broker knows only the numbers of its jobs"
    );
    output::warn(format, text);
}

impl QueueArgs {
    /// Returns the topic and the subscription for a call.
    pub(super) fn names(&self) -> (Option<String>, Option<String>) {
        match self.queue.clone() {
            Some(queue) => (Some(queue.topic), queue.subscription),
            None => (None, None),
        }
    }

    /// Returns the words that qualify a statement that nothing was found.
    pub(super) const fn visible(&self) -> &'static str {
        if self.has_token { " that this token may see" } else { "" }
    }

    /// If the named queue does not exist, replaces the broker's advice to create a topic with the queues that do.
    pub(super) async fn explain(&self, client: &Client, mut failure: Failure) -> Failure {
        let everywhere = Self { queue: None, has_token: self.has_token };
        if let (Failure::Client(Error::Rejected(error)), Some(queue)) = (&mut failure, &self.queue)
            && error.code == ErrorCode::UnknownTopic
            && let Ok(page) = everywhere.load(client, ListTasks::default()).await
        {
            let names = page.tasks.iter().map(|task| queue_name(&task.topic, &task.subscription));
            let mut names = Vec::from_iter(BTreeSet::from_iter(names));
            if names.len() > QUEUES_LISTED_MAX {
                let more = names.split_off(QUEUES_LISTED_MAX).len();
                names.push(format!("and {more} more"));
            }
            let visible = self.visible();
            let known = match names.join(", ") {
                names if names.is_empty() => format!("the broker has no queue of tasks{visible}"),
                names => format!("the queues of tasks{visible} are: {names}"),
            };
            error.message = format!("there is no queue {:?}; {known}", queue.topic);
        }
        failure
    }

    /// Returns all pages of the tasks that `query` selects in these queues.
    pub(super) async fn load(
        &self,
        client: &Client,
        mut query: ListTasks,
    ) -> Result<TaskPage, Error> {
        (query.topic, query.subscription) = self.names();
        let mut all = TaskPage::default();
        let mut seen = BTreeSet::new();
        loop {
            let page = client.tasks(&query).await?;
            all.total = page.total;
            all.now = page.now;
            let is_empty = page.tasks.is_empty();
            query.skip += page.tasks.len() as u32;
            // A new task shifts the pages, which then repeat a row.
            let is_new = |task: &TaskStatus| {
                seen.insert((queue_name(&task.topic, &task.subscription), task.task.clone()))
            };
            all.tasks.extend(page.tasks.into_iter().filter(is_new));
            if is_empty || u64::from(query.skip) >= all.total {
                return Ok(all);
            }
        }
    }

    /// Returns all tasks of these queues. If one queue is named and the broker has no rows for it, it counts the jobs.
    pub(super) async fn load_or_count(
        &self,
        client: &Client,
        query: ListTasks,
    ) -> Result<Found<Vec<TaskStatus>>, Failure> {
        let loaded = self.load(client, query).await;
        let named = self.one();
        let (topic, subscription) = match (loaded, named) {
            (Ok(TaskPage { total: 0, .. }), Some(names)) => names,
            (loaded, _) => return Ok(loaded?.into()),
        };
        let counts = match client.count_tasks(topic, subscription).await {
            // The user has not named this subscription.
            Err(error)
                if self.names().1.is_none()
                    && error.code() == Some(ErrorCode::UnknownSubscription) =>
            {
                Vec::new()
            }
            counts => counts?,
        };
        let counted = counts.into_iter();
        Ok(Found {
            rows: Vec::from_iter(counted.map(|count| of_count(topic, subscription, count))),
            now: Timestamp::default(),
            is_counted: true,
        })
    }

    /// Warns if one queue is named and the broker has no rows for it, so that it lists no workers or running jobs.
    pub(super) async fn warn_unless_listed(
        &self,
        client: &Client,
        format: Format,
    ) -> Result<(), Failure> {
        let Some((topic, subscription)) = self.one() else {
            return Ok(());
        };
        let mut query = ListTasks::default();
        (query.topic, query.subscription) = self.names();
        query.limit = 1;
        if client.tasks(&query).await?.total > 0 {
            return Ok(());
        }
        let (queue, subscription) = match client.subscription(topic, subscription).await {
            Ok(_) => (queue_name(topic, subscription), subscription),
            Err(_) => (topic.to_owned(), "SUBSCRIPTION"),
        };
        let text = format!(
            "no worker has registered its tasks with {queue}, so its workers and running jobs are not listed here; \
             `millpond message list {topic} {subscription} --state leased` lists the jobs"
        );
        output::warn(format, text);
        Ok(())
    }

    /// Returns the tasks of this name, of which there is at least one.
    pub(super) async fn find_all(
        &self,
        client: &Client,
        name: &str,
        mut query: ListTasks,
    ) -> Result<Found<Vec<TaskStatus>>, Failure> {
        query.task = Some(name.to_owned());
        let page = self.load(client, query).await?;
        if page.total > 0 {
            return Ok(page.into());
        }
        let mut found = self.load_or_count(client, ListTasks::default()).await?;
        let is_named = |task: &TaskStatus| task.task.as_deref() == Some(name);
        if !found.rows.iter().any(is_named) {
            return Err(self.unknown(name, &found.rows));
        }
        found.rows.retain(is_named);
        Ok(found)
    }

    /// Returns the one subscription that the option stands for, if it is given.
    fn one(&self) -> Option<(&str, &str)> {
        let queue = self.queue.as_ref()?;
        Some((&queue.topic, queue.subscription.as_deref().unwrap_or(RUN)))
    }

    fn unknown(&self, name: &str, known: &[TaskStatus]) -> Failure {
        let names = known.iter().filter_map(|task| task.task.as_deref());
        let similar = Vec::from_iter(similar(name, names).iter().map(|name| format!("{name:?}")));
        let advice = match (&*similar, &self.queue) {
            _ if name.parse::<MessageId>().is_ok() => {
                "for one job, give its ID to `millpond job`".to_owned()
            }
            ([], None) => {
                "`millpond task list` shows the tasks; if its workers do not register, give --queue"
                    .to_owned()
            }
            ([], Some(_)) => "`millpond task list` shows the tasks".to_owned(),
            _ => format!("did you mean {}?", similar.join(" or ")),
        };
        let place = if self.queue.is_some() { " in this queue" } else { "" };
        Failure::NoSuchTask(format!(
            "the broker knows no task {name:?}{place}{}; {advice}",
            self.visible()
        ))
    }
}

impl TaskArgs {
    /// Narrows a selection to the jobs of this task.
    pub(super) fn narrow(&self, selection: Selection) -> Result<Selection, Failure> {
        let of_task = super::words::condition(self.name());
        let filter = Filter::new(selection.filter.conditions().chain([&*of_task]));
        let filter = filter.map_err(|error| Failure::Conflict(format!("--filter: {error}")))?;
        Ok(selection.filter(filter))
    }

    /// Names a task of one subscription.
    #[must_use]
    pub fn new(topic: String, subscription: String, task: String) -> Self {
        let subscription = Some(subscription);
        let queue = Some(Queue { topic, subscription });
        Self { task, queues: QueueArgs { queue, has_token: false } }
    }

    pub(super) fn name(&self) -> &str {
        &self.task
    }

    /// Returns the task. Fails unless exactly one queue has it.
    pub(super) async fn find(
        &self,
        client: &Client,
        query: ListTasks,
    ) -> Result<Found<TaskStatus>, Failure> {
        let found = self.queues.find_all(client, &self.task, query).await?;
        match <[_; 1]>::try_from(found.rows) {
            Ok([task]) => Ok(Found { rows: task, now: found.now, is_counted: found.is_counted }),
            Err(several) => {
                let mut queues = Vec::from_iter(
                    several
                        .iter()
                        .take(SUGGESTIONS_MAX)
                        .map(|task| queue_name(&task.topic, &task.subscription)),
                );
                queues.extend((several.len() > SUGGESTIONS_MAX).then(|| "others".to_owned()));
                Err(Failure::Conflict(format!(
                    "{} queues have a task {:?}; choose one with --queue: {}",
                    several.len(),
                    self.task,
                    queues.join(", ")
                )))
            }
        }
    }

    /// Returns the topic and the subscription that `--queue` names.
    pub(super) fn queue(&self) -> Option<(&str, &str)> {
        self.queues.one()
    }
}

/// Checks the length of a task's name.
pub fn parse_task(text: &str) -> Result<String, String> {
    match text.len() {
        1..=NAME_BYTES_MAX => Ok(text.to_owned()),
        bytes => Err(format!("the name has {bytes} bytes, but must have 1 to {NAME_BYTES_MAX}")),
    }
}

fn parse_queue(text: &str) -> Result<Queue, name::NameError> {
    let parts = text.split_once('/');
    let (topic, subscription) = parts.map_or((text, None), |(topic, name)| (topic, Some(name)));
    name::check_topic(topic)?;
    subscription.map(name::check_subscription).transpose()?;
    Ok(Queue { topic: topic.to_owned(), subscription: subscription.map(str::to_owned) })
}

fn of_count(topic: &str, subscription: &str, count: TaskCount) -> TaskStatus {
    let mut task = TaskStatus::default();
    task.topic = topic.to_owned();
    task.subscription = subscription.to_owned();
    task.task = count.task;
    task.ready = count.ready;
    task.running = count.leased;
    task.delayed = count.delayed;
    task.retrying = count.retrying;
    task.dead = count.dead;
    task
}

/// Returns the closest of the names that contain `wanted`, or that a few edits would turn into it. Case is ignored.
fn similar<'a>(wanted: &str, names: impl Iterator<Item = &'a str>) -> Vec<&'a str> {
    let wanted = wanted.to_lowercase();
    let edits_max = (wanted.chars().count() / 3).clamp(1, 3);
    let close = names.filter_map(|name| {
        let lower = name.to_lowercase();
        let edits = strsim::levenshtein(&wanted, &lower);
        (edits <= edits_max || lower.contains(&wanted)).then_some((edits, name))
    });
    let close = BTreeSet::from_iter(close).into_iter().take(SUGGESTIONS_MAX);
    close.map(|(_, name)| name).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slip_or_a_part_of_a_name_suggests_the_name() {
        let similar = |wanted| similar(wanted, ["charge", "shop.jobs.export", "mail"].into_iter());
        assert_eq!(similar("chrage"), ["charge"]);
        assert_eq!(similar("Mails"), ["mail"]);
        assert_eq!(similar("export"), ["shop.jobs.export"]);
        assert!(similar("refund").is_empty());
    }
}
