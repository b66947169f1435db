//! Counts that depend on many rows. `tests/queries/impact.rs` checks that the size of the steps changes none.

use millpond_protocol::OnLimit;
use millpond_protocol::call::Impact;
use millpond_protocol::control::DeadReason;
use millpond_protocol::policy::{SubscriptionPatch, TopicPatch};

use super::*;
use crate::{Keep, Survey};

const HOUR: u64 = 3_600_000;

impl Rig {
    /// Surveys the rows for a record in steps, which must be many and short.
    #[track_caller]
    fn survey_in_steps(&mut self, record: &Record<'_>) -> Survey {
        let mut survey = self.queue.survey(record).unwrap();
        let mut steps = Vec::new();
        while !survey.is_complete() {
            steps.push(
                self.work_of(|rig| rig.queue.continue_survey(&mut survey, STEP_ROWS_MAX, rig.now)),
            );
        }
        assert_spread(&steps);
        survey
    }

    /// Returns the counts of a record, and asserts that after its survey they cost less than a round.
    #[track_caller]
    fn count_in_steps(&mut self, record: &Record<'_>) -> Impact {
        let survey = Some(self.survey_in_steps(record));
        let before = self.queue.work();
        let impact = self.queue.surveyed_impact(record, survey, self.now);
        assert!(self.queue.work() - before < DISPATCH_WORK_MAX);
        assert_eq!(impact, self.queue.impact(record, self.now));
        impact
    }
}

/// Returns a subscription whose `MANY` messages are all dead, and its dead-letter topic.
fn with_dead_letters(retention_ms: u64) -> (Rig, SubscriptionId, TopicId) {
    let mut rig = Rig::large();
    let config = TopicConfig { retention_ms, ..TopicConfig::default() };
    let topic = rig.topic_with("t", config);
    let sub = rig.sub(topic, "s");
    rig.publish(topic, MANY);
    rig.consumer(sub, 1, 0);
    rig.settle_next(sub, MANY, &reject());
    let dead = rig.queue.dead_topic("t", "s").unwrap();
    (rig, sub, dead)
}

fn redrive(topic: TopicId, reason: Option<DeadReason>) -> Record<'static> {
    Record::Redrive {
        topic,
        source_topic: "t",
        subscription: "s",
        filter: DeadFilter { reason, ..DeadFilter::default() },
        rate_per_s: None,
        target: RedriveTarget::Subscription,
    }
}

#[test]
fn counts_over_many_dead_letters_take_bounded_steps() {
    let (mut rig, subscription, topic) = with_dead_letters(HOUR);
    let to = StartPosition::Earliest;
    let seek = rig.count_in_steps(&Record::SubscriptionSeek { subscription, to });
    assert_eq!((seek.replayed, seek.dropped), (0, 0));

    let reason = Some(DeadReason::Rejected);
    let purge = rig.count_in_steps(&Record::DeadPurge {
        topic,
        source_topic: "t",
        subscription: "s",
        filter: DeadFilter { reason, ..DeadFilter::default() },
    });
    assert_eq!(purge.removed, MANY);

    assert!(rig.queue.survey(&redrive(topic, None)).is_none());
    let redrive = redrive(topic, reason);
    let counted = rig.survey_in_steps(&redrive).counted_redrive(&redrive);
    let before = rig.queue.work();
    let Applied::Redrive(view) = rig.apply(&counted.unwrap()) else {
        panic!("the redrive was refused");
    };
    assert!(view.total == MANY && rig.queue.work() - before < 100);
    rig.rounds();
    assert_eq!(rig.view(subscription).dead, 0);
}

#[test]
fn counts_of_a_shorter_lifetime_over_many_retries_and_delays_take_bounded_steps() {
    let (mut rig, topic, subscription) = with_retries(Rig::large(), MANY);
    rig.publish_like(topic, MANY, |message| message.delay_ms = HOUR);
    let patch =
        SubscriptionPatch { max_age_ms: Some(Some(HOUR / 2)), ..SubscriptionPatch::default() };
    let update = Record::SubscriptionUpdate { subscription, patch };
    assert_eq!(rig.count_in_steps(&update).expire_before_due, MANY);

    rig.wait(2_000);
    rig.publish_like(topic, MANY, |message| message.ttl_ms = HOUR);
    rig.wait(2_000);
    let patch = TopicPatch { ttl_ms: Some(Some(1_000)), ..TopicPatch::default() };
    let impact = rig.count_in_steps(&Record::TopicUpdate { topic, patch });
    assert_eq!(impact.dead_lettered, 2 * MANY);
}

#[test]
fn the_count_of_a_lower_limit_over_many_redriven_messages_takes_bounded_steps() {
    let (mut rig, _, dead) = with_dead_letters(0);
    rig.apply(&redrive(dead, None));
    rig.rounds();
    let patch = TopicPatch {
        max_messages: Some(Some(100)),
        on_limit: Some(OnLimit::Drop),
        ..TopicPatch::default()
    };
    let topic = TopicId(1);
    let impact = rig.count_in_steps(&Record::TopicUpdate { topic, patch });
    assert_eq!(impact.dropped, MANY - 100);
}

#[test]
fn dead_letters_that_no_subscription_has_read_are_counted_without_reading_them() {
    let (mut rig, _, topic) = with_dead_letters(0);
    rig.apply(&Record::SubscriptionCreate {
        topic,
        name: "late",
        config: plain(),
        start: StartPosition::Latest,
    });
    rig.queue = Queue::restore(rig.queue.options.clone(), rig.queue.chunks().into_iter()).unwrap();
    let before = rig.queue.work();
    let impact = rig.queue.impact(&Record::TopicPurge { topic }, rig.now);
    assert_eq!((impact.removed, impact.dropped), (MANY, MANY));
    assert!(rig.queue.work() - before < 100);
}

#[test]
fn the_check_for_orphans_reads_few_of_many_dead_letters() {
    let (mut rig, subscription, dead) = with_dead_letters(0);
    rig.apply(&Record::SubscriptionDelete { subscription });
    let before = rig.queue.work();
    let all = DeadFilter::default();
    let are_orphans = |target| rig.queue.are_orphans(dead, "t", "s", &all, target);
    assert!(are_orphans(RedriveTarget::Subscription) && !are_orphans(RedriveTarget::Topic));
    assert!(rig.queue.work() - before < 100);
}

#[test]
fn a_replay_and_a_seek_to_a_time_keep_many_delayed_messages_in_bounded_steps() {
    for is_replay in [true, false] {
        let mut rig = Rig::large();
        let config = TopicConfig { retention_ms: 100 * HOUR, ..TopicConfig::default() };
        let topic = rig.topic_with("t", config);
        let subscription = rig.sub(topic, "s");
        // Before the time, after it, and in the future.
        for (count, delay_ms) in [(3, HOUR), (MANY, 3 * HOUR), (MANY, 9 * HOUR)] {
            rig.publish_like(topic, count, |message| message.delay_ms = delay_ms);
        }
        rig.run_for(2 * HOUR);
        let keep = if is_replay { Keep::All } else { Keep::DueFrom(rig.now) };
        let to = StartPosition::At(Offset(rig.publish(topic, 1)));
        rig.run_for(2 * HOUR);

        let record = Record::SubscriptionRewind { subscription, to, keep };
        let skipped = if is_replay { 0 } else { 3 };
        if !is_replay {
            let impact = rig.count_in_steps(&record);
            assert_eq!((impact.scheduled_kept, impact.returned_kept), (2 * MANY, 0));
        }
        assert_eq!(rig.queue.impact(&record, rig.now).dropped, skipped);
        let begin = rig.queue.plan_bulk(&record).unwrap();
        rig.apply(&begin);
        let (rounds, _) = rig.rounds();
        assert!(rounds.iter().all(|work| *work <= 16 * STEP_ROWS_MAX as u64), "{rounds:?}");
        assert_complete(&rig, &record, Some(MANY + 4 - skipped));
        assert_eq!(rig.view(subscription).scheduled, MANY);
    }
}
