//! The counts and outcomes of tasks, and the limit on their names.

use super::*;
use crate::state::subscription::tasks::TASKS_OF_JOBS_MAX;

#[test]
fn a_backlog_and_its_dead_letters_get_their_tasks_when_a_worker_first_registers() {
    for layout in layouts() {
        let mut shop = Shop::new(layout);
        shop.send("a:1 b:2 b:3");
        assert_eq!(shop.take(3), [0, 1, 2]);
        let kind = RejectKind::Rejected;
        let code = 0;
        let reason = String::new();
        shop.settle(0, Action::Reject { kind, code, reason });
        shop.fail(1, 0);
        let later = Message { delay_ms: 60_000, ..job("b:4") };
        shop.publish(vec![job("b:5"), later, Message::new("nameless")]);
        shop.register("w", 16, &[("a", attempts(1)), ("b", attempts(3))]);
        let counts = |shop: &Shop| ["a", "b", ""].map(|task| shop.counts(task));
        assert_eq!(counts(&shop), [[0, 0, 0, 0, 1], [1, 1, 1, 1, 0], [1, 0, 0, 0, 0]]);
        shop.redrive();
        shop.rig.wait(60_000);
        assert_eq!(counts(&shop), [[1, 0, 0, 0, 0], [3, 1, 0, 0, 0], [1, 0, 0, 0, 0]]);
        shop.ack(2);
        assert_eq!(sorted(shop.drain()), [0, 1, 3, 4, 5]);
    }
}

#[test]
fn a_dead_letter_still_blocks_its_key_once_its_queue_has_tasks() {
    let mut shop = Shop::new(rules().order_by_key(true).block_key_on_dead(true));
    shop.send("a:k a:k");
    assert_eq!(shop.take(2), [0]);
    let kind = RejectKind::Rejected;
    let code = 0;
    let reason = String::new();
    shop.settle(0, Action::Reject { kind, code, reason });
    shop.register("w", 16, &[("a", attempts(1))]);
    assert_eq!(shop.take(1), NONE);
    shop.redrive();
    assert_eq!(shop.drain(), [0, 1]);
}

#[test]
fn counts_follow_due_jobs_without_any_worker() {
    let mut shop = Shop::on(Rig::large(), rules().task_order(TaskOrder::Fair));
    shop.send(&"a ".repeat(1_200));
    for offset in [shop.take(1_000), shop.take(200)].concat() {
        shop.fail(offset, 0);
    }
    shop.rig.run_for(3_000);
    assert_eq!(shop.counts("a"), [1_200, 0, 0, 0, 0]);
}

#[test]
fn a_task_reports_its_times_and_its_failures() {
    let mut shop = Shop::new(rules());
    shop.register("w", 16, &[("a", attempts(5)), ("b", attempts(1))]);
    shop.send("b");
    shop.rig.wait(200);
    assert_eq!(shop.status("b").oldest_ready_ms, Some(200));
    shop.take(1);
    shop.rig.wait(700);
    let (_, running) = shop.rig.queue.leased_jobs(shop.sub, Some("b"), 10);
    assert_eq!((running.len(), running[0].attempt, running[0].max_attempts), (1, 1, 1));
    shop.ack(0);
    let recent = shop.status("b").recent;
    let times = [recent.waiting, recent.running].map(|it| it.max_us / 1_000);
    assert_eq!((recent.acked, times), (1, [200, 700]));

    shop.send("a");
    shop.waits_until_dead(1);
    assert_eq!(shop.problems("a"), ["failing", "new_dead_letters"]);
    assert_eq!(shop.status("a").last_failure.unwrap().error, "Refused: no");
    assert!(shop.problems("b").is_empty());
    shop.rig.wait(3_600_000);
    let status = shop.status("a");
    assert_eq!((status.recent.failed, status.totals.failed), (0, 5));
    assert_eq!(shop.problems("a"), ["failing"]);
    shop.send("a");
    shop.drain();
    assert!(shop.problems("a").is_empty());
}

#[test]
fn a_death_without_an_attempt_counts_until_the_next_success() {
    let mut shop = Shop::with(rules(), &["a"]);
    let patch =
        SubscriptionPatch { max_age_ms: Some(Some(60_000)), ..SubscriptionPatch::default() };
    shop.update(patch, SubscriptionRules::default());
    shop.send("a");
    shop.rig.run_for(120_000);
    assert_eq!(shop.problems("a"), ["new_dead_letters"]);
    shop.rig.wait(8 * 3_600_000);
    let [problem] = &shop.status("a").problems[..] else {
        panic!("it must have one problem");
    };
    assert_eq!(problem.text, "has had no success since a job died");
    assert_eq!(problem.caused_by.unwrap().as_str(), "new_dead_letters");
    shop.send("a");
    shop.drain();
    assert!(shop.problems("a").is_empty());
}

#[test]
fn released_jobs_are_a_problem_after_twelve_hours_without_a_success() {
    let mut shop = Shop::with(rules(), &["a"]);
    let poll = |shop: &mut Shop, hours, delay_ms| {
        for _ in 0..hours {
            for offset in shop.take(9) {
                shop.settle(offset, Action::Release { delay_ms });
            }
            shop.rig.run_for(3_600_000);
            shop.heartbeat(shop.worker);
        }
        shop.problems("a")
    };
    shop.send("a a");
    assert!(poll(&mut shop, 13, None).is_empty());
    assert!(poll(&mut shop, 11, Some(60_000)).is_empty());
    assert_eq!(poll(&mut shop, 1, Some(60_000)), ["not_finishing"]);
    assert_eq!(poll(&mut shop, 1, None), ["not_finishing"]);

    let chunks = shop.rig.queue.chunks().into_iter();
    shop.rig.queue = Queue::restore(shop.rig.queue.options.clone(), chunks).unwrap();
    assert_eq!(shop.problems("a"), ["not_finishing"]);
    shop.register("w", 16, &[("a", TaskRules::default())]);
    let taken = shop.take(1);
    shop.ack(taken[0]);
    assert!(shop.problems("a").is_empty());
}

#[test]
fn stray_names_share_a_row_and_crowd_out_no_stated_task() {
    let mut shop = Shop::on(Rig::large(), rules().task_order(TaskOrder::Sent));
    let names = (0..TASKS_OF_JOBS_MAX + 5).map(|number| job(&format!("stray{number}")));
    shop.publish(names.collect());
    assert_eq!((shop.statuses().len(), shop.counts("")[0]), (TASKS_OF_JOBS_MAX + 1, 5));
    shop.register("w", 16, &[("real", attempts(1)), ("stray0", attempts(1))]);
    shop.send("real");
    assert_eq!(shop.counts("real")[0], 1);

    // The row of a name without jobs goes to a new one.
    shop.worker = "unknown";
    assert_eq!(shop.take(2), [0, 1]);
    [0, 1].into_iter().for_each(|offset| shop.ack(offset));
    shop.send("newer newest");
    assert_eq!((shop.counts("newer")[0], shop.counts("")[0]), (1, 6));
    assert_eq!(shop.status("stray0").max_attempts, Some(1));
    shop.rig.queue.check_invariants();
}

#[test]
fn a_pause_holds_the_jobs_whose_name_had_found_no_room() {
    let mut shop = Shop::on(Rig::large(), rules().task_order(TaskOrder::Sent));
    let names = (0..TASKS_OF_JOBS_MAX).map(|number| job(&format!("stray{number}")));
    shop.publish(names.collect());
    shop.send("late late");
    shop.pause("late", true);
    assert_eq!(shop.counts("late")[0], 2);
    assert_eq!(shop.runnable(), TASKS_OF_JOBS_MAX as u64);
    shop.rig.queue.check_invariants();
}

#[test]
fn a_worker_whose_tasks_do_not_fit_is_refused_before_anything_is_logged() {
    let mut shop = Shop::on(Rig::large(), rules());
    for worker in ["v", "w"] {
        let names = Vec::from_iter((0..1_000).map(|number| format!("{worker}{number}")));
        let tasks = Vec::from_iter(names.iter().map(|name| (name.as_str(), attempts(1))));
        shop.register(worker, 16, &tasks);
    }
    let statement = Statement {
        default_attempts: None,
        policies: [("one_more".to_owned(), attempts(1))].into(),
    };
    let queue = &mut shop.rig.queue;
    let now = shop.rig.now;
    let refused = queue.register_worker(shop.sub, Registration::default(), statement, now);
    assert!(refused.unwrap_err().message.contains("no room"));
    assert!(queue.stated_policies(shop.sub, now).is_none());
}

/// States 1,000 tasks in each of several further queues, and returns how many of those had room.
fn state_in_other_queues(shop: &mut Shop, queues: usize) -> usize {
    let names = (0..1_000).map(|number| (format!("task{number}"), attempts(1)));
    let statement = Statement { default_attempts: None, policies: names.collect() };
    let rig = &mut shop.rig;
    let topic = shop.topic;
    let has_room = |number: &usize| {
        let id = rig.sub(topic, &format!("other{number}"));
        let worker = Registration::default();
        let registered = rig.queue.register_worker(id, worker, statement.clone(), rig.now);
        let record = rig.queue.stated_policies(id, rig.now);
        registered.is_ok() && rig.apply(&Record::Tasks(record.unwrap().into())) == Applied::Done
    };
    (0..queues).take_while(has_room).count()
}

#[test]
fn stated_tasks_have_a_limit_of_their_own_and_crowd_out_no_job() {
    let mut shop = Shop::on(Rig::large(), rules());
    shop.register("w", 16, &[("a", attempts(1))]);
    assert_eq!(state_in_other_queues(&mut shop, 6), 6);
    shop.send("unstated");
    assert_eq!(shop.counts("unstated")[0], 1);

    let mut shop = Shop::on(Rig::new(), rules());
    assert_eq!(state_in_other_queues(&mut shop, 21), 20);
}

#[test]
fn a_worker_without_a_task_does_not_change_its_limit() {
    let mut shop = Shop::with(rules(), &["a"]);
    let statement = Statement {
        default_attempts: Some(1),
        policies: [("b".to_owned(), TaskRules::new())].into(),
    };
    shop.rig.wait(1);
    let queue = &mut shop.rig.queue;
    let now = shop.rig.now;
    let registered = queue.register_worker(shop.sub, Registration::default(), statement, now);
    registered.unwrap();
    shop.heartbeat("w");
    let limits = ["a", "b"].map(|task| shop.status(task).max_attempts);
    assert_eq!(limits, [Some(16), Some(1)]);
}

#[test]
fn a_plain_consumer_counts_as_a_worker_of_every_task() {
    let mut shop = Shop::new(SubscriptionRules::new());
    shop.register("w", 16, &[("a", attempts(1))]);
    shop.send("a:1 b:2");
    let seen = |shop: &Shop| {
        let describe = |task| (shop.status(task).workers, shop.status(task).problems.len());
        ["a", "b"].map(describe)
    };
    assert_eq!(seen(&shop), [(1, 0), (0, 1)]);
    shop.rig.consumer(shop.sub, 1, 0);
    assert_eq!(seen(&shop), [(2, 0), (1, 0)]);
}
