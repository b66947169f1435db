//! Previews a redrive or a purge of the dead letters that `--offset` or `--id` names.

use millpond_client::{BulkEdit, Client, EditResult, MatchCount, Offset};
use millpond_protocol::control::DeadFilter;

use super::search::find;
use crate::failure::Failure;

/// Returns the offset of the dead letter that a subscription has for the message with this ID.
pub async fn offset_of(
    client: &Client,
    topic: &str,
    subscription: &str,
    id: &str,
) -> Result<Offset, Failure> {
    let location = client.locate_message(id, subscription).await?;
    let letter = if location.topic.as_deref() == Some(topic) {
        client.explain(topic, subscription, location.offset).await?.dead_letter
    } else {
        None
    };
    letter.ok_or_else(|| {
        Failure::Job(format!("{topic}/{subscription} has no dead letter with the ID {id}"))
    })
}

/// Returns the filter of a bulk action that selects by offset, and at most by reason besides.
pub fn filter(job: &BulkEdit) -> Option<DeadFilter> {
    let filter = job.selection.to_dead_filter(job.limit);
    filter.filter(|filter| !filter.offsets.is_empty())
}

/// Returns the result that `job` would have for each dead letter at its offsets that has its reason. Its limit is not applied.
pub async fn preview(client: &Client, job: &BulkEdit) -> Result<Vec<EditResult>, Failure> {
    let topic = &*job.topic;
    let subscription = job.subscription.as_deref();
    let mut selected = Vec::new();
    for offset in job.selection.offsets.iter().copied() {
        let is_selected = match job.selection.reason.zip(subscription) {
            None => true,
            Some((reason, name)) => match find(client, topic, name, offset).await {
                Err(Failure::NoSuchDeadLetter(_)) => false,
                found => found?.letter.reason == reason,
            },
        };
        selected.extend(is_selected.then_some(offset));
    }
    if selected.is_empty() {
        return Ok(Vec::new());
    }
    let previewed = client.preview_edit(topic, subscription, job.edit.clone(), &selected);
    let results = previewed.await?.into_iter().map(|one| one.result);
    // An offset without a dead letter is no match.
    Ok(results.filter(|one| *one != EditResult::Finished).collect())
}

/// Sums up the results of [`preview`] for a bulk action with this limit.
pub fn count(results: &[EditResult], limit: Option<u64>) -> MatchCount {
    let changed = results.iter().filter(|one| **one == EditResult::Changed);
    let all = results.len() as u64;
    let changed = changed.count() as u64;
    let limit = limit.unwrap_or(u64::MAX);
    let mut count = MatchCount::default();
    count.matched = changed.min(limit);
    count.skipped = all.min(limit) - count.matched;
    count
}
