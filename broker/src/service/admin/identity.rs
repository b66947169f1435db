//! Finds the ID and the task of a message, and the attempts of a finished job, for listings and explanations.

use millpond_protocol::call::{Explain, Explanation, task_in};
use millpond_protocol::control::MessageState;
use millpond_protocol::limits::FRAME_BYTES_MAX;
use millpond_protocol::{MessageView, Offset, TopicId, WireError};

use super::query;
use crate::bodies::BodyError;
use crate::memory::Class;
use crate::service::Context;
use crate::service::auth::Caller;
use crate::service::body_reader::BodyReader;
use crate::shard::admin::subscriptions;

/// Returns the IDs of the messages whose bodies were published at these places.
pub(super) async fn ids_of(
    context: &Context,
    bodies: Vec<(TopicId, Offset)>,
) -> Result<impl Iterator<Item = String> + use<>, WireError> {
    let ids = query(context, move |queue, _| {
        let mut maker = queue.id_maker();
        Ok(Vec::from_iter(bodies.iter().map(|body| maker.id(*body))))
    });
    Ok(ids.await?.into_iter().map(|id| id.to_string()))
}

/// The facts about a job that only its message has, once it is finished.
pub(super) struct Job {
    pub task: Option<String>,
    /// The limit that its send has chosen.
    max_attempts: Option<u32>,
}

impl Job {
    /// Returns `None` for a corrupt message.
    pub fn of(message: &[u8]) -> Option<Self> {
        let (view, _) = MessageView::split(message).ok()?;
        Some(Self {
            task: task_in(&view).map(str::to_owned),
            max_attempts: Some(view.max_attempts().into()).filter(|limit| *limit > 0),
        })
    }

    /// Gives a finished job its own limit or its task's, in place of the subscription's. In a queue of tasks, that is a cap.
    pub async fn correct_attempts(
        &self,
        context: &Context,
        of: Explain,
        explanation: &mut Explanation,
    ) -> Result<(), WireError> {
        if !matches!(
            explanation.state,
            Some(MessageState::Acked | MessageState::Dead)
        ) {
            return Ok(());
        }
        let (task, own) = (self.task.clone().unwrap_or_default(), self.max_attempts);
        let limit = query(context, move |queue, _| {
            let id = subscriptions::find(queue, &of.topic, &of.subscription).ok();
            let Some(id) = id.filter(|id| queue.has_tasks(*id)) else {
                return Ok(own);
            };
            let cap = queue.subscription_config(id).map(|it| it.max_attempts);
            let capped = own.zip(cap).map(|(own, cap)| own.min(cap));
            Ok(capped.or_else(|| queue.task_max_attempts(id, &task)))
        });
        explanation.max_attempts = limit.await?.unwrap_or(explanation.max_attempts);
        Ok(())
    }
}

/// Reads the job with this body, for a command that has reserved no memory.
///
/// An explanation must not fail or wait for the sake of a name. So this returns `None` if the message cannot be read, or
/// if it is large and memory is short.
pub(super) async fn read_job(
    context: &Context,
    caller: &Caller,
    body: (TopicId, Offset),
) -> Option<Job> {
    let mut reader = BodyReader::new(&context.bodies);
    let _permit;
    let run = match reader.read_small(body, std::iter::empty()).await {
        Err(BodyError::TooLarge { .. }) => {
            let (memory, bytes) = (&context.memory, FRAME_BYTES_MAX as u64);
            _permit = memory.try_acquire(bytes, Class::Outbound, &caller.share)?;
            reader.read(body, std::iter::empty()).await.ok()??
        }
        read => read.ok()??,
    };
    Job::of(&run.messages)
}
