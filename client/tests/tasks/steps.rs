//! Steps and saved values: what a later attempt finds, the limits, the timeout and the drain.

use std::collections::BTreeSet;

use millpond_client::{JobError, OutageResultExt, TaskPolicy};
use tokio::sync::Semaphore;

use super::*;

task!(Import as "import" -> String, TaskPolicy::new().max_attempts(2));
task!(Pages as "pages" -> u32, TaskPolicy::new().max_attempts(1));

/// Returns the error of a job that is dead.
async fn error_of<T: Task>(job: &JobHandle<T>) -> String {
    match job.result(TIMEOUT).await.map(drop) {
        Err(JobError::Failed(summary)) => summary.error.unwrap(),
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
async fn a_retry_and_a_redrive_skip_the_finished_steps_even_after_a_restart() {
    async fn import(
        job: TaskJob<Import>,
        seen: Seen<&'static str>,
    ) -> Result<String, HandlerError> {
        let ocr = async || {
            seen.lock().push("ocr");
            Ok(("text".to_owned(), u64::MAX))
        };
        let (text, number) = job.step("ocr", ocr).await?;
        let runs = job.saved("runs")?.unwrap_or(0) + 1;
        job.save("runs", &runs).await?;
        let index = async || {
            seen.lock().push("index");
            (runs > 2).then_some(()).ok_or("it is full".into())
        };
        job.step("index", index).await?;
        Ok(format!("{text} {number} {runs}"))
    }
    let (broker, client) = start_manual().await;
    let seen = Seen::default();
    let tasks = Tasks::new(Arc::clone(&seen)).handle(import);
    let job = client.send(&Import).await.unwrap();
    broker.drain(&tasks, MINUTE).await.unwrap();
    assert_eq!(error_of(&job).await, r#"it is full (in step "index")"#);
    let saved = job.status().await.unwrap().saved;
    let saved = Vec::from_iter(saved.iter().map(|it| (&*it.name, it.is_step, it.json.as_deref())));
    let ocr = Some(r#"["text",18446744073709551615]"#);
    assert_eq!(saved, [("ocr", true, ocr), ("runs", false, Some("2"))]);

    let broker = broker.restart().await.unwrap();
    let client = broker.client().await.unwrap();
    let job = client.job::<Import>(job.id().unwrap());
    redrive(&client, "tasks", Offset(0)).await;
    broker.drain(&tasks, MINUTE).await.unwrap();
    assert_eq!(job.result(NOW).await.unwrap(), "text 18446744073709551615 3");
    assert_eq!(*seen.lock(), ["ocr", "index", "index", "index"]);
    assert_eq!(job.status().await.unwrap().saved, []);
}

#[tokio::test]
async fn an_error_that_leaves_a_step_is_still_an_outage_and_a_panic_names_its_step() {
    let (broker, client) = start_manual().await;
    let tasks = Tasks::new(())
        .handle(|job: TaskJob<Import>, ()| async move {
            let inner = async || Err::<String, _>("down").outage();
            job.step("outer", || job.step("inner", inner)).await
        })
        .handle(|job: TaskJob<Pages>, ()| async move {
            job.step("count", async || panic!("no pages")).await
        });
    let down = client.send(&Import).await.unwrap();
    let broken = client.send(&Pages).await.unwrap();
    let stats = broker.drain(&tasks, MINUTE).await.unwrap();
    let status = down.status().await.unwrap();
    assert_eq!((status.state, status.failures), (JobPhase::Retrying, 0));
    assert_eq!(status.error.unwrap(), r#"down (in step "inner")"#);
    assert_eq!(error_of(&broken).await, r#"panic: no pages (in step "count")"#);
    assert_eq!(stats.panicked, 1);
}

#[tokio::test]
async fn saves_restart_the_timeout_which_names_the_step_that_exceeds_it() {
    task!(Slow as "slow" -> (), TaskPolicy::new().max_attempts(1).processing_timeout(SECOND));
    let (_broker, client) = start().await;
    let tasks = Tasks::new(()).handle(|job: TaskJob<Slow>, ()| async move {
        let started = tokio::time::Instant::now();
        while started.elapsed() < SECOND * 3 / 2 {
            job.save("alive", &true).await?;
        }
        job.step("hang", std::future::pending).await
    });
    let _worker = work(&client, tasks).await;
    let job = client.send(&Slow).await.unwrap();
    let expected = r#"the handler exceeded the processing timeout of 1s (in step "hang")"#;
    assert_eq!(error_of(&job).await, expected);
}

/// Returns a task that works through four pages. In its first run, the second page ends when the worker drains.
fn paging(seen: &Seen<u32>, last_page_takes: Duration) -> Tasks<Seen<u32>> {
    Tasks::new(Arc::clone(seen)).handle(move |job: TaskJob<Pages>, seen| async move {
        let first = job.saved("page")?.unwrap_or(0);
        for page in first..4 {
            seen.lock().push(page);
            match (first, page) {
                (0, 1) => job.draining().await,
                (0, 3) => tokio::time::sleep(last_page_takes).await,
                _ => {}
            }
            job.save("page", &(page + 1)).await?;
        }
        Ok::<u32, HandlerError>(first)
    })
}

#[tokio::test]
async fn a_job_that_saves_finishes_on_a_draining_worker() {
    let (_broker, client) = start().await;
    let seen = Seen::default();
    let old = client.task_worker(paging(&seen, NOW)).drain_timeout(HOUR);
    let old = old.start().await.unwrap();
    let job = client.send(&Pages).await.unwrap();
    until(async || seen.lock().len() == 2).await;
    let stats = old.stop().await.unwrap();
    assert_eq!((stats.acked, stats.released), (1, 0));
    assert_eq!(job.result(NOW).await, Ok(0));
}

#[tokio::test]
async fn a_job_that_outlasts_the_drain_resumes_at_no_cost_in_attempts() {
    let (_broker, client) = start().await;
    let seen = Seen::default();
    let old = client.task_worker(paging(&seen, HOUR)).drain_timeout(NOW);
    let old = old.start().await.unwrap();
    let job = client.send(&Pages).await.unwrap();
    until(async || seen.lock().len() == 2).await;
    assert_eq!(old.stop().await.unwrap().released, 1);
    let _new = work(&client, paging(&seen, HOUR)).await;
    assert!(job.result(TIMEOUT).await.unwrap() > 0);
    assert_eq!(job.status().await.unwrap().failures, 0);
}

#[tokio::test]
async fn a_stale_save_stores_nothing_and_stops_the_handler() {
    let (_broker, client) = start().await;
    let gate = Arc::new(Semaphore::new(0));
    let seen = Seen::default();
    let shared = (Arc::clone(&gate), Arc::clone(&seen));
    let tasks = Tasks::new(shared).handle(|job: TaskJob<Pages>, (gate, seen)| async move {
        seen.lock().push("started");
        drop(gate.acquire().await);
        let _ = job.save("page", &1).await;
        seen.lock().push("went on");
        anyhow::Ok(1)
    });
    let worker = work(&client, tasks).await;
    let job = client.send(&Pages).await.unwrap();
    until(async || !seen.lock().is_empty()).await;
    assert_eq!(job.cancel_even_if_running().await, Ok(true));
    gate.add_permits(1);
    let stats = worker.stop().await.unwrap();
    assert_eq!((stats.timed_out, stats.acked), (1, 0));
    assert_eq!(*seen.lock(), ["started"]);
    assert_eq!(job.status().await.unwrap().saved, []);
}

#[tokio::test]
async fn a_job_gets_back_all_that_it_may_save_and_dies_of_more() {
    let (broker, client) = start_manual().await;
    let tasks = Tasks::new(()).handle(|job: TaskJob<Import>, ()| async move {
        let full = "x".repeat((64 << 10) - 2);
        let step = |nth| job.step(format!("part {nth}"), async || Ok(full.clone()));
        let parts = futures_util::future::try_join_all((0..16).map(step)).await?;
        assert!(parts.iter().all(|part| *part == full));
        if job.attempt() == 1 {
            return Err("once more".into());
        }
        job.save("more", &1).await?;
        Ok::<_, HandlerError>(String::new())
    });
    let job = client.send(&Import).await.unwrap();
    let stats = broker.drain(&tasks, MINUTE).await.unwrap();
    assert_eq!((stats.nacked, stats.rejected, stats.panicked), (1, 1, 0));
    let error = error_of(&job).await;
    assert!(error.ends_with("1048577 bytes, but the limit is 1048576"), "{error}");
    let saved = job.status().await.unwrap().saved;
    assert_eq!((saved.len(), saved[0].bytes, &saved[0].json), (16, 64 << 10, &None));
}

#[tokio::test]
async fn a_value_that_was_not_saved_decides_the_attempt_even_if_its_error_is_ignored() {
    let (broker, client) = start_manual().await;
    let tasks = Tasks::new(()).handle(|job: TaskJob<Import>, ()| async move {
        let _ = job.save("ratio", &f64::NAN).await;
        let _ = job.save("cursor", &1).await;
        let _ = job.step("next", async || Ok(1)).await;
        Ok::<_, HandlerError>(String::new())
    });
    let job = client.send(&Import).await.unwrap();
    let stats = broker.drain(&tasks, MINUTE).await.unwrap();
    assert_eq!((stats.acked, stats.nacked, stats.rejected), (0, 0, 1));
    let error = error_of(&job).await;
    assert!(error.contains(r#""ratio" cannot be saved"#), "{error}");
    assert_eq!(job.status().await.unwrap().saved, []);
}

#[tokio::test]
async fn a_refusal_names_its_step_and_outweighs_a_panic() {
    let (broker, client) = start_manual().await;
    let tasks = Tasks::new(()).handle(|job: TaskJob<Import>, ()| async move {
        let scan = async || job.save("ratio", &f64::NAN).await;
        job.step("scan", scan).await.unwrap();
        Ok::<_, HandlerError>(String::new())
    });
    let job = client.send(&Import).await.unwrap();
    let stats = broker.drain(&tasks, MINUTE).await.unwrap();
    assert_eq!((stats.nacked, stats.rejected, stats.panicked), (0, 1, 0));
    let error = error_of(&job).await;
    assert!(error.ends_with(r#"(in step "scan")"#), "{error}");
}

#[tokio::test]
async fn a_refusal_does_not_name_the_step_of_another_job() {
    let outer = TaskJob::example(Import);
    let inner = TaskJob::example(Pages);
    let work = async || Ok(inner.save("ratio", &f64::NAN).await.unwrap_err().reason());
    let reason = outer.step("outer", work).await.unwrap();
    assert!(!reason.contains("outer"), "{reason}");
}

#[tokio::test]
async fn a_value_that_cannot_be_stored_is_a_permanent_error() {
    let [job, nan, large] = [(); 3].map(|()| TaskJob::example(Import));
    let errors = [
        (nan.save("a", &f64::NAN).await, "cannot be saved"),
        (large.save("a", &"x".repeat(64 << 10)).await, "limit is 65536"),
        (job.save("", &1).await, "must have 1 to 200"),
        (job.save("é".repeat(101), &1).await, "has 202 bytes"),
        (job.step("", async || panic!("it ran")).await, "must have 1 to 200"),
    ];
    for (result, expected) in errors {
        let error = result.unwrap_err();
        assert!(error.is_permanent() && error.reason().contains(expected), "{error:?}");
    }
    for nth in 0..1_000 {
        job.save(nth.to_string(), &nth).await.unwrap();
    }
    job.save("0", "again").await.unwrap();
    let extra: Result<(), _> = job.step("extra", async || panic!("it ran")).await;
    assert!(extra.unwrap_err().reason().contains("may have 1000 names"));
}

#[tokio::test]
async fn a_name_can_be_repeated_only_by_a_save_or_after_a_failure() {
    let job = TaskJob::example(Import).with_saved("skipped", &7);
    let long = async || Err::<u32, _>("é".repeat(1_000).into());
    let reason = job.step("a", long).await.unwrap_err().reason();
    assert!(reason.len() <= 1_024 && reason.ends_with(r#"é (in step "a")"#));
    assert_eq!(job.step("a", async || Ok(1)).await.unwrap(), 1);
    assert_eq!(job.step("skipped", async || Ok(1)).await.unwrap(), 7);
    job.save("b", &1).await.unwrap();
    job.save("b", &2).await.unwrap();
    let mut errors = vec![job.save("a", &2).await.unwrap_err()];
    for name in ["a", "b", "skipped"] {
        errors.push(job.step(name, async || Ok(3)).await.unwrap_err());
    }
    for error in errors {
        assert!(error.is_permanent() && error.reason().contains("already used the name"));
    }
    let recorder = job.recorder();
    assert_eq!((recorder.saved("a"), recorder.saved("b")), (Some(1.into()), Some(2.into())));
}

#[tokio::test]
async fn a_step_returns_its_value_as_it_is_stored() {
    #[derive(Debug, PartialEq, serde::Serialize, serde::Deserialize)]
    struct Scan {
        pages: BTreeSet<u32>,
        #[serde(skip)]
        cached: bool,
    }
    let job = TaskJob::example(Import);
    let scan = |cached| Scan { pages: [2, 1].into(), cached };
    assert_eq!(job.step("scan", async || Ok(scan(true))).await.unwrap(), scan(false));
    assert_eq!(job.recorder().saved("scan").unwrap().to_string(), r#"{"pages":[1,2]}"#);
    let misfit = job.saved::<u32>("scan").unwrap_err();
    assert!(!misfit.is_permanent() && misfit.reason().contains("does not have its type"));

    job.save("none", &None::<u32>).await.unwrap();
    assert_eq!(job.saved::<Option<u32>>("none").unwrap(), Some(None));
    assert_eq!(job.saved::<Option<u32>>("missing").unwrap(), None);
    let lookalike = ("millpond-typed".to_owned(), 1, 2);
    job.save("lookalike", &lookalike).await.unwrap();
    assert_eq!(job.saved("lookalike").unwrap(), Some(lookalike));
}

#[tokio::test]
async fn an_example_lists_no_sends_of_a_failed_step() {
    let job = TaskJob::example(Import);
    let failing = job.step("notify", async || {
        job.send_on_ack(&Pages)?;
        Err::<(), _>(HandlerError::transient("it is down"))
    });
    assert!(failing.await.is_err() && job.recorder().sent::<Pages>().is_empty());
    job.step("notify", async || Ok(job.send_on_ack(&Pages)?)).await.unwrap();
    assert_eq!(job.recorder().sent::<Pages>(), [Pages]);
}
