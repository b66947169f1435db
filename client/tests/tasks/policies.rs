//! The settings of tasks and queues: attempts, outages, limits, timeouts and schedules.

use std::time::Instant;

use anyhow::Context;
use millpond_client::{
    HandlerResultExt, JobError, ListTasks, Offset, OutageResultExt, QueueSettings,
    ScheduleSettings, TaskPolicy,
};

use super::*;

#[tokio::test]
async fn a_day_of_retries_passes_at_once() {
    task!(Flaky as "flaky" -> (), TaskPolicy::new().max_attempts(30).backoff_initial(MINUTE).backoff_max(HOUR / 2));
    let (broker, client) = start_manual().await;
    let job = client.send(&Flaky).await.unwrap();
    let seen = Seen::default();
    let tasks = Tasks::new(Arc::clone(&seen)).handle(|job: TaskJob<Flaky>, seen| async move {
        seen.lock().push((job.attempt(), job.is_last_attempt(), job.id().to_owned()));
        Err::<(), _>(std::io::Error::other("no route")).context("cannot call the bank")
    });
    // The waits are at least half of 1, 2, 4 and 8 minutes.
    let early = broker.drain(&tasks, 7 * MINUTE).await.unwrap();
    assert!((3..=4).contains(&early.nacked), "{early:?}");
    let started = Instant::now();
    broker.drain(&tasks, DAY).await.unwrap();
    eprintln!("a day took {:?}", started.elapsed());

    let id = job.id().unwrap().to_owned();
    let expected = Vec::from_iter((1..=30).map(|attempt| (attempt, attempt == 30, id.clone())));
    assert_eq!(*seen.lock(), expected);
    let Err(JobError::Failed(status)) = job.result(NOW).await else {
        panic!("the job is not dead");
    };
    assert_eq!(status.error.unwrap(), "cannot call the bank: no route");
    let explained = client.explain("tasks", "run", Offset(0)).await.unwrap();
    assert!(explained.stacks[0].text.contains("Caused by:"));
}

#[tokio::test]
async fn attempts_come_from_the_send_the_task_the_queue_or_the_default() {
    task!(Own as "own" in "few" -> (), TaskPolicy::new().max_attempts(3));
    task!(OfQueue as "of_queue" in "few" -> ());
    task!(Plain as "plain" -> ());
    async fn fail<T>(_: TaskJob<T>, (): ()) -> Result<(), String> {
        Err("no".to_owned())
    }
    let (broker, client) = start_manual().await;
    let of_send = client.send(&Own).max_attempts(5).await.unwrap();
    let own = client.send(&Own).await.unwrap();
    let of_queue = client.send(&OfQueue).await.unwrap();
    let plain = client.send(&Plain).await.unwrap();
    let tasks = Tasks::new(()).queue("few", QueueSettings::new().max_attempts(2));
    let tasks = tasks.handle(fail::<Own>).handle(fail::<OfQueue>).handle(fail::<Plain>);
    broker.drain(&tasks, 4 * HOUR).await.unwrap();
    let statuses = [
        of_send.wait(NOW).await,
        own.wait(NOW).await,
        of_queue.wait(NOW).await,
        plain.wait(NOW).await,
    ];
    assert_eq!(statuses.map(|it| it.unwrap().failures), [5, 3, 2, 16]);
}

#[tokio::test]
async fn only_an_outage_error_is_free_and_only_until_outage_max() {
    task!(Call { status: u16 } as "call" -> (), TaskPolicy::new().max_attempts(2).outage_max(10 * MINUTE));
    #[derive(Debug, thiserror::Error)]
    #[error("status {0}")]
    struct Status(u16);
    async fn call(job: TaskJob<Call>, (): ()) -> Result<(), HandlerError> {
        match Err(Status(job.args.status)) {
            refused @ Err(Status(422)) => refused.permanent(),
            failed => failed.outage_if(|status| status.0 == 503),
        }
    }
    let (broker, client) = start_manual().await;
    let tasks = Tasks::new(()).handle(call);
    for (status, failures) in [(422, 1), (500, 2)] {
        let job = client.send(&Call { status }).await.unwrap();
        broker.drain(&tasks, MINUTE).await.unwrap();
        let status = job.wait(NOW).await.unwrap();
        assert_eq!((status.state, status.failures), (JobPhase::Dead, failures));
    }
    let job = client.send(&Call { status: 503 }).await.unwrap();
    broker.drain(&tasks, 9 * MINUTE).await.unwrap();
    let status = job.status().await.unwrap();
    assert_eq!((status.state, status.failures), (JobPhase::Retrying, 0));
    let free = status.outage_failures.unwrap();
    assert!(free.count > 2 && free.first_at < free.last_at, "{free:?}");
    assert!(status.due > Some(free.last_at));
    broker.drain(&tasks, 9 * MINUTE).await.unwrap();
    assert_eq!(state(&job).await, JobPhase::Dead);
}

#[tokio::test]
async fn a_rate_holds_only_its_own_task() {
    task!(Slow as "slow" -> (), TaskPolicy::new().rate(2, HOUR).burst(3).max_in_flight(7));
    let (broker, client) = start_manual().await;
    for _ in 0..10 {
        client.send(&Slow).await.unwrap();
    }
    let other = client.send(&Add { a: 1, b: 1 }).await.unwrap();
    let tasks = Tasks::new(()).handle(add).handle(|_: TaskJob<Slow>, ()| async {});
    assert_eq!(broker.drain(&tasks, NOW).await.unwrap().acked, 3 + 1);
    assert_eq!(other.result(NOW).await, Ok(2));
    assert_eq!(broker.drain(&tasks, HOUR + MINUTE).await.unwrap().acked, 2);
    let mut query = ListTasks::default();
    query.task = Some("slow".to_owned());
    let stated = client.tasks(&query).await.unwrap().tasks.remove(0);
    assert_eq!((stated.rate_per_day, stated.max_in_flight), (Some(48), Some(7)));
}

#[tokio::test]
async fn each_task_has_its_own_timeout_which_its_handler_can_restart() {
    const SHORT: Duration = Duration::from_millis(100);
    task!(Hang as "hang" -> (), TaskPolicy::new().max_attempts(1));
    task!(HangFree as "hang_free" -> (), Hang::policy().processing_timeout(SHORT).timeout_is_outage(true));
    task!(Patient as "patient" -> (), Hang::policy().processing_timeout(MINUTE));
    task!(Extending as "extending" -> (), Hang::policy());
    let (_broker, client) = start().await;
    let tasks = Tasks::new(())
        .queue("tasks", QueueSettings::new().processing_timeout(2 * SHORT))
        .handle(|_: TaskJob<Hang>, ()| std::future::pending::<()>())
        .handle(|_: TaskJob<HangFree>, ()| std::future::pending::<()>())
        .handle(|_: TaskJob<Patient>, ()| tokio::time::sleep(6 * SHORT))
        .handle(|job: TaskJob<Extending>, ()| async move {
            for _ in 0..12 {
                tokio::time::sleep(SHORT / 2).await;
                job.extend();
            }
        });
    let _worker = work(&client, tasks).await;
    let hang = client.send(&Hang).await.unwrap();
    let free = client.send(&HangFree).await.unwrap();
    let patient = client.send(&Patient).await.unwrap();
    let extending = client.send(&Extending).await.unwrap();

    let error = hang.result(TIMEOUT).await.unwrap_err().to_string();
    assert!(error.ends_with("exceeded the processing timeout of 200ms"), "{error}");
    assert_eq!(patient.result(TIMEOUT).await, Ok(()));
    assert_eq!(extending.result(TIMEOUT).await, Ok(()));
    until(async || free.status().await.unwrap().outage_failures.is_some()).await;
    assert_eq!(free.status().await.unwrap().failures, 0);
}

#[tokio::test]
async fn schedules_fire_and_follow_the_code() {
    task!(Hourly as "report" -> (), TaskPolicy::new().cron("0 * * * *").time_zone("Asia/Tokyo"));
    task!(Off as "report" -> (), Hourly::policy().schedule_enabled(false));
    let (broker, client) = start_manual().await;
    let sums = ScheduleSettings::new().every(2 * HOUR).key("k").header("h", "v").priority(7);
    let seen = Seen::default();
    let tasks = Tasks::new(Arc::clone(&seen))
        .handle(|_: TaskJob<Hourly>, _| async {})
        .handle(|job: TaskJob<Add>, seen| async move {
            assert_eq!((job.key(), job.header("h")), (&b"k"[..], Some(&b"v"[..])));
            seen.lock().push(job.args);
            anyhow::Ok(0)
        })
        .schedule("sums", &Add { a: 1, b: 2 }, sums);
    assert_eq!(broker.drain(&tasks, 5 * HOUR).await.unwrap().acked, 5 + 2);
    assert_eq!(*seen.lock(), [Add { a: 1, b: 2 }, Add { a: 1, b: 2 }]);
    let schedule = client.schedule("tasks.report").await.unwrap();
    assert_eq!(schedule.time_zone.as_deref(), Some("Asia/Tokyo"));

    let tasks = Tasks::new(()).handle(|_: TaskJob<Off>, ()| async {});
    assert_eq!(broker.drain(&tasks, 5 * HOUR).await.unwrap().acked, 0);
    assert!(client.schedule("tasks.report").await.unwrap().paused);
}

#[tokio::test]
async fn a_queue_gets_the_settings_of_its_code_and_the_defaults_of_all_languages() {
    let (broker, client) = start_manual().await;
    let settings = QueueSettings::new().order_by_key().history(2 * DAY);
    let tasks = |settings| Tasks::new(()).handle(add).queue("tasks", settings);
    let stated = settings.clone().setting("max_in_flight", 9).topic_setting("max_messages", 99);
    broker.drain(&tasks(stated), NOW).await.unwrap();
    let queue = client.subscription_details("tasks", "run").await.unwrap();
    let rules = queue.rules;
    let config = queue.view.config;
    assert_eq!(rules.order_by_key, Some(true));
    assert_eq!((config.max_attempts, config.max_deliveries), (65_535, 1_000_000));
    assert_eq!(config.max_in_flight, 9);
    let topic = client.topic_details("tasks").await.unwrap();
    assert_eq!(topic.rules.history_ms, Some(172_800_000));
    assert_eq!(topic.view.config.max_messages, Some(99));

    broker.drain(&tasks(settings), NOW).await.unwrap();
    let queue = client.subscription("tasks", "run").await.unwrap();
    assert_ne!(queue.config.max_in_flight, 9);

    task!(Urgent as "urgent" in "tenants" -> ());
    let tasks = Tasks::new(()).handle(|_: TaskJob<Urgent>, ()| async {});
    let tasks = tasks.queue("tenants", QueueSettings::new().fair().priorities());
    broker.drain(&tasks, NOW).await.unwrap();
    let queue = client.subscription_details("tenants", "run").await.unwrap();
    assert_eq!([queue.rules.fair, queue.rules.priorities], [Some(true); 2]);
}

#[tokio::test]
async fn a_mistake_fails_the_start_of_the_worker_and_names_its_cause() {
    task!(Nameless as "" -> ());
    task!(Homeless as "homeless" in "no spaces" -> ());
    task!(Hopeless as "hopeless" -> (), TaskPolicy::new().max_attempts(0));
    task!(Hasty as "hasty" -> (), TaskPolicy::new().processing_timeout(NOW));
    task!(Still as "still" -> (), TaskPolicy::new().rate(1, 2 * DAY));
    task!(Needy { a: u8 } as "needy" -> (), TaskPolicy::new().every(HOUR));
    task!(Untimely as "untimely" -> (), TaskPolicy::new().cron("61 * * * *"));
    fn only<T: Task<Output = ()>>() -> Tasks {
        Tasks::new(()).handle(|_: TaskJob<T>, ()| async {})
    }
    let (_broker, client) = start().await;
    let adding = || Tasks::new(()).handle(add);
    let queue = |name, settings| adding().queue(name, settings);
    let mistakes = [
        (Tasks::default(), "has no task"),
        (adding().handle(add), "two handlers"),
        (only::<Nameless>(), "its NAME"),
        (only::<Homeless>(), "its QUEUE"),
        (only::<Hopeless>(), "max attempts"),
        (only::<Hasty>(), "processing_timeout"),
        (only::<Still>(), "one job a day"),
        (only::<Needy>(), "missing field `a`"),
        (only::<Untimely>(), "tasks.untimely"),
        (queue("taks", QueueSettings::new()), "no task of this worker"),
        (queue("tasks", QueueSettings::new().setting("filter", "a=b")), "filter"),
        (queue("tasks", QueueSettings::new().setting("raet", "1/s")), "raet"),
    ];
    for (tasks, cause) in mistakes {
        let error = client.task_worker(tasks).start().await.unwrap_err();
        assert!(error.to_string().contains(cause), "{cause}: {error}");
    }
}
