//! The worker of tasks: its registration, its slots, its drain, and restarts of the broker.

use std::io::Write;

use millpond_client::{ErrorCode, ListWorkers, Offset, QueueSettings, TaskPolicy, TokenOptions};
use tokio::sync::Semaphore;

use super::*;
use crate::embedded::connect_through_relay;
use crate::fake::FakeBroker;

task!(Gated as "gated" -> ());
task!(Foreign as "foreign" -> ());

/// Counts its runs, each of which ends once the gate has a permit.
struct Gate {
    runs: Mutex<u32>,
    open: Semaphore,
}

fn gated() -> (Arc<Gate>, Tasks<Arc<Gate>>) {
    let runs = Mutex::new(0);
    let open = Semaphore::new(0);
    let gate = Arc::new(Gate { runs, open });
    let tasks = Tasks::new(Arc::clone(&gate)).handle(|_: TaskJob<Gated>, gate| async move {
        *gate.runs.lock() += 1;
        gate.open.acquire().await.map(drop)
    });
    (gate, tasks)
}

#[tokio::test]
async fn a_worker_is_listed_until_it_stops_and_takes_only_what_it_can_start() {
    let (_broker, client) = start().await;
    let foreign = client.send(&Foreign).await.unwrap();
    for _ in 0..5 {
        client.send(&Gated).await.unwrap();
    }
    let (gate, tasks) = gated();
    let worker = client.task_worker(tasks).concurrency(2).version("v7");
    // Its future can be spawned.
    let worker = tokio::spawn(worker.start()).await.unwrap().unwrap();
    until(async || *gate.runs.lock() == 2).await;
    let workers = async || client.workers(&ListWorkers::default()).await.unwrap().workers;
    let listed = workers().await.remove(0);
    assert_eq!((listed.slots, listed.running), (Some(2), 2));
    assert_eq!((listed.version.as_deref(), listed.tasks), (Some("v7"), vec!["gated".to_owned()]));
    assert!(listed.library.unwrap().starts_with("rust 0."));
    // Heartbeats continue while every slot is busy.
    let first_seen = workers().await[0].seen_at;
    until(async || workers().await[0].seen_at.unwrap().0 > first_seen.unwrap().0 + 2_500_000).await;
    let queue = async || client.subscription("tasks", "run").await.unwrap();
    assert_eq!(queue().await.in_flight, 2);

    gate.open.add_permits(2);
    until(async || queue().await.backlog == 1).await;
    let stats = worker.stop().await.unwrap();
    assert_eq!((stats.acked, stats.released), (5, 0));
    assert_eq!(state(&foreign).await, JobPhase::Ready);
    assert!(workers().await.iter().all(|it| it.tasks.is_empty()));
}

#[tokio::test]
async fn a_worker_is_listed_as_draining_until_its_last_job_ends() {
    let (_broker, client) = start().await;
    let (gate, tasks) = gated();
    let worker = client.task_worker(tasks).start().await.unwrap();
    client.send(&Gated).await.unwrap();
    until(async || *gate.runs.lock() == 1).await;
    let draining = async || {
        let page = client.workers(&ListWorkers::default()).await.unwrap();
        let registered = page.workers.into_iter().filter(|it| it.library.is_some());
        Vec::from_iter(registered.map(|it| it.draining))
    };
    assert_eq!(draining().await, [false]);
    let stopping = tokio::spawn(worker.stop());
    until(async || draining().await == [true]).await;
    gate.open.add_permits(1);
    assert_eq!(stopping.await.unwrap().unwrap().acked, 1);
    assert!(draining().await.is_empty());
}

#[tokio::test]
async fn jobs_and_waits_outlast_a_restart_after_which_no_foreign_job_arrives() {
    let (broker, client) = start().await;
    let (gate, tasks) = gated();
    let worker = work(&client, tasks.handle(add)).await;
    let foreign = client.send(&Foreign).await.unwrap();
    let job = client.send(&Gated).await.unwrap();
    until(async || *gate.runs.lock() == 1).await;
    let restart = async {
        let broker = broker.restart().await.unwrap();
        let sum = client.send(&Add { a: 1, b: 2 }).await.unwrap();
        assert_eq!(sum.result(TIMEOUT).await, Ok(3));
        gate.open.add_permits(1);
        broker
    };
    let (result, _broker) = tokio::join!(job.result(TIMEOUT), Box::pin(restart));
    assert_eq!((result, *gate.runs.lock()), (Ok(()), 1));
    let stats = worker.stop().await.unwrap();
    assert_eq!((stats.acked, stats.released, stats.refused), (2, 0, 0));
    assert_eq!(state(&foreign).await, JobPhase::Ready);
}

#[tokio::test]
async fn a_refused_ack_is_counted_although_its_slot_was_free_before() {
    let (_broker, client) = start().await;
    let (gate, tasks) = gated();
    let worker = work(&client, tasks).await;
    let job = client.send(&Gated).await.unwrap();
    until(async || *gate.runs.lock() == 1).await;
    assert_eq!(job.cancel_even_if_running().await, Ok(true));
    gate.open.add_permits(1);
    let stats = worker.stop().await.unwrap();
    // On a slow machine, a renewal may find the lease lost before the handler returns.
    assert_eq!(stats.refused + stats.timed_out, 1, "{stats:?}");
}

#[tokio::test]
async fn a_job_that_runs_longer_than_its_lease_keeps_it() {
    let (_broker, client) = start().await;
    let (gate, tasks) = gated();
    let tasks = tasks.queue("tasks", QueueSettings::new().setting("lease", "2s"));
    let _worker = work(&client, tasks).await;
    let job = client.send(&Gated).await.unwrap();
    tokio::time::sleep(3 * SECOND).await;
    gate.open.add_permits(1);
    assert_eq!(job.wait(TIMEOUT).await.unwrap().failures, 0);
    assert_eq!(*gate.runs.lock(), 1);
}

#[tokio::test]
async fn a_worker_that_is_cut_off_takes_no_jobs_until_it_is_back() {
    let (broker, client) = start().await;
    let (remote, set_cut) = connect_through_relay(&broker).await;
    let (gate, tasks) = gated();
    let tasks = tasks.queue("tasks", QueueSettings::new().setting("lease", "1s"));
    let _worker = work(&remote, tasks).await;
    let first = client.send(&Gated).await.unwrap();
    let second = client.send(&Gated).await.unwrap();
    until(async || *gate.runs.lock() == 2).await;
    set_cut(true);
    // That is four leases, but less than the connection's idle timeout.
    tokio::time::sleep(4 * SECOND).await;
    set_cut(false);
    gate.open.add_permits(100);
    for job in [first, second] {
        assert_eq!(job.wait(TIMEOUT).await.unwrap().failures, 0);
    }
}

#[tokio::test]
async fn a_panic_costs_one_attempt_and_the_worker_goes_on() {
    task!(Fragile as "fragile" -> u32, TaskPolicy::new().max_attempts(2));
    let (broker, client) = start_manual().await;
    let job = client.send(&Fragile).await.unwrap();
    let tasks = Tasks::new(()).handle(|job: TaskJob<Fragile>, ()| async move {
        assert!(job.attempt() > 1, "too early");
        anyhow::Ok(job.attempt())
    });
    let stats = broker.drain(&tasks, MINUTE).await.unwrap();
    assert_eq!((stats.panicked, job.result(NOW).await), (1, Ok(2)));
    assert_eq!(job.status().await.unwrap().error.unwrap(), "panic: too early");
}

#[tokio::test]
async fn a_drain_lets_jobs_finish_takes_no_more_and_releases_the_rest() {
    task!(Polite as "polite" in "polite" -> ());
    let (_broker, client) = start().await;
    let (gate, tasks) = gated();
    let sender = client.clone();
    let tasks = tasks.handle(move |job: TaskJob<Polite>, _| {
        let sender = sender.clone();
        async move {
            job.draining().await;
            tokio::time::sleep(SECOND / 10).await;
            sender.send(&Polite).idempotency_key("late").await.map(drop)
        }
    });
    let worker = client.task_worker(tasks).drain_timeout(2 * SECOND);
    let worker = worker.start().await.unwrap();
    let polite = client.send(&Polite).await.unwrap();
    let stuck = client.send(&Gated).await.unwrap();
    until_running(&polite).await;
    until(async || *gate.runs.lock() == 1).await;

    let stats = worker.stop().await.unwrap();
    assert_eq!((stats.acked, stats.released), (1, 1));
    assert_eq!(state(&polite).await, JobPhase::Succeeded);
    assert_eq!(state(&client.job_by_key::<Polite>("late")).await, JobPhase::Ready);
    let status = stuck.status().await.unwrap();
    assert!(matches!(status.state, JobPhase::Ready | JobPhase::Delayed));
    assert_eq!(status.failures, 0);
}

#[tokio::test]
async fn a_deleted_queue_ends_the_whole_worker_with_an_error() {
    task!(Other as "other" in "other" -> ());
    let (_broker, client) = start().await;
    let tasks = Tasks::new(()).handle(add).handle(|_: TaskJob<Other>, ()| async {});
    let worker = work(&client, tasks).await;
    client.delete_topic("other", true).await.unwrap();
    let ended = worker.run_until(tokio::time::sleep(TIMEOUT)).await;
    let code = ended.unwrap_err().code();
    assert!(
        matches!(code, Some(ErrorCode::UnknownTopic | ErrorCode::UnknownSubscription)),
        "{code:?}"
    );
}

#[tokio::test]
async fn a_message_that_names_no_task_becomes_a_dead_letter() {
    let (broker, client) = start_manual().await;
    let job = client.send(&Add { a: 1, b: 1 }).await.unwrap();
    let producer = client.producer("tasks").open().await.unwrap();
    producer.send(Message::new(r#"{"a":1,"b":1}"#)).await.unwrap();
    let stats = broker.drain(&Tasks::new(()).handle(add), NOW).await.unwrap();
    assert_eq!((stats.acked, stats.rejected, job.result(NOW).await), (1, 1, Ok(2)));
    let explained = client.explain("tasks", "run", Offset(1)).await.unwrap();
    assert_eq!(explained.last_error(), Some("the header millpond-task is missing"));
}

#[tokio::test]
async fn narrow_tokens_suffice_for_a_queue_that_exists() {
    let (broker, admin) = start().await;
    let tasks = Tasks::new(()).handle(add);
    work(&admin, tasks.clone()).await.stop().await.unwrap();
    let mut secrets = Vec::new();
    // The first token is an administrator's, so that the others can be created after it.
    let root = admin.new_token("root").await.unwrap();
    let connect = async |token: String| {
        let builder = broker.client_builder().unwrap().token(token);
        builder.connect(&broker.url()).await.unwrap()
    };
    let admin = connect(root).await;
    for action in ["publish", "consume"] {
        let options = TokenOptions::new().allow(format!("{action}:tasks").parse().unwrap());
        secrets.push(admin.new_token_with(action, options).await.unwrap().token);
    }
    let sender = connect(secrets.remove(0)).await;
    let consumer = connect(secrets.remove(0)).await;

    let job = sender.send(&Add { a: 1, b: 2 }).await.unwrap();
    let refused = sender.task_worker(tasks.clone()).start().await.unwrap_err();
    assert_eq!(refused.code(), Some(ErrorCode::Unauthorized));
    assert_eq!(job.status().await.unwrap_err().code(), Some(ErrorCode::Unauthorized));
    let _worker = work(&consumer, tasks).await;
    let id = job.id().unwrap();
    assert_eq!(admin.job::<Add>(id).result(TIMEOUT).await, Ok(3));
}

#[derive(Clone, Default)]
struct Log(Seen<u8>);

impl Write for Log {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        self.0.lock().write(bytes)
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

#[tokio::test]
async fn a_jobs_events_have_its_task_and_id_and_only_its_death_is_an_error() {
    task!(Once { is_down: bool } as "once" -> (), TaskPolicy::new().max_attempts(1));
    let log = Log::default();
    let writer = log.clone();
    let subscriber = tracing_subscriber::fmt().with_ansi(false);
    let _guard =
        tracing::subscriber::set_default(subscriber.with_writer(move || writer.clone()).finish());
    // With only one dispatcher in the process, another test's thread could decide that the span is disabled.
    let _second = tracing::Dispatch::new(tracing_subscriber::registry());
    let (broker, client) = start_manual().await;
    let tasks = Tasks::new(()).handle(|job: TaskJob<Once>, ()| async move {
        tracing::info!("inside");
        Err::<(), _>(if job.args.is_down {
            HandlerError::outage("down")
        } else {
            HandlerError::transient("broken")
        })
    });
    for (is_down, level) in [(false, "ERROR"), (true, "WARN")] {
        let job = client.send(&Once { is_down }).await.unwrap();
        broker.drain(&tasks, NOW).await.unwrap();
        let span = format!(r#"task="once" id="{}""#, job.id().unwrap());
        let text = String::from_utf8(log.0.lock().clone()).unwrap();
        let lines = Vec::from_iter(text.lines().filter(|line| line.contains(&span)));
        assert!(lines.len() == 2 && lines[0].ends_with("inside"), "{text}");
        assert!(lines[1].contains(level), "{text}");
    }
}

#[tokio::test]
async fn a_shutdown_ends_a_start_that_waits_for_the_broker() {
    let broker = FakeBroker::start();
    let (client, _connection) = broker.connected().await;
    broker.stop().await;
    let worker = client.task_worker(Tasks::new(()).handle(add));
    let stats = worker.run(tokio::time::sleep(SECOND / 20)).await;
    assert_eq!(stats.unwrap().acked, 0);
}
