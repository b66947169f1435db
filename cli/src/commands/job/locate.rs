//! Finds a job and its state from its ID.

use millpond_api::json::{MessageSummary, Named, SummaryState};
use millpond_client::{Client, Explanation, Offset};
use millpond_protocol::message_id::MessageId;

use crate::commands::task::RUN;
use crate::failure::Failure;
use crate::output::terminal::printable;

/// A job, and its state when it was looked up.
pub struct LocatedJob {
    pub id: MessageId,
    pub topic: String,
    pub subscription: String,
    pub offset: Offset,
    pub explanation: Explanation,
}

impl LocatedJob {
    /// Looks a job up in the subscription that the libraries use, or else in its topic's only one.
    pub async fn find(client: &Client, id: MessageId) -> Result<Self, Failure> {
        let unknown = || {
            Failure::Job(format!(
                "no job has the ID {id}: it is from another broker, its queue was deleted, or a restore has left it out"
            ))
        };
        let location = client.locate_message(&id.to_string(), RUN).await?;
        let topic = location.topic.ok_or_else(unknown)?;
        let offset = location.offset;
        let subscription = match &location.subscriptions[..] {
            [only] => only.clone(),
            [] => {
                return Err(Failure::Job(format!(
                    "job {id} is at offset {offset} of {topic}, which has no queue subscription yet; start a worker first"
                )));
            }
            several => {
                return Err(Failure::Job(format!(
                    "{id} is at offset {offset} of {topic}, which has several subscriptions: {}; name one, as in `millpond message explain {topic}/{} {offset}`",
                    several.join(", "),
                    several[0]
                )));
            }
        };
        let explanation = client.explain(&topic, &subscription, offset).await?;
        let job = Self { id, topic, subscription, offset, explanation };
        match job.state() {
            SummaryState::Unknown => Err(unknown()),
            _ => Ok(job),
        }
    }

    /// Returns the state in the words of the libraries.
    pub fn state(&self) -> SummaryState {
        MessageSummary::from(&self.explanation).state.0
    }

    /// Returns the words by which a sentence names the job.
    pub fn name(&self) -> String {
        let task = self.explanation.task.as_deref();
        let task = task.map(|task| format!(" of {}", printable(task)));
        format!("job {}{}", self.id, task.unwrap_or_default())
    }

    /// Returns the failure of a command that the job's state does not allow. `advice` follows the state.
    pub fn refusal(&self, advice: &str) -> Failure {
        let state = match self.state() {
            SummaryState::Succeeded => "has succeeded".to_owned(),
            SummaryState::Forgotten => "is finished, and its history has ended".to_owned(),
            state => format!("is {}", state.name()),
        };
        Failure::Job(format!("{} {state}{advice}", self.name()))
    }

    /// Returns the offset of its dead letter, which differs from its own.
    pub fn dead_letter(&self) -> Result<Offset, Failure> {
        self.explanation.dead_letter.ok_or_else(|| {
            self.refusal(match self.state() {
                SummaryState::Dead => ", but its dead letter has been removed",
                _ => ", so it has no dead letter",
            })
        })
    }
}
