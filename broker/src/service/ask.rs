//! Sends one input to the shard and waits for its result, for a client that keeps no stream.
//!
//! The wait ends with an error if the broker stops or loses the lead. Whether a write took effect is unknown then.

use millpond_protocol::{ErrorCode, WireError};
use tokio::sync::oneshot;

use super::Context;
use super::cluster::Cluster;
use crate::resources::memory::Permit;
use crate::runner::thread::{Envelope, Question};
use crate::shard::admin::Submission;
use crate::shard::io::{AckAndPublish, Done, Input, Operation, Output, StreamId};
use crate::shard::requests::exchange::{Exchange, Exchanged};
use crate::shard::requests::groups::NewMessages;
use crate::shard::requests::saved_values::Save;
use crate::status::cluster_state::Serving;

/// One request to the shard, within one period of serving.
pub(crate) struct Ask<'a> {
    context: &'a Context,
    pub stream: StreamId,
    pub serving: Serving,
}

impl<'a> Ask<'a> {
    /// Fails if this broker does not lead its cluster.
    pub async fn new(context: &'a Context) -> Result<Self, WireError> {
        let serving = context.cluster.admit().await;
        Ok(Self {
            context,
            stream: context.new_stream(),
            serving: serving.ok_or_else(|| Cluster::not_leader(None))?,
        })
    }

    /// Returns another request within the same period of serving.
    pub fn with_new_stream(&self) -> Self {
        Self { stream: self.context.new_stream(), ..*self }
    }

    pub async fn save(&self, save: Save) -> Result<Done, WireError> {
        done(self.ask(Question::Save(Box::new(save))).await?)
    }

    pub async fn operate(&self, operation: Operation) -> Result<Done, WireError> {
        let stream = self.stream;
        let operation = Box::new(operation);
        self.send(Input::Operation { stream, operation }).await
    }

    pub async fn send(&self, input: Input<Option<Permit>>) -> Result<Done, WireError> {
        done(self.ask(Question::Input(input)).await?)
    }

    pub async fn ack_and_publish(&self, request: AckAndPublish) -> Result<Done, WireError> {
        let question = Question::AckAndPublish(Box::new(request));
        done(self.ask(question).await?)
    }

    pub async fn start_group(&self, new: NewMessages) -> Result<Done, WireError> {
        done(self.ask(Question::StartGroup(new)).await?)
    }

    pub async fn exchange(&self, exchange: Exchange) -> Result<Exchanged, WireError> {
        let (sender, mut result) = oneshot::channel();
        let respond = Box::new(|exchanged| {
            // The caller may have been cancelled.
            let _ = sender.send(exchanged);
            Output::Done(Box::new(Ok(Done::Nothing)))
        });
        self.ask(Question::Exchange(Box::new(exchange), respond)).await?;
        result.try_recv().map_err(|_| outcome_unknown())?
    }

    /// Waits for the output of a command from this stream.
    pub async fn command(&self, submission: Box<Submission>) -> Result<(), WireError> {
        let output = self.round_trip(|reply| Envelope::Command(submission, Some(reply)));
        output.await.map(drop)
    }

    pub fn ask(&self, question: Question) -> impl Future<Output = Result<Output, WireError>> {
        self.round_trip(|reply| Envelope::Ask(self.stream, reply, question))
    }

    /// Sends the message during this call, so that the future need not store it.
    fn round_trip(
        &self,
        message: impl FnOnce(oneshot::Sender<Output>) -> Envelope,
    ) -> impl Future<Output = Result<Output, WireError>> {
        let (reply, response) = oneshot::channel();
        let sent = self.context.shard.send(message(reply));
        let unregister = Unregister::new(self.context, self.stream);
        async move {
            sent.await.map_err(|_| stopped())?;
            let output = self.while_serving(response).await?;
            let output = output.map_err(|_| outcome_unknown())?;
            unregister.disarm();
            Ok(output)
        }
    }

    /// Runs `work` unless this broker loses the lead first.
    pub async fn while_serving<T>(&self, work: impl Future<Output = T>) -> Result<T, WireError> {
        tokio::select! {
            biased;
            result = work => Ok(result),
            _ = self.context.cluster.ended(self.serving) => Err(outcome_unknown()),
        }
    }
}

/// Removes a stream from the shard's router when dropped.
struct Unregister<'a> {
    context: &'a Context,
    stream: Option<StreamId>,
}

impl<'a> Unregister<'a> {
    fn new(context: &'a Context, stream: StreamId) -> Self {
        let stream = Some(stream);
        Self { context, stream }
    }

    fn disarm(mut self) {
        self.stream = None;
    }
}

impl Drop for Unregister<'_> {
    fn drop(&mut self) {
        // Without a runtime the process is ending, and the router with it.
        if let (Some(stream), Ok(runtime)) = (self.stream, tokio::runtime::Handle::try_current()) {
            let shard = self.context.shard.clone();
            runtime.spawn(async move { shard.send(Envelope::Unregister(stream)).await });
        }
    }
}

fn done(output: Output) -> Result<Done, WireError> {
    match output {
        Output::Done(result) => *result,
        _ => Err(outcome_unknown()),
    }
}

pub(super) fn stopped() -> WireError {
    WireError::new(ErrorCode::Draining, "the broker is shutting down; try again")
}

pub fn outcome_unknown() -> WireError {
    let text = "the broker stopped or lost the lead of its cluster before it could respond; the request may or may not \
                have taken effect";
    WireError::new(ErrorCode::Ambiguous, text)
}

pub(crate) fn unexpected(result: &dyn std::fmt::Debug) -> WireError {
    debug_assert!(false, "unexpected result: {result:?}");
    let text = "the broker produced the wrong kind of response; please report this bug";
    WireError::new(ErrorCode::Ambiguous, text)
}
