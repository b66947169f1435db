//! The subscription from which `receive --forward` takes messages, and the state that only its broker knows.

use std::time::Duration;

use futures_util::{StreamExt, stream};
use millpond_client::internal::{own_backoff_initial, own_max_attempts, own_ttl};
use millpond_client::{
    Client, Error, Explanation, ListTasks, Message, Received, SubscriptionMode, SubscriptionView,
    TaskPage, Timestamp,
};
use millpond_protocol::message::is_broker_header;

use super::sink::Outgoing;
use crate::commands::task::TASK_HEADER;
use crate::failure::Failure;

pub struct Origin {
    client: Client,
    view: SubscriptionView,
}

impl Origin {
    pub fn new(client: &Client, view: &SubscriptionView) -> Self {
        Self { client: client.clone(), view: view.clone() }
    }

    /// Fails for a queue of tasks.
    pub async fn check_movable(&self) -> Result<(), Failure> {
        if self.tasks().await?.total > 0 {
            return Err(unmovable("this is a queue of tasks"));
        }
        Ok(())
    }

    /// Returns a new message in place of each of `sources`, with what is left of its own time to live and attempts.
    pub async fn copies(
        &self,
        sources: &[Outgoing],
    ) -> Result<Vec<Result<Message, Failure>>, Error> {
        // The age is measured by the clock that has stamped the message.
        let expires = sources.iter().any(|source| own_ttl(&source.message).is_some());
        let now = if expires { self.tasks().await?.now } else { Timestamp::default() };
        let copies = stream::iter(sources).map(|source| self.copy(source, now));
        Ok(copies.buffered(LOOKUPS_MAX).collect().await)
    }

    pub async fn explain(&self, message: &Received) -> Result<Explanation, Error> {
        self.client.explain(&self.view.topic, &self.view.name, message.offset()).await
    }

    async fn copy(&self, source: &Outgoing, now: Timestamp) -> Result<Message, Failure> {
        let Outgoing { message, attempt } = source;
        if message.is_damaged() {
            let text = "the message is corrupt; remove it with `millpond message cancel`";
            return Err(Failure::Refused(text.to_owned()));
        }
        let mut ttl = own_ttl(message);
        let has_state = ttl.is_some() || message.header(TASK_HEADER).is_some();
        if has_state && self.view.config.mode == SubscriptionMode::Queue {
            let state = self.explain(message).await?;
            // A subscription becomes a queue of tasks only when its first worker registers.
            if state.part_of.is_some() || state.parts.is_some() || !state.saved.is_empty() {
                return Err(unmovable("this job has a group or steps"));
            }
            // A redrive ends a message's own time to live.
            ttl = ttl.filter(|_| state.redrives == 0);
        }
        let mut copy = Message::new(message.payload().clone()).key(message.key());
        let headers = message.headers().filter(|(name, _)| !is_broker_header(name));
        copy.headers =
            headers.map(|(name, value)| (name.to_owned(), value.to_vec().into())).collect();
        if let Some(ttl) = ttl {
            let age = Duration::from_millis(now.ms_since(message.published_at()));
            copy = copy.ttl(ttl.saturating_sub(age));
        }
        if let Some(limit) = own_max_attempts(message) {
            let left = limit.saturating_sub(*attempt) + 1;
            copy = copy.max_attempts(u16::try_from(left).unwrap_or(u16::MAX));
        }
        if let Some(wait) = own_backoff_initial(message) {
            copy = copy.backoff_initial(wait);
        }
        Ok(copy.without_idempotency_key().without_coalesce_key())
    }

    async fn tasks(&self) -> Result<TaskPage, Error> {
        let mut query = ListTasks::default();
        query.topic = Some(self.view.topic.clone());
        query.subscription = Some(self.view.name.clone());
        query.limit = 1;
        self.client.tasks(&query).await
    }
}

fn unmovable(cause: &str) -> Failure {
    Failure::Conflict(format!(
        "{cause}, and a copy of a job would repeat its finished steps and leave its group; send new jobs to the \
         target, and keep a worker on this queue until it is empty"
    ))
}

/// The maximum number of messages whose state is requested at once.
const LOOKUPS_MAX: usize = 16;
