//! How an attempt ends, apart from success and ordinary failure, and what becomes of a dead job.

use std::io::{Error, ErrorKind};

use millpond_client::{DeadJob, TaskPolicy, TraceContext, is_unreachable};

use super::*;

task!(Call { how: String } as "call" -> (), TaskPolicy::new().max_attempts(1));

async fn call(client: &Client, how: &str) -> JobHandle<Call> {
    client.send(&Call { how: how.into() }).await.unwrap()
}

#[tokio::test]
async fn errors_that_are_named_once_are_outages_in_every_handler() {
    let fail = |job: TaskJob<Call>, ()| async move {
        let refused = Error::from(ErrorKind::ConnectionRefused);
        Err::<(), _>(match job.args.how.as_str() {
            "anyhow" => anyhow::Error::from(refused).into(),
            "typed" => anyhow::Error::from(std::fmt::Error).context("billing").into(),
            "coded" => HandlerError::outage("down").code(503),
            "permanent" => HandlerError::permanent(refused),
            _ => Error::from(ErrorKind::NotFound).into(),
        })
    };
    let tasks = Tasks::new(()).outage_if(is_unreachable).handle(fail);
    let tasks = tasks.outage_for(|_: &std::fmt::Error| true);
    for (how, is_outage) in
        [("anyhow", true), ("typed", true), ("coded", true), ("permanent", false), ("other", false)]
    {
        let (broker, client) = start_manual().await;
        let job = call(&client, how).await;
        broker.drain(&tasks, NOW).await.unwrap();
        let status = job.status().await.unwrap();
        assert_eq!(status.outage_failures.is_some(), is_outage, "{how}");
        assert_eq!(status.state == JobPhase::Dead, !is_outage, "{how}");
    }
}

#[tokio::test]
async fn a_released_job_runs_again_after_its_delay_and_has_not_failed() {
    let (broker, client) = start_manual().await;
    let job = call(&client, "poll").await;
    let poll = |_: TaskJob<Call>, ()| async { Err::<(), _>(HandlerError::release(MINUTE)) };
    let stats = broker.drain(&Tasks::new(()).handle(poll), 150 * SECOND).await.unwrap();
    assert_eq!((stats.released, stats.nacked), (3, 0));
    assert_eq!(job.status().await.unwrap().failures, 0);
}

#[tokio::test]
async fn the_hook_gets_each_dead_job_until_it_succeeds_and_the_dead_letter_stays() {
    let (broker, client) = start_manual().await;
    client.send(&Add { a: 1, b: 2 }).await.unwrap();
    let job = call(&client, "badly").await;
    let seen = Seen::<DeadJob>::default();
    let tasks = Tasks::new(seen.clone())
        .handle(add)
        .handle(|_: TaskJob<Call>, _| async { Err::<(), _>("declined") });
    broker.drain(&tasks, NOW).await.unwrap();

    let tasks = tasks.on_dead("tasks", |dead, seen| async move {
        seen.lock().push(dead);
        anyhow::ensure!(seen.lock().len() > 1, "the first call fails");
        Ok(())
    });
    broker.drain(&tasks, HOUR).await.unwrap();
    let [_, dead] = <[_; 2]>::try_from(seen.lock().clone()).unwrap();
    assert_eq!((Some(dead.id()), dead.error.as_str()), (job.id(), "declined"));
    assert_eq!(dead.args::<Call>().unwrap().how, "badly");
    assert!(dead.args::<Add>().is_err());
    redrive(&client, "tasks", Offset(1)).await;
    broker.drain(&tasks, NOW).await.unwrap();
    assert_eq!(Some(seen.lock()[2].id()), job.id());
}

#[tokio::test]
async fn the_jobs_that_a_handler_sends_inherit_its_trace_unless_they_have_their_own() {
    let trace = |byte| TraceContext::new([byte; 16], [byte; 8]).unwrap();
    let (broker, client) = start_manual().await;
    let first = Call { how: "traced".into() };
    client.send(&first).trace_context(&trace(1)).await.unwrap();
    let sender = client.clone();
    let seen = Seen::default();
    let tasks = Tasks::new(seen.clone())
        .handle(move |_: TaskJob<Call>, _| {
            let client = sender.clone();
            async move {
                client.send(&Add { a: 1, b: 0 }).await?;
                client.send(&Add { a: 2, b: 0 }).trace_context(&trace(2)).await?;
                anyhow::Ok(())
            }
        })
        .handle(|job: TaskJob<Add>, seen| async move {
            seen.lock().push((job.args.a, job.trace_context()));
            anyhow::Ok(0)
        });
    broker.drain(&tasks, NOW).await.unwrap();
    seen.lock().sort_by_key(|(a, _)| *a);
    assert_eq!(*seen.lock(), [(1, Some(trace(1))), (2, Some(trace(2)))]);
}

#[tokio::test]
async fn a_job_that_has_polled_for_long_still_waits_for_a_deployment() {
    task!(OldCall as "call" -> ());
    let (broker, client) = start_manual().await;
    let job = call(&client, "poll").await;
    let poll = |_: TaskJob<Call>, ()| async { Err::<(), _>(HandlerError::release(SECOND)) };
    let polling = Tasks::new(()).handle(poll);
    assert!(broker.drain(&polling, 3 * MINUTE).await.unwrap().released > 124);

    let rolled_back = Tasks::new(()).handle(|_: TaskJob<OldCall>, ()| async {});
    let stats = broker.drain(&rolled_back, MINUTE).await.unwrap();
    assert_eq!((stats.released, stats.rejected), (6, 0));
    assert_eq!(job.status().await.unwrap().failures, 0);
}
