//! Commands that succeed, but must not do so in silence.

use crate::common::{Broker, Run, Running, text};

#[track_caller]
fn assert_warns(run: &Run, part: &str) {
    assert!(run.err.contains(part), "no {part:?} in {run:?}");
}

/// Starts a broker whose queue `tasks` has three dead jobs of the task `mail`.
fn with_dead_jobs() -> Broker {
    let broker = Broker::fresh();
    broker.good("topic create tasks --history 1d");
    broker.good("subscription create tasks run --max-attempts 1");
    broker.good("send tasks one two three -H millpond-task=mail");
    broker.good("receive tasks run --nack --limit 3");
    broker
}

#[test]
fn receive_says_that_its_subscription_is_paused() {
    let broker = Broker::fresh();
    broker.good("topic create orders");
    for mode in ["queue", "stream"] {
        broker.good(&format!("subscription create orders {mode} --mode {mode}"));
        broker.good(&format!("subscription pause orders {mode}"));
        let paused = broker.good(&format!("receive orders {mode} --timeout 50ms"));
        assert_eq!(paused.err.matches("is paused").count(), 1, "{paused:?}");
    }
}

#[test]
fn receive_says_that_it_is_on_standby() {
    let broker = Broker::fresh();
    broker.good("topic create orders");
    broker.good("subscription create orders audit --mode stream");
    broker.good("send orders a b");
    assert_eq!(broker.good("receive orders audit --limit 1").err, "");
    let mut active = Running::start(broker.command("receive orders audit"));
    assert_eq!(active.line().unwrap(), "b");
    let second = broker.good("receive orders audit --timeout 50ms");
    assert_warns(&second, "on standby");
}

#[test]
fn removing_dead_jobs_warns_while_their_reader_is_behind() {
    let broker = with_dead_jobs();
    broker.good("subscription create tasks.run.dead on_dead");
    let id = text(&broker.json("dead-letters list tasks run")[0]["id"]);
    let behind = "tasks.run.dead/on_dead has yet to handle";
    for line in [
        &format!("job remove {id}"),
        "dead-letters purge tasks run --all --dry-run",
        "task remove-jobs mail --queue tasks --state dead --limit 1",
    ] {
        assert_warns(&broker.good(line), behind);
    }
    // Like the hook, this keeps the dead letter.
    broker.good("receive tasks.run.dead on_dead -n 1 -x false --reject-exit-code 1");
    let purged = broker.good("dead-letters purge tasks run --all");
    assert_eq!((&*purged.out, &*purged.err), ("purged 1 dead letter\n", ""));
}

#[test]
fn a_retry_that_does_not_wait_warns_of_the_queues_limit() {
    let broker = with_dead_jobs();
    broker.good("topic update tasks --max-messages 1");
    let retried = broker.run("task retry mail --queue tasks --no-wait");
    assert_warns(&retried, "has room for only 1 dead letter");
}
