//! `millpond job show` and `wait`.

use std::time::Duration;

use bytes::Bytes;
use millpond_api::json::{self, Content, FullExplanation, MessageSummary, Named, SummaryState};
use millpond_client::{Client, Error, ErrorCode, MessageView, Selection, Timestamp};
use millpond_protocol::message_id::MessageId;
use serde_json::Value;

use super::locate::LocatedJob;
use crate::commands::dead_letters::payload;
use crate::commands::message::explain;
use crate::failure::Failure;
use crate::output::terminal::printable;
use crate::output::{self, Format};
use crate::values::{text, timestamp};

/// How often `wait` looks at the job.
const POLL: Duration = Duration::from_millis(250);
/// The maximum number of characters of the arguments that are shown to people. The JSON has all of them.
const ARGUMENTS_CHARS_MAX: usize = 4_096;

pub async fn run(client: &Client, job: &LocatedJob, format: Format) -> Result<(), Failure> {
    let (sent_at, message) = match stored(client, job).await {
        // A token may be allowed to see a dead job's state, but not its dead letter.
        Err(error) if error.code() == Some(ErrorCode::Unauthorized) => None,
        found => found?,
    }
    .unwrap_or_default();
    if format == Format::Json {
        return output::line(json_text(job, sent_at, &message));
    }
    let mut fields = vec![("id", job.id.to_string())];
    let task = job.explanation.task.as_deref();
    fields.extend(task.map(|task| ("task", printable(task))));
    fields.push(("queue", format!("{}/{}", job.topic, job.subscription)));
    let outcome = job.explanation.outcome.map(|it| it.as_str());
    fields.push(match (job.state(), outcome) {
        (SummaryState::Removed, Some(outcome)) => ("state", format!("removed ({outcome})")),
        (state, _) => ("state", state.name().to_owned()),
    });
    if let Ok((view, _)) = MessageView::split(&message) {
        fields.push(("arguments", payload(&message, ARGUMENTS_CHARS_MAX)));
        let key = Some(view.key()).filter(|key| !key.is_empty());
        fields.extend(key.map(|key| ("key", text::short(key, key.len()))));
    }
    fields.extend(sent_at.map(|at| ("sent", timestamp::short(at))));
    let mut explanation = job.explanation.clone();
    for reason in &mut explanation.reasons {
        if let Some(command) = &mut reason.command
            && command.starts_with("millpond message run-now ")
        {
            *command = format!("millpond job run-now {}", job.id);
        }
    }
    explain::print(&job.topic, &job.subscription, &explanation, fields)
}

pub async fn wait(client: &Client, id: MessageId, format: Format) -> Result<(), Failure> {
    let mut job = LocatedJob::find(client, id).await?;
    while !MessageSummary::from(&job.explanation).finished {
        tokio::time::sleep(POLL).await;
        job = LocatedJob::find(client, id).await?;
    }
    run(client, &job, format).await?;
    match job.state() {
        SummaryState::Succeeded => Ok(()),
        _ => Err(job.refusal("")),
    }
}

/// Returns the time of the job's send and its encoded message, from the listing that has it in its present state.
async fn stored(
    client: &Client,
    job: &LocatedJob,
) -> Result<Option<(Option<Timestamp>, Bytes)>, Error> {
    let topic = &job.topic;
    let name = &job.subscription;
    let offset = job.offset;
    if let Some(dead) = job.explanation.dead_letter {
        let one = Selection::all().only_offsets([dead]);
        let mut page = client.find_dead_letters(topic, name, &one, dead, 1).await?;
        let letter = page.letters.pop().map(|it| it.letter);
        return Ok(letter.map(|it| (Some(it.published_at), it.message)));
    }
    if !MessageSummary::from(&job.explanation).finished {
        let one = Selection::all().only_offsets([offset]);
        let mut page = client.messages(topic, Some(name), &one, offset, 1).await?;
        if let Some(found) = page.messages.pop() {
            return Ok(Some((found.published_at, found.message)));
        }
    }
    let page = client.finished_messages(topic, name, None, Some(offset.next()), 1);
    let found = page.await?.messages.pop().filter(|it| it.offset == offset);
    Ok(found.map(|it| (it.published_at, it.message)))
}

/// Returns the fields of `message explain`, with the job's place and content, and its state in the libraries' words.
fn json_text(job: &LocatedJob, sent_at: Option<Timestamp>, message: &[u8]) -> String {
    // The result, the progress and the saved values are inserted last, so that they stay as they were written.
    let mut plain = job.explanation.clone();
    plain.result = None;
    plain.progress = None;
    plain.saved.clear();
    let mut object: Value =
        serde_json::from_str(&FullExplanation::text(&plain)).unwrap_or_default();
    object["state"] = job.state().name().into();
    object["topic"] = job.topic.as_str().into();
    object["subscription"] = job.subscription.as_str().into();
    object["offset"] = job.offset.0.into();
    object["published_at"] = sent_at.map(timestamp::rfc3339).into();
    if let Value::Object(content) = json::value(&Content::decode(message)) {
        for (name, value) in content {
            object[name] = value;
        }
    }
    FullExplanation::insert_reports(object.to_string(), &job.explanation)
}
