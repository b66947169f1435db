//! Finds the ID and the task of a message, and the attempts of a finished job, for listings and explanations.

use millpond_protocol::call::{Explain, Explanation, task_in};
use millpond_protocol::control::MessageState;
use millpond_protocol::limits::FRAME_BYTES_MAX;
use millpond_protocol::{MessageView, Offset, TopicId, WireError};
use millpond_queue::Queue;

use crate::bodies::BodyError;
use crate::resources::memory::Class;
use crate::service::Context;
use crate::service::access::auth::Caller;
use crate::service::admin::query;
use crate::service::consuming::body_reader::BodyReader;
use crate::shard::admin::subscriptions;

/// Returns the IDs of the messages whose bodies were published at these places.
pub(in crate::service::admin) async fn ids_of(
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
pub(in crate::service::admin) struct Job {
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
    pub fn correct_attempts(&self, queue: &Queue, of: &Explain, explanation: &mut Explanation) {
        if !matches!(explanation.state, Some(MessageState::Acked | MessageState::Dead)) {
            return;
        }
        let mut limit = self.max_attempts;
        let id = subscriptions::find(queue, &of.topic, &of.subscription).ok();
        if let Some(id) = id.filter(|id| queue.has_tasks(*id)) {
            let task = self.task.as_deref().unwrap_or_default();
            let cap = queue.subscription_config(id).map(|it| it.max_attempts);
            let capped = limit.zip(cap).map(|(own, cap)| own.min(cap));
            limit = capped.or_else(|| queue.task_max_attempts(id, task));
        }
        explanation.max_attempts = limit.unwrap_or(explanation.max_attempts);
    }
}

/// Reads the job with this body, for a command that has reserved no memory.
///
/// An explanation must not fail or wait for the sake of a name. So this returns `None` if the message cannot be read, or
/// if it is large and memory is short.
pub(in crate::service::admin) async fn read_job(
    context: &Context,
    caller: &Caller,
    body: (TopicId, Offset),
) -> Option<Job> {
    let mut reader = BodyReader::new(&context.bodies);
    let _permit;
    let run = match reader.read_small(body, std::iter::empty()).await {
        Err(BodyError::TooLarge { .. }) => {
            let memory = &context.memory;
            let bytes = FRAME_BYTES_MAX as u64;
            _permit = memory.try_acquire(bytes, Class::Outbound, &caller.share)?;
            reader.read(body, std::iter::empty()).await.ok()??
        }
        read => read.ok()??,
    };
    Job::of(&run.messages)
}
