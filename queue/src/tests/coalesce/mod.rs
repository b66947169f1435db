//! Coalesce keys: messages that are unique until they start, and debounced ones.

mod content;
mod copies;
mod drafts;
mod promises;
mod siblings;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use millpond_protocol::call::MessageOutcome;
use millpond_protocol::filter::Filter;
use millpond_protocol::hot::AckKind;
use millpond_protocol::policy::OnLimit;
use millpond_protocol::rules::{SubscriptionRules, TaskOrder};

use super::*;
use crate::{LeaseKind, Rules, Settlement as Action, Taker};

const SECOND: Duration = Duration::from_secs(1);

fn unique() -> Message {
    Message::new("x").with_coalesce_key("k")
}

/// Returns a message that is due after 5 s of quiet, or 12 s after the first.
fn debounced() -> Message {
    let message = unique().with_debounce(5 * SECOND);
    message.with_debounce_max(12 * SECOND)
}

/// Returns the offset of each message, and whether it was stored.
fn placed(outcome: &Applied) -> Vec<(u64, bool)> {
    let Applied::Keyed { rows, .. } = outcome else {
        panic!("{outcome:?}");
    };
    let each = rows.iter().flat_map(|row| {
        let offsets = (row.offset.0..).take(row.count as usize);
        offsets.map(|offset| (offset, row.kind == AckKind::Appended))
    });
    each.collect()
}

fn with_subscription() -> (Rig, TopicId, SubscriptionId) {
    let mut rig = Rig::new();
    let topic = rig.topic("t");
    let sub = rig.sub(topic, "s");
    (rig, topic, sub)
}

/// Returns rules for each way in which a subscription finds its next message.
fn layouts() -> [SubscriptionRules; 5] {
    let rules = SubscriptionRules::new;
    [
        rules(),
        rules().task_order(TaskOrder::Fair),
        rules().priorities(true),
        rules().fair(true),
        rules().order_by_key(true),
    ]
}

fn taker(count: u32, until: Timestamp) -> Taker {
    Taker { id: 0, count, bytes: 1 << 20, kind: LeaseKind::Native, lease_ms: 36_000_000, until }
}

impl Rig {
    fn ruled_sub(
        &mut self,
        topic: TopicId,
        name: &str,
        rules: SubscriptionRules,
    ) -> SubscriptionId {
        let config = plain();
        let start = StartPosition::Earliest;
        let mut record = Record::SubscriptionCreate { topic, name, config, start };
        if !rules.is_empty() {
            record = record.with_rules(Rules::Subscription(rules)).unwrap();
        }
        match self.apply(&record) {
            Applied::SubscriptionCreated(id) => id,
            other => panic!("{other:?}"),
        }
    }

    /// Takes messages without waiting. As in the broker, a take whose leases are all refused tries again.
    pub(super) fn take_granted(&mut self, sub: SubscriptionId, count: u32) -> Vec<LeaseName> {
        for _ in 0..1_000 {
            let logged = self.log.len();
            self.queue.add_taker(sub, taker(count, self.now), self.now).unwrap();
            self.run();
            self.queue.cancel_taker(sub, 0);
            let taken = self.taken.pop().map_or_else(Vec::new, |(_, taken)| taken);
            if !taken.is_empty() || self.log.len() == logged {
                return taken.iter().map(|message| message.lease).collect();
            }
        }
        panic!("leases are refused for ever");
    }

    fn send_coalescing(&mut self, topic: TopicId, message: Message) -> (u64, bool) {
        placed(&self.append_keyed(topic, &[message]))[0]
    }

    fn admit_coalescing<'a>(&mut self, topic: TopicId, message: &'a [u8]) -> Record<'a> {
        let publish = PublishRecord::without_producer(topic, 1, message);
        self.queue.admit_keyed(publish, self.now).unwrap()
    }

    fn filter_by(&mut self, sub: SubscriptionId, condition: &str) {
        let filter = Filter::new([condition]).unwrap();
        self.set_rules(sub, SubscriptionRules::new().filter(filter));
    }
}

#[test]
fn a_send_is_a_repeat_only_until_the_job_starts_in_some_subscription() {
    let (mut rig, topic, sub) = with_subscription();
    rig.sub(topic, "idle");
    assert_eq!(rig.send_coalescing(topic, unique()), (0, true));
    assert_eq!(rig.send_coalescing(topic, unique()), (0, false));
    rig.consumer(sub, 1, 1);
    assert_eq!(rig.offsets(), [0]);
    assert_eq!(rig.send_coalescing(topic, unique()), (1, true));
    assert_eq!(rig.send_coalescing(topic, unique()), (1, false));

    // A job that waits for a retry has started, and a late ack may still finish it.
    rig.ack(sub, 1, 0, 1);
    rig.grant(1, 1);
    assert_eq!(rig.offsets(), [1]);
    rig.nack(sub, 1, 1, 1);
    assert_eq!(rig.send_coalescing(topic, unique()), (2, true));
}

#[test]
fn a_delivery_that_has_left_before_its_lease_is_logged_has_started() {
    let (mut rig, topic, sub) = with_subscription();
    rig.send_coalescing(topic, unique());
    rig.consumer(sub, 1, 1);
    let proposals = rig.dispatch();
    let bytes = batch(&[unique()], 1..);
    let record = rig.admit_coalescing(topic, &bytes);
    let mut got = Vec::new();
    for proposal in &proposals {
        rig.enact(proposal, &mut got);
    }
    assert_eq!(got.len(), 1);
    assert_eq!(placed(&rig.apply(&record)), [(1, true)]);
}

#[test]
fn a_job_from_before_a_restart_may_be_running_unless_it_is_delayed() {
    let (mut rig, topic, _) = with_subscription();
    let later = || unique().with_coalesce_key("later").delay(60 * SECOND);
    rig.append_keyed(topic, &[unique(), later()]);
    rig.apply(&Record::Start { recovery_epoch: 1 });
    let outcome = rig.append_keyed(topic, &[unique(), later(), unique()]);
    assert_eq!(placed(&outcome), [(2, true), (1, false), (2, false)]);
}

#[test]
fn sends_of_one_group_coalesce() {
    let (mut rig, topic, _) = with_subscription();
    let bytes = batch(&[unique()], 1..);
    let records = [(); 2].map(|()| rig.admit_coalescing(topic, &bytes));
    let outcomes = records.map(|record| placed(&rig.apply(&record))[0]);
    assert_eq!(outcomes, [(0, true), (0, false)]);
}

#[test]
fn a_repeat_claims_its_idempotency_key_for_the_waiting_job() {
    let (mut rig, topic, sub) = with_subscription();
    // The two kinds of key do not share a namespace.
    let own = || unique().with_idempotency_key("k");
    rig.send_coalescing(topic, unique());
    assert_eq!(rig.send_coalescing(topic, own()), (0, false));
    rig.consumer(sub, 1, 1);
    assert_eq!(rig.offsets(), [0]);
    assert_eq!(rig.send_coalescing(topic, own()), (0, false));
    assert_eq!(rig.send_coalescing(topic, unique()), (1, true));
}

#[test]
fn a_message_neither_repeats_nor_replaces_one_that_goes_elsewhere() {
    let (mut rig, topic, eu) = with_subscription();
    let us = rig.sub(topic, "us");
    rig.filter_by(eu, "region=eu");
    rig.filter_by(us, "region=us");
    let to = |region: &str| unique().header("region", region);
    let outcome = rig.append_keyed(topic, &[to("eu"), to("eu"), to("us")]);
    assert_eq!(placed(&outcome), [(0, true), (0, false), (1, true)]);
    assert_eq!(rig.send_coalescing(topic, to("us")), (1, false));
    assert_eq!(rig.send_coalescing(topic, to("eu")), (2, true));

    for region in ["eu", "us", "us"] {
        rig.send_coalescing(topic, debounced().header("region", region));
    }
    let replaced = [eu, us].map(|sub| rig.queue.ledger(sub).unwrap().replaced);
    // In `eu`, message 2 has replaced message 0.
    assert_eq!(replaced, [1, 1]);
}

#[test]
fn a_stream_subscription_gets_every_message() {
    let (mut rig, topic, _) = with_subscription();
    let config =
        SubscriptionConfig { mode: millpond_protocol::SubscriptionMode::Stream, ..plain() };
    rig.sub_with(topic, "stream", config);
    let outcome = rig.append_keyed(topic, &[unique(), unique()]);
    assert_eq!(placed(&outcome), [(0, true), (1, true)]);
    assert_eq!(rig.send_coalescing(topic, unique()), (2, true));
}

#[test]
fn a_debounced_job_runs_once_its_key_is_quiet_or_the_longest_wait_is_over() {
    let (mut rig, topic, sub) = with_subscription();
    rig.consumer(sub, 1, 100);
    let mut runs = Vec::new();
    for second in 0..30 {
        if [0, 4, 8, 11, 13, 15].contains(&second) {
            rig.send_coalescing(topic, debounced());
        }
        rig.wait(1_000);
        runs.extend(rig.offsets().into_iter().map(|at| (second + 1, at)));
        if let Some(&(_, offset)) = runs.last().filter(|run| run.0 == second + 1) {
            rig.ack(sub, 1, offset, 1);
        }
    }
    assert_eq!(runs, [(12, 3), (20, 5)]);
    for ledger in [rig.queue.ledger(sub), rig.queue.topic_ledger(topic)] {
        let ledger = ledger.unwrap();
        assert_eq!((ledger.entered, ledger.acked, ledger.replaced), (6, 2, 4));
    }
    let newest = |at| rig.queue.replacement_of(topic, Offset(at));
    let newest = [0, 1, 2, 3, 4, 5].map(|at| newest(at).map(|it| it.0));
    assert_eq!(newest, [Some(3), Some(3), Some(3), None, Some(5), None]);
}

#[test]
fn a_job_that_is_due_keeps_its_place() {
    let (mut rig, topic, sub) = with_subscription();
    rig.send_coalescing(topic, debounced());
    rig.wait(5_000);
    rig.send_coalescing(topic, debounced());
    rig.consumer(sub, 1, 100);
    assert_eq!(rig.offsets(), [0]);
}

#[test]
fn a_job_does_not_start_while_its_replacement_is_being_logged() {
    let (mut rig, topic, sub) = with_subscription();
    rig.consumer(sub, 1, 100);
    let other = Message::new("x").delay(5 * SECOND);
    rig.append_keyed(topic, &[debounced(), other]);
    rig.wait(4_999);
    let bytes = batch(&[debounced()], 1..);
    let record = rig.admit_coalescing(topic, &bytes);
    let admitted_at = rig.now;
    rig.wait(2);
    let proposals = rig.dispatch();
    assert!(proposals.iter().all(|it| matches!(it, Proposal::Log(_))));
    rig.now = admitted_at;
    rig.apply(&record);
    rig.wait(2);
    assert_eq!(rig.offsets(), [1]);
}

#[test]
fn a_replaced_message_is_explained_and_never_replayed() {
    let mut rig = Rig::new();
    let config = TopicConfig { retention_ms: 3_600_000, ..TopicConfig::default() };
    let topic = rig.topic_with("t", config);
    let sub = rig.sub(topic, "s");
    rig.append_keyed(topic, &[debounced(), debounced()]);
    rig.send_coalescing(topic, debounced());
    let to = StartPosition::Earliest;
    let subscription = sub;
    rig.apply(&Record::SubscriptionSeek { subscription, to });
    let later = rig.sub(topic, "later");
    rig.wait(5_000);
    for (session, sub) in [(1, sub), (2, later)] {
        rig.consumer(sub, session, 100);
        assert_eq!(rig.offsets(), [2]);
        let explanation = rig.queue.explain(sub, Offset(0), rig.now).unwrap();
        assert_eq!(explanation.outcome, Some(MessageOutcome::Replaced));
        assert_eq!(explanation.replaced_by, Some(Offset(2)));
    }
}

#[test]
fn replaced_messages_take_no_room_and_are_reclaimed_behind_a_waiting_one() {
    for on_limit in [OnLimit::RefusePublish, OnLimit::Drop, OnLimit::DeadLetter] {
        let mut rig = Rig::large();
        let config = TopicConfig { max_messages: Some(3), on_limit, ..TopicConfig::default() };
        let topic = rig.topic_with("t", config);
        let sub = rig.sub(topic, "s");
        rig.publish(topic, 1);
        for offset in 1..=3_000 {
            assert_eq!(rig.send_coalescing(topic, debounced()), (offset, true));
            rig.run();
        }
        let ledger = rig.queue.ledger(sub).unwrap();
        assert_eq!((ledger.unfinished, ledger.replaced), (2, 2_999));
        assert_eq!(rig.queue.live_between(topic, Offset(1), Offset(3_000)), 0);

        // The claim and the links to the replacement end with their messages.
        rig.apply(&Record::TopicPurge { topic });
        rig.wait(2 * 86_400_000);
        rig.run_for(60_000);
        assert_eq!(rig.queue.claim_count(), 0);
        rig.queue.check_invariants();
    }
}

#[test]
fn reclaimed_messages_leave_the_set_of_replaced_ones() {
    let (mut rig, topic, sub) = with_subscription();
    rig.publish(topic, 1);
    for _ in 1..=10 {
        rig.send_coalescing(topic, debounced());
    }
    let replaced = |rig: &Rig| rig.queue.edits.cancelled(topic).map(|set| set.len());
    assert_eq!(replaced(&rig), Some(9));
    for (end, left) in [(5, Some(5)), (11, None)] {
        let ranges = rig.queue.unneeded_between(topic, Offset(0), Offset(end), 9);
        rig.apply(&Record::Reclaim { topic, ranges });
        assert_eq!(replaced(&rig), left);
    }

    let subscription = sub;
    let to = StartPosition::Earliest;
    rig.apply(&Record::SubscriptionSeek { subscription, to });
    let later = rig.sub(topic, "later");
    rig.wait(5_000);
    for (session, sub) in [(1, sub), (2, later)] {
        rig.consumer(sub, session, 100);
        let mut offsets = rig.offsets();
        offsets.sort_unstable();
        assert_eq!(offsets, [0, 10]);
    }
    rig.queue.check_invariants();
}

#[test]
fn a_topic_without_subscriptions_keeps_one_message_for_each_key() {
    let mut rig = Rig::new();
    let topic = rig.topic("t");
    let other = || debounced().with_coalesce_key("other");
    for message in [unique(), other(), unique(), other()] {
        rig.send_coalescing(topic, message);
    }
    let sub = rig.sub(topic, "s");
    rig.consumer(sub, 1, 100);
    assert_eq!(rig.offsets(), [0]);
    rig.wait(5_000);
    assert_eq!(rig.offsets(), [2]);
}
