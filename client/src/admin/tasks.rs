//! Lists and controls tasks, and lists their workers and running jobs.

use millpond_protocol::Offset;
use millpond_protocol::call::{
    ControlTask, CountTasks, ListRunning, ListTasks, ListWorkers, RunningPage, TaskCount,
    TaskCounter, TaskPage, TaskStatus, WorkerPage,
};

use crate::client::Client;
use crate::error::Error;

/// # Managing tasks and workers
impl Client {
    /// Returns a page of the tasks of the queues that the token may read or consume. To get the next page, raise `skip`
    /// by the length of this one.
    ///
    /// ```no_run
    /// # use millpond_client::{Client, Error, ListTasks};
    /// # async fn example(client: &Client) -> Result<(), Error> {
    /// let mut query = ListTasks::default();
    /// query.problems_only = true;
    /// for task in client.tasks(&query).await?.tasks {
    ///     println!("{:?}: {:?}", task.task, task.problems);
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// `Rejected` if the topic or the subscription does not exist, or if the token may neither read nor consume it.
    pub async fn tasks(&self, query: &ListTasks) -> Result<TaskPage, Error> {
        self.call(query).await
    }

    /// Pauses, resumes or limits a task, and returns it. The broker need not know the task yet, so it does not notice a
    /// misspelled name.
    ///
    /// ```no_run
    /// # use millpond_client::{Client, ControlTask, Error};
    /// # async fn example(client: &Client) -> Result<(), Error> {
    /// let mut control = ControlTask::default();
    /// (control.topic, control.subscription) = ("tasks".into(), "run".into());
    /// (control.task, control.max_in_flight) = ("export".into(), Some(2));
    /// client.control_task(&control).await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// `Rejected` if the subscription does not exist or is a stream, if the call changes nothing or has a limit that is
    /// out of range, or if the token lacks the right `admin`.
    pub async fn control_task(&self, control: &ControlTask) -> Result<TaskStatus, Error> {
        self.call(control).await
    }

    /// Returns a page of the live workers of the queues of tasks. A page may be short although more follow.
    ///
    /// # Errors
    /// The same as [`tasks`](Self::tasks).
    pub async fn workers(&self, query: &ListWorkers) -> Result<WorkerPage, Error> {
        self.call(query).await
    }

    /// Returns the running jobs of the queues of tasks, starting with the one that has run longest.
    ///
    /// # Errors
    /// The same as [`tasks`](Self::tasks).
    pub async fn running_jobs(&self, query: &ListRunning) -> Result<RunningPage, Error> {
        self.call(query).await
    }

    /// Counts a queue subscription's unfinished messages and dead letters by the header `millpond-task`, and returns
    /// the counts sorted by name.
    ///
    /// Unlike [`tasks`](Self::tasks), this also works for a subscription that is no queue of tasks.
    /// The broker reads each message, in as many calls as that takes. A message that changes meanwhile is counted in the
    /// state in which it was found.
    ///
    /// # Errors
    /// `Rejected` if the subscription does not exist or is a stream, or if the token may not read the topic.
    pub async fn count_tasks(
        &self,
        topic: &str,
        subscription: &str,
    ) -> Result<Vec<TaskCount>, Error> {
        let mut call = CountTasks::default();
        let mut counter = TaskCounter::default();
        call.topic = topic.to_owned();
        call.subscription = subscription.to_owned();
        // Dead letters come first, so that a message that dies meanwhile is not counted twice.
        for dead in [true, false] {
            let mut next = Some(Offset(0));
            while let Some(from) = next {
                call.dead = dead;
                call.from = from;
                let part = self.call(&call).await?;
                next = part.next;
                part.tasks.into_iter().for_each(|count| counter.add(count));
            }
        }
        Ok(counter.finish())
    }
}
