//! TagQueue, UntagQueue and ListQueueTags. A tag is the label `tag:KEY`.

use std::collections::{BTreeMap, BTreeSet};

use super::{Call, Outcome};
use crate::http::sqs::error::SqsError;
use crate::http::sqs::request::{QueueOnly, TAGS_MAX, TagQueue, Tags, UntagQueue};
use crate::http::sqs::response::{Repeated, Writer};
use crate::http::sqs::text::first_invalid;
use crate::service::admin::queues::Labels;

const PREFIX: &str = "tag:";
const KEY_CHARACTERS_MAX: usize = 128;
const VALUE_CHARACTERS_MAX: usize = 256;

impl Call<'_> {
    pub(super) async fn tag(&self, input: TagQueue) -> Outcome {
        let queue = self.queue(input.queue_url)?;
        if input.tags.0.count == 0 {
            return Err(SqsError::missing("Tags"));
        }
        let _editing = self.begin_label_edit().await?;
        let labels = to_labels(&queue, input.tags, &self.describe(&queue).await?.labels)?;
        self.update_labels(&queue, labels).await
    }

    pub(super) async fn untag(&self, input: UntagQueue) -> Outcome {
        let queue = self.queue(input.queue_url)?;
        let keys = BTreeSet::from_iter(input.tag_keys.all("TagKeys")?);
        if keys.is_empty() {
            return Err(invalid_key());
        }
        let labels = keys.iter().map(|key| Ok((label_of(key)?, None)));
        let labels = labels.collect::<Result<_, SqsError>>()?;
        self.update_labels(&queue, labels).await
    }

    pub(super) async fn list_tags(&self, input: QueueOnly, out: &mut Writer) -> Outcome {
        let labels = self.describe(&self.queue(input.queue_url)?).await?.labels;
        let tags = labels
            .iter()
            .filter_map(|(label, value)| Some((label.strip_prefix(PREFIX)?, value.as_str())));
        out.map(Repeated("Tags", "Tag"), "Key", tags, Writer::string);
        Ok(())
    }
}

/// Validates tags for a queue that has the labels `existing`, and returns the labels to set.
pub(super) fn to_labels(
    queue: &str,
    tags: Tags,
    existing: &Labels,
) -> Result<Vec<(String, Option<String>)>, SqsError> {
    let mut labels = BTreeMap::new();
    for (key, value) in tags.0.items {
        if value.chars().count() > VALUE_CHARACTERS_MAX || first_invalid(&value).is_some() {
            return Err(SqsError::invalid(
                "Tag values must be between 0 and 256 characters in length, and valid in XML.",
            ));
        }
        labels.insert(label_of(&key)?, Some(value));
    }
    let kept =
        existing.keys().filter(|label| label.starts_with(PREFIX) && !labels.contains_key(*label));
    if kept.count() + tags.0.count > TAGS_MAX {
        return Err(SqsError::invalid(format!("Too many tags added for queue {queue}.")));
    }
    Ok(labels.into_iter().collect())
}

fn label_of(key: &str) -> Result<String, SqsError> {
    if !(1..=KEY_CHARACTERS_MAX).contains(&key.chars().count()) {
        return Err(invalid_key());
    }
    match first_invalid(key) {
        Some(_) => {
            Err(SqsError::invalid("A tag key contains a character that XML does not allow."))
        }
        None => Ok(format!("{PREFIX}{key}")),
    }
}

fn invalid_key() -> SqsError {
    SqsError::invalid("Tag keys must be between 1 and 128 characters in length.")
}
