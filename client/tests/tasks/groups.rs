//! Jobs that run after others: their sends, joins, counts and listings.

use futures_util::TryStreamExt;
use millpond_client::{
    Error, ErrorCode, JobError, JobPart, NewJob, PartFilter, PartState, Parts, TaskPolicy, Welcome,
};
use millpond_protocol::call::{CallFrame, GroupStarted, ReplyFrame, Value as _};
use millpond_protocol::frame::FrameType;

use super::*;
use crate::fake::{FakeBroker, accept_stream};

task!(Sum as "sum" in "sums" -> u64, TaskPolicy::new().max_attempts(1));
task!(Flaky as "flaky" -> u64, TaskPolicy::new().max_attempts(1));
task!(Crawl { page: u64 } as "crawl" -> (), TaskPolicy::new().max_attempts(2));

/// Adds up the results of the parts that have succeeded.
async fn sum<S>(job: TaskJob<Sum>, _: S) -> Result<u64, HandlerError> {
    let mut parts = job.part_results(PartFilter::Succeeded);
    let mut total = 0;
    let mut count = 0;
    while let Some(part) = parts.next().await {
        let part = part?;
        count += 1;
        total += match part.task.as_deref() {
            Some("add") => part.result::<Add>()?,
            Some("flaky") => part.result::<Flaky>()?,
            Some("sum") => part.result::<Sum>()?,
            _ => 0,
        };
    }
    assert_eq!(job.parts().unwrap().succeeded, count);
    Ok(total)
}

/// Fails only in its first run.
async fn flaky(_: TaskJob<Flaky>, seen: Seen<()>) -> Result<u64, HandlerError> {
    let mut seen = seen.lock();
    seen.push(());
    (seen.len() > 1).then_some(100).ok_or("not yet".into())
}

fn tasks() -> Tasks<Seen<()>> {
    Tasks::default().handle(add).handle(sum).handle(flaky)
}

fn number(a: u64) -> NewJob<Add> {
    NewJob::new(&Add { a, b: 0 })
}

async fn counts(job: &JobHandle<Sum>) -> String {
    job.status().await.unwrap().parts.unwrap().to_string()
}

async fn all(parts: Parts) -> Vec<JobPart> {
    parts.try_collect().await.unwrap()
}

#[tokio::test]
async fn a_follow_up_creates_its_queues_waits_for_its_parts_and_reads_their_results() {
    let (broker, client) = start_manual().await;
    let parts = [number(u64::MAX - 3), number(3).delay(HOUR)];
    let done = client.send(&Sum).after(parts).await.unwrap();
    broker.drain(&tasks(), MINUTE).await.unwrap();
    assert_eq!((state(&done).await, &*counts(&done).await), (JobPhase::Delayed, "1 of 2"));
    let late = all(done.parts(PartFilter::Unfinished)).await.remove(0);
    assert!(matches!(late.result::<Add>(), Err(JobError::Timeout(_))));
    let status = client.job::<Add>(&late.id).status().await.unwrap();
    let follow_up = status.part_of.unwrap();
    assert_eq!((Some(&*follow_up.id), &*follow_up.topic), (done.id(), "sums"));
    assert_eq!(status.parts, None);

    broker.drain(&tasks(), HOUR).await.unwrap();
    assert_eq!(done.result(NOW).await, Ok(u64::MAX));
    let listed = all(client.job::<Sum>(done.id().unwrap()).parts(None)).await;
    assert_eq!(
        Vec::from_iter(listed.iter().map(JobPart::result::<Add>)),
        [Ok(u64::MAX - 3), Ok(3)]
    );
    assert!(matches!(listed[0].result::<Flaky>(), Err(JobError::Unknown(_))));
}

#[tokio::test]
async fn a_dead_part_kills_its_follow_up_and_a_retry_repeats_only_that_part() {
    let (broker, client) = start_manual().await;
    let tasks = tasks();
    let done = client.send(&Sum).after([number(1)]).after([&Flaky]).await.unwrap();
    broker.drain(&tasks, MINUTE).await.unwrap();
    let error = done.result(NOW).await.unwrap_err().to_string();
    assert!(error.ends_with("has failed: 1 of 2 parts died"), "{error}");
    assert_eq!(counts(&done).await, "1 of 2, 1 dead");
    let failed = all(done.parts(PartFilter::Failed)).await;
    assert_eq!((failed.len(), failed[0].index, failed[0].state), (1, 1, PartState::Dead));
    let error = failed[0].result::<Flaky>().unwrap_err().to_string();
    assert!(error.ends_with("has failed: not yet"), "{error}");

    redrive(&client, "sums", Offset(0)).await;
    let stats = broker.drain(&tasks, MINUTE).await.unwrap();
    assert_eq!((stats.acked, done.result(NOW).await), (2, Ok(101)));
}

#[tokio::test]
async fn at_its_timeout_a_follow_up_dies_unless_it_is_partial_and_an_empty_one_runs_at_once() {
    let (broker, client) = start_manual().await;
    let send = || client.send(&Sum).after([number(1), number(2).delay(DAY)]).after_timeout(HOUR);
    let strict = send().await.unwrap();
    let partial = send().partial(true).await.unwrap();
    let empty = client.send(&Sum).after(Vec::<NewJob<Add>>::new()).await.unwrap();
    broker.drain(&tasks(), NOW).await.unwrap();
    assert_eq!((empty.result(NOW).await, state(&partial).await), (Ok(0), JobPhase::Delayed));
    broker.drain(&tasks(), 2 * HOUR).await.unwrap();
    let error = strict.status().await.unwrap().error.unwrap();
    assert_eq!(error, "1 of 2 parts was unfinished after 1h");
    assert_eq!(partial.result(NOW).await, Ok(1));
}

#[tokio::test]
async fn parts_join_with_their_ack_once_for_each_key_and_groups_nest() {
    let (broker, client) = start_manual().await;
    let tasks = tasks().handle(|job: TaskJob<Crawl>, _| async move {
        let page = job.args.page;
        assert_eq!(job.part_of().unwrap().topic, "sums");
        job.send_on_ack(number(1).join())?;
        for link in [(page + 1) % 3, (page + 2) % 3] {
            let next = NewJob::new(&Crawl { page: link });
            job.send_on_ack(next.join().part_key(link.to_string()))?;
        }
        if page == 2 {
            job.send_on_ack(NewJob::new(&Sum).after([number(10), number(20)]).join())?;
            job.send_on_ack(number(1_000))?;
        }
        anyhow::ensure!(job.attempt() > 1, "the first attempt adds nothing");
        anyhow::Ok(())
    });
    let first = NewJob::new(&Crawl { page: 0 }).part_key("0");
    let nested = NewJob::new(&Sum).after([number(300)]);
    let done = client.send(&Sum).after([first]).after([nested]).await.unwrap();
    broker.drain(&tasks, MINUTE).await.unwrap();
    assert_eq!((done.result(NOW).await, &*counts(&done).await), (Ok(333), "8 of 8"));
}

#[tokio::test]
async fn a_job_starts_a_group_in_new_queues_with_its_ack_but_only_a_part_can_join() {
    task!(Start as "start" in "start" -> String);
    let (broker, client) = start_manual().await;
    let starter = Tasks::new(()).handle(|job: TaskJob<Start>, ()| async move {
        assert_eq!((job.parts(), job.part_of()), (None, None));
        let listed = job.part_results(None).next().await.unwrap();
        assert_eq!(listed.unwrap_err().code(), Some(ErrorCode::OffsetOutOfRange));
        job.send_on_ack(NewJob::new(&Sum).after([number(7)]).idempotency_key("k"))?;
        anyhow::Ok(job.send_on_ack(number(1).join()).unwrap_err().to_string())
    });
    let job = client.send(&Start).await.unwrap();
    broker.drain(&starter, NOW).await.unwrap();
    assert!(job.result(NOW).await.unwrap().contains("no part of a group"));
    broker.drain(&tasks(), NOW).await.unwrap();
    let done = client.job_by_key::<Sum>("k");
    assert_eq!((done.result(NOW).await, all(done.parts(None)).await.len()), (Ok(7), 1));

    let mut unknown = client.job_by_key::<Sum>("other").parts(None);
    assert!(unknown.next().await.unwrap().unwrap_err().to_string().contains("is unknown"));
    assert!(unknown.next().await.is_none() && unknown.next().await.is_none());
}

#[tokio::test]
async fn a_key_deduplicates_the_whole_group_and_a_cancel_reaches_its_parts() {
    let (_broker, client) = start().await;
    let send = || client.send(&Sum).after((0..999).map(number)).unique_key("k");
    let done = send().await.unwrap();
    let again = send().await.unwrap();
    assert_eq!((done.is_duplicate(), again.is_duplicate(), again.id()), (false, true, done.id()));
    assert_eq!(client.topic("tasks").await.unwrap().next, Offset(999));
    assert_eq!(done.cancel().await, Ok(true));
    until(async || counts(&done).await == "0 of 999, 999 removed").await;
    let first = done.parts(None).next().await.unwrap().unwrap();
    assert!(matches!(first.result::<Add>(), Err(JobError::Cancelled(_))));
}

#[tokio::test]
async fn a_listing_continues_over_pages_and_says_why_a_result_is_gone() {
    task!(Text { bytes: usize } as "text" -> String);
    let (broker, client) = start_manual().await;
    let sizes = || [60_000; 40].into_iter().chain([70_000]);
    let parts = sizes().map(|bytes| NewJob::new(&Text { bytes }));
    let done = client.send(&Sum).after(parts).await.unwrap();
    let tasks = Tasks::new(())
        .handle(|job: TaskJob<Text>, ()| async move { anyhow::Ok("x".repeat(job.args.bytes)) });
    broker.drain(&tasks, NOW).await.unwrap();
    let mut listed = all(done.parts(None)).await;
    assert!(listed.iter().map(|part| part.index).eq(0..41));
    let lost = listed.pop().unwrap().result::<Text>().unwrap_err();
    assert!(
        matches!(&lost, JobError::ResultLost { cause, .. } if cause.contains("65536")),
        "{lost}"
    );
    assert!(listed.iter().all(|part| part.result::<Text>().unwrap().len() == 60_000));
}

#[tokio::test]
async fn options_that_do_not_suit_a_group_are_refused_and_nothing_is_sent() {
    let (_broker, client) = start().await;
    let sum = || client.send(&Sum);
    let after = |part| sum().after([number(0), part]);
    let nested =
        |levels| (0..levels).fold(NewJob::new(&Sum), |part, _| NewJob::new(&Sum).after([part]));
    for (job, expected) in [
        (sum().join(), "pass the job to send_on_ack"),
        (sum().part_key("k"), "part_key needs a job that is inside after"),
        (sum().partial(true), "need after"),
        (sum().after_timeout(HOUR), "need after"),
        (after(number(1)).after_timeout(NOW), "from 1 ms to 366 days"),
        (after(number(1)).after_timeout(Duration::MAX), "from 1 ms to 366 days"),
        (after(number(1)).delay(HOUR), "cannot have a delay"),
        (after(number(1)).coalesce_key("k"), "or a coalesce_key"),
        (after(number(1).unique_key("k")), "part 1 is invalid: a part cannot have"),
        (after(number(1).idempotency_key("k")), "a part cannot have"),
        (after(number(1).coalesce_key("k")), "a part cannot have"),
        (after(number(1).join()), "in a group already"),
        (after(number(1).part_key("")), "must have 1 to 1024"),
        (after(number(1).part_key("k".repeat(1_025))), "has 1025 bytes"),
        (after(number(1).max_attempts(0)), "max_attempts must be"),
        (sum().after((0..).map(number)), "may have 1000 jobs"),
        (sum().after([nested(4)]), "4 levels deep"),
    ] {
        let error = job.await.unwrap_err();
        assert!(
            matches!(error, Error::InvalidTask { .. }) && error.to_string().contains(expected),
            "{error}"
        );
    }
    for job in [after(number(1)), sum().join()] {
        let error = job.into_outbox_row().unwrap_err().to_string();
        assert!(error.contains("outbox cannot have after or join"), "{error}");
    }
    for queue in ["sums", "tasks"] {
        let missing = client.topic(queue).await.unwrap_err();
        assert_eq!(missing.code(), Some(ErrorCode::UnknownTopic));
    }
    sum().after([nested(3)]).await.unwrap();
}

#[tokio::test]
async fn an_example_has_the_parts_that_a_test_gives_it_and_records_the_groups_that_it_sends() {
    let job = TaskJob::example(Sum);
    assert_eq!(job.parts(), None);
    let job = job.with_part::<Add>(Ok(2)).with_part::<Flaky>(Err("no")).with_part::<Add>(Ok(3));
    assert_eq!(job.parts().unwrap().to_string(), "2 of 3, 1 dead");
    let dead = all(job.part_results(PartFilter::Dead)).await;
    assert_eq!((dead[0].index, dead[0].error.as_deref()), (1, Some("no")));
    job.send_on_ack(NewJob::new(&Sum).after([number(1)]).join()).unwrap();
    let recorder = job.recorder();
    assert_eq!((recorder.sent(), recorder.sent()), (vec![Sum], vec![Add { a: 1, b: 0 }]));
    assert_eq!(sum(job, ()).await.unwrap(), 5);
}

/// Runs a test against a scripted broker.
async fn with_fake(test: impl AsyncFnOnce(Client, quinn::Connection)) {
    let broker = FakeBroker::start();
    let accepting = async {
        let (connection, _, mut control) = broker.hello().await;
        let welcome = Welcome {
            version: 2,
            store_id: [7; 16],
            recovery_epoch: 1,
            broker_version: "0.7.0".to_owned(),
        };
        control.write(FrameType::Welcome, &welcome).await;
        (connection, control)
    };
    let url = broker.url();
    let connecting = Box::pin(broker.client().connect(&url));
    let (client, (connection, _control)) = tokio::join!(connecting, accepting);
    test(client.unwrap(), connection).await;
}

#[tokio::test]
async fn a_group_whose_response_is_lost_is_sent_again_unless_it_has_a_unique_key() {
    with_fake(async |client, connection| {
        let receive = async || {
            let (first, mut stream) = accept_stream(&connection).await.unwrap();
            let call: CallFrame = first.decode().unwrap();
            let messages = stream.read(FrameType::Outputs).await.body;
            ((call.fields, messages), stream)
        };
        let mut started = GroupStarted::default();
        started.id = "abf94b00-0000-8001-8000-00000000002c".to_owned();
        started.duplicate = true;
        let script = async {
            let (first, lost) = receive().await;
            drop(lost);
            let (second, mut stream) = receive().await;
            assert_eq!(first, second);
            let result = Ok(started.encode().into());
            stream.write(FrameType::Reply, &ReplyFrame { id: 0, result }).await;
            stream
        };
        let send = || client.send(&Sum).after([number(1)]);
        let (done, _stream) = tokio::join!(send().into_future(), script);
        let done = done.unwrap();
        assert_eq!((done.id(), done.is_duplicate()), (Some(&*started.id), false));

        // The broker tells a repeat from another send with the caller's key by this header.
        let script = async {
            let (first, lost) = receive().await;
            drop(lost);
            let (second, mut stream) = receive().await;
            assert_eq!(first, second);
            assert!(String::from_utf8_lossy(&first.1).contains("millpond-send-id"));
            let result = Ok(started.encode().into());
            let reply = ReplyFrame { id: 0, result };
            stream.write(FrameType::Reply, &reply).await;
            stream
        };
        let (keyed, _stream) = tokio::join!(send().idempotency_key("k").into_future(), script);
        keyed.unwrap();

        let script = async { drop(receive().await) };
        let (unique, ()) = tokio::join!(send().unique_key("k").into_future(), script);
        assert_eq!(unique.unwrap_err(), Error::Ambiguous);
    })
    .await;
}
