//! The limits of tasks, keys and queues, beside running jobs that are unsorted or cancelled.

use super::*;
use crate::{BulkOperation, BulkRecord, Change, Collection, SaveRecord};

impl Shop {
    /// Turns on priorities, and sorts only the first job again.
    fn begin_sorting(&mut self) {
        let record = Record::SubscriptionUpdate {
            subscription: self.sub,
            patch: SubscriptionPatch::default(),
        };
        let record = record.with_rules(Rules::Subscription(rules().priorities(true)));
        self.rig.apply(&record.unwrap());
        let mut step = self.rig.queue.sort_step().unwrap();
        let bytes = batch(&self.published[..1], 1..);
        step.push(Some(&MessageView::split(&bytes).unwrap().0));
        self.rig.apply(&step.finish_first());
    }

    fn cancel(&mut self, offset: u64) -> LeaseName {
        let lease = self.lease(offset);
        let jobs = Collection::Subscription(self.sub);
        self.rig.edit(&jobs, Change::CancelRunning, &[offset]);
        lease
    }

    fn seek(&self, to: StartPosition) -> Record<'static> {
        let subscription = self.sub;
        Record::SubscriptionSeek { subscription, to }
    }

    fn stop(&mut self, lease: LeaseName) {
        let record = self.rig.queue.settle_taken_record(self.sub, [(lease, Action::Ack)]);
        self.rig.apply(&record);
    }
}

/// Returns shops that run one job of `a:k` at a time, by the limit of its task, its key and its queue.
fn limited_shops() -> [Shop; 3] {
    let mut all =
        [rules(), rules().max_in_flight_per_key(1), rules()].map(|it| Shop::with(it, &["a"]));
    all[0].control("a", |it| it.max_in_flight = Some(1));
    all[2].update(
        SubscriptionPatch { max_in_flight: Some(1), ..SubscriptionPatch::default() },
        rules(),
    );
    all
}

#[test]
fn a_running_job_counts_while_it_is_unsorted() {
    for mut shop in limited_shops() {
        shop.publish(vec![Message { delay_ms: 1_000, ..job("a:k") }, job("a:k")]);
        assert_eq!(shop.take(2), [1]);
        shop.rig.wait(2_000);
        shop.begin_sorting();
        assert_eq!(shop.take(2), NONE);
        shop.ack(1);
        assert_eq!(shop.take(2), [0]);
    }
}

#[test]
fn a_job_that_fails_while_it_is_unsorted_has_the_policy_of_its_task() {
    let mut shop = Shop::new(rules());
    shop.register("w", 16, &[("a", attempts(1).breaker_codes(vec![DOWN]))]);
    shop.send("a a a");
    shop.take(3);
    shop.begin_sorting();
    shop.fail(1, 0);
    shop.fail(2, DOWN);
    shop.sort();
    assert_eq!(shop.counts("a"), [0, 1, 0, 1, 1]);
}

#[test]
fn a_cancelled_job_counts_until_it_stops_or_its_lease_ends() {
    for mut shop in limited_shops() {
        shop.send("a:k a:k a:k");
        assert_eq!(shop.take(3), [0]);
        let lease = shop.cancel(0);
        assert_eq!((shop.take(3), shop.runnable()), (vec![], 0));
        shop.stop(lease);
        assert_eq!(shop.take(3), [1]);
        shop.cancel(1);
        shop.rig.wait(3_600_000);
        assert_eq!(shop.take(3), [2]);
    }
}

#[test]
fn a_cancelled_job_counts_only_for_its_own_key_under_a_later_limit() {
    for (level, others) in [(Level::Holds, vec![]), (Level::Successors, vec![2])] {
        for earlier in [rules(), rules().fair(true)] {
            let mut shop = Shop::on(Rig::at(level), rules());
            shop.register("w", 16, &[("a", TaskRules::new())]);
            shop.send("a:k a:k a:other");
            assert_eq!(shop.take(1), [0]);
            let lease = shop.cancel(0);
            shop.update(SubscriptionPatch::default(), earlier.priorities(true));
            shop.update(SubscriptionPatch::default(), rules().max_in_flight_per_key(1));
            assert_eq!(shop.take(3), others);
            shop.stop(lease);
            assert!(shop.take(3).contains(&1));
        }
    }
}

#[test]
fn a_cancelled_job_whose_body_is_gone_holds_back_no_key() {
    let mut shop = Shop::with(rules(), &["a"]);
    shop.send("a:k");
    assert_eq!(shop.take(1), [0]);
    shop.rig.apply(&Record::TopicPurge { topic: shop.topic });
    let update = Record::SubscriptionUpdate { subscription: shop.sub, patch: Default::default() };
    let limit = Rules::Subscription(rules().max_in_flight_per_key(1));
    shop.rig.apply(&update.with_rules(limit).unwrap());
    let mut step = shop.rig.queue.sort_step().unwrap();
    step.push(None);
    shop.rig.apply(&step.finish_first());
    shop.send("a:other");
    assert_eq!((shop.take(1), shop.rig.view(shop.sub).dead), (vec![1], 0));
}

#[test]
fn a_cancelled_job_keeps_its_place_after_a_refused_save() {
    for mut shop in limited_shops() {
        shop.send("a:k a:k");
        assert_eq!(shop.take(2), [0]);
        let lease = shop.cancel(0);
        let save = SaveRecord {
            subscription: shop.sub,
            lease,
            lease_ms: Some(60_000),
            values: Vec::new(),
        };
        let outcome = shop.rig.apply(&Record::Save(save));
        assert!(matches!(outcome, Applied::Settled { refused, .. } if refused.len() == 1));
        assert_eq!(shop.take(2), NONE);
        shop.stop(lease);
        assert_eq!(shop.take(2), [1]);
    }
}

#[test]
fn a_cancelled_job_does_not_run_beside_its_retry() {
    for layout in layouts() {
        let mut shop = Shop::with(layout, &["a"]);
        let patch = millpond_protocol::policy::TopicPatch {
            retention_ms: Some(3_600_000),
            ..Default::default()
        };
        shop.rig.apply(&Record::TopicUpdate { topic: shop.topic, patch });
        shop.send("a a");
        assert_eq!(shop.take(1), [0]);
        let lease = shop.cancel(0);
        shop.rig.edit(&Collection::Subscription(shop.sub), Change::RunAgain, &[0]);
        shop.sort();
        assert_eq!(shop.take(2), [1]);
        assert_eq!(shop.rig.reasons(shop.sub, 0)[0], "stopping");
        shop.stop(lease);
        assert_eq!(shop.take(2), [0]);
    }
}

#[test]
fn an_unsorted_job_does_not_stand_for_a_send_that_wants_more_attempts() {
    let mut shop = Shop::new(rules());
    shop.register("w", 16, &[("a", attempts(1))]);
    shop.send("a");
    let update = |max_attempts| Message { max_attempts, ..job("a").with_coalesce_key("k") };
    shop.rig.append_keyed(shop.topic, &[update(0)]);
    shop.begin_sorting();
    shop.rig.append_keyed(shop.topic, &[update(5)]);
    assert_eq!(shop.rig.queue.topics[&shop.topic].next, 3);
}

#[test]
fn a_purged_or_skipped_job_counts_until_it_stops() {
    let removals: [fn(&Shop) -> Record<'static>; 4] = [
        |shop| Record::TopicPurge { topic: shop.topic },
        |shop| Record::Bulk(BulkRecord::Begin(BulkOperation::Purge(shop.topic))),
        |shop| shop.seek(StartPosition::Latest),
        |shop| shop.seek(StartPosition::At(Offset(1))),
    ];
    for removal in removals {
        for (nth, mut shop) in limited_shops().into_iter().enumerate() {
            shop.register("w", 16, &["a", "b"].map(|task| (task, TaskRules::new())));
            shop.send("a:k");
            assert_eq!(shop.take(1), [0]);
            let lease = shop.lease(0);
            shop.rig.apply(&removal(&shop));
            shop.rig.run();
            shop.send("a:k b:other");
            let others = if nth < 2 { vec![2] } else { vec![] };
            assert_eq!(shop.take(2), others);
            shop.stop(lease);
            assert_eq!(shop.take(1), [1]);
        }
    }
}

#[test]
fn the_demand_has_no_job_that_a_key_holds_while_it_is_aside() {
    for layout in [rules().max_in_flight_per_key(1), rules().order_by_key(true)] {
        let mut shop = Shop::with(layout, &["a"]);
        shop.pause("a", true);
        shop.send(&"a:k ".repeat(10));
        assert_eq!((shop.take(10), shop.runnable()), (vec![], 0));
        shop.pause("a", false);
        assert_eq!((shop.runnable(), shop.take(10)), (1, vec![0]));
        assert_eq!(shop.runnable(), 0);
    }
}

#[test]
fn the_demand_respects_the_limits_of_tasks_and_keys_together() {
    for layout in [rules().max_in_flight_per_key(1), rules().order_by_key(true)] {
        let mut shop = Shop::with(layout, &["a", "b"]);
        shop.control("a", |it| it.max_in_flight = Some(1));
        shop.send("a:1 a:2 a:3 a:4 a:5 a:6 b:k b:k b:k b:k b:k b:k");
        assert_eq!((shop.runnable(), shop.take(12).len()), (2, 2));
        assert_eq!(shop.runnable(), 0);
    }
}

#[test]
fn the_demand_has_one_job_of_a_coalesce_key_and_none_while_that_runs() {
    for layout in layouts() {
        let mut shop = Shop::with(layout, &["a"]);
        let update = |nth: u32| Message {
            // Jobs with different backoffs do not merge.
            backoff_initial_ms: 1_000 + nth,
            ..job(&format!("a:{nth}")).with_coalesce_key("k")
        };
        for message in (0..5).map(update) {
            shop.rig.append_keyed(shop.topic, std::slice::from_ref(&message));
            shop.published.push(message);
        }
        shop.sort();
        assert_eq!((shop.runnable(), shop.status("a").runnable), (1, 1));
        assert_eq!((shop.take(1), shop.runnable()), (vec![0], 0));
    }
}
