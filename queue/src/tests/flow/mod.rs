//! The rate limit, the circuit breaker, and the explanations of waiting messages.

mod out_of_order;

use millpond_protocol::SubscriptionMode;
use millpond_protocol::policy::SubscriptionPatch;
use millpond_protocol::rules::SubscriptionRules;

use super::*;
use crate::{Rules, SESSION_GRACE_MS};

impl Rig {
    pub(super) fn set_rules(
        &mut self,
        subscription: SubscriptionId,
        rules: SubscriptionRules,
    ) -> Applied {
        let patch = SubscriptionPatch::default();
        let update = Record::SubscriptionUpdate { subscription, patch };
        self.apply(&update.with_rules(Rules::Subscription(rules)).unwrap())
    }

    fn breaker(&self, sub: SubscriptionId) -> String {
        self.queue.breaker_status(sub).unwrap().state
    }

    pub(super) fn reasons(&self, sub: SubscriptionId, offset: u64) -> Vec<String> {
        let explanation = self.queue.explain(sub, Offset(offset), self.now).unwrap();
        explanation.reasons.into_iter().map(|reason| reason.code).collect()
    }

    /// Runs for `ms` with session 1 settling each delivery at once. Returns the time and offset of each.
    fn work(
        &mut self,
        sub: SubscriptionId,
        ms: u64,
        succeeds: impl Fn(u64) -> bool,
    ) -> Vec<(u64, u64)> {
        let start = self.now;
        let mut seen = Vec::new();
        let end = start.plus_ms(ms);
        loop {
            self.queue.renew(SessionId(1), self.now);
            let got = self.run();
            for one in &got {
                seen.push((self.now.ms_since(start), one.offset));
                if succeeds(one.offset) {
                    self.ack(sub, 1, one.offset, one.delivery)
                } else {
                    self.nack(sub, 1, one.offset, one.delivery)
                };
            }
            match self.queue.next_wakeup(self.now) {
                _ if !got.is_empty() => {}
                Some(at) if at <= end => self.now = self.now.next().max(at),
                _ => break,
            }
        }
        self.now = self.now.max(end);
        seen
    }
}

/// Returns a subscription with these rules, `count` messages and one consumer with ample credit.
fn with_rules(
    config: SubscriptionConfig,
    rules: SubscriptionRules,
    count: u64,
) -> (Rig, SubscriptionId) {
    let mut rig = Rig::new();
    let topic = rig.topic("t");
    let sub = rig.sub_with(topic, "s", config);
    assert_eq!(rig.set_rules(sub, rules), Applied::Done);
    rig.publish(topic, count);
    rig.consumer(sub, 1, 10_000);
    (rig, sub)
}

fn two_attempts() -> SubscriptionConfig {
    SubscriptionConfig { max_attempts: 2, max_deliveries: 2, ..plain() }
}

/// The code of `nack()`.
const DOWN: u32 = 5;

#[test]
fn a_rate_allows_one_burst_and_then_spreads_deliveries_and_retries_evenly() {
    let rules = SubscriptionRules::new().rate_per_second(10).rate_burst(3);
    let (mut rig, sub) = with_rules(plain(), rules, 8);
    let seen = rig.work(sub, 1_250, |offset| offset > 0);
    let times: Vec<_> = seen.iter().map(|(ms, _)| *ms).collect();
    assert_eq!(times, [0, 0, 0, 100, 200, 300, 400, 500, 1_000]);
}

#[test]
fn neither_a_restart_nor_a_seek_grants_a_new_burst() {
    let (mut rig, subscription) =
        with_rules(plain(), SubscriptionRules::new().rate_per_hour(60), 5);
    assert_eq!(rig.offsets(), [0]);
    assert_eq!(rig.reasons(subscription, 1), ["rate"]);
    rig.end(1);
    rig.restart_from_snapshot();
    let to = StartPosition::Earliest;
    rig.apply(&Record::SubscriptionSeek { subscription, to });
    assert_eq!(rig.take(subscription, crate::LeaseKind::Native, 1_000), []);
    rig.wait(60_000);
    assert_eq!(rig.take(subscription, crate::LeaseKind::Native, 1_000).len(), 1);
}

#[test]
fn a_faster_rate_applies_at_once_and_a_removed_one_frees_the_backlog() {
    let (mut rig, sub) = with_rules(plain(), SubscriptionRules::new().rate_per_hour(1), 10);
    assert_eq!(rig.work(sub, 1_000, |_| true).len(), 1);
    rig.set_rules(sub, SubscriptionRules::new().rate_per_second(2));
    assert_eq!(rig.work(sub, 1_100, |_| true).len(), 2);
    rig.set_rules(sub, SubscriptionRules::new().rate_per_hour(0));
    assert_eq!(rig.offsets().len(), 7);
}

#[test]
fn an_outage_kills_nothing_and_the_backlog_drains_in_growing_steps() {
    let (mut rig, sub) =
        with_rules(two_attempts(), SubscriptionRules::new().breaker_codes([DOWN]), 40);
    let seen = rig.work(sub, 600_000, |_| false);
    let probes: Vec<_> = seen[40..46].iter().map(|(ms, offset)| (ms / 1_000, *offset)).collect();
    assert_eq!(probes, [(5, 0), (15, 1), (35, 2), (75, 3), (135, 4), (195, 5)]);
    assert_eq!((rig.breaker(sub).as_str(), rig.view(sub).dead), ("open", 0));
    assert_eq!(rig.reasons(sub, 39), ["breaker_open"]);

    rig.wait(60_000);
    let mut steps = Vec::new();
    while let got @ [_, ..] = &rig.run()[..] {
        steps.push(got.len());
        assert!(got.iter().all(|one| one.attempt == 1));
        got.iter().for_each(|one| drop(rig.ack(sub, 1, one.offset, one.delivery)));
    }
    assert_eq!(steps, [1, 4, 8, 16, 11]);
    assert_eq!(rig.breaker(sub), "closed");
}

#[test]
fn only_different_messages_that_fail_with_no_ack_between_them_open_the_breaker() {
    let (mut rig, sub) = with_rules(plain(), SubscriptionRules::new().breaker_after(3), 6);
    rig.work(sub, 120_000, |offset| offset > 1);
    assert_eq!(rig.breaker(sub), "closed", "two bad messages are no outage");
    let topic = rig.queue.topic_id("t").unwrap();
    rig.publish(topic, 1);
    rig.work(sub, 0, |_| false);
    assert_eq!(rig.breaker(sub), "open");
    assert_eq!(rig.queue.explain(sub, Offset(6), rig.now).unwrap().failures, 1);
    rig.publish(topic, 1);
    assert_eq!(rig.work(sub, 5_001, |_| true)[0].1, 7, "a new message is the first probe");
}

#[test]
fn three_probes_close_the_breaker_and_a_message_that_still_fails_cannot_open_it_again() {
    let (mut rig, sub) =
        with_rules(two_attempts(), SubscriptionRules::new().breaker_codes([DOWN]), 1);
    rig.work(sub, 0, |_| false);
    rig.publish(rig.queue.topic_id("t").unwrap(), 100);
    let seen = rig.work(sub, 7_000, |offset| offset > 0);
    assert_eq!(seen[..4], [(5_000, 1), (5_000, 2), (5_000, 3), (5_000, 0)]);
    let view = rig.view(sub);
    assert_eq!((view.backlog, view.dead, rig.breaker(sub).as_str()), (0, 1, "closed"));
}

#[test]
fn one_good_message_closes_a_breaker_that_bad_messages_opened() {
    let (mut rig, sub) = with_rules(two_attempts(), SubscriptionRules::new().breaker_after(2), 2);
    rig.work(sub, 100_000, |_| false);
    rig.publish(rig.queue.topic_id("t").unwrap(), 1);
    rig.work(sub, 60_000, |offset| offset == 2);
    assert_eq!((rig.view(sub).backlog, rig.view(sub).dead), (0, 2));
}

#[test]
fn nacks_that_follow_the_acks_of_their_batch_do_not_open_the_breaker() {
    let (mut rig, sub) = with_rules(plain(), SubscriptionRules::new().breaker_after(2), 6);
    rig.run();
    rig.acks(sub, 1, &[(1, 1, 1), (3, 1, 1), (5, 1, 1)]);
    for offset in [0, 2, 4] {
        rig.nack(sub, 1, offset, 1);
    }
    assert_eq!(rig.breaker(sub), "closed");
}

#[test]
fn a_suspect_that_fails_as_a_probe_does_not_take_the_next_probes() {
    let (mut rig, sub) = with_rules(plain(), SubscriptionRules::new().breaker_codes([DOWN]), 3);
    let offset = Offset(0);
    let count = 2;
    for delivery in [1, 2] {
        rig.run();
        if delivery == 2 {
            rig.nack(sub, 1, 2, delivery);
        }
        rig.apply(&Record::SessionEnd {
            session: SessionId(1),
            clean: false,
            begun: vec![crate::OffsetRun { offset, count }],
            story: None,
        });
        rig.granted.clear();
        rig.consumer(sub, 1, 100);
    }
    let probes = rig.work(sub, 40_000, |_| false);
    assert_eq!(probes.iter().map(|(_, offset)| *offset).collect::<Vec<_>>(), [0, 1, 2]);
}

#[test]
fn opening_calls_back_prefetched_messages_and_refuses_leases_that_were_proposed() {
    let (mut rig, sub) = with_rules(plain(), SubscriptionRules::new().breaker_codes([DOWN]), 5);
    rig.run();
    rig.report_started(1, 2);
    let topic = rig.queue.topic_id("t").unwrap();
    rig.publish(topic, 1);
    let proposed = rig.dispatch();
    rig.nack(sub, 1, 0, 1);
    rig.enact(&proposed[0], &mut Vec::new());
    assert_eq!(rig.run(), []);
    assert_eq!((rig.view(sub).in_flight, rig.view(sub).ready), (1, 5));
    rig.ack(sub, 1, 1, 1);
    assert_eq!(rig.breaker(sub), "open", "an ack that is no probe's proves nothing");
}

#[test]
fn a_queue_of_only_bad_messages_empties_once_the_outage_has_lasted_too_long() {
    let rules = SubscriptionRules::new().breaker_codes([DOWN]).breaker_max_ms(300_000);
    let (mut rig, sub) = with_rules(two_attempts(), rules, 2);
    rig.work(sub, 299_000, |_| false);
    assert_eq!(rig.view(sub).dead, 0);
    rig.work(sub, 300_000, |_| false);
    assert_eq!(rig.view(sub).dead, 2);
}

#[test]
fn an_outage_survives_a_restart_and_ends_by_a_resume_or_with_its_rule() {
    let rules = || SubscriptionRules::new().breaker_codes([DOWN]);
    let (mut rig, subscription) = with_rules(plain(), rules(), 10);
    rig.work(subscription, 0, |_| false);
    rig.end(1);
    rig.restart_from_snapshot();
    assert_eq!(rig.reasons(subscription, 0), ["breaker_open", "no_consumer"]);
    rig.apply(&Record::SubscriptionResume { subscription });
    rig.granted.clear();
    rig.consumer(subscription, 1, 100);
    assert_eq!(rig.work(subscription, 0, |_| false).len(), 4);
    rig.set_rules(subscription, SubscriptionRules::new().breaker_codes([]));
    assert_eq!(rig.offsets().len(), 10);
}

#[test]
fn a_stream_subscription_refuses_these_rules() {
    let mut rig = Rig::new();
    let topic = rig.topic("t");
    let mode = SubscriptionMode::Stream;
    let sub = rig.sub_with(topic, "s", SubscriptionConfig { mode, ..plain() });
    let none = SubscriptionRules::new;
    for rules in [none().rate_per_second(1), none().max_retrying(1)] {
        assert_eq!(code(&rig.set_rules(sub, rules)), Some(ErrorCode::WrongMode));
    }
}

#[test]
fn an_explanation_gives_every_reason_that_holds() {
    let mut rig = Rig::new();
    let topic = rig.topic("t");
    let config = SubscriptionConfig { max_in_flight: 1, ..plain() };
    let subscription = rig.sub_with(topic, "s", config);
    let mut delayed = Message::new("x");
    delayed.delay_ms = 60_000;
    rig.publish_messages(topic, &[Message::new("x"), Message::new("x"), delayed]);
    assert_eq!(rig.reasons(subscription, 2), ["delayed", "no_consumer"]);
    rig.consumer(subscription, 1, 2);
    assert_eq!(rig.reasons(subscription, 0), ["queued"]);
    rig.run();
    rig.nack(subscription, 1, 0, 1);
    rig.run();
    rig.apply(&Record::SubscriptionPause { subscription });
    assert_eq!(rig.reasons(subscription, 0), ["backoff", "paused", "max_in_flight", "no_credit"]);
    assert_eq!(rig.reasons(subscription, 1), [""; 0], "it is leased");
    let failed = rig.queue.explain(subscription, Offset(0), rig.now).unwrap();
    assert_eq!((failed.failures, failed.history[0].code), (1, DOWN));
}

#[test]
fn a_late_delete_finishes_a_message_whose_timeout_an_outage_left_uncounted() {
    use crate::{LeaseKind, Settlement};

    let mut rig = Rig::new();
    let sub = SubscriptionId(1);
    let topic = rig.topic("t");
    rig.sub(topic, "s");
    rig.set_rules(sub, SubscriptionRules::new().breaker_codes([DOWN]));
    rig.publish(topic, 1);
    let hidden = rig.take_leases(sub, LeaseKind::Visibility, 10)[0];
    rig.publish(topic, 1);
    let failed = rig.take_leases(sub, LeaseKind::Native, 1_000)[0];
    let nack = Settlement::Nack { delay_ms: None, code: DOWN, reason: String::new() };
    rig.act(sub, failed, nack).unwrap();
    rig.wait(10);
    rig.run();
    assert_eq!(rig.view(sub).in_flight, 0);
    assert_eq!(rig.act(sub, hidden, Settlement::Delete), Ok(()));
    assert_eq!(rig.view(sub).backlog, 1);
}

#[test]
fn a_late_change_of_visibility_in_an_outage_does_not_lower_the_receive_count() {
    use crate::LeaseKind::{Native, Visibility};
    use crate::Settlement;

    let (mut rig, subscription) =
        with_rules(plain(), SubscriptionRules::new().breaker_codes([DOWN]), 1);
    rig.end(1);
    let mut hidden = lease(0, 0);
    for _ in 0..3 {
        rig.run_for(10);
        hidden = rig.take_leases(subscription, Visibility, 10)[0];
    }
    rig.publish(rig.queue.topic_id("t").unwrap(), 1);
    let failed = rig.take_leases(subscription, Native, 1_000)[0];
    let nack = Settlement::Nack { delay_ms: Some(60_000), code: DOWN, reason: String::new() };
    rig.act(subscription, failed, nack).unwrap();
    // The outage leaves the third receive uncounted, however often its timeout runs out.
    for _ in 0..3 {
        rig.run_for(SESSION_GRACE_MS);
        rig.act(subscription, hidden, Settlement::Hide { ms: 10 }).unwrap();
        rig.restart_from_snapshot();
    }
    rig.run_for(SESSION_GRACE_MS);
    rig.apply(&Record::SubscriptionResume { subscription });
    assert_eq!(rig.take(subscription, Visibility, 10)[0].receives, 3);
}

#[test]
fn every_opening_and_closing_of_the_breaker_is_reported_once() {
    let (mut rig, sub) = with_rules(plain(), SubscriptionRules::new().breaker_after(2), 2);
    let changed = |rig: &mut Rig| {
        let change = rig.queue.next_breaker_change();
        assert_eq!(change, Some((sub, vec![SessionId(1)])));
        assert_eq!(rig.queue.next_breaker_change(), None);
        rig.queue.is_breaker_open(sub)
    };
    rig.work(sub, 0, |_| false);
    assert!(changed(&mut rig));
    rig.work(sub, 6_000, |_| false);
    assert_eq!(rig.queue.next_breaker_change(), None, "a probe has failed");
    rig.work(sub, 20_000, |_| true);
    assert!(!changed(&mut rig));

    rig.publish(rig.queue.topic_id("t").unwrap(), 2);
    rig.work(sub, 0, |_| false);
    assert!(changed(&mut rig));
    rig.set_rules(sub, SubscriptionRules::new().breaker_after(0));
    assert!(!changed(&mut rig));
}

/// The breaker's functions assert that they are not called without a breaker.
#[test]
fn settlements_without_a_breaker_do_not_reach_its_code() {
    let (mut rig, sub) = with_rules(plain(), SubscriptionRules::new().max_retrying(9), 3);
    rig.run();
    rig.ack(sub, 1, 0, 1);
    rig.nack(sub, 1, 1, 1);
    rig.ack(sub, 1, 1, 1);
    rig.end(1);
    let hidden = rig.take_leases(sub, crate::LeaseKind::Visibility, 10)[0];
    rig.act(sub, hidden, crate::Settlement::Delete).unwrap();
    assert_eq!(rig.view(sub).backlog, 0);
    assert_eq!(rig.queue.subscriptions[&sub].flow, Default::default());
}

#[test]
fn an_open_breaker_names_the_failure_that_opened_it() {
    let (mut rig, sub) = with_rules(plain(), SubscriptionRules::new().breaker_codes([DOWN]), 1);
    let opened_by = |rig: &Rig| rig.queue.breaker_status(sub).unwrap().opened_by;
    let opened_at = rig.now;
    assert_eq!(opened_by(&rig), None);
    assert!(rig.work(sub, 20_000, |_| false).len() > 1);
    let failure = opened_by(&rig).unwrap();
    assert_eq!((failure.code, &*failure.outcome), (DOWN, "nack"));
    assert!(!failure.error.is_empty());
    assert_eq!(failure.at.ms_since(opened_at), 0, "probes do not replace it");
    let flow = &rig.queue.subscriptions[&sub].flow;
    let restored = crate::state::subscription::flow::Flow::decode(&flow.encode());
    assert_eq!(restored.as_ref(), Some(flow));
    rig.work(sub, 120_000, |_| true);
    assert_eq!(opened_by(&rig), None);
}
