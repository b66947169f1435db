//! Shows that the sequences find the three causes of loss in the rules of feature level 2.
//!
//! Those rules fail a whole sequence within a few steps. So each search keeps only some kinds of operation, and one fault
//! cannot hide another.

use millpond_queue::Level;

use crate::broker::Variant;
use crate::features::Feature;
use crate::operations::Operation::{self, *};
use crate::runner::{self, Verdict};
use crate::sequence::Sequence;

const SEQUENCES_MAX: usize = 256;
const SEQUENCES_AT_ONCE: usize = 16;

#[tokio::test]
async fn a_backlog_that_is_deleted_without_a_cause_is_found_and_shrunk() {
    let kind = "a message that nobody has handled is deleted";
    let found = find(&[], &[Publish, Subscribe, Unsubscribe], kind).await;
    let shrunk = runner::shrink(found).await;
    assert!(shrunk.sequence.size() <= 6, "{}", shrunk.sequence);
    let printed = Sequence::parse(&shrunk.sequence.to_string()).unwrap();
    assert_eq!(runner::run(&[printed], shrunk.variant).await[0].kind(), Some(kind));
}

#[tokio::test]
async fn a_seek_that_rebuilds_the_state_is_found() {
    let revived = "a message is listed after it has left as [Cancelled]";
    find(&[], &[Publish, Cancel, Seek], revived).await;
    find(&[], &[Publish, Reschedule, Seek], "a message has a wrong due time").await;
}

#[tokio::test]
async fn a_message_that_enters_before_its_filter_has_passed_it_is_found() {
    let kind = "a message is listed although the filter excludes it";
    find(&[Feature::Filter, Feature::Retention], &[Publish, Overlap], kind).await;
}

/// Returns a sequence that has this kind of fault at level 2, and none at the newest level.
async fn find(features: &[Feature], operations: &[Operation], kind: &str) -> Verdict {
    let at = |level: Level| Variant { level: level.number(), has_small_steps: true };
    let narrowed = |seed| {
        let mut sequence = Sequence::new(seed);
        sequence.features = features.to_vec();
        sequence.steps.retain(|(_, operation)| operations.contains(operation));
        sequence
    };
    let sequences = Vec::from_iter((0..).take(SEQUENCES_MAX).map(narrowed));
    for some in sequences.chunks(SEQUENCES_AT_ONCE) {
        let verdicts = runner::run(some, at(Level::Accounting)).await;
        if let Some(found) = verdicts.into_iter().find(|it| it.kind() == Some(kind)) {
            let today = runner::run(std::slice::from_ref(&found.sequence), at(Level::NEWEST)).await;
            assert_eq!(today[0].kind(), None, "{}", found.sequence);
            return found;
        }
    }
    panic!("none of {SEQUENCES_MAX} sequences finds that {kind}");
}
