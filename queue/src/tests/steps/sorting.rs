//! Lanes that start among many redriven messages.

use millpond_protocol::MessageView;
use millpond_protocol::policy::TopicPatch;
use millpond_protocol::rules::SubscriptionRules;

use super::*;
use crate::limits::STRAGGLERS_LISTED_MAX;

const LETTERS: u64 = 2 * STRAGGLERS_LISTED_MAX as u64 + 1_024;

impl Rig {
    /// Applies one step of the sorter, if there is one.
    fn sort_once(&mut self) -> bool {
        let Some(mut step) = self.queue.sort_step() else {
            return false;
        };
        let bytes = batch(&[Message::new("x")], 1..);
        while step.next_body().is_some() {
            step.push(Some(&MessageView::split(&bytes).unwrap().0));
        }
        self.apply(&step.finish_first());
        true
    }

    fn redrive_matching(&mut self, filter: DeadFilter) {
        self.apply(&Record::Redrive {
            topic: self.queue.dead_topic("t", "s").unwrap(),
            source_topic: "t",
            subscription: "s",
            filter,
            rate_per_s: None,
            target: RedriveTarget::Subscription,
        });
        self.rounds();
    }
}

/// Returns a subscription with `LETTERS` dead letters, and a consumer without credit.
fn with_dead_letters() -> (Rig, SubscriptionId) {
    let mut rig = Rig::new();
    rig.is_large = true;
    let topic = rig.topic("t");
    let sub = rig.sub(topic, "s");
    rig.publish(topic, LETTERS);
    rig.consumer(sub, 1, 0);
    rig.settle_next(sub, LETTERS, &reject());
    (rig, sub)
}

/// Turns priorities on while all but a few of the dead letters have been redriven. Also returns the work of that.
fn with_new_lanes() -> (Rig, SubscriptionId, u64) {
    let (mut rig, sub) = with_dead_letters();
    rig.redrive_matching(DeadFilter { limit: Some(LETTERS - 9), ..DeadFilter::default() });
    let rules = SubscriptionRules::new().priorities(true);
    let work = rig.work_of(|rig| assert_eq!(rig.set_rules(sub, rules), Applied::Done));
    (rig, sub, work)
}

#[test]
fn new_lanes_list_few_of_very_many_redriven_messages_and_deliver_all() {
    let (mut rig, sub, work) = with_new_lanes();
    assert!(work < LETTERS, "{work}");
    // Stop among the unlisted ones, redrive more behind them, and restart.
    (0..3).for_each(|_| assert!(rig.sort_once()));
    rig.redrive_matching(DeadFilter::default());
    let chunks = rig.queue.chunks().into_iter();
    rig.queue = Queue::restore(rig.queue.options.clone(), chunks).unwrap();
    rig.apply(&Record::Start { recovery_epoch: 1 });
    rig.queue.check_invariants();
    rig.end(1);
    while rig.sort_once() {}
    rig.consumer(sub, 2, LETTERS);
    assert!(rig.offsets().into_iter().eq(0..LETTERS));
}

/// Returns a subscription with priorities, whose `LETTERS - 9` redriven messages are unsorted and past their TTL.
fn with_overdue_unsorted() -> (Rig, SubscriptionId) {
    let (mut rig, sub, _) = with_new_lanes();
    let patch = TopicPatch { ttl_ms: Some(Some(1_000)), ..TopicPatch::default() };
    let topic = TopicId(1);
    rig.apply(&Record::TopicUpdate { topic, patch });
    rig.wait(1_000);
    rig.rounds();
    assert_eq!(rig.view(sub).backlog, LETTERS - 9);
    (rig, sub)
}

#[test]
fn removing_the_lanes_visits_no_redriven_message_and_the_overdue_ones_expire_in_steps() {
    let (mut rig, sub) = with_overdue_unsorted();
    let rules = SubscriptionRules::new().priorities(false);
    let work = rig.work_of(|rig| assert_eq!(rig.set_rules(sub, rules), Applied::Done));
    assert!(work < 100, "{work}");
    let (rounds, _) = rig.rounds();
    assert!(rounds.len() > 8, "{rounds:?}");
    let view = rig.view(sub);
    assert_eq!((view.backlog, view.dead), (0, LETTERS));
    rig.queue.check_invariants();
}

#[test]
fn overdue_redriven_messages_expire_as_they_are_sorted() {
    let (mut rig, sub) = with_overdue_unsorted();
    let mut backlog = LETTERS - 9;
    while rig.sort_once() {
        rig.rounds();
        let before = std::mem::replace(&mut backlog, rig.view(sub).backlog);
        assert!(backlog < before);
    }
    assert_eq!((backlog, rig.view(sub).dead), (0, LETTERS));
    rig.queue.check_invariants();
}
