//! Shows that the sequences find faults. A *sabotage* is a request of which the book is not told, so its effect looks like
//! the broker's own fault.
//!
//! Each search keeps only some kinds of operation, so that one fault cannot hide another.

use anyhow::Result;
use serde_json::{Value, json};

use crate::broker::Variant;
use crate::features::Feature;
use crate::operations::Operation::{self, *};
use crate::runner::{self, Verdict};
use crate::sequence::Sequence;
use crate::user::User;

const VARIANT: Variant = Variant { has_small_steps: true };
const SEQUENCES_MAX: usize = 256;
const SEQUENCES_AT_ONCE: usize = 16;

#[derive(Copy, Clone)]
pub enum Sabotage {
    /// Deletes the backlog of a topic that has no subscription.
    Delete,
    /// Brings back the finished messages.
    Revive,
    Postpone,
    RemoveFilter,
}

impl Sabotage {
    /// Sends the request if the topic's state allows it.
    pub async fn run(self, user: &mut User) -> Result<()> {
        let offsets = Vec::from_iter(0..=user.book.end());
        let (method, path, body) = match (self, user.book.accounts.first()) {
            (Self::Delete, None) => ("POST", format!("{}/purge", user.topic), Value::Null),
            (Self::Revive, Some(account)) => {
                let edit = json!({"action": "run_again", "offsets": offsets});
                ("POST", format!("{}/messages/edit", account.path), edit)
            }
            (Self::Postpone, Some(account)) => {
                let edit = json!({"action": "reschedule", "delay_ms": 5_000, "offsets": offsets});
                ("POST", format!("{}/messages/edit", account.path), edit)
            }
            (Self::RemoveFilter, Some(account)) => {
                ("PATCH", account.path.clone(), json!({"filter": []}))
            }
            _ => return Ok(()),
        };
        user.is_stale = true;
        user.api.change(method, &path, &body).await
    }
}

#[tokio::test]
async fn a_backlog_that_is_deleted_without_a_cause_is_found_and_shrunk() {
    let kind = "a message that nobody has handled is deleted";
    let found = find(Sabotage::Delete, &[], &[Publish, Subscribe, Unsubscribe], kind).await;
    let shrunk = runner::shrink(found).await;
    assert!(shrunk.sequence.size() <= 6, "{}", shrunk.sequence);
    let mut printed = Sequence::parse(&shrunk.sequence.to_string()).unwrap();
    printed.sabotage = Some(Sabotage::Delete);
    assert_eq!(runner::run(&[printed], VARIANT).await[0].kind(), Some(kind));
}

#[tokio::test]
async fn a_cancelled_message_that_comes_back_is_found() {
    let kind = "a message is listed after it has left as [Cancelled]";
    find(Sabotage::Revive, &[Feature::Retention], &[Publish, Cancel], kind).await;
}

#[tokio::test]
async fn a_due_time_that_changes_by_itself_is_found() {
    find(Sabotage::Postpone, &[], &[Publish], "a message has a wrong due time").await;
}

#[tokio::test]
async fn a_message_that_enters_despite_its_filter_is_found() {
    let kind = "a message is listed although the filter excludes it";
    find(Sabotage::RemoveFilter, &[Feature::Filter], &[Publish], kind).await;
}

/// Returns a sequence that has this kind of fault with the sabotage, and none without it.
async fn find(
    sabotage: Sabotage,
    features: &[Feature],
    operations: &[Operation],
    kind: &str,
) -> Verdict {
    let narrowed = |seed| {
        let mut sequence = Sequence::new(seed);
        sequence.features = features.to_vec();
        sequence.steps.retain(|(_, operation)| operations.contains(operation));
        sequence.sabotage = Some(sabotage);
        sequence
    };
    let sequences = Vec::from_iter((0..).take(SEQUENCES_MAX).map(narrowed));
    for some in sequences.chunks(SEQUENCES_AT_ONCE) {
        let verdicts = runner::run(some, VARIANT).await;
        if let Some(found) = verdicts.into_iter().find(|it| it.kind() == Some(kind)) {
            let honest = Sequence { sabotage: None, ..found.sequence.clone() };
            assert_eq!(runner::run(&[honest], VARIANT).await[0].kind(), None, "{}", found.sequence);
            return found;
        }
    }
    panic!("none of {SEQUENCES_MAX} sequences finds that {kind}");
}
