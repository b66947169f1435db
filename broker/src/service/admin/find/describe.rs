//! Gives the matches of a search their contents and their state in each subscription, with one query for a batch.

use bytes::Bytes;
use futures_util::future::try_join_all;
use millpond_protocol::call::{Explain, Fate, FoundMessage, Value};
use millpond_protocol::limits::{FATES_MAX, RESPONSE_BYTES_MAX};
use millpond_protocol::{Offset, Timestamp, TopicId, WireError};
use millpond_queue::Queue;

use super::Position;
use crate::outbound::push::Origins;
use crate::service::Context;
use crate::service::admin::messages::identity::Job;
use crate::service::admin::messages::{Draft, Reports};
use crate::service::admin::query;
use crate::service::consuming::body_reader::BodyReader;

/// The maximum number of matches in a batch. Its query also takes no further match once it has this many explanations.
pub(super) const BATCH_MAX: usize = 64;
/// An upper bound on the fields of a page with one match, apart from its bytes and its subscriptions.
const ROW_BYTES: usize = 512;

#[derive(Copy, Clone)]
pub(super) struct Match {
    pub body: (TopicId, Offset),
    pub bytes: usize,
}

/// A match, and the shard's part of its explanation in each subscription.
struct Drafted {
    found: FoundMessage,
    drafts: Vec<(String, Draft)>,
}

/// Describes one or more matches from the start of a batch. One that has just been removed is `None`.
pub(super) async fn describe(
    context: &Context,
    reader: &mut BodyReader<'_>,
    batch: &[(Position, Match)],
) -> Result<Vec<(Position, Option<FoundMessage>)>, WireError> {
    // The log is read forward, so from the end of the batch.
    let bodies = Vec::from_iter(batch.iter().map(|(_, found)| found.body));
    let mut rising = Vec::new();
    for nth in (0..batch.len()).rev() {
        let run = reader.read(bodies[nth], bodies[..nth].iter().rev().copied()).await?;
        let found = run.map(|run| {
            let mut found = FoundMessage::default();
            // Copied, so that the page does not keep whole records in memory.
            found.published_at = run.stamp;
            found.message = Bytes::copy_from_slice(&run.messages);
            found
        });
        rising.push((batch[nth].0, bodies[nth], found));
    }

    let origins = context.push_origins.clone();
    let rows = query(context, move |queue, now| {
        let mut rows = Vec::new();
        let mut explained = 0;
        let mut ids = queue.id_maker();
        while explained < BATCH_MAX
            && let Some((at, body, found)) = rising.pop()
        {
            let mut drafted = None;
            if let Some(mut found) = found {
                found.id = ids.id(body).to_string();
                drafted = Drafted::new(queue, at, found, &origins, now)?;
            }
            explained += drafted.as_ref().map_or(0, |it| it.drafts.len());
            rows.push((at, drafted));
        }
        Ok(rows)
    });

    let mut described = Vec::new();
    for (at, drafted) in rows.await? {
        described.push(match drafted {
            Some(drafted) => (at, Some(drafted.complete(context).await?)),
            None => (at, None),
        });
    }
    Ok(described)
}

impl Drafted {
    /// Returns `None` if the topic has just been deleted.
    fn new(
        queue: &Queue,
        at: Position,
        mut found: FoundMessage,
        origins: &Origins,
        now: Timestamp,
    ) -> Result<Option<Self>, WireError> {
        let Some((topic, mut names)) = queue.entered_by(at.topic, at.offset) else {
            return Ok(None);
        };
        let job = Job::of(&found.message);
        let mut drafts = Vec::new();
        for name in names.by_ref().take(FATES_MAX) {
            let call = Explain {
                topic: topic.to_owned(),
                subscription: name.to_owned(),
                offset: at.offset,
            };
            let mut draft = Draft::new(queue, &call, Reports::LeftOut, origins, now)?;
            if let Some(job) = &job {
                job.correct_attempts(queue, &call, &mut draft.explanation);
            }
            drafts.push((call.subscription, draft));
        }
        found.topic = topic.to_owned();
        found.offset = at.offset;
        found.more_subscriptions = names.count() as u32;
        Ok(Some(Self { found, drafts }))
    }

    async fn complete(self, context: &Context) -> Result<FoundMessage, WireError> {
        let Self { mut found, drafts } = self;
        let fates = drafts.into_iter().map(|(subscription, draft)| async move {
            let mut fate = Fate::default();
            (fate.subscription, fate.explanation) =
                (subscription, draft.complete(context).await?.0);
            Ok::<_, WireError>(fate)
        });
        found.subscriptions = try_join_all(fates).await?;
        // A message of the maximum size leaves little room in a reply.
        while size(&found) > RESPONSE_BYTES_MAX && found.subscriptions.pop().is_some() {
            found.more_subscriptions += 1;
        }
        Ok(found)
    }
}

/// Returns an upper bound on the bytes that a match adds to a reply.
pub(super) fn size(found: &FoundMessage) -> usize {
    ROW_BYTES + found.message.len() + found.subscriptions.encode().len()
}
