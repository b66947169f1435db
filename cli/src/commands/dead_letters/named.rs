//! Previews a redrive or a purge of the dead letters that `--offset` names.

use millpond_client::{BulkEdit, Client, EditResult, MatchCount, Offset};

use super::search::find;
use crate::failure::Failure;

/// Returns the result that `job` would have for each dead letter at these offsets that has its reason. Its limit is not applied.
pub async fn preview(
    client: &Client,
    job: &BulkEdit,
    offsets: &[u64],
) -> Result<Vec<EditResult>, Failure> {
    let (topic, subscription) = (&*job.topic, job.subscription.as_deref());
    let mut selected = Vec::new();
    for offset in offsets.iter().copied().map(Offset) {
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

/// Sums up the results of [`preview`] for a job with this limit.
pub fn count(results: &[EditResult], limit: Option<u64>) -> MatchCount {
    let changed = results.iter().filter(|one| **one == EditResult::Changed);
    let (all, changed) = (results.len() as u64, changed.count() as u64);
    let limit = limit.unwrap_or(u64::MAX);
    let mut count = MatchCount::default();
    count.matched = changed.min(limit);
    count.skipped = all.min(limit) - count.matched;
    count
}
