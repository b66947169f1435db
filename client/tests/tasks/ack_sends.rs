//! The jobs that an attempt sends with its ack: their time, their limits, and what a resumed job does with them.

use std::time::SystemTime;

use futures_util::{FutureExt, StreamExt, stream};
use millpond_client::{JobError, NewJob, TaskPolicy};

use super::*;

task!(Run as "run" -> (), TaskPolicy::new().max_attempts(3));
task!(Bill { customer: u32, note: String } as "bill" in "bills" -> ());
task!(Close as "close" -> ());

fn bill(customer: u32) -> NewJob<Bill> {
    padded(customer, 0)
}

fn padded(customer: u32, bytes: usize) -> NewJob<Bill> {
    let note = "x".repeat(bytes);
    NewJob::new(&Bill { customer, note })
}

/// Returns tasks that note the customers in the order of their bills.
fn billing(seen: &Seen<u32>) -> Tasks<Seen<u32>> {
    Tasks::new(Arc::clone(seen))
        .queue("bills", millpond_client::QueueSettings::new().concurrency(1))
        .handle(|job: TaskJob<Bill>, seen| async move { seen.lock().push(job.args.customer) })
        .handle(|_: TaskJob<Close>, _| async {})
}

/// Runs one job to its end. Returns the customers that were billed, or else its error.
async fn billed_by<F>(handler: fn(TaskJob<Run>) -> F) -> Result<Vec<u32>, String>
where
    F: Future<Output = Result<(), HandlerError>> + Send + 'static,
{
    let (_broker, client) = start().await;
    let seen = Seen::default();
    let tasks = billing(&seen).handle(move |job, _| handler(job));
    let _worker = work(&client, tasks).await;
    let job = client.send(&Run).backoff_initial(NOW).await.unwrap();
    match job.result(TIMEOUT).await {
        Err(JobError::Failed(summary)) => return Err(summary.error.unwrap()),
        other => other.unwrap(),
    }
    let bills = client.topic("bills").await.unwrap().next.0;
    until(async || seen.lock().len() as u64 == bills).await;
    Ok(std::mem::take(&mut *seen.lock()))
}

fn fail_if(condition: bool) -> Result<(), HandlerError> {
    (!condition).then_some(()).ok_or("it is down".into())
}

#[tokio::test]
async fn a_loop_that_resumes_twice_sends_each_job_once_and_in_order() {
    let billed = billed_by(|job| async move {
        job.send_on_ack(bill(100))?;
        job.send_on_ack(bill(100))?;
        for customer in job.saved("next")?.unwrap_or(0)..9 {
            // These fill several of the stored lists.
            job.send_on_ack(padded(customer, 7_000))?;
            fail_if(customer == job.attempt() * 3)?;
            job.save("next", &(customer + 1)).await?;
        }
        Ok(())
    });
    assert_eq!(billed.await.unwrap(), [100, 100, 0, 1, 2, 3, 4, 5, 6, 7, 8]);
}

#[tokio::test]
async fn a_job_is_a_repeat_only_at_the_same_position() {
    const ROWS: [u32; 6] = [7, 7, 8, 7, 7, 9];
    let billed = billed_by(|job| async move {
        job.send_on_ack(bill(100))?;
        job.saved::<bool>("listed")?;
        let next = job.saved::<usize>("next")?.unwrap_or(0);
        for (row, customer) in ROWS.into_iter().enumerate().skip(next) {
            fail_if(row == 3 && job.attempt() == 1)?;
            job.send_on_ack(bill(customer))?;
            job.save("next", &(row + 1)).await?;
        }
        job.send_on_ack(bill(200))?;
        job.step("listed", async || Ok(true)).await?;
        fail_if(job.attempt() == 2)
    });
    assert_eq!(billed.await.unwrap(), [100, 7, 7, 8, 7, 7, 9, 200]);
}

#[tokio::test]
async fn concurrent_saves_keep_all_sends_and_do_not_wait_for_one_that_is_not_polled() {
    let billed = billed_by(|job| async move {
        let job = &job;
        let one = |customer: u32| async move {
            if job.saved::<bool>(customer.to_string())?.is_none() {
                job.send_on_ack(bill(customer))?;
                job.save(customer.to_string(), &true).await?;
            }
            Ok::<_, HandlerError>(())
        };
        let mut all = stream::iter(0..20).map(one).buffered(8);
        while let Some(done) = all.next().await {
            job.save("alive", &done?).await?;
        }
        fail_if(job.attempt() == 1)
    });
    assert_eq!(billed.await.unwrap(), Vec::from_iter(0..20));
}

#[tokio::test]
async fn blocking_work_sends_for_the_step_that_has_started_it() {
    let billed = billed_by(|job| async move {
        let job = Arc::new(job);
        let step = |customer: u32| {
            let job = &job;
            job.step(customer.to_string(), move || async move {
                let sender = Arc::clone(job);
                let sent = customer + job.attempt();
                job.spawn_blocking(move || sender.send_on_ack(bill(sent))).await.unwrap()?;
                fail_if(sent == 21)
            })
        };
        let (first, second) = tokio::join!(step(10), step(20));
        first.and(second)
    });
    assert_eq!(billed.await.unwrap(), [11, 22]);
}

#[tokio::test]
async fn a_step_that_is_dropped_during_its_save_and_called_again_sends_once() {
    let billed = billed_by(|job| async move {
        let first = job.step("bill", async || Ok(job.send_on_ack(bill(1))?));
        assert!(first.now_or_never().is_none());
        job.step("bill", async || Ok(job.send_on_ack(bill(2))?)).await?;
        Ok(())
    });
    assert_eq!(billed.await.unwrap(), [2]);
}

#[tokio::test]
async fn stored_sends_keep_their_options_and_their_group_and_are_not_listed() {
    let (broker, client) = start_manual().await;
    let seen = Seen::<(Vec<u8>, Option<Vec<u8>>)>::default();
    let tasks = Tasks::new(Arc::clone(&seen))
        .handle(|job: TaskJob<Bill>, seen| async move {
            let header = job.header("h").map(<[u8]>::to_vec);
            seen.lock().push((job.key().to_vec(), header));
        })
        .handle(|_: TaskJob<Close>, _| async {})
        .handle(|job: TaskJob<Run>, _| async move {
            job.send_on_ack(bill(0).join().part_key("twice"))?;
            if job.saved::<bool>("sent")?.is_none() {
                let part = bill(1).key([0xff]).header("h", [0xfe]);
                job.send_on_ack(NewJob::new(&Close).after([part]).join())?;
                let later = bill(2).at(SystemTime::now() + DAY);
                job.send_on_ack(later.idempotency_key("later"))?;
                job.save("sent", &true).await?;
                assert_eq!(job.saved::<serde_json::Value>("millpond:sends:0")?, None);
            }
            fail_if(job.attempt() == 1)
        });
    let run = NewJob::new(&Run).backoff_initial(MINUTE);
    let done = client.send(&Close).after([run]).await.unwrap();
    broker.drain(&tasks, NOW).await.unwrap();
    let part = done.parts(None).next().await.unwrap().unwrap();
    let saved = client.job::<Run>(&part.id).status().await.unwrap().saved;
    assert_eq!(Vec::from_iter(saved.iter().map(|it| &it.name)), ["sent"]);

    broker.drain(&tasks, HOUR).await.unwrap();
    let status = done.status().await.unwrap();
    assert_eq!(status.parts.unwrap().to_string(), "3 of 3");
    seen.lock().sort();
    assert_eq!(*seen.lock(), [(vec![], None), (vec![0xff], Some(vec![0xfe]))]);
    let later = client.job_by_key::<Bill>("later");
    assert_eq!(state(&later).await, JobPhase::Delayed);
}

#[tokio::test]
async fn a_job_whose_sends_are_too_large_to_store_must_make_them_again() {
    let again = billed_by(|job| async move {
        job.send_on_ack(bill(0))?;
        job.step("first", async || Ok(())).await?;
        job.send_on_ack(padded(1, 70_000))?;
        job.step("second", async || Ok(())).await?;
        fail_if(job.attempt() == 1)
    });
    assert_eq!(again.await.unwrap(), [0, 1]);

    let skipping = billed_by(|job| async move {
        for customer in job.saved("next")?.unwrap_or(0)..4 {
            job.send_on_ack(padded(customer, 70_000))?;
            fail_if(customer == 1 && job.attempt() == 1)?;
            job.save("next", &(customer + 1)).await?;
        }
        Ok(())
    });
    let error = skipping.await.unwrap_err();
    assert!(error.contains("too large to store"), "{error}");
}

#[tokio::test]
async fn stored_sends_make_room_for_the_values_of_a_job() {
    let billed = billed_by(|job| async move {
        job.saved::<String>("0")?;
        for customer in 0..15 {
            job.send_on_ack(padded(customer, 60_000))?;
        }
        for nth in 0..16 {
            job.save(nth.to_string(), &"x".repeat(65_000)).await?;
        }
        Ok(())
    });
    assert_eq!(billed.await.unwrap(), Vec::from_iter(0..15));
}

#[tokio::test]
async fn a_job_with_sends_may_still_use_all_its_names() {
    let billed = billed_by(|job| async move {
        job.send_on_ack(bill(0))?;
        let step = |nth: u32| job.step(nth.to_string(), async || Ok(()));
        futures_util::future::try_join_all((0..1_000).map(step)).await?;
        Ok(())
    });
    assert_eq!(billed.await.unwrap(), [0]);
}

#[tokio::test]
async fn at_names_its_moment_however_long_the_sender_goes_on() {
    let (_broker, client) = start().await;
    let tasks = Tasks::new(()).handle(|job: TaskJob<Run>, ()| async move {
        let at = SystemTime::now() + HOUR;
        job.send_on_ack(bill(0).at(at).idempotency_key("plain"))?;
        let group = NewJob::new(&Close).after([bill(1).at(at)]);
        job.send_on_ack(group.idempotency_key("group"))?;
        tokio::time::sleep(SECOND / 2).await;
        anyhow::Ok(())
    });
    let _worker = work(&client, tasks).await;
    let sender = client.send(&Run).await.unwrap();
    let acked = sender.wait(TIMEOUT).await.unwrap().finished_at.unwrap();
    let mut parts = client.job_by_key::<Close>("group").parts(None);
    let part = client.job::<Bill>(&parts.next().await.unwrap().unwrap().id);
    for job in [client.job_by_key("plain"), part] {
        let delay_ms = job.status().await.unwrap().due.unwrap().ms_since(acked);
        assert!((3_500_000..3_599_600).contains(&delay_ms), "{delay_ms}");
    }
}

#[tokio::test]
async fn repeated_part_keys_do_not_count_toward_the_limit() {
    fn links() -> impl Iterator<Item = NewJob<Bill>> {
        (0..1_200).map(|nth| bill(nth).part_key((nth % 4).to_string()))
    }
    let (broker, client) = start_manual().await;
    let seen = Seen::default();
    let tasks = billing(&seen).handle(|job: TaskJob<Run>, _| async move {
        links().try_for_each(|link| job.send_on_ack(link.join()))
    });
    client.send(&Close).after([&Run]).await.unwrap();
    broker.drain(&tasks, NOW).await.unwrap();
    assert_eq!(*seen.lock(), [0, 1, 2, 3]);
    let direct = client.send(&Close).after(links()).await.unwrap();
    assert_eq!(direct.status().await.unwrap().parts.unwrap().total, 4);
}

#[tokio::test]
async fn too_many_sends_fail_an_example_as_they_fail_a_job() {
    let example = TaskJob::example(Run);
    (0..1_000).for_each(|nth| example.send_on_ack(bill(nth)).unwrap());
    let error = example.send_on_ack(bill(1_000)).unwrap_err().to_string();
    assert!(error.contains("1001 messages"), "{error}");

    let careless = billed_by(|job| async move {
        (0..1_001).for_each(|nth| drop(job.send_on_ack(bill(nth))));
        Ok(())
    });
    let error = careless.await.unwrap_err();
    assert!(error.contains("1001 messages"), "{error}");
}
