//! A copy that is resent to one subscription leaves no trace in the ledgers of the others.

use millpond_protocol::control::MessageState;

use super::remembered::HOUR_MS;
use super::*;
use crate::EditRecord;
use crate::limits::FOREIGN_KEPT_MAX;

impl Case {
    /// Replaces the first dead letter by a copy for its subscription, as the broker does.
    fn resend(&mut self) {
        let first = self.rig.dead_letters("t", "s")[0].0;
        let letter = (self.dead_topic(), Offset(first));
        let topic = self.topic;
        let target = RedriveTarget::Subscription;
        if let Some(address) = self.rig.queue.address_record(letter, target) {
            self.rig.apply(&address);
        }
        self.publish("a");
        let resent = EditRecord::Resent { topic, letter, target };
        assert!(matches!(self.rig.apply(&resent.into()), Applied::Resent(_)));
    }
}

#[test]
fn the_filter_of_another_subscription_does_not_count_a_resent_copy() {
    let mut case = Case::with(Level::NEWEST, SubscriptionRules::new());
    case.set_history(HOUR_MS);
    let other = subscribe(&mut case.rig, case.topic, "other", only_key("b"));
    case.publish_dead("a");
    case.resend();
    assert_eq!(case.consume(1, None), [1]);
    assert_eq!(ledger_of(&case.rig, other), "1 = 0 unfinished + 1 filtered");
    assert_eq!(case.rig.queue.unmatched(other), 1);
    let copy = case.rig.queue.explain(other, Offset(1), case.rig.now);
    assert!(copy.unwrap().earlier.is_empty());

    case.publish("b");
    case.rig.consumer(other, 2, 0);
    assert_eq!(case.consume_in(other, 2, 1, None), [2]);
}

#[test]
fn another_subscription_explains_its_own_messages_until_it_has_passed_many_copies() {
    let mut case = Case::new();
    case.rig.is_large = true;
    let other = case.rig.sub(case.topic, "other");
    case.rig.consumer(other, 2, 0);
    case.publish_dead("a");
    case.consume_in(other, 2, 1, None);
    let explain = |case: &Case, offset| {
        let explanation = case.rig.queue.explain(other, Offset(offset), case.rig.now);
        explanation.map(|it| (it.state, it.finished_as)).unwrap()
    };
    for _ in 0..FOREIGN_KEPT_MAX {
        case.resend();
        case.consume(1, Some(reject()));
    }
    assert_eq!(ledger_of(&case.rig, other), "1 = 0 unfinished + 1 acked");
    assert_eq!(explain(&case, 0).1, ["acked"]);
    assert_eq!(explain(&case, 1), (Some(MessageState::Gone), Vec::new()));

    case.resend();
    assert!(case.rig.queue.subscriptions[&other].foreign.len() <= 2);
    assert!(explain(&case, 1).1.is_empty(), "it names no false cause");
}
