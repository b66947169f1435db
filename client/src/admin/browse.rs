//! Inspects the messages of a queue subscription without delivering them, and removes finished ones.

use millpond_protocol::Offset;
use millpond_protocol::call::{
    Explain, Explanation, FinishedPage, FinishedPurged, ListFinished, ListFinishedJobs, ListReady,
    MessageOutcome, MessageStatus, PurgeFinished, ReadMessages, ReadyList, ShowMessage,
};
use millpond_protocol::control::Response;

use crate::admin::PeekPage;
use crate::client::Client;
use crate::error::Error;

/// # Inspecting a subscription's messages
impl Client {
    /// Returns one page of the messages at or after `from` that a consumer could get now. Takes no lease.
    /// [`read_messages`](Self::read_messages) returns their contents.
    ///
    /// # Errors
    /// `Rejected` for a stream subscription.
    pub async fn ready_messages(
        &self,
        topic: &str,
        subscription: &str,
        from: Offset,
    ) -> Result<ReadyList, Error> {
        let topic = topic.to_owned();
        let subscription = subscription.to_owned();
        self.call(&ListReady { topic, subscription, from }).await
    }

    /// Like [`peek`](Self::peek), but `from` may also be a redriven message below the topic's first offset.
    ///
    /// # Errors
    /// As [`request`](Self::request).
    pub async fn read_messages(
        &self,
        topic: &str,
        from: Offset,
        limit: u32,
    ) -> Result<PeekPage, Error> {
        let topic = topic.to_owned();
        match self.call(&ReadMessages { topic, from, limit }).await?.response {
            Some(Response::Messages { messages, next, more }) => {
                Ok(PeekPage { messages, next, more })
            }
            _ => Err(Error::Protocol("its reply has no messages".to_owned())),
        }
    }

    /// Returns a message's counts and failures, and its outcome or every reason why it is waiting. Changes nothing.
    ///
    /// # Errors
    /// The same as [`ready_messages`](Self::ready_messages).
    pub async fn explain(
        &self,
        topic: &str,
        subscription: &str,
        offset: Offset,
    ) -> Result<Explanation, Error> {
        let topic = topic.to_owned();
        let subscription = subscription.to_owned();
        self.call(&Explain { topic, subscription, offset }).await
    }

    /// Returns one page of at most `limit` finished messages below `before`, by falling offset. A subscription has them
    /// only for as long as its topic retains them.
    ///
    /// # Errors
    /// The same as [`ready_messages`](Self::ready_messages).
    pub async fn finished_messages(
        &self,
        topic: &str,
        subscription: &str,
        outcome: Option<MessageOutcome>,
        before: Option<Offset>,
        limit: u32,
    ) -> Result<FinishedPage, Error> {
        let topic = topic.to_owned();
        let subscription = subscription.to_owned();
        self.call(&ListFinished { topic, subscription, outcome, before, limit }).await
    }

    /// Like [`finished_messages`](Self::finished_messages), for the jobs of one task.
    ///
    /// # Errors
    /// The same as [`ready_messages`](Self::ready_messages).
    pub async fn finished_jobs(
        &self,
        topic: &str,
        subscription: &str,
        task: &str,
        outcome: Option<MessageOutcome>,
        before: Option<Offset>,
        limit: u32,
    ) -> Result<FinishedPage, Error> {
        let all = ListFinished {
            topic: topic.to_owned(),
            subscription: subscription.to_owned(),
            outcome,
            before,
            limit,
        };
        self.call(&ListFinishedJobs::new(all, task)).await
    }

    /// Like [`finished_jobs`](Self::finished_jobs), and can also select by the time at which the jobs were finished.
    ///
    /// # Errors
    /// The same as [`ready_messages`](Self::ready_messages).
    pub async fn list_finished_jobs(&self, list: &ListFinishedJobs) -> Result<FinishedPage, Error> {
        self.call(list).await
    }

    /// Removes up to 4,096 finished messages from a subscription's history. While the reply has a `next`, repeat the call
    /// with that as `from`.
    ///
    /// # Errors
    /// The same as [`ready_messages`](Self::ready_messages).
    pub async fn purge_finished(&self, purge: &PurgeFinished) -> Result<FinishedPurged, Error> {
        self.call(purge).await
    }

    /// Returns the state of one message, with its retry time or its dead-letter reason.
    ///
    /// # Errors
    /// The same as [`ready_messages`](Self::ready_messages).
    pub async fn message_status(
        &self,
        topic: &str,
        subscription: &str,
        offset: Offset,
    ) -> Result<MessageStatus, Error> {
        let topic = topic.to_owned();
        let subscription = subscription.to_owned();
        self.call(&ShowMessage { topic, subscription, offset }).await
    }
}
