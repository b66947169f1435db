//! Tests workers whose only thread is blocked by a handler.

use std::sync::{Arc, Barrier};
use std::time::Duration;

use futures_util::future::join_all;
use millpond_broker::EmbeddedBroker;
use millpond_client::{JobPhase, ListWorkers, QueueSettings, Task, TaskJob, TaskPolicy, Tasks};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use super::{Add, SECOND, TIMEOUT, add, start, state, until, until_running};
use crate::embedded::OwnRuntime;

task!(Render as "render" -> ());
task!(Hasty as "hasty" -> (), TaskPolicy::new().max_attempts(1).processing_timeout(SECOND / 10));

/// Runs a worker with leases of 3 s until `stop`. Its handler of `T` blocks until the test meets it at the barrier.
fn work<T: Task<Output = ()>>(
    broker: &EmbeddedBroker,
    stop: &CancellationToken,
) -> (OwnRuntime, Arc<Barrier>) {
    let go_on = Arc::new(Barrier::new(2));
    let stop = stop.clone();
    let blocks = Arc::clone(&go_on);
    let worker = OwnRuntime::start(broker, async move |client| {
        let block = |_: TaskJob<T>, go_on: Arc<Barrier>| async move {
            go_on.wait();
        };
        let tasks = Tasks::new(blocks).handle(block).handle(add);
        let tasks = tasks.queue("tasks", QueueSettings::new().setting("lease", "3s"));
        let worker = client.task_worker(tasks).abort_timeout(SECOND / 10);
        worker.run(stop.cancelled()).await.unwrap();
    });
    (worker, go_on)
}

#[tokio::test]
async fn a_blocked_worker_keeps_its_job_and_gives_back_the_others_until_it_runs_again() {
    let (broker, client) = start().await;
    let stop = CancellationToken::new();
    let (worker, go_on) = work::<Render>(&broker, &stop);
    let render = client.send(&Render).await.unwrap();
    until_running(&render).await;
    let sum = client.send(&Add { a: 1, b: 2 }).await.unwrap();
    let seen_at =
        async || client.workers(&ListWorkers::default()).await.unwrap().workers[0].seen_at;
    let blocked_at = seen_at().await;
    sleep(4 * SECOND).await;
    until(async || seen_at().await > blocked_at).await;
    assert_eq!(state(&render).await, JobPhase::Running);
    until(async || state(&sum).await == JobPhase::Ready).await;

    go_on.wait();
    assert_eq!(sum.result(TIMEOUT).await.unwrap(), 3);
    render.result(TIMEOUT).await.unwrap();
    stop.cancel();
    worker.join().await;
}

#[tokio::test]
async fn a_job_times_out_while_its_handler_blocks_the_thread() {
    let (broker, client) = start().await;
    let stop = CancellationToken::new();
    let (worker, go_on) = work::<Hasty>(&broker, &stop);
    let hasty = client.send(&Hasty).await.unwrap();
    let failure = hasty.result(TIMEOUT).await.unwrap_err().to_string();
    assert!(failure.contains("processing timeout of 100ms"), "{failure}");

    go_on.wait();
    let sum = client.send(&Add { a: 1, b: 2 }).await.unwrap();
    assert_eq!(sum.result(TIMEOUT).await.unwrap(), 3);
    stop.cancel();
    worker.join().await;
}

#[tokio::test]
async fn blocking_work_that_has_timed_out_keeps_its_place_under_a_limit() {
    task!(Export { moves_job: bool } as "export" -> (),
        TaskPolicy::new().max_attempts(1).max_in_flight(1).processing_timeout(SECOND / 10));
    let (_broker, client) = start().await;
    let (started, mut starts) = tokio::sync::mpsc::unbounded_channel();
    let tasks = Tasks::new(started).handle(|job: TaskJob<Export>, started| async move {
        let (go_on, wait) = std::sync::mpsc::channel::<()>();
        started.send(go_on).unwrap();
        if job.args.moves_job {
            tokio::task::spawn_blocking(move || drop((wait.recv(), job))).await
        } else {
            job.spawn_blocking(move || _ = wait.recv()).await
        }
    });
    let _worker = super::work(&client, tasks).await;
    let mut jobs = Vec::new();
    for moves_job in [true, false] {
        jobs.push(client.send(&Export { moves_job }).await.unwrap());
    }
    for job in jobs {
        let go_on = starts.recv().await.unwrap();
        sleep(SECOND / 2).await;
        assert!(starts.is_empty());
        assert_eq!(state(&job).await, JobPhase::Running);
        drop(go_on);
        let failure = job.result(TIMEOUT).await.unwrap_err().to_string();
        assert!(failure.contains("processing timeout"), "{failure}");
    }
}

#[tokio::test]
async fn a_result_that_a_blocked_thread_has_delayed_still_counts() {
    let (broker, client) = start().await;
    let stop = CancellationToken::new();
    let stopped = stop.clone().cancelled_owned();
    let worker = OwnRuntime::start(&broker, async move |client| {
        let late = |_: TaskJob<Hasty>, ()| async { std::thread::sleep(SECOND * 3 / 2) };
        client.task_worker(Tasks::new(()).handle(late)).run(stopped).await.unwrap();
    });
    client.send(&Hasty).await.unwrap().result(TIMEOUT).await.unwrap();
    stop.cancel();
    worker.join().await;
}

#[tokio::test]
async fn the_abort_timeout_limits_a_stop_with_blocking_work_which_costs_no_attempt() {
    let (_broker, client) = start().await;
    let (started, mut starts) = tokio::sync::mpsc::unbounded_channel();
    let tasks = Tasks::new(started).handle(|job: TaskJob<Render>, started| async move {
        let (go_on, wait) = std::sync::mpsc::channel::<()>();
        let work = job.spawn_blocking(move || _ = wait.recv());
        started.send(go_on).unwrap();
        work.await.unwrap();
    });
    let worker = client.task_worker(tasks).drain_timeout(Duration::ZERO).abort_timeout(SECOND / 10);
    let worker = worker.start().await.unwrap();
    let render = client.send(&Render).await.unwrap();
    let _go_on = starts.recv().await.unwrap();

    let stats = tokio::time::timeout(TIMEOUT, worker.stop()).await.unwrap().unwrap();
    assert_eq!(stats.released, 1);
    let status = render.status().await.unwrap();
    assert!(matches!(status.state, JobPhase::Ready | JobPhase::Delayed));
    assert_eq!(status.failures, 0);
}

#[derive(Copy, Clone, Debug, PartialEq)]
enum Ending {
    Return,
    Cancel,
    Purge,
    Drain,
    DropWorker,
}

#[tokio::test]
async fn the_next_job_of_a_key_waits_for_blocking_work_however_the_handler_ends() {
    use Ending::{Cancel, Drain, DropWorker, Purge, Return};
    join_all([Return, Cancel, Purge, Drain, DropWorker].map(check_no_overlap)).await;
}

async fn check_no_overlap(ending: Ending) {
    task!(Export { waits: bool } as "export" -> ());
    let (_broker, client) = start().await;
    let (started, mut starts) = tokio::sync::mpsc::unbounded_channel();
    let tasks = Tasks::new(started).handle(|job: TaskJob<Export>, started| async move {
        let (go_on, wait) = std::sync::mpsc::channel::<()>();
        let handler = CancellationToken::new();
        let _running = handler.clone().drop_guard();
        let work = job.spawn_blocking(move || _ = wait.recv());
        started.send((go_on, handler)).unwrap();
        if job.args.waits {
            work.await.unwrap();
        }
    });
    let tasks = tasks.queue("tasks", QueueSettings::new().order_by_key());
    let worker = client.task_worker(tasks.clone()).concurrency(1).drain_timeout(Duration::ZERO);
    let worker = worker.start().await.unwrap();
    let export = Export { waits: ending != Ending::Return };
    let first = client.send(&export).key("k").await.unwrap();
    let (go_on, handler) = starts.recv().await.unwrap();

    let mut workers = vec![worker];
    match ending {
        Ending::Return => {}
        Ending::Cancel => assert!(first.cancel_even_if_running().await.unwrap()),
        Ending::Purge => client.purge_topic("tasks").await.unwrap(),
        Ending::Drain => drop(tokio::spawn(workers.remove(0).stop())),
        Ending::DropWorker => workers.clear(),
    }
    workers.push(super::work(&client, tasks).await);
    client.send(&export).key("k").await.unwrap();
    handler.cancelled().await;
    // A dropped job is released with a delay of a second.
    sleep(SECOND * 3 / 2).await;
    assert!(starts.is_empty(), "{ending:?}");
    drop(go_on);
    tokio::time::timeout(TIMEOUT, starts.recv()).await.unwrap();
}
