//! Each test takes the counts for a record, applies it, and compares them with what happened.

use millpond_protocol::call::Impact;
use millpond_protocol::control::{DeadFilter, RedriveTarget};
use millpond_protocol::filter::Filter;
use millpond_protocol::policy::{SubscriptionPatch, TopicPatch};
use millpond_protocol::rules::SubscriptionRules;
use millpond_protocol::{Backoff, OnLimit, SubscriptionMode};

use super::*;

const HOUR: u64 = 3_600_000;

impl Rig {
    /// Applies a record and its consequences, and returns the counts that were taken before. A survey in the
    /// smallest steps must give the same.
    fn counted(&mut self, record: &Record<'_>) -> Impact {
        let impact = self.queue.impact(record, self.now);
        let mut survey = self.queue.survey(record);
        while let Some(survey) = survey.as_mut().filter(|survey| !survey.is_complete()) {
            self.queue.continue_survey(survey, 1, self.now);
        }
        assert_eq!(self.queue.surveyed_impact(record, survey, self.now), impact);
        self.apply(record);
        self.run();
        impact
    }

    fn counted_seek(&mut self, subscription: SubscriptionId, to: u64) -> Impact {
        let to = StartPosition::At(Offset(to));
        self.counted(&Record::SubscriptionSeek { subscription, to })
    }

    fn counted_update(&mut self, topic: TopicId, patch: TopicPatch) -> Impact {
        self.counted(&Record::TopicUpdate { topic, patch })
    }

    fn replayable_topic(&mut self) -> TopicId {
        let config = TopicConfig { retention_ms: 100 * HOUR, ..TopicConfig::default() };
        self.topic_with("t", config)
    }

    /// Publishes ten messages and leases six: 0, 1 and 4 are acked, 3 is dead, 2 and 5 stay in flight.
    fn partly_finished(&mut self, topic: TopicId) -> SubscriptionId {
        let sub = self.sub(topic, "s");
        self.publish(topic, 10);
        self.consumer(sub, 1, 6);
        assert_eq!(self.run().len(), 6);
        self.acks(sub, 1, &[(0, 1, 2), (4, 1, 1)]);
        self.settle(sub, 1, 3, 1, reject());
        sub
    }
}

fn message(delay_ms: u64, ttl_ms: u64) -> Message {
    Message { delay_ms, ttl_ms, ..Message::new("x") }
}

fn limit(max_messages: u64, on_limit: OnLimit) -> TopicPatch {
    TopicPatch {
        max_messages: Some(Some(max_messages)),
        on_limit: Some(on_limit),
        ..TopicPatch::default()
    }
}

fn ttl(ms: u64) -> TopicPatch {
    TopicPatch { ttl_ms: Some(Some(ms)), ..TopicPatch::default() }
}

#[test]
fn a_seek_can_both_skip_and_replay_and_counts_no_dead_letter() {
    let mut rig = Rig::new();
    let topic = rig.replayable_topic();
    let sub = rig.partly_finished(topic);
    let forward = rig.counted_seek(sub, 3);
    assert_eq!((forward.from, forward.to), (Some(Offset(2)), Some(Offset(3))));
    assert_eq!((forward.dropped, forward.replayed), (1, 1));
    assert_eq!(rig.view(sub).backlog, 6);
    let back = rig.counted_seek(sub, 0);
    assert_eq!((back.dropped, back.replayed), (0, 3));
    let past_the_end = rig.counted_seek(sub, 99);
    assert_eq!((past_the_end.to, past_the_end.dropped), (Some(Offset(10)), 9));
}

#[test]
fn a_purge_counts_a_redriven_message_below_the_floor_and_a_seek_keeps_it() {
    let mut rig = Rig::new();
    let topic = rig.topic("t");
    let sub = rig.partly_finished(topic);
    rig.ack(sub, 1, 2, 1);
    rig.counted(&Record::Redrive {
        topic: rig.queue.dead_topic("t", "s").unwrap(),
        source_topic: "t",
        subscription: "s",
        filter: DeadFilter::default(),
        rate_per_s: None,
        target: RedriveTarget::Subscription,
    });
    let purge = rig.queue.impact(&Record::TopicPurge { topic }, rig.now);
    assert_eq!((purge.removed, purge.dropped), (6, 6));
    let seek = rig.counted_seek(sub, 6);
    assert_eq!((seek.dropped, seek.replayed), (1, 0));
    assert_eq!(rig.view(sub).backlog, 5);
}

#[test]
fn a_seek_back_counts_replayed_messages_that_are_too_old() {
    let mut rig = Rig::new();
    let topic = rig.replayable_topic();
    let sub = rig.sub(topic, "s");
    let messages = [(0, 0), (0, 0), (0, 9 * HOUR), (0, 1_000)];
    rig.publish_messages(topic, &messages.map(|(delay, ttl)| message(delay, ttl)));
    rig.counted_seek(sub, 4);
    rig.counted_update(topic, ttl(HOUR));
    rig.run_for(2 * HOUR);
    let seek = rig.counted_seek(sub, 0);
    assert_eq!((seek.replayed, seek.dead_lettered), (4, 3));
    assert_eq!((rig.view(sub).backlog, rig.view(sub).dead), (1, 3));
}

#[test]
fn a_seek_back_counts_the_messages_that_its_replay_pushes_out_of_a_full_topic() {
    for (on_limit, dropped, dead_lettered) in
        [(OnLimit::Drop, 1, 0), (OnLimit::DeadLetter, 0, 1), (OnLimit::RefusePublish, 0, 0)]
    {
        let mut rig = Rig::new();
        let topic = rig.topic("t");
        let sub = rig.partly_finished(topic);
        // The six unfinished messages just fit. Replaying message 4 leaves no room for message 2.
        rig.counted_update(topic, limit(6, on_limit));
        let seek = rig.counted_seek(sub, 2);
        assert_eq!((seek.replayed, seek.dropped, seek.dead_lettered), (1, dropped, dead_lettered));
        let view = rig.view(sub);
        assert_eq!((view.backlog, view.dead), (7 - dropped - dead_lettered, 1 + dead_lettered));
    }
}

#[test]
fn a_seek_back_counts_what_is_evicted_before_its_replay_is_sorted_and_expires() {
    let mut rig = Rig::new();
    let topic = rig.replayable_topic();
    let sub = rig.sub(topic, "s");
    let other = rig.sub(topic, "other");
    rig.set_rules(sub, SubscriptionRules::new().priorities(true));
    rig.publish_messages(topic, &[0, 1_000, 0].map(|ttl| message(0, ttl)));
    rig.counted_seek(sub, 2);
    rig.run_for(HOUR);
    rig.counted_update(topic, limit(2, OnLimit::DeadLetter));
    assert_eq!((rig.view(other).backlog, rig.view(other).dead), (2, 1));
    let seek = rig.counted_seek(sub, 1);
    assert_eq!((rig.view(other).backlog, rig.view(other).dead), (1, 2));
    assert_eq!((seek.replayed, seek.dead_lettered), (1, 2));
}

#[test]
fn a_purge_counts_a_message_once_however_many_subscriptions_need_it() {
    let mut rig = Rig::new();
    let topic = rig.replayable_topic();
    let first = rig.partly_finished(topic);
    let second = rig.sub(topic, "other");
    rig.counted_seek(second, 4);
    let unsubscribe = Record::SubscriptionDelete { subscription: first };
    let unsubscribe = rig.queue.impact(&unsubscribe, rig.now);
    assert_eq!((unsubscribe.dropped, unsubscribe.dead_letters_left), (6, 1));
    let purge = rig.counted(&Record::TopicPurge { topic });
    assert_eq!((purge.removed, purge.dropped), (10, 7));
}

#[test]
fn a_lower_limit_counts_only_the_unfinished_messages_that_it_evicts() {
    for (on_limit, dropped, dead_lettered) in
        [(OnLimit::Drop, 3, 0), (OnLimit::DeadLetter, 0, 3), (OnLimit::RefusePublish, 0, 0)]
    {
        let mut rig = Rig::new();
        let topic = rig.topic("t");
        let sub = rig.partly_finished(topic);
        let impact = rig.counted_update(topic, limit(3, on_limit));
        assert_eq!((impact.dropped, impact.dead_lettered), (dropped, dead_lettered));
        assert_eq!(impact.blocks_publishes, on_limit == OnLimit::RefusePublish);
        let view = rig.view(sub);
        assert_eq!((view.backlog, view.dead), (6 - dropped - dead_lettered, 1 + dead_lettered));
    }
}

#[test]
fn a_stream_subscription_loses_what_a_limit_would_dead_letter() {
    let mut rig = Rig::new();
    let topic = rig.topic("t");
    let mode = SubscriptionMode::Stream;
    let sub = rig.sub_with(topic, "s", SubscriptionConfig { mode, ..plain() });
    rig.publish(topic, 10);
    let impact = rig.counted_update(topic, limit(4, OnLimit::DeadLetter));
    assert_eq!((impact.dropped, impact.dead_lettered), (6, 0));
    assert_eq!(rig.view(sub).backlog, 4);
}

#[test]
fn a_shorter_retention_counts_the_finished_messages_that_it_removes() {
    let mut rig = Rig::new();
    let topic = rig.replayable_topic();
    rig.partly_finished(topic);
    let patch = TopicPatch { retention_ms: Some(0), ..TopicPatch::default() };
    let impact = rig.counted_update(topic, patch);
    assert_eq!((impact.removed, impact.dropped), (2, 0));
    assert_eq!(rig.queue.first_kept(topic), Offset(2));
}

#[test]
fn a_shorter_ttl_counts_old_messages_and_those_that_wait_too_long() {
    let mut rig = Rig::new();
    let topic = rig.topic("t");
    let sub = rig.sub(topic, "s");
    rig.publish_messages(topic, &[message(0, 0), message(0, 0), message(0, 9 * HOUR)]);
    rig.run_for(2 * HOUR);
    rig.publish_messages(
        topic,
        &[message(5 * HOUR, 0), message(1_000, 0), message(5 * HOUR, 9 * HOUR)],
    );
    rig.consumer(sub, 1, 1);
    assert_eq!(rig.offsets(), [0]);
    let impact = rig.counted_update(topic, ttl(HOUR));
    assert_eq!((impact.dead_lettered, impact.expire_before_due), (1, 1));
    assert_eq!(rig.view(sub).dead, 1);
    assert_eq!(rig.counted_update(topic, ttl(2 * HOUR)), Impact::default());
}

#[test]
fn a_ttl_drops_old_messages_in_a_topic_without_subscriptions() {
    let mut rig = Rig::new();
    let topic = rig.topic("t");
    rig.publish_messages(topic, &[message(0, 0), message(0, 0), message(0, 9 * HOUR)]);
    rig.run_for(2 * HOUR);
    let impact = rig.counted_update(topic, ttl(HOUR));
    assert_eq!((impact.removed, impact.dropped, impact.dead_lettered), (2, 2, 0));
    assert_eq!(rig.queue.first_kept(topic), Offset(2));
}

#[test]
fn a_shorter_max_age_counts_retries_that_are_due_too_late() {
    let mut rig = Rig::new();
    let topic = rig.topic("t");
    let backoff = Backoff::Fixed { wait_ms: 2 * HOUR };
    let subscription = rig.sub_with(topic, "s", SubscriptionConfig { backoff, ..plain() });
    rig.publish_messages(topic, &[message(0, 0), message(0, 0), message(2 * HOUR, 9 * HOUR)]);
    rig.consumer(subscription, 1, 1);
    rig.run();
    rig.nack(subscription, 1, 0, 1);
    let patch = SubscriptionPatch { max_age_ms: Some(Some(HOUR)), ..SubscriptionPatch::default() };
    let impact = rig.counted(&Record::SubscriptionUpdate { subscription, patch });
    assert_eq!((impact.dead_lettered, impact.expire_before_due), (0, 2));
}

fn update(
    subscription: SubscriptionId,
    patch: SubscriptionPatch,
    rules: SubscriptionRules,
) -> Record<'static> {
    let update = Record::SubscriptionUpdate { subscription, patch };
    update.with_rules(crate::Rules::Subscription(rules)).unwrap()
}

#[test]
fn a_shorter_max_age_is_counted_by_the_rules_that_follow_the_update() {
    for (before, change, drops) in [
        (false, None, false),
        (false, Some(true), true),
        (true, None, true),
        (true, Some(false), false),
    ] {
        let mut rig = Rig::new();
        let topic = rig.topic("t");
        let sub = rig.sub(topic, "s");
        rig.set_rules(sub, SubscriptionRules::new().drop_expired(before));
        rig.publish(topic, 10);
        rig.run_for(2 * HOUR);
        let mut rules = SubscriptionRules::new();
        rules.drop_expired = change;
        let patch =
            SubscriptionPatch { max_age_ms: Some(Some(HOUR)), ..SubscriptionPatch::default() };
        let impact = rig.counted(&update(sub, patch, rules));
        let dead = if drops { 0 } else { 10 };
        assert_eq!((impact.dropped, impact.dead_lettered), (10 - dead, dead));
        assert_eq!((rig.view(sub).backlog, rig.view(sub).dead), (0, dead));
    }
}

#[test]
fn a_preview_refuses_what_the_update_refuses() {
    let mut rig = Rig::new();
    let topic = rig.topic("t");
    let sub = rig.partly_finished(topic);
    let empty = rig.sub(topic, "empty");
    let mode = SubscriptionMode::Stream;
    let stream = rig.sub_with(topic, "stream", SubscriptionConfig { mode, ..plain() });
    let none = SubscriptionPatch::default;
    let no_rules = SubscriptionRules::new;
    let dead_letter =
        |name: &str| SubscriptionPatch { dead_letter: Some(name.to_owned()), ..none() };
    let no_attempts = SubscriptionPatch { max_attempts: Some(0), ..none() };
    for (record, expected) in [
        (update(sub, no_attempts, no_rules()), ErrorCode::InvalidPolicy),
        (update(sub, none(), no_rules().breaker_after(1)), ErrorCode::InvalidPolicy),
        (update(sub, none(), no_rules().order_by_key(true)), ErrorCode::InvalidPolicy),
        (update(stream, none(), no_rules().fair(true)), ErrorCode::WrongMode),
        (update(sub, dead_letter("other"), no_rules()), ErrorCode::NotEmpty),
        (update(empty, dead_letter("t"), no_rules()), ErrorCode::DeadLetterCycle),
        (Record::TopicUpdate { topic, patch: ttl(0) }, ErrorCode::InvalidPolicy),
    ] {
        let refused = rig.queue.preview(&record, rig.now).unwrap_err();
        assert_eq!(refused.code, expected);
        assert_eq!(rig.apply(&record), Applied::Error(refused));
    }
}

#[test]
fn counts_say_when_a_filter_has_yet_to_test_their_messages() {
    let mut rig = Rig::new();
    let topic = rig.replayable_topic();
    let sub = rig.sub(topic, "s");
    let filter = Filter::new(["region=eu"]).unwrap();
    rig.set_rules(sub, SubscriptionRules::new().filter(filter));
    rig.publish(topic, 10);
    rig.run_for(2 * HOUR);
    assert!(!rig.counted_seek(sub, 10).depends_on_filter);
    let back = rig.counted_seek(sub, 0);
    assert_eq!((back.replayed, back.depends_on_filter), (10, true));
    assert!(rig.counted_update(topic, ttl(HOUR)).depends_on_filter);
}

#[test]
fn a_new_filter_does_not_put_the_backlog_at_risk() {
    let mut rig = Rig::new();
    let topic = rig.topic("t");
    let sub = rig.sub(topic, "s");
    rig.publish(topic, 10);
    let rules = SubscriptionRules::new().filter(Filter::new(["region=eu"]).unwrap());
    let impact = rig.counted(&update(sub, SubscriptionPatch::default(), rules));
    assert_eq!((impact.dropped, impact.depends_on_filter), (0, false));
    rig.run_for(2 * HOUR);
    let impact = rig.counted_update(topic, ttl(HOUR));
    assert_eq!((impact.dead_lettered, impact.depends_on_filter), (10, false));
}

#[test]
fn a_redriven_message_is_counted_by_the_rules_that_follow_the_update_too() {
    let mut rig = Rig::new();
    let topic = rig.topic("t");
    let sub = rig.sub(topic, "s");
    rig.publish(topic, 1);
    rig.consumer(sub, 1, 1);
    rig.run();
    rig.settle(sub, 1, 0, 1, reject());
    rig.counted(&Record::Redrive {
        topic: rig.queue.dead_topic("t", "s").unwrap(),
        source_topic: "t",
        subscription: "s",
        filter: DeadFilter::default(),
        rate_per_s: None,
        target: RedriveTarget::Subscription,
    });
    rig.run_for(2 * HOUR);
    let patch = SubscriptionPatch { max_age_ms: Some(Some(HOUR)), ..SubscriptionPatch::default() };
    let impact = rig.counted(&update(sub, patch, SubscriptionRules::new().drop_expired(true)));
    assert_eq!((impact.dropped, impact.dead_lettered), (1, 0));
    assert_eq!((rig.view(sub).backlog, rig.view(sub).dead), (0, 0));
}
