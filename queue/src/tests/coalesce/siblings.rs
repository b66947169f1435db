//! The jobs of one coalesce key behind limits, in outages and under an operator's commands.

use millpond_protocol::control::{DeadFilter, MessageState, RedriveTarget};
use millpond_protocol::policy::SubscriptionPatch;
use millpond_protocol::rules::TopicRules;

use super::*;
use crate::{Change, Collection, TakePart, WorkerTake};

pub(super) const NONE: [u64; 0] = [];

/// The kinds of update that no repeat can absorb, and plain ones.
fn updates() -> [Message; 4] {
    [unique(), debounced(), unique().ttl(3_600 * SECOND), unique().delay(5 * SECOND)]
}

pub(super) fn failure(delay_ms: Option<u64>) -> Action {
    Action::Nack { delay_ms, code: 1, reason: String::new() }
}

fn with_rules(rules: SubscriptionRules) -> (Rig, TopicId, SubscriptionId) {
    let mut rig = Rig::new();
    let topic = rig.topic("t");
    let sub = rig.ruled_sub(topic, "s", rules);
    (rig, topic, sub)
}

/// Returns a subscription in strict order, which has run `count` jobs of one key and is about to replay them.
fn replaying(count: u64) -> (Rig, TopicId, SubscriptionId) {
    let mut rig = Rig::new();
    let config = TopicConfig { retention_ms: 3_600_000, ..TopicConfig::default() };
    let topic = rig.topic_with("t", config);
    let subscription = rig.ruled_sub(topic, "s", SubscriptionRules::new().max_retrying(1));
    let patch = SubscriptionPatch { max_in_flight: Some(1), ..SubscriptionPatch::default() };
    rig.apply(&Record::SubscriptionUpdate { subscription, patch });
    for offset in 0..count {
        rig.send_coalescing(topic, unique());
        assert_eq!(rig.work_off(subscription), [offset]);
    }
    let to = StartPosition::Earliest;
    rig.apply(&Record::SubscriptionSeek { subscription, to });
    (rig, topic, subscription)
}

pub(super) fn offsets(leases: &[LeaseName]) -> Vec<u64> {
    leases.iter().map(|lease| lease.offset.0).collect()
}

impl Rig {
    /// Acknowledges the jobs of takes of one until there are none, and returns them.
    pub(super) fn work_off(&mut self, sub: SubscriptionId) -> Vec<u64> {
        let next = || {
            let lease = self.take_granted(sub, 1).pop()?;
            self.act(sub, lease, Action::Ack).unwrap();
            Some(lease.offset.0)
        };
        std::iter::from_fn(next).collect()
    }

    fn own_reasons(&self, sub: SubscriptionId, offset: u64) -> Vec<String> {
        let explanation = self.queue.explain(sub, Offset(offset), self.now).unwrap();
        let codes = explanation.reasons.into_iter().map(|reason| reason.code);
        codes.filter(|code| !code.starts_with("no_")).collect()
    }
}

#[test]
fn a_successor_waits_for_the_run_before_it_and_holds_up_nothing_else() {
    for rules in layouts() {
        let (mut rig, topic, sub) = with_rules(rules);
        rig.send_coalescing(topic, unique());
        let running = rig.take_granted(sub, 1);
        rig.append_keyed(topic, &[unique(), Message::new("other")]);
        assert_eq!(offsets(&rig.take_granted(sub, 1)), [2]);
        assert_eq!(rig.send_coalescing(topic, unique()), (1, false));

        rig.restart_from_snapshot();
        assert_eq!(rig.take_granted(sub, 10), []);
        assert_eq!(rig.own_reasons(sub, 1), ["coalesce_key"]);
        let status = rig.queue.message_status(sub, Offset(1), rig.now).unwrap();
        assert_eq!(status.state, Some(MessageState::Ready));
        let view = rig.view(sub);
        assert_eq!((view.ready, view.scheduled, rig.queue.runnable(&view, rig.now)), (1, 0, 0));
        rig.act(sub, running[0], Action::Ack).unwrap();
        assert_eq!(rig.work_off(sub), [1]);
    }
}

#[test]
fn a_session_gets_no_delivery_before_the_siblings_allow_its_lease() {
    let (mut rig, topic, sub) = with_subscription();
    assert!(!rig.queue.delivers_after_commit(sub));
    rig.append_keyed(
        topic,
        &[unique().max_attempts(5).delay(SECOND / 2), unique().max_attempts(1).delay(SECOND)],
    );
    assert!(rig.queue.delivers_after_commit(sub));
    rig.wait(1_000);
    rig.consumer(sub, 1, 10);
    rig.run();
    assert_eq!(rig.view(sub).in_flight, 1);
    rig.ack(sub, 1, 0, 1);
    assert_eq!(rig.offsets(), [1]);
}

#[test]
fn a_successor_takes_over_the_backoff_of_a_failed_job_with_fresh_attempts() {
    for rules in layouts() {
        let (mut rig, topic, sub) = with_rules(rules);
        rig.send_coalescing(topic, unique());
        let running = rig.take_granted(sub, 1);
        rig.act(sub, running[0], failure(Some(60_000))).unwrap();
        assert_eq!(rig.send_coalescing(topic, unique()), (1, true));
        assert_eq!(rig.send_coalescing(topic, unique()), (1, false));
        assert_eq!(rig.own_reasons(sub, 1), ["backoff"]);
        let replacement = rig.queue.replacement_in(topic, None, Offset(0));
        assert_eq!(replacement, Some(Offset(1)));

        // This one would expire during the backoff.
        assert_eq!(rig.send_coalescing(topic, unique().ttl(9 * SECOND)), (2, true));
        let hurried = rig.take_granted(sub, 10);
        assert_eq!(offsets(&hurried), [2]);
        rig.act(sub, hurried[0], failure(Some(60_000))).unwrap();
        rig.run_for(59_000);
        assert_eq!(rig.take_granted(sub, 10), []);
        rig.run_for(1_000);
        let taken = rig.take(sub, LeaseKind::Native, 1_000);
        assert_eq!((taken[0].lease.offset.0, taken[0].attempt), (1, 1));
    }
}

#[test]
fn updates_in_an_outage_leave_few_jobs() {
    let breaker = |rules: SubscriptionRules| rules.breaker_after(2);
    for rules in layouts().into_iter().chain(layouts().map(breaker)) {
        for update in updates() {
            let (mut rig, topic, sub) = with_rules(rules.clone());
            let mut last = 0;
            for _ in 0..8 {
                last = rig.send_coalescing(topic, update.clone().key("7")).0;
                rig.run_for(6_000);
                for lease in rig.take_granted(sub, 10) {
                    rig.act(sub, lease, failure(None)).unwrap();
                }
                assert_eq!(rig.view(sub).backlog, 1, "{rules:?} {update:?}");
            }
            rig.run_for(700_000);
            assert_eq!((rig.work_off(sub), rig.view(sub).dead), (vec![last], 0));
        }
    }
}

#[test]
fn a_key_that_keeps_changing_behind_a_backlog_runs_in_its_turn_with_its_newest_message() {
    for rules in layouts() {
        for update in updates() {
            let (mut rig, topic, sub) = with_rules(rules.clone().rate_per_hour(600).rate_burst(1));
            // The others have the same delay, so that the update has no advantage.
            let other = Message::new("x").delay(Duration::from_millis(update.delay_ms));
            rig.publish_messages(topic, &vec![other.clone(); 4]);
            let mut sent = Vec::new();
            let mut runs = Vec::new();
            for round in 0..16 {
                sent.push(rig.send_coalescing(topic, update.clone()).0);
                rig.publish_messages(topic, &[other.clone(), other.clone()]);
                rig.run_for(6_000);
                for offset in rig.work_off(sub).into_iter().filter(|at| sent.contains(at)) {
                    assert_eq!(Some(&offset), sent.last());
                    runs.push(round);
                }
                let sub = &rig.queue.subscriptions[&sub];
                let waiting = BTreeSet::from_iter(sent.iter().filter(|at| !sub.is_finished(**at)));
                assert!(waiting.len() <= 2, "{waiting:?}");
            }
            assert!(matches!(runs[..], [4 | 5, ..]), "{runs:?} {rules:?} {update:?}");
        }
    }
}

#[test]
fn each_subscription_merges_and_runs_at_its_own_pace() {
    let (mut rig, topic, quick) = with_subscription();
    let slow = rig.sub(topic, "slow");
    for offset in 0..40 {
        rig.send_coalescing(topic, unique());
        assert_eq!(rig.work_off(quick), [offset]);
    }
    let newest = |name| rig.queue.replacement_in(topic, Some(name), Offset(3));
    assert_eq!(["s", "slow"].map(newest), [None, Some(Offset(39))]);
    assert_eq!(rig.queue.ledger(slow).unwrap().replaced, 39);
    assert_eq!(rig.work_off(slow), [39]);
    assert!(rig.queue.topics[&topic].coalesced.offsets().is_empty());
}

/// Returns a subscription with a history, in which job 0 has been replaced by 1, and that by 2, which has succeeded.
fn with_finished_series() -> (Rig, TopicId, SubscriptionId) {
    let mut rig = Rig::new();
    let config = TopicConfig { retention_ms: 3_600_000, ..TopicConfig::default() };
    let topic = rig.topic_with("t", config);
    let sub = rig.sub(topic, "s");
    rig.send_coalescing(topic, unique());
    for _ in 0..2 {
        let running = rig.take_granted(sub, 1);
        rig.act(sub, running[0], failure(Some(1_000))).unwrap();
        rig.send_coalescing(topic, unique());
        rig.run_for(1_000);
    }
    assert_eq!(rig.work_off(sub), [2]);
    (rig, topic, sub)
}

fn replacements(rig: &Rig, topic: TopicId) -> [Option<u64>; 3] {
    [0, 1, 2].map(|at| rig.queue.replacement_in(topic, None, Offset(at)).map(|it| it.0))
}

#[test]
fn a_job_that_is_replaced_again_leaves_the_others_their_successor() {
    for (again, expected) in
        [(0, [Some(3), Some(2), None]), (1, [Some(2), Some(3), None]), (2, [Some(3); 3])]
    {
        let (mut rig, topic, sub) = with_finished_series();
        rig.edit(&Collection::Subscription(sub), Change::RunAgain, &[again]);
        let running = rig.take_granted(sub, 1);
        rig.act(sub, running[0], failure(Some(60_000))).unwrap();
        // The success of a newer job replaces the retry.
        rig.send_coalescing(topic, unique());
        assert_eq!(rig.work_off(sub), [3]);
        assert_eq!(replacements(&rig, topic), expected, "job {again}");
    }
}

#[test]
fn a_replaced_job_that_runs_again_has_its_own_outcome() {
    let (mut rig, topic, sub) = with_finished_series();
    rig.edit(&Collection::Subscription(sub), Change::RunAgain, &[0]);
    assert_eq!(replacements(&rig, topic), [None, Some(2), None]);
    assert_eq!(rig.work_off(sub), [0]);
    assert_eq!(replacements(&rig, topic), [None, Some(2), None]);
}

#[test]
fn updates_before_the_first_subscription_leave_one_job() {
    for update in updates() {
        let mut rig = Rig::new();
        let topic = rig.topic("t");
        let mut last = 0;
        for _ in 0..10 {
            last = rig.send_coalescing(topic, update.clone().key("7")).0;
            rig.run_for(6_000);
        }
        let sub = rig.sub(topic, "s");
        assert_eq!(rig.work_off(sub), [last]);
    }
}

#[test]
fn an_expired_job_that_kept_the_place_of_a_newer_one_is_no_dead_letter() {
    let (mut rig, topic, sub) = with_subscription();
    let update = || unique().ttl(60 * SECOND);
    rig.append_keyed(topic, &[update(), Message::new("x")]);
    rig.wait(50_000);
    rig.send_coalescing(topic, update());
    rig.run_for(20_000);
    assert_eq!((rig.work_off(sub), rig.view(sub).dead), (vec![1, 2], 0));
}

#[test]
fn a_preview_does_not_count_a_job_that_a_newer_one_replaces_as_dead() {
    for (max_age_ms, dead) in [(30_000, 1), (1_000, 3)] {
        let (mut rig, topic, subscription) = with_subscription();
        let update = || unique().ttl(600 * SECOND);
        rig.append_keyed(topic, &[update(), Message::new("x")]);
        rig.wait(50_000);
        rig.send_coalescing(topic, update());
        rig.run_for(5_000);
        let patch = SubscriptionPatch {
            max_age_ms: Some(Some(max_age_ms)),
            ..SubscriptionPatch::default()
        };
        let record = Record::SubscriptionUpdate { subscription, patch };
        let counted = rig.queue.impact(&record, rig.now).dead_lettered;
        rig.apply(&record);
        rig.run_for(1_000);
        assert_eq!((counted, rig.view(subscription).dead), (dead, dead));
    }
}

#[test]
fn sends_for_nearly_the_same_time_share_a_job_that_is_early_for_none() {
    let (mut rig, topic, sub) = with_subscription();
    let mut send = |ms| rig.send_coalescing(topic, unique().delay(Duration::from_millis(ms)));
    let placed = [60_000, 60_600, 59_900, 61_200].map(&mut send);
    assert_eq!(placed, [(0, true), (0, false), (0, false), (1, true)]);
    rig.run_for(60_500);
    assert_eq!(rig.work_off(sub), NONE);
    rig.run_for(200);
    assert_eq!(rig.work_off(sub), [0]);
}

#[test]
fn a_success_does_not_stand_for_a_send_that_became_due_during_its_run() {
    let (mut rig, topic, sub) = with_rules(SubscriptionRules::new().priorities(true));
    let urgent = unique().with_priority(9).max_attempts(1);
    rig.append_keyed(topic, &[unique().delay(5 * SECOND), unique(), urgent]);
    let running = rig.take_granted(sub, 1);
    assert_eq!(offsets(&running), [2]);
    rig.run_for(6_000);
    assert_eq!(rig.take_granted(sub, 1), []);
    rig.act(sub, running[0], Action::Ack).unwrap();
    assert_eq!(rig.work_off(sub), [1]);
}

#[test]
fn tasks_do_not_share_a_coalesce_key() {
    let (mut rig, topic, sub) = with_subscription();
    let of = |task: &str| unique().header("millpond-task", task);
    rig.append_keyed(topic, &[of("a"), of("b")]);
    assert_eq!(offsets(&rig.take_granted(sub, 10)), [0, 1]);
}

#[test]
fn a_replay_runs_every_job_but_one_at_a_time() {
    let mut rig = Rig::new();
    let config = TopicConfig { retention_ms: 3_600_000, ..TopicConfig::default() };
    let topic = rig.topic_with("t", config);
    let subscription = rig.sub(topic, "s");
    for _ in 0..20 {
        rig.send_coalescing(topic, unique());
        rig.work_off(subscription);
    }
    let to = StartPosition::Earliest;
    rig.apply(&Record::SubscriptionSeek { subscription, to });
    for offset in 0..20 {
        let running = rig.take_granted(subscription, 100);
        assert_eq!(offsets(&running), [offset]);
        rig.act(subscription, running[0], Action::Ack).unwrap();
    }
}

#[test]
fn a_send_is_no_repeat_of_a_replayed_job() {
    let (mut rig, topic, sub) = replaying(1);
    assert_eq!(rig.send_coalescing(topic, unique()), (1, true));
    assert_eq!(rig.send_coalescing(topic, unique()), (1, false));
    assert_eq!(rig.work_off(sub), [0, 1]);
}

/// Sends a job, and then `delayed`, which runs early and is replayed within its delay: while it runs, or after its success.
fn replaying_delayed(delayed: Message, is_running: bool) -> (Rig, TopicId, SubscriptionId) {
    let mut rig = Rig::new();
    let config = TopicConfig { retention_ms: 3_600_000, ..TopicConfig::default() };
    let topic = rig.topic_with("t", config);
    let subscription = rig.sub(topic, "s");
    rig.append_keyed(topic, &[Message::new("other"), delayed]);
    assert_eq!(rig.work_off(subscription), [0]);
    rig.edit(&Collection::Subscription(subscription), Change::RunNow, &[1]);
    let running = rig.take_granted(subscription, 1);
    assert_eq!(offsets(&running), [1]);

    let to = StartPosition::Earliest;
    let replay = Record::SubscriptionSeek { subscription, to };
    if is_running {
        rig.apply(&replay);
    }
    rig.act(subscription, running[0], Action::Ack).unwrap();
    if !is_running {
        rig.apply(&replay);
    }
    assert_eq!(rig.work_off(subscription), [0]);
    rig.restart_from_snapshot();
    (rig, topic, subscription)
}

#[test]
fn a_job_that_is_replayed_within_its_delay_is_not_replaced_when_it_is_due() {
    for is_running in [false, true] {
        let (mut rig, topic, sub) = replaying_delayed(unique().delay(5 * SECOND), is_running);
        rig.run_for(6_000);
        assert_eq!(rig.send_coalescing(topic, unique()), (2, true));
        assert_eq!(rig.work_off(sub), [1, 2], "{is_running}");
    }
}

#[test]
fn a_job_that_is_replayed_within_its_delay_merges_with_no_delayed_send() {
    for delayed in [unique().delay(5 * SECOND), debounced()] {
        let (mut rig, topic, sub) = replaying_delayed(delayed.clone(), false);
        rig.send_coalescing(topic, delayed.clone());
        rig.run_for(6_000);
        assert_eq!(rig.work_off(sub).len(), 2);
    }
}

#[test]
fn a_replayed_job_that_fails_lets_no_update_pass_the_rest_of_the_replay() {
    let (mut rig, topic, sub) = replaying(2);
    assert_eq!(rig.send_coalescing(topic, unique()), (2, true));
    let running = rig.take_granted(sub, 1);
    assert_eq!(offsets(&running), [0]);
    rig.act(sub, running[0], failure(Some(1_000))).unwrap();
    rig.run_for(2_000);
    assert_eq!(rig.work_off(sub), [0, 1, 2]);
}

#[test]
fn a_redriven_job_does_not_run_beside_a_newer_one() {
    for target in [RedriveTarget::Subscription, RedriveTarget::Topic] {
        let (mut rig, topic, sub) = with_subscription();
        rig.send_coalescing(topic, unique().max_attempts(1));
        let running = rig.take_granted(sub, 1);
        rig.act(sub, running[0], failure(None)).unwrap();
        rig.send_coalescing(topic, unique());
        let running = rig.take_granted(sub, 1);
        rig.apply(&Record::Redrive {
            topic: rig.queue.dead_topic("t", "s").unwrap(),
            source_topic: "t",
            subscription: "s",
            filter: DeadFilter::default(),
            rate_per_s: None,
            target,
        });
        rig.run();
        assert_eq!((rig.view(sub).backlog, rig.take_granted(sub, 10)), (2, vec![]));
        rig.act(sub, running[0], Action::Ack).unwrap();
        assert_eq!(rig.work_off(sub).len(), 1);
    }
}

#[test]
fn a_job_that_runs_again_from_the_history_does_not_run_beside_a_newer_one() {
    let (mut rig, topic, sub) = with_subscription();
    let patch = Default::default();
    let history = Rules::Topic(TopicRules::new().history_ms(3_600_000));
    rig.apply(&Record::TopicUpdate { topic, patch }.with_rules(history).unwrap());
    rig.send_coalescing(topic, unique());
    assert_eq!(rig.work_off(sub), [0]);
    rig.send_coalescing(topic, unique());
    let running = rig.take_granted(sub, 1);
    rig.edit(&Collection::Subscription(sub), Change::RunAgain, &[0]);
    assert_eq!(rig.work_off(sub), NONE);
    rig.act(sub, running[0], Action::Ack).unwrap();
    assert_eq!(rig.work_off(sub), [0]);
    rig.run_for(2 * 3_600_000);
    assert!(rig.queue.topics[&topic].coalesced.offsets().is_empty());
}

#[test]
fn a_job_that_an_operator_has_postponed_delays_no_later_send() {
    let (mut rig, topic, sub) = with_subscription();
    rig.send_coalescing(topic, unique());
    let tomorrow = Change::Reschedule(rig.now.plus_ms(86_400_000));
    rig.edit(&Collection::Subscription(sub), tomorrow, &[0]);
    rig.send_coalescing(topic, unique());
    assert_eq!(rig.work_off(sub), [1]);
    rig.wait(86_400_000);
    assert_eq!(rig.work_off(sub), [0]);
}

#[test]
fn a_cancelled_handler_keeps_its_key_until_it_has_stopped() {
    for rules in layouts() {
        let (mut rig, topic, sub) = with_rules(rules);
        rig.send_coalescing(topic, unique());
        let part = TakePart { subscription: sub, taker: taker(1, rig.now), running: 0 };
        let take =
            WorkerTake { count: 1, suspects: 1, parts: vec![part], choices: BTreeMap::new() };
        rig.queue.add_worker_take(0, take);
        rig.run();
        rig.edit(&Collection::Subscription(sub), Change::CancelRunning, &[0]);
        rig.append_keyed(topic, &[Message::new("x"), unique(), Message::new("x")]);
        assert_eq!(offsets(&rig.take_granted(sub, 10)), [1, 3]);
        assert_eq!(rig.work_off(sub), NONE);
        rig.act(sub, lease(0, 1), Action::Ack).unwrap_err();
        assert_eq!(rig.work_off(sub), [2]);
    }
}

#[test]
fn a_job_from_level_3_absorbs_nothing_after_the_upgrade() {
    let mut rig = Rig::at(Level::Causes);
    let topic = rig.topic("t");
    rig.sub(topic, "s");
    assert_eq!(rig.send_coalescing(topic, unique()), (0, true));
    rig.apply(&Record::Level(Level::NEWEST.number()));
    assert_eq!(rig.send_coalescing(topic, unique()), (1, true));
    assert_eq!(rig.send_coalescing(topic, unique()), (1, false));
}
