//! The rules of topics and subscriptions: atomic changes, their stored bytes, and rules from a newer version.

use millpond_protocol::policy::{SubscriptionPatch, TopicPatch};
use millpond_protocol::rules::{SubscriptionRules, TopicRules};

use super::*;
use crate::{RecordError, RestoreError, Rules, kind};

const TOPIC: TopicId = TopicId(1);
const SUB: SubscriptionId = SubscriptionId(1);

fn for_topic(record: Record<'static>, text: &str) -> Record<'static> {
    let rules = TopicRules::new().description(text);
    record.with_rules(Rules::Topic(rules)).unwrap()
}

fn for_subscription(record: Record<'static>, text: &str) -> Record<'static> {
    let rules = SubscriptionRules::new().description(text);
    record.with_rules(Rules::Subscription(rules)).unwrap()
}

fn update(max_attempts: u32) -> Record<'static> {
    let patch =
        SubscriptionPatch { max_attempts: Some(max_attempts), ..SubscriptionPatch::default() };
    Record::SubscriptionUpdate { subscription: SUB, patch }
}

fn topic_update(text: &str) -> Record<'static> {
    let topic = TOPIC;
    let patch = TopicPatch::default();
    for_topic(Record::TopicUpdate { topic, patch }, text)
}

fn described() -> Rig {
    let mut rig = Rig::new();
    let config = TopicConfig::default();
    rig.apply(&for_topic(Record::TopicCreate { name: "t", config }, "T"));
    let create = Record::SubscriptionCreate {
        topic: TOPIC,
        name: "s",
        config: SubscriptionConfig::default(),
        start: StartPosition::Earliest,
    };
    rig.apply(&for_subscription(create, "S"));
    rig
}

fn settings(queue: &Queue) -> (u32, Option<&str>) {
    let config = queue.subscription_config(SUB).unwrap();
    let rules = queue.subscription_rules(SUB).unwrap();
    (config.max_attempts, rules.description.as_deref())
}

#[test]
fn settings_and_rules_change_together_or_not_at_all() {
    let mut rig = described();
    assert_eq!(settings(&rig.queue), (16, Some("S")));
    for invalid in
        [for_subscription(update(0), "valid"), for_subscription(update(3), &"x".repeat(1_025))]
    {
        let outcome = rig.apply(&invalid);
        assert!(matches!(outcome, Applied::Error(error) if error.code == ErrorCode::InvalidPolicy));
        assert_eq!(settings(&rig.queue), (16, Some("S")));
    }
    rig.apply(&update(4));
    assert_eq!(settings(&rig.queue), (4, Some("S")));
    rig.apply(&for_subscription(update(5), ""));
    assert_eq!(settings(&rig.queue), (5, None));
}

#[test]
fn an_incremental_snapshot_has_the_changed_rules() {
    let mut rig = described();
    let first = rig.queue.snapshot().dirty;
    rig.apply(&topic_update("new topic text"));
    rig.apply(&for_subscription(update(3), "new"));
    let chunks = first.into_iter().chain(rig.queue.snapshot().dirty);
    let latest: std::collections::BTreeMap<_, _> = chunks.collect();
    let restored = Queue::restore(Options::default(), latest.into_iter()).unwrap();
    assert_eq!(settings(&restored), (3, Some("new")));
    let expected = TopicRules::new().description("new topic text");
    assert_eq!(restored.topic_rules(TOPIC), Some(&expected));
}

#[test]
fn rules_fit_only_the_records_that_configure_their_object() {
    let rules = || Rules::Topic(TopicRules::new());
    assert_eq!(update(3).with_rules(rules()), None);
    assert_eq!(Record::TopicPurge { topic: TOPIC }.with_rules(rules()), None);
    assert_eq!(topic_update("T").with_rules(rules()), None);
    let nested = Record::decode(kind::WithRules, &[kind::WithRules, 0, 1, 0]);
    assert!(matches!(nested, Err(RecordError::Layout { .. })));
}

/// One field with tag 1, holding a present string of one byte.
const RULES_BYTES: [u8; 7] = [1, 1, 4, 1, 2, 1, b'T'];

#[test]
fn a_record_has_these_bytes_and_an_unknown_rule_asks_for_a_newer_version() {
    let mut bytes = Vec::new();
    topic_update("T").encode(&mut bytes);
    let head = [3, 6, 1, 0, 0, 0, 0, 0, 7];
    assert_eq!(bytes, [&head[..], &RULES_BYTES].concat());
    bytes[head.len() + 1] = 99;
    assert_eq!(Record::decode(70, &bytes), Err(RecordError::Kind(70)));
}

#[test]
fn a_snapshot_has_these_bytes_and_an_unknown_rule_asks_for_a_newer_version() {
    let mut chunks = described().queue.chunks();
    let mut all = chunks.iter_mut().map(|(_, bytes)| bytes);
    let chunk = all.find(|bytes| bytes.ends_with(&RULES_BYTES)).unwrap();
    let mut bytes = chunk.to_vec();
    bytes[chunk.len() - RULES_BYTES.len() + 1] = 99;
    *chunk = bytes.into();
    let restored = Queue::restore(Options::default(), chunks.into_iter());
    assert!(matches!(restored, Err(RestoreError::Format(_))));
}
