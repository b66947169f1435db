//! Checks that the token may make every step of a plan, so that a missing scope does not stop a run halfway.

use std::collections::BTreeMap;

use millpond_client::{Client, Error, ErrorCode, Request, TopicPatch};

use super::step::Step;

/// A step that the token may not make, and the broker's refusal.
pub struct Denied<'a> {
    pub step: &'a Step,
    pub error: Error,
    /// Whether the token may make no step at all, but may read their topics.
    pub is_read_only: bool,
}

/// Returns the first step that the token may not make.
pub async fn check<'a>(steps: &'a [Step], client: &Client) -> Result<Option<Denied<'a>>, Error> {
    let mut first = BTreeMap::new();
    for (index, step) in steps.iter().enumerate() {
        for topic in step.administered_topics() {
            first.entry(topic).or_insert(index);
        }
    }
    let mut denied = Vec::new();
    let mut is_read_only = true;
    for (topic, index) in first {
        // The broker checks rights before it looks for the topic.
        let name = topic.to_owned();
        let patch = TopicPatch::default();
        match client.preview(Request::TopicUpdate { name, patch }).await {
            Err(error) if is_refusal(&error) => {
                is_read_only = is_read_only
                    && !client.topic(topic).await.is_err_and(|error| is_refusal(&error));
                denied.push((index, error));
            }
            Err(error) if error.code().is_none() => {
                return Err(error);
            }
            _ => is_read_only = false,
        }
    }
    let first = denied.into_iter().min_by_key(|(index, _)| *index);
    Ok(first.map(|(index, error)| Denied { step: &steps[index], error, is_read_only }))
}

fn is_refusal(error: &Error) -> bool {
    error.code() == Some(ErrorCode::Unauthorized)
}
