//! Order by key, fair sharing, priorities and filters.

mod blocks;
mod filters;
mod rates;
mod replays;
mod runnable;
mod running;

use millpond_protocol::call::EditResult;
use millpond_protocol::control::{DeadFilter, DeadReason, MessageState, RedriveTarget};
use millpond_protocol::filter::Filter;
use millpond_protocol::policy::{Backoff, OnLimit, TopicPatch};
use millpond_protocol::rules::SubscriptionRules;
use millpond_protocol::{MessageView, SubscriptionMode};

use super::*;
use crate::{Change, Collection, LeaseKind, OffsetRun, Rules, Settlement as Action};

const NONE: [u64; 0] = [];

/// A topic with one subscription whose retries wait for a second, and the messages published so far.
struct Lanes {
    rig: Rig,
    topic: TopicId,
    sub: SubscriptionId,
    published: Vec<Message>,
}

impl Lanes {
    fn new(rules: SubscriptionRules) -> Self {
        Self::with(TopicConfig::default(), &[], rules)
    }

    /// Creates the subscription after publishing `backlog`.
    fn with(config: TopicConfig, backlog: &[&str], rules: SubscriptionRules) -> Self {
        Self::at(Level::NEWEST, config, backlog, rules)
    }

    fn at(level: Level, config: TopicConfig, backlog: &[&str], rules: SubscriptionRules) -> Self {
        let mut rig = Rig::at(level);
        let topic = rig.topic_with("t", config);
        let published: Vec<_> = backlog.iter().map(|text| message(text)).collect();
        if !published.is_empty() {
            rig.publish_messages(topic, &published);
        }
        let Applied::SubscriptionCreated(sub) =
            create(&mut rig, topic, SubscriptionMode::Queue, rules)
        else {
            panic!("the subscription was refused");
        };
        rig.consumer(sub, 1, 0);
        Self { rig, topic, sub, published }
    }

    fn publish(&mut self, texts: &[&str]) {
        texts.iter().for_each(|text| self.send(message(text)));
    }

    fn send(&mut self, message: Message) {
        self.rig.publish_messages(self.topic, std::slice::from_ref(&message));
        self.published.push(message);
    }

    /// Returns the record with which the sorter would sort the backlog.
    fn sort_record(&mut self) -> Record<'static> {
        let mut step = self.rig.queue.sort_step().expect("there is a backlog");
        while let Some((_, offset)) = step.next_body() {
            let bytes = batch(&self.published[offset.0 as usize..][..1], 1..);
            step.push(Some(&MessageView::split(&bytes).unwrap().0));
        }
        step.finish_first()
    }

    fn sort(&mut self) {
        let record = self.sort_record();
        self.rig.apply(&record);
        assert!(!self.rig.queue.has_unsorted());
    }

    /// Grants credit for `credit` more messages, and returns the deliveries.
    fn get(&mut self, credit: u64) -> Vec<u64> {
        self.rig.grant(1, credit);
        self.rig.offsets()
    }

    fn settle(&mut self, offset: u64, outcome: Option<Settlement>) {
        let leases = &self.rig.queue.subscriptions[&self.sub].leases;
        let run = *leases.get(offset).expect("the message is leased");
        match outcome {
            Some(outcome) => {
                self.rig.settle(self.sub, run.session.0, offset, run.delivery, outcome)
            }
            None => self.rig.ack(self.sub, run.session.0, offset, run.delivery),
        };
    }

    fn ack(&mut self, offset: u64) {
        self.settle(offset, None);
    }

    fn nack(&mut self, offset: u64) {
        self.settle(offset, Some(nack()));
    }

    fn reject(&mut self, offset: u64) {
        let kind = RejectKind::Rejected;
        let code = 0;
        let reason = String::new();
        self.settle(offset, Some(Settlement::Reject { kind, code, reason }));
    }

    fn redrive(&mut self) {
        self.rig.apply(&Record::Redrive {
            topic: self.rig.queue.dead_topic("t", "s").unwrap(),
            source_topic: "t",
            subscription: "s",
            filter: DeadFilter::default(),
            rate_per_s: None,
            target: RedriveTarget::Subscription,
        });
    }

    fn seek(&mut self) {
        let subscription = self.sub;
        let to = StartPosition::Earliest;
        self.rig.apply(&Record::SubscriptionSeek { subscription, to });
    }

    fn reasons(&self, offset: u64) -> Vec<String> {
        self.rig.reasons(self.sub, offset)
    }

    fn dead(&self) -> Vec<(u64, DeadReason)> {
        let letters = self.rig.dead_letters("t", "s").into_iter();
        letters.map(|(_, letter)| (letter.source_offset.0, letter.reason)).collect()
    }
}

/// Makes a message from `KEY` or `KEY/PRIORITY`.
fn message(text: &str) -> Message {
    let (key, priority) =
        text.split_once('/').map_or((text, None), |(key, level)| (key, Some(level)));
    let header = |level: &str| ("mp-priority".into(), level.to_owned().into());
    Message {
        key: key.to_owned().into(),
        headers: priority.map(header).into_iter().collect(),
        ..Message::new("x")
    }
}

fn create(
    rig: &mut Rig,
    topic: TopicId,
    mode: SubscriptionMode,
    rules: SubscriptionRules,
) -> Applied {
    let backoff = Backoff::Fixed { wait_ms: 1_000 };
    let record = Record::SubscriptionCreate {
        topic,
        name: "s",
        config: SubscriptionConfig { mode, backoff, ..plain() },
        start: StartPosition::Earliest,
    };
    rig.apply(&record.with_rules(Rules::Subscription(rules)).unwrap())
}

fn ordered() -> SubscriptionRules {
    SubscriptionRules::new().order_by_key(true)
}

fn only(condition: &str) -> SubscriptionRules {
    SubscriptionRules::new().filter(Filter::new([condition]).unwrap())
}

#[test]
fn only_the_failing_key_waits_for_its_retry() {
    let mut lanes = Lanes::new(ordered());
    lanes.publish(&["a", "a", "b", "b", "", ""]);
    assert_eq!(lanes.get(100), [0, 2, 4, 5]);
    lanes.nack(0);
    lanes.ack(2);
    assert_eq!(lanes.get(0), [3]);
    assert_eq!(lanes.reasons(1), ["behind_key"]);
    let page = lanes.rig.queue.keys(lanes.sub, 0, true, 10, lanes.rig.now).unwrap();
    let blocked: Vec<_> =
        page.keys.iter().map(|key| (key.holder, key.backlog, key.holder_failures)).collect();
    assert_eq!(blocked, [(Some(Offset(0)), 2, 1)]);

    lanes.rig.wait(1_001);
    assert_eq!(lanes.get(0), [0]);
    lanes.ack(0);
    assert_eq!(lanes.get(0), [1]);
}

#[test]
fn a_delayed_message_keeps_its_place_in_its_key() {
    let mut lanes = Lanes::new(ordered());
    lanes.send(message("a").delay(std::time::Duration::from_millis(500)));
    lanes.publish(&["a", "b"]);
    assert_eq!(lanes.get(100), [2]);
    lanes.rig.wait(501);
    assert_eq!(lanes.get(0), [0]);
}

#[test]
fn a_redriven_message_comes_next_after_the_holder() {
    let mut lanes = Lanes::new(ordered());
    lanes.publish(&["a", "a", "a"]);
    assert_eq!(lanes.get(100), [0]);
    lanes.reject(0);
    assert_eq!(lanes.get(0), [1]);
    lanes.nack(1);
    lanes.redrive();
    assert_eq!(lanes.get(0), NONE);
    lanes.rig.wait(1_001);
    for offset in [1, 0, 2] {
        assert_eq!(lanes.get(0), [offset]);
        lanes.ack(offset);
    }
}

#[test]
fn a_dead_letter_blocks_its_key_through_a_seek_until_it_is_redriven() {
    let mut lanes = Lanes::new(ordered().block_key_on_dead(true));
    lanes.publish(&["a", "a", "b"]);
    assert_eq!(lanes.get(100), [0, 2]);
    lanes.reject(0);
    assert_eq!((lanes.get(0), lanes.reasons(1)), (vec![], vec!["key_dead".to_owned()]));
    lanes.ack(2);
    lanes.seek();
    lanes.sort();
    assert_eq!(lanes.get(0), [2]);
    lanes.redrive();
    assert_eq!(lanes.get(0), [0]);
    lanes.ack(0);
    assert_eq!(lanes.get(0), [1]);
}

#[test]
fn a_visibility_take_gets_a_run_of_one_key_and_an_ended_lease_deletes_nothing() {
    let mut lanes = Lanes::new(ordered());
    lanes.publish(&["a", "b", "a", "a"]);
    let rig = &mut lanes.rig;
    let sub = lanes.sub;
    let offsets = |leases: &[LeaseName]| Vec::from_iter(leases.iter().map(|lease| lease.offset.0));
    let first = rig.take_leases(sub, LeaseKind::Visibility, 30_000);
    assert_eq!(offsets(&first), [0, 2, 3, 1]);
    for (lease, action) in [(first[0], Action::Delete), (first[2], Action::Hide { ms: 0 })] {
        rig.act(sub, lease, action).unwrap();
    }
    assert_eq!(rig.take_leases(sub, LeaseKind::Visibility, 30_000), []);
    assert!(rig.act(sub, first[2], Action::Delete).is_err());
    rig.act(sub, first[1], Action::Hide { ms: 0 }).unwrap();
    assert_eq!(offsets(&rig.take_leases(sub, LeaseKind::Visibility, 30_000)), [2, 3]);
}

impl Lanes {
    /// Takes the ready messages under a visibility timeout, and checks their offsets.
    fn receive<const N: usize>(&mut self, expected: [u64; N]) -> [LeaseName; N] {
        let leases = self.rig.take_leases(self.sub, LeaseKind::Visibility, 30_000);
        assert_eq!(Vec::from_iter(leases.iter().map(|it| it.offset.0)), expected);
        leases.try_into().unwrap()
    }

    fn act(&mut self, lease: LeaseName, action: Action) {
        self.rig.act(self.sub, lease, action).unwrap();
    }
}

const SHOW: Action = Action::Hide { ms: 0 };

#[test]
fn the_first_message_of_a_take_returns_while_later_ones_are_leased() {
    let mut lanes = Lanes::new(ordered());
    lanes.publish(&["a"; 3]);
    let [first, second, third] = lanes.receive([0, 1, 2]);
    lanes.publish(&["a"]);
    lanes.act(first, SHOW);
    assert_eq!(lanes.reasons(0), ["no_credit"]);
    let [first] = lanes.receive([0]);
    lanes.act(second, SHOW);
    lanes.receive([]);
    lanes.act(first, Action::Delete);
    let [second] = lanes.receive([1]);
    lanes.act(second, Action::Delete);
    lanes.receive([]);
    lanes.act(third, Action::Delete);
    lanes.receive([3]);
}

const SET_ASIDE: Action = Action::SetAside { delay_ms: 5_000 };

#[test]
fn a_key_waits_for_the_message_that_was_set_aside_from_a_session() {
    let mut lanes = Lanes::new(ordered());
    lanes.publish(&["a", "a", "b", "b"]);
    assert_eq!(lanes.get(100), [0, 2]);
    lanes.act(LeaseName { offset: Offset(0), delivery: Delivery(1) }, SET_ASIDE);
    lanes.ack(2);
    assert_eq!(lanes.get(0), [3]);
    lanes.rig.wait(5_000);
    assert_eq!(lanes.get(0), [0]);
    lanes.ack(0);
    assert_eq!(lanes.get(0), [1]);
}

#[test]
fn a_key_waits_for_the_message_that_was_set_aside_in_the_middle_of_a_take() {
    let mut lanes = Lanes::new(ordered());
    lanes.publish(&["a", "a", "a", "b"]);
    let [first, second, third, other] = lanes.receive([0, 1, 2, 3]);
    lanes.act(second, SET_ASIDE);
    lanes.act(third, Action::GiveBack);
    lanes.act(other, Action::GiveBack);
    lanes.act(first, Action::Delete);
    lanes.receive([3]);
    lanes.rig.wait(5_000);
    lanes.receive([1, 2]);
}

#[test]
fn a_redriven_message_waits_for_the_rest_of_a_take() {
    let mut lanes = Lanes::new(ordered());
    lanes.publish(&["a"; 3]);
    assert_eq!(lanes.get(1), [0]);
    lanes.reject(0);
    let [first, second] = lanes.receive([1, 2]);
    lanes.act(first, Action::Delete);
    lanes.redrive();
    lanes.receive([]);
    lanes.act(second, Action::Delete);
    lanes.receive([0]);
}

#[test]
fn the_first_message_of_a_take_waits_for_the_later_ones_until_the_level_is_raised() {
    let mut lanes = Lanes::at(Level::First, TopicConfig::default(), &[], ordered());
    lanes.publish(&["a"; 2]);
    let [first, _] = lanes.receive([0, 1]);
    lanes.act(first, SHOW);
    lanes.receive([]);
    lanes.rig.apply(&Record::Level(Level::NEWEST.number()));
    lanes.receive([0]);
}

#[test]
fn the_key_with_the_fewest_leases_goes_next_up_to_its_limit() {
    let mut lanes = Lanes::new(SubscriptionRules::new().max_in_flight_per_key(3));
    lanes.publish(&["loud"; 5]);
    assert_eq!(lanes.get(2), [0, 1]);
    lanes.publish(&["quiet"; 3]);
    assert_eq!(lanes.get(100), [5, 6, 2, 7]);
    assert_eq!(lanes.reasons(3), ["key_limit"]);
    lanes.nack(0);
    assert_eq!(lanes.get(0), [3]);
}

#[test]
fn a_priority_lasts_through_a_retry_and_a_redrive() {
    let mut lanes = Lanes::new(SubscriptionRules::new().priorities(true));
    lanes.publish(&["/0", "", "/9", "/9", "/5"]);
    assert_eq!(lanes.get(2), [2, 3]);
    assert!(lanes.reasons(0).contains(&"lower_priority".to_owned()));
    lanes.nack(2);
    lanes.reject(3);
    lanes.redrive();
    assert_eq!(lanes.get(0), NONE);
    lanes.rig.wait(1_001);
    assert_eq!(lanes.get(100), [3, 2, 4, 1, 0]);
}

#[test]
fn a_message_that_the_filter_excludes_neither_expires_nor_is_evicted_into_a_dead_letter() {
    let config = TopicConfig {
        ttl_ms: Some(1_000),
        max_messages: Some(3),
        on_limit: OnLimit::DeadLetter,
        ..TopicConfig::default()
    };
    let mut lanes = Lanes::with(config, &["no", "yes", "no", "no"], only("@key=yes"));
    lanes.rig.wait(5_000);
    assert_eq!((lanes.get(100), lanes.dead()), (vec![], vec![]));
    assert!(lanes.reasons(1).contains(&"unsorted".to_owned()));
    lanes.sort();
    assert_eq!(lanes.dead(), [(1, DeadReason::Expired)]);
    lanes.publish(&["no", "yes"]);
    assert_eq!(lanes.get(0), [5]);
    assert_eq!(lanes.rig.queue.subscription_counters(lanes.sub).unwrap().filtered, 4);
}

#[test]
fn a_sort_record_from_before_a_change_of_the_filter_is_ignored() {
    let mut lanes = Lanes::with(TopicConfig::default(), &["a", "b"], only("@key=a"));
    let stale = lanes.sort_record();
    lanes.rig.set_rules(lanes.sub, only("@key=b"));
    lanes.rig.apply(&stale);
    assert_eq!(lanes.get(100), NONE);
    lanes.sort();
    assert_eq!(lanes.get(0), [0], "the backlog keeps its filter");
}

#[test]
fn lanes_can_be_added_and_removed_while_messages_are_leased_waiting_and_dead() {
    let mut lanes = Lanes::new(SubscriptionRules::new().description("plain"));
    lanes.publish(&["a", "a", "a", "a", "b", "a"]);
    assert_eq!(lanes.get(3), [0, 1, 2]);
    lanes.reject(0);
    lanes.nack(1);
    lanes.rig.set_rules(lanes.sub, SubscriptionRules::new().fair(true));
    lanes.sort();
    assert_eq!(lanes.get(1), [4]);
    lanes.redrive();
    assert_eq!(lanes.get(0), NONE);
    lanes.sort();
    assert_eq!(lanes.get(2), [3, 0]);
    lanes.rig.set_rules(lanes.sub, SubscriptionRules::new().fair(false));
    lanes.rig.wait(1_001);
    assert_eq!(lanes.get(100), [1, 5]);
}

#[test]
fn an_unreadable_message_is_dead_and_blocks_no_key() {
    let mut lanes =
        Lanes::with(TopicConfig::default(), &["a", "a"], ordered().block_key_on_dead(true));
    let mut step = lanes.rig.queue.sort_step().unwrap();
    step.push(None);
    lanes.rig.apply(&step.finish_first());
    lanes.sort();
    assert_eq!((lanes.get(100), lanes.dead()), (vec![1], vec![(0, DeadReason::Damaged)]));
    let status = lanes.rig.queue.message_status(lanes.sub, Offset(0), lanes.rig.now);
    assert_eq!(status.unwrap().state, Some(MessageState::Dead));
}

#[test]
fn rules_that_contradict_each_other_are_refused() {
    let mut rig = Rig::new();
    let topic = rig.topic("t");
    let code = |outcome| match outcome {
        Applied::Error(error) => error.code,
        other => panic!("{other:?}"),
    };
    for rules in [
        ordered().priorities(true),
        ordered().fair(true),
        ordered().max_in_flight_per_key(2),
        ordered().max_retrying(5),
        SubscriptionRules::new().block_key_on_dead(true),
    ] {
        assert_eq!(
            code(create(&mut rig, topic, SubscriptionMode::Queue, rules)),
            ErrorCode::InvalidPolicy
        );
    }
    assert_eq!(
        code(create(&mut rig, topic, SubscriptionMode::Stream, only("a"))),
        ErrorCode::WrongMode
    );
    let sub = rig.sub(topic, "plain");
    assert_eq!(code(rig.set_rules(sub, ordered())), ErrorCode::InvalidPolicy);
}

#[test]
fn a_bad_message_of_a_high_priority_does_not_keep_the_breaker_open() {
    let mut lanes = Lanes::new(SubscriptionRules::new().priorities(true).breaker_codes([503]));
    lanes.publish(&["/9", "", "", ""]);
    assert_eq!(lanes.get(1), [0]);
    let delay_ms = None;
    let code = 503;
    let reason = String::new();
    lanes.settle(0, Some(Settlement::Nack { delay_ms, code, reason }));
    lanes.rig.wait(5_001);
    for probe in 1..=3 {
        assert_eq!(lanes.get(1), [probe]);
        lanes.ack(probe);
    }
    assert!(!lanes.rig.queue.is_breaker_open(lanes.sub));
}

#[test]
fn an_operator_cannot_dead_letter_a_message_before_its_key_is_known() {
    let mut lanes =
        Lanes::with(TopicConfig::default(), &["a", "a"], ordered().block_key_on_dead(true));
    let dead_letter = |lanes: &mut Lanes| {
        let change = Change::DeadLetter { operator: "ops".into() };
        lanes.rig.edit(&Collection::Subscription(lanes.sub), change, &[0])
    };
    assert_eq!(dead_letter(&mut lanes), [EditResult::Unsorted]);
    lanes.sort();
    assert_eq!(dead_letter(&mut lanes), [EditResult::Changed]);
    assert_eq!(lanes.get(100), NONE);
}

#[test]
fn an_edited_copy_is_refused_if_it_would_be_filtered_out_or_overtaken() {
    for (rules, copy, expected) in [
        (only("@key=a"), "a", Ok(())),
        (only("@key=a"), "b", Err(ErrorCode::InvalidPolicy)),
        (ordered().block_key_on_dead(true), "a", Err(ErrorCode::WrongMode)),
    ] {
        let mut lanes = Lanes::new(rules);
        lanes.publish(&["a"]);
        lanes.get(1);
        lanes.reject(0);
        let letter = (lanes.rig.queue.dead_topic("t", "s").unwrap(), Offset(0));
        let checked = lanes.rig.queue.check_resend(
            letter,
            RedriveTarget::Subscription,
            &batch(&[message(copy)], 1..),
        );
        assert_eq!(checked.map(drop).map_err(|error| error.code), expected);
    }
}

#[test]
fn a_lower_limit_drops_sorted_messages_in_steps() {
    let config = TopicConfig { on_limit: OnLimit::Drop, ..TopicConfig::default() };
    let mut lanes = Lanes::with(config, &["a"; 2_000], ordered());
    lanes.sort();
    let topic = lanes.topic;
    let patch = TopicPatch { max_messages: Some(Some(10)), ..TopicPatch::default() };
    lanes.rig.apply(&Record::TopicUpdate { topic, patch });
    assert_eq!(lanes.get(0), NONE);
    assert_eq!(lanes.get(1), [1_990]);
    assert_eq!(lanes.rig.log.iter().filter(|logged| logged.kind == crate::kind::Trim).count(), 2);
}

#[test]
fn a_suspect_waits_while_its_key_is_at_its_limit_and_then_goes_first() {
    let mut lanes = Lanes::new(SubscriptionRules::new().max_in_flight_per_key(1));
    lanes.publish(&["k", "z"]);
    for session in [2, 3] {
        lanes.rig.consumer(lanes.sub, session, 2);
        assert_eq!(lanes.rig.offsets(), [0, 1]);
        let session = SessionId(session);
        let begun = vec![OffsetRun { offset: Offset(0), count: 2 }];
        lanes.rig.apply(&Record::SessionEnd { session, clean: false, begun, story: None });
        lanes.rig.wait(5_000);
    }
    // The session holds one suspect, so a later message takes the place of the other's key.
    lanes.publish(&["z", "z"]);
    assert_eq!(lanes.get(10), [0, 2]);
    lanes.ack(0);
    assert_eq!(lanes.get(0), NONE);
    lanes.ack(2);
    lanes.rig.run();
    let leases = &lanes.rig.queue.subscriptions[&lanes.sub].leases;
    assert_eq!([1, 3].map(|offset| leases.get(offset).is_some()), [true, false]);
}
