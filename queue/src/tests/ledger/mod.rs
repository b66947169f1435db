//! The ledger, and the rules that keep messages from disappearing.

mod causes;
mod confirmed;
mod erased;
mod filters;
mod history;
mod orphaned;
mod parked;
mod redrives;
mod remembered;
mod resends;
mod seeks;
mod spent;

use millpond_protocol::control::{DeadFilter, RedriveTarget, RedriveView};
use millpond_protocol::filter::Filter;
use millpond_protocol::policy::{OnLimit, TopicPatch};
use millpond_protocol::rules::SubscriptionRules;
use millpond_protocol::{MessageView, SubscriptionMode};

use super::*;
use crate::{Change, Collection, Rules};

/// The topic `t` with the subscription `s`, whose consumer is session 1.
struct Case {
    rig: Rig,
    topic: TopicId,
    sub: SubscriptionId,
    published: Vec<Message>,
}

impl Case {
    fn new() -> Self {
        Self::with(Level::NEWEST, SubscriptionRules::new())
    }

    fn with(level: Level, rules: SubscriptionRules) -> Self {
        let mut rig = Rig::at(level);
        let topic = rig.topic("t");
        let sub = subscribe(&mut rig, topic, "s", rules);
        rig.consumer(sub, 1, 0);
        Self { rig, topic, sub, published: Vec::new() }
    }

    /// Publishes one message for each character, which is its key.
    fn publish(&mut self, keys: &str) {
        for key in keys.bytes() {
            self.send(Message { key: vec![key].into(), ..Message::new("x") });
        }
    }

    fn send(&mut self, message: Message) {
        let batch = std::slice::from_ref(&message);
        self.rig.publish_messages(self.topic, batch);
        self.published.push(message);
    }

    /// Sorts every backlog, and applies what is due.
    fn settle_down(&mut self) {
        while let Some(mut step) = self.rig.queue.sort_step() {
            while let Some((_, offset)) = step.next_body() {
                let bytes = batch(&self.published[offset.0 as usize..][..1], 1..);
                step.push(Some(&MessageView::split(&bytes).unwrap().0));
            }
            self.rig.apply(&step.finish_first());
        }
        assert_eq!(self.rig.run(), []);
    }

    /// Delivers exactly `count` messages, settles each with `outcome` or an ack, and returns their offsets.
    fn consume(&mut self, count: u64, outcome: Option<Settlement>) -> Vec<u64> {
        self.consume_in(self.sub, 1, count, outcome)
    }

    fn consume_in(
        &mut self,
        sub: SubscriptionId,
        session: u64,
        count: u64,
        outcome: Option<Settlement>,
    ) -> Vec<u64> {
        self.rig.grant(session, count);
        let got = self.rig.run();
        assert_eq!(got.len() as u64, count, "{got:?}");
        for one in &got {
            match outcome.clone() {
                Some(how) => self.rig.settle(sub, session, one.offset, one.delivery, how),
                None => self.rig.ack(sub, session, one.offset, one.delivery),
            };
        }
        got.iter().map(|one| one.offset).collect()
    }

    fn publish_dead(&mut self, keys: &str) {
        self.publish(keys);
        self.consume(keys.len() as u64, Some(reject()));
    }

    fn redrive(&mut self, target: RedriveTarget) -> RedriveView {
        let bulk_action = dead::redrive(&mut self.rig, DeadFilter::default(), None, target);
        self.settle_down();
        self.rig.queue.redrive_view(bulk_action).unwrap()
    }

    fn set_rules(&mut self, rules: SubscriptionRules) {
        let update =
            Record::SubscriptionUpdate { subscription: self.sub, patch: Default::default() };
        let update = update.with_rules(Rules::Subscription(rules)).unwrap();
        assert_eq!(self.rig.apply(&update), Applied::Done);
    }

    fn update_topic(&mut self, topic: TopicId, change: impl FnOnce(&mut TopicPatch)) {
        let mut patch = TopicPatch::default();
        change(&mut patch);
        let outcome = self.rig.apply(&Record::TopicUpdate { topic, patch });
        assert_eq!(outcome, Applied::Done);
    }

    fn limit(&mut self, messages: u64, on_limit: OnLimit) {
        self.update_topic(self.topic, |patch| {
            patch.max_messages = Some(Some(messages));
            patch.on_limit = Some(on_limit);
        });
    }

    fn retain(&mut self, topic: TopicId) {
        self.update_topic(topic, |patch| patch.retention_ms = Some(3_600_000));
    }

    fn seek(&mut self, offset: u64) {
        let subscription = self.sub;
        let to = StartPosition::At(Offset(offset));
        self.rig.apply(&Record::SubscriptionSeek { subscription, to });
    }

    fn dead_topic(&self) -> TopicId {
        self.rig.queue.dead_topic("t", "s").unwrap()
    }

    /// Returns the subscription's backlog and its number of dead letters.
    fn backlog_and_dead(&self) -> (u64, u64) {
        let view = self.rig.view(self.sub);
        (view.backlog, view.dead)
    }

    fn ledger(&self) -> String {
        ledger_of(&self.rig, self.sub)
    }

    fn finished_as(&self, offset: u64) -> Vec<String> {
        let explanation = self.rig.queue.explain(self.sub, Offset(offset), self.rig.now);
        explanation.unwrap().finished_as
    }
}

fn subscribe(
    rig: &mut Rig,
    topic: TopicId,
    name: &str,
    rules: SubscriptionRules,
) -> SubscriptionId {
    let create =
        Record::SubscriptionCreate { topic, name, config: plain(), start: StartPosition::Earliest };
    match rig.apply(&create.with_rules(Rules::Subscription(rules)).unwrap()) {
        Applied::SubscriptionCreated(id) => id,
        other => panic!("{other:?}"),
    }
}

fn only_key(key: &str) -> SubscriptionRules {
    SubscriptionRules::new().filter(Filter::new([format!("@key={key}")]).unwrap())
}

/// Returns a ledger as an equation, without the causes that are 0.
fn ledger_of(rig: &Rig, sub: SubscriptionId) -> String {
    equation(&rig.queue.ledger(sub).unwrap())
}

fn equation(ledger: &millpond_protocol::call::Ledger) -> String {
    let causes = ledger.finished().into_iter().filter(|(_, count)| *count > 0);
    let causes: String = causes.map(|(name, count)| format!(" + {count} {name}")).collect();
    format!("{} = {} unfinished{causes}", ledger.entered, ledger.unfinished)
}

#[test]
fn every_way_to_finish_a_message_has_its_own_count() {
    let mut case = Case::with(Level::NEWEST, only_key("a").drop_expired(true));
    case.publish("ab");
    case.consume(1, None);
    case.publish_dead("aa");
    case.publish("aaa");
    case.rig.edit(&Collection::Subscription(case.sub), Change::Cancel, &[4, 5, 6]);
    for _ in 0..4 {
        case.send(Message { key: "a".into(), ttl_ms: 10, ..Message::new("x") });
    }
    case.rig.run_for(20);
    case.publish(&"a".repeat(19));
    case.limit(14, OnLimit::Drop);
    case.settle_down();
    case.seek(22);
    case.rig.apply(&Record::TopicPurge { topic: case.topic });
    case.publish("a");
    assert_eq!(
        case.ledger(),
        "31 = 1 unfinished + 1 acked + 2 dead_lettered + 3 cancelled + 1 filtered + 4 expired + 5 dropped \
         + 8 purged + 6 skipped"
    );
    assert_eq!(equation(&case.rig.queue.topic_ledger(case.topic).unwrap()), case.ledger());
}

#[test]
fn a_redrive_and_a_seek_back_make_messages_enter_again() {
    let mut case = Case::new();
    case.retain(case.topic);
    case.publish_dead("aa");
    case.publish("aaaa");
    case.consume(3, None);
    case.redrive(RedriveTarget::Subscription);
    assert_eq!(case.ledger(), "8 = 3 unfinished + 3 acked + 2 dead_lettered");
    // It keeps the redriven messages 0 and 1 and the waiting 5, and replays 2 to 4.
    case.seek(1);
    assert_eq!(case.ledger(), "11 = 6 unfinished + 3 acked + 2 dead_lettered");
}

#[test]
fn a_commit_counts_as_acks_and_a_removed_dead_letter_does_not() {
    let mut case = Case::new();
    let config = SubscriptionConfig { mode: SubscriptionMode::Stream, ..plain() };
    let topic = case.dead_topic();
    let reader = case.rig.sub_with(topic, "reader", config);
    case.publish_dead("aaaa");
    case.rig.apply(&Record::DeadPurge {
        topic,
        source_topic: "t",
        subscription: "s",
        filter: DeadFilter { offsets: vec![Offset(1)], ..Default::default() },
    });
    case.rig.consumer(reader, 2, 0);
    case.rig.apply(&Record::Commit {
        subscription: reader,
        session: SessionId(2),
        next: Offset(3),
    });
    case.redrive(RedriveTarget::Subscription);
    assert_eq!(ledger_of(&case.rig, reader), "4 = 0 unfinished + 2 acked + 1 purged + 1 skipped");
}

#[test]
fn an_older_subscription_starts_its_ledger_with_its_backlog() {
    let mut case = Case::with(Level::First, SubscriptionRules::new());
    case.publish("aaaaa");
    case.consume(2, None);
    assert_eq!(case.rig.queue.ledger(case.sub), None);
    case.rig.apply(&Record::Level(Level::NEWEST.number()));
    assert_eq!(case.rig.queue.ledger(case.sub).unwrap().since, case.rig.now);
    case.consume(1, None);
    assert_eq!(case.ledger(), "3 = 2 unfinished + 1 acked");
    assert_eq!(case.finished_as(0), [""; 0], "it was finished before");
}

#[test]
fn each_level_writes_its_own_snapshot_format() {
    for (level, format) in [
        (Level::First, 4),
        (Level::Accounting, 5),
        (Level::Causes, 6),
        (Level::Tasks, 7),
        (Level::Outages, 8),
        (Level::Failures, 9),
        (Level::Holds, 10),
        (Level::Successors, 11),
    ] {
        let case = Case::with(level, SubscriptionRules::new());
        let chunks = case.rig.queue.chunks();
        assert_eq!(chunks[0].1[0], format);
        let restored = Queue::restore(Options::default(), chunks.into_iter()).unwrap();
        assert_eq!(restored.rule_level(), level);
    }
}

#[test]
fn explain_claims_an_ack_only_if_nothing_else_can_have_finished_the_message() {
    let mut case = Case::with(Level::NEWEST, only_key("a"));
    case.publish("a");
    case.consume(1, None);
    case.publish_dead("a");
    assert_eq!(case.finished_as(0), ["acked"]);
    case.publish("b");
    assert_eq!(case.finished_as(2), ["acked", "filtered"]);
}
