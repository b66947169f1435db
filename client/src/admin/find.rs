//! Searches the stored messages.

use millpond_protocol::Offset;
use millpond_protocol::call::{
    FindMessages, FoundMessage, FoundPage, ListParts, LocateMessage, MessageLocation, MessageQuery,
    PartPage, ShowMessageId,
};

use crate::client::Client;
use crate::error::Error;

/// # Finding messages
impl Client {
    /// Returns up to `limit` (at most 1,000) of the messages that match, newest first, each with its state in every
    /// subscription. `from` is the `next` of the previous page. A finished message is found while its topic retains it.
    ///
    /// The broker limits the time of each call, so a page may be short or empty although more follow.
    ///
    /// ```no_run
    /// # use millpond_client::{Client, Error, MessageQuery};
    /// # async fn example(client: &Client) -> Result<(), Error> {
    /// let (query, mut from) = (MessageQuery::all().key("order-4711"), None::<String>);
    /// loop {
    ///     let page = client.find_messages(&query, from.as_deref(), 100).await?;
    ///     for found in &page.messages {
    ///         println!("{} {}: {:?}", found.topic, found.offset, found.subscriptions);
    ///     }
    ///     from = page.next;
    ///     if from.is_none() {
    ///         return Ok(());
    ///     }
    /// }
    /// # }
    /// ```
    ///
    /// # Errors
    /// `Rejected` for an invalid condition, or if the topic does not exist.
    pub async fn find_messages(
        &self,
        query: &MessageQuery,
        from: Option<&str>,
        limit: u32,
    ) -> Result<FoundPage, Error> {
        query.check().map_err(Error::Rejected)?;
        let query = query.clone();
        let from = from.map(str::to_owned);
        self.call(&FindMessages { query, from, limit }).await
    }

    /// Returns the newest message that matches, with its state in every subscription. A query with an
    /// [ID](MessageQuery::id) needs no search.
    ///
    /// # Errors
    /// The same as [`find_messages`](Self::find_messages).
    pub async fn find_message(&self, query: &MessageQuery) -> Result<Option<FoundMessage>, Error> {
        let mut from = None::<String>;
        loop {
            let mut page = self.find_messages(query, from.as_deref(), 1).await?;
            if !page.messages.is_empty() || page.next.is_none() {
                return Ok(page.messages.pop());
            }
            from = page.next;
        }
    }

    /// Returns the topic, the subscriptions and the offset of the message with this ID. Unlike a search, it reads no
    /// message, and follows one that was redriven to its topic. If the topic has the subscription `preferred`, only that is returned.
    ///
    /// # Errors
    /// `Rejected` if the ID is no UUID, or if the token has no scope for the topic.
    pub async fn locate_message(
        &self,
        id: &str,
        preferred: &str,
    ) -> Result<MessageLocation, Error> {
        let mut call = LocateMessage::default();
        call.id = id.to_owned();
        call.preferred = preferred.to_owned();
        self.call(&call).await
    }

    /// Returns a page of the parts of a follow-up. It may be short or empty although more follow.
    /// [`JobHandle::parts`](crate::JobHandle::parts) does the paging, and decodes the results.
    ///
    /// # Errors
    /// `Rejected` if the job is no follow-up, if its group is forgotten, or if the token may not read one of its topics.
    pub async fn list_parts(&self, call: &ListParts) -> Result<PartPage, Error> {
        self.call(call).await
    }

    /// Returns the ID of the message that was published at an offset, as HTTP clients, the libraries and the console know
    /// it. It costs one request, and does not check that the message exists. Ask only after the message is
    /// acknowledged: an offset that is still free gets another ID if the broker restarts.
    ///
    /// # Errors
    /// `Rejected` if the topic does not exist.
    pub async fn message_id(&self, topic: &str, offset: Offset) -> Result<String, Error> {
        let call = ShowMessageId { topic: topic.to_owned(), offset };
        Ok(self.call(&call).await?.id)
    }
}
