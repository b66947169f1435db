//! Handles: states, waits and cancels.

use futures_util::future::join_all;
use millpond_client::{Error, JobError, Offset, QueueSettings};
use tokio_util::sync::CancellationToken;

use super::*;

task!(Hang as "hang" -> ());

#[tokio::test]
async fn a_stored_id_or_key_finds_only_a_job_of_its_own_task() {
    let (_broker, client) = start().await;
    let job = client.send(&Add { a: 2, b: 3 }).idempotency_key("k");
    let id = job.await.unwrap().id().unwrap().to_owned();
    let _worker = work(&client, Tasks::new(()).handle(add)).await;
    assert_eq!(client.job::<Add>(&id).result(TIMEOUT).await, Ok(5));
    let by_key = client.job_by_key::<Add>("k");
    assert_eq!(by_key.id(), None);
    assert_eq!(by_key.status().await.unwrap().id.as_ref(), Some(&id));

    task!(Elsewhere as "add" in "missing" -> ());
    assert_eq!(state(&client.job::<Elsewhere>(&id)).await, JobPhase::Unknown);
    assert_eq!(state(&client.job_by_key::<Hang>("k")).await, JobPhase::Unknown);
    let unused = format!("{}ffff", &id[..id.len() - 4]);
    for id in [&id, "7", "", &unused] {
        let job = client.job::<Hang>(id);
        assert_eq!(state(&job).await, JobPhase::Unknown, "{id}");
        assert!(matches!(job.wait(TIMEOUT).await, Err(JobError::Unknown(_))));
        assert!(matches!(job.cancel().await, Err(JobError::Unknown(_))));
    }
    let error = client.job_by_key::<Add>("").status().await.unwrap_err();
    assert!(matches!(error, Error::InvalidTask { .. }));
}

#[tokio::test]
async fn a_handle_removes_a_finished_job_and_leaves_an_unfinished_one() {
    let (_broker, client) = start().await;
    let _worker = work(&client, Tasks::new(()).handle(add)).await;
    let succeeded = client.send(&Add { a: 2, b: 3 }).await.unwrap();
    let waiting = client.send(&Add { a: 1, b: 1 }).delay(HOUR).await.unwrap();
    assert_eq!(succeeded.result(TIMEOUT).await, Ok(5));
    assert_eq!(waiting.remove().await, Ok(false));
    assert_eq!(state(&waiting).await, JobPhase::Delayed);
    let action = millpond_client::EditAction::DeadLetter;
    client.edit_messages("tasks", Some("run"), action, &[Offset(1)]).await.unwrap();
    for job in [succeeded, waiting] {
        assert_eq!(job.remove().await, Ok(true));
        assert_eq!(state(&job).await, JobPhase::Forgotten);
        assert_eq!(job.remove().await, Ok(false));
    }
    assert_eq!(client.subscription("tasks", "run").await.unwrap().dead, 0);
}

#[tokio::test]
async fn a_wait_times_out_with_the_jobs_state_and_may_be_repeated() {
    let (_broker, client) = start().await;
    let job = client.send(&Add { a: 1, b: 1 }).await.unwrap();
    let Err(JobError::Timeout(status)) = job.result(SECOND / 20).await else {
        panic!("no worker runs");
    };
    assert_eq!((status.state, status.id.as_deref()), (JobPhase::Ready, job.id()));
    let _worker = work(&client, Tasks::new(()).handle(add)).await;
    assert_eq!(job.result(Duration::MAX).await, Ok(2));
    assert!(job.wait(NOW).await.unwrap().finished_at.is_some());
}

#[tokio::test]
async fn a_wait_by_key_outlasts_the_creation_of_the_queue_and_of_the_job() {
    let (_broker, client) = start().await;
    let job = client.job_by_key::<Add>("later");
    let sending = async {
        assert_eq!(state(&job).await, JobPhase::Unknown);
        let worker = work(&client, Tasks::new(()).handle(add)).await;
        let sent = client.send(&Add { a: 4, b: 4 }).idempotency_key("later");
        sent.await.unwrap();
        worker
    };
    let (result, _worker) = tokio::join!(job.result(TIMEOUT), sending);
    assert_eq!(result, Ok(8));
}

#[tokio::test]
async fn more_waits_than_a_connection_has_streams_share_a_few() {
    let broker = EmbeddedBroker::start_with(|config| config.quic.streams_max = 16);
    let broker = broker.await.unwrap();
    let client = broker.client().await.unwrap();
    let sends = (0..1_200).map(|a| client.send(&Add { a, b: 0 }).into_future());
    let jobs = Vec::from_iter(join_all(sends).await.into_iter().map(Result::unwrap));
    let results = join_all(jobs.iter().map(|job| job.result(TIMEOUT)));
    let worker = client.task_worker(Tasks::new(()).handle(add));
    let (results, _worker) = tokio::join!(results, worker.concurrency(200).start());
    assert!(results.into_iter().map(Result::unwrap).eq(0..1_200));
}

#[tokio::test]
async fn a_cancel_before_the_first_worker_creates_nothing() {
    let (broker, client) = start_manual().await;
    let ready = client.send(&Add { a: 1, b: 1 }).await.unwrap();
    let delayed = client.send(&Add { a: 1, b: 2 }).delay(HOUR).await.unwrap();
    let kept = client.send(&Add { a: 1, b: 3 }).delay(HOUR).await.unwrap();
    assert_eq!(delayed.cancel_even_if_running().await, Ok(true));
    assert!(client.subscription("tasks", "run").await.is_err());
    assert_eq!(delayed.cancel().await, Ok(true));
    let error = ready.cancel().await.unwrap_err().to_string();
    assert!(error.contains("start a worker first"), "{error}");

    let ordered = QueueSettings::new().order_by_key();
    let other = Tasks::new(()).handle(|_: TaskJob<Hang>, ()| async {});
    broker.drain(&other.queue("tasks", ordered.clone()), NOW).await.unwrap();
    for _ in 0..2 {
        assert_eq!(ready.cancel().await, Ok(true));
    }
    let tasks = Tasks::new(()).handle(add).queue("tasks", ordered);
    assert_eq!(broker.drain(&tasks, 2 * HOUR).await.unwrap().acked, 1);
    let result = ready.result(NOW).await;
    assert!(matches!(result, Err(JobError::Cancelled(_))), "{result:?}");
    assert!(delayed.status().await.unwrap().is_finished);
    assert_eq!(kept.cancel().await, Ok(false));
}

#[tokio::test]
async fn a_handle_does_not_act_on_the_job_that_has_its_offset_in_a_new_queue() {
    let (_broker, client) = start().await;
    let send = |a| client.send(&Add { a, b: 0 }).idempotency_key("k");
    let old = [send(1).await.unwrap(), send(1).await.unwrap()];
    client.delete_topic("tasks", true).await.unwrap();
    let _worker = work(&client, Tasks::new(()).handle(add)).await;
    assert_eq!(send(2).await.unwrap().result(TIMEOUT).await, Ok(2));
    for job in old {
        let result = job.result(TIMEOUT).await;
        assert!(matches!(result, Err(JobError::Unknown(_))), "{result:?}");
        assert!(matches!(job.cancel().await, Err(JobError::Unknown(_))));
    }
}

#[tokio::test]
async fn each_send_has_its_id_through_restarts_and_repeats() {
    let (mut broker, client) = start().await;
    let send = |a: u64| client.send(&Add { a, b: 0 }).idempotency_key(a.to_string()).into_future();
    let mut jobs = Vec::new();
    for round in 0..2 {
        jobs.extend(join_all((0..3).map(|a| send(round * 5 + a))).await);
        jobs.push(send(round * 5 + 3).await);
        assert_eq!(send(0).await.unwrap().id(), jobs[0].as_ref().unwrap().id());
        jobs.push(send(round * 5 + 4).await);
        broker = Box::pin(broker.restart()).await.unwrap();
    }
    for (offset, job) in (0..).zip(jobs) {
        let id = client.message_id("tasks", Offset(offset)).await.unwrap();
        assert_eq!(job.unwrap().id(), Some(id.as_str()));
    }
    broker.shutdown().await.unwrap();
}

#[tokio::test]
async fn a_cancelled_job_that_sends_with_its_ack_frees_its_key() {
    let (_broker, client) = start().await;
    let cancelled = CancellationToken::new();
    let tasks = Tasks::new(cancelled.clone()).handle(|job: TaskJob<Hang>, cancelled| async move {
        cancelled.cancelled().await;
        job.send_on_ack(&Add { a: 0, b: 0 })
    });
    let settings = QueueSettings::new().order_by_key().setting("lease", "2m");
    let _worker = work(&client, tasks.handle(add).queue("tasks", settings)).await;
    let first = client.send(&Hang).key("k").await.unwrap();
    let next = client.send(&Add { a: 1, b: 1 }).key("k").await.unwrap();
    until_running(&first).await;
    assert_eq!(first.cancel_even_if_running().await, Ok(true));
    cancelled.cancel();
    assert_eq!(next.result(15 * SECOND).await, Ok(2));
}

#[tokio::test]
async fn progress_is_shown_again_after_a_restart() {
    let (broker, client) = start().await;
    let tasks = Tasks::new(()).handle(|job: TaskJob<Hang>, ()| async move {
        job.progress("half");
        std::future::pending::<()>().await;
    });
    let _worker = work(&client, tasks).await;
    let job = client.send(&Hang).await.unwrap();
    let is_shown = async || job.status().await.unwrap().progress.is_some();
    until(&is_shown).await;
    let _broker = Box::pin(broker.restart()).await.unwrap();
    let shown = tokio::time::timeout(20 * SECOND, until(&is_shown));
    shown.await.unwrap();
    assert_eq!(job.status().await.unwrap().failures, 0);
}

#[tokio::test]
async fn a_running_job_shows_its_progress_and_stops_when_it_is_cancelled() {
    let (_broker, client) = start().await;
    let dropped = CancellationToken::new();
    let tasks = Tasks::new(dropped.clone()).handle(|job: TaskJob<Hang>, dropped| async move {
        let _guard = dropped.drop_guard();
        for done in 0..=100 {
            job.progress(&[done, 100]);
        }
        job.progress(&"too long".repeat(200));
        std::future::pending::<()>().await;
    });
    let worker = client.task_worker(tasks.handle(add)).concurrency(1);
    let _worker = worker.start().await.unwrap();
    let job = client.send(&Hang).await.unwrap();
    let progress = Some(serde_json::json!([100, 100]));
    until(async || job.status().await.unwrap().progress == progress).await;
    // The progress outlasts a plain renewal.
    tokio::time::sleep(Duration::from_millis(2_200)).await;
    assert_eq!(job.status().await.unwrap().progress, progress);

    assert_eq!(job.cancel().await, Ok(false));
    assert_eq!(job.cancel_even_if_running().await, Ok(true));
    let next = client.send(&Add { a: 1, b: 1 }).await.unwrap();
    assert_eq!(next.result(TIMEOUT).await, Ok(2));
    assert!(dropped.is_cancelled());
    assert_eq!(state(&job).await, JobPhase::Cancelled);
}

#[tokio::test]
async fn a_wait_ends_when_its_client_is_closed() {
    let (_broker, client) = start().await;
    let job = client.send(&Hang).await.unwrap();
    let (waited, closed) = tokio::join!(job.wait(TIMEOUT), client.close());
    closed.unwrap();
    assert_eq!(waited, Err(JobError::Client(Error::Closed)));
}
