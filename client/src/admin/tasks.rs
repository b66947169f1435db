//! Counts messages by task. Against a broker that is too old, this fails with `Error::Version`.

use millpond_protocol::Offset;
use millpond_protocol::call::{CountTasks, TaskCount, TaskCounter};

use crate::client::Client;
use crate::error::Error;

impl Client {
    /// Counts a queue subscription's unfinished messages and dead letters by the header `millpond-task`, and returns
    /// the counts sorted by name.
    ///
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
        let (mut call, mut counter) = (CountTasks::default(), TaskCounter::default());
        (call.topic, call.subscription) = (topic.to_owned(), subscription.to_owned());
        // Dead letters come first, so that a message that dies meanwhile is not counted twice.
        for dead in [true, false] {
            let mut next = Some(Offset(0));
            while let Some(from) = next {
                (call.dead, call.from) = (dead, from);
                let part = self.call(&call).await?;
                next = part.next;
                part.tasks.into_iter().for_each(|count| counter.add(count));
            }
        }
        Ok(counter.finish())
    }
}
