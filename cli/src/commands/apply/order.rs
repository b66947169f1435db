//! Orders the steps of a plan so that no state on the way loses a message that the file would keep.
//!
//! A topic's TTL, limits and retention act on its subscriptions as those are at that moment. So every topic is first
//! loosened, then the subscriptions are set, and only then are topics tightened.

use millpond_client::{OnLimit, TopicConfig, TopicPatch};

use super::step::Step;

/// How a topic's update is divided.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Timing {
    /// Whether the update makes a setting stricter, and therefore waits for the subscriptions.
    pub tightens: bool,
    /// The loosening part of an update that also tightens. It is made before all steps.
    pub loosening: Option<TopicPatch>,
}

impl Timing {
    pub fn of(current: &TopicConfig, wanted: &TopicConfig) -> Self {
        let higher = |a: Option<u64>, b: Option<u64>| a.zip(b).map(|(a, b)| a.max(b));
        let harm = |action: &OnLimit| match action {
            OnLimit::RefusePublish => 0,
            OnLimit::DeadLetter => 1,
            OnLimit::Drop => 2,
        };
        let loose = TopicConfig {
            retention_ms: current.retention_ms.max(wanted.retention_ms),
            max_bytes: higher(current.max_bytes, wanted.max_bytes),
            max_messages: higher(current.max_messages, wanted.max_messages),
            on_limit: std::cmp::min_by_key(current.on_limit, wanted.on_limit, harm),
            ttl_ms: higher(current.ttl_ms, wanted.ttl_ms),
        };
        let tightens = loose != *wanted;
        let loosening = (tightens && loose != *current).then_some(TopicPatch {
            retention_ms: Some(loose.retention_ms),
            max_bytes: Some(loose.max_bytes),
            max_messages: Some(loose.max_messages),
            on_limit: Some(loose.on_limit),
            ttl_ms: Some(loose.ttl_ms),
        });
        Self { tightens, loosening }
    }
}

/// Returns the steps in the order in which they are made.
pub fn of_execution(steps: &[Step]) -> Vec<&Step> {
    let mut ordered: Vec<_> = steps.iter().collect();
    ordered.sort_by_key(|step| match step.timing.tightens {
        true => 1,
        false if step.schedule().is_some() || step.action() == "delete" => 2,
        false => 0,
    });
    // A topic's new subscriptions come first, so that they exist before an update narrows a filter.
    let is_set = |step: &Step| step.subscription.is_some() && step.action() != "delete";
    for of_topic in ordered.chunk_by_mut(|a, b| a.topic == b.topic && is_set(a) && is_set(b)) {
        of_topic.sort_by_key(|step| step.action() != "create");
    }
    ordered
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_update_that_loosens_and_tightens_is_divided() {
        let config =
            |ttl_ms, max_messages| TopicConfig { ttl_ms, max_messages, ..TopicConfig::default() };
        let current = config(Some(5), None);
        assert_eq!(Timing::of(&current, &config(None, None)), Timing::default());
        let stricter = Timing::of(&current, &config(Some(4), None));
        assert_eq!((stricter.tightens, stricter.loosening), (true, None));
        let mixed = Timing::of(&current, &config(Some(6), Some(1)));
        assert!(mixed.tightens);
        assert_eq!(current.patched(&mixed.loosening.unwrap()), config(Some(6), None));
    }
}
