//! Workers: the concurrency limit, panics in handlers, and draining on shutdown.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use millpond_client::{IntoOutcome, Job, Message, Nack, Outcome, Reject, StartAt, WorkerStats};
use tokio::sync::{Barrier, Notify, Semaphore, mpsc};
use tokio::time::timeout;

use crate::common::{
    TIMEOUT, billing, broker, dead_letters, next, publish, quick_retries, text, wait_until,
};

#[tokio::test]
async fn a_worker_runs_as_many_handlers_as_it_may_and_no_more() {
    let (broker, client) = broker().await;
    let texts: Vec<String> = (0..24).map(|n| n.to_string()).collect();
    publish_to_billing(&client, 3, &texts).await;
    let running = Arc::new(AtomicUsize::new(0));
    let max = Arc::new(AtomicUsize::new(0));
    // Handlers wait until four are running, so a worker that ran fewer would never finish.
    let four = Arc::new(Barrier::new(4));
    let (done, mut count) = mpsc::unbounded_channel();
    let handler = {
        let running = Arc::clone(&running);
        let max = Arc::clone(&max);
        move |_job| {
            let running = running.clone();
            let max = max.clone();
            let four = four.clone();
            let done = done.clone();
            async move {
                max.fetch_max(running.fetch_add(1, Ordering::SeqCst) + 1, Ordering::SeqCst);
                four.wait().await;
                running.fetch_sub(1, Ordering::SeqCst);
                done.send(()).unwrap();
            }
        }
    };
    let worker = client.subscribe("orders", "billing").worker().concurrency(4);
    let all = async {
        for _ in 0..24 {
            count.recv().await.unwrap();
        }
    };
    let stats = timeout(TIMEOUT, worker.run(handler, all)).await;
    let stats = stats.expect("four handlers run at once").unwrap();
    assert_eq!(stats.acked, 24);
    assert_eq!(max.load(Ordering::SeqCst), 4);
    assert_eq!(billing(&client).await.backlog, 0);
    broker.shutdown().await.unwrap();
}

#[tokio::test]
async fn a_panic_is_a_failure_of_its_message_and_of_nothing_else() {
    let (broker, client) = broker().await;
    let texts = ["good", "panics", "fails", "never", "good"].map(str::to_owned);
    publish_to_billing(&client, 2, &texts).await;
    let finished = Arc::new(Notify::new());
    let left = Arc::new(AtomicUsize::new(7));
    let handler = {
        let finished = Arc::clone(&finished);
        move |job: millpond_client::Job| {
            if left.fetch_sub(1, Ordering::SeqCst) == 1 {
                finished.notify_one();
            }
            async move {
                match &job.payload()[..] {
                    b"panics" => panic!("a bug in a handler"),
                    b"fails" => Err("no"),
                    b"never" => Ok(Outcome::Reject(Reject::new("never"))),
                    _ => Ok(Outcome::Ack),
                }
            }
        }
    };
    let worker = client.subscribe("orders", "billing").worker().concurrency(2);
    let stats = timeout(TIMEOUT, worker.run(handler, finished.notified())).await;
    let stats = stats.expect("the worker finishes after seven deliveries").unwrap();
    let want =
        WorkerStats { acked: 2, nacked: 4, rejected: 1, panicked: 2, ..WorkerStats::default() };
    assert_eq!(stats, want);
    let errors: BTreeMap<_, _> = dead_letters(&client)
        .await
        .into_iter()
        .map(|letter| (letter.source_offset.0, letter.error))
        .collect();
    assert_eq!(errors.len(), 3);
    assert_eq!(errors[&1], "panic: a bug in a handler");
    assert_eq!((errors[&2].as_str(), errors[&3].as_str()), ("no", "never"));
    broker.shutdown().await.unwrap();
}

#[tokio::test]
async fn a_stopped_worker_lets_handlers_finish_and_releases_the_rest() {
    let (broker, client) = broker().await;
    let texts = ["quick", "stuck", "later"].map(str::to_owned);
    publish_to_billing(&client, 1, &texts).await;
    let both = Arc::new(Barrier::new(3));
    let handler = {
        let both = Arc::clone(&both);
        move |job: millpond_client::Job| {
            let both = Arc::clone(&both);
            async move {
                both.wait().await;
                if &job.payload()[..] == b"stuck" {
                    std::future::pending::<()>().await;
                }
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        }
    };
    let worker = client
        .subscribe("orders", "billing")
        .worker()
        .concurrency(2)
        .drain_timeout(Duration::from_secs(2));
    let stop = async {
        both.wait().await;
    };
    let stats = timeout(TIMEOUT, worker.run(handler, stop)).await.unwrap().unwrap();
    let want = WorkerStats { acked: 1, released: 1, ..WorkerStats::default() };
    assert_eq!(stats, want);
    let view = wait_until(&client, |view| view.in_flight == 0).await;
    assert_eq!((view.backlog, view.dead), (2, 0), "stopping must not charge a failure");
    broker.shutdown().await.unwrap();
}

#[test]
fn a_handler_error_becomes_a_nack_that_lists_its_causes() {
    let error = anyhow::anyhow!("no route").context("not charged");
    let expected = Nack::new("not charged: no route");
    assert_eq!(Err::<(), _>(error).into_outcome(), Outcome::Nack(expected));
}

/// Otherwise the message would stay buffered until the slowest handler finishes.
#[tokio::test]
async fn a_stopped_worker_leaves_new_messages_to_other_consumers() {
    let (broker, client) = broker().await;
    let texts = ["quick", "slow", "later"].map(str::to_owned);
    publish_to_billing(&client, 1, &texts).await;
    let begun = Arc::new(Barrier::new(3));
    let go_on = Arc::new(Notify::new());
    let handler = {
        let begun = Arc::clone(&begun);
        let go_on = Arc::clone(&go_on);
        move |job: millpond_client::Job| {
            let begun = Arc::clone(&begun);
            let go_on = Arc::clone(&go_on);
            async move {
                begun.wait().await;
                match &job.payload()[..] {
                    b"slow" => go_on.notified().await,
                    _ => tokio::time::sleep(Duration::from_millis(100)).await,
                }
            }
        }
    };
    let worker =
        client.subscribe("orders", "billing").worker().concurrency(2).drain_timeout(3 * TIMEOUT);
    let running = tokio::spawn(worker.run(handler, async move {
        begun.wait().await;
    }));
    wait_until(&client, |view| view.backlog == 2).await;
    // By now the broker would have used any credit that the worker still had.
    tokio::time::sleep(Duration::from_millis(200)).await;
    let mut other = client.subscribe("orders", "billing").open().await.unwrap();
    let later = next(&mut other).await;
    assert_eq!(text(&later), "later");
    later.ack().await.unwrap();
    go_on.notify_one();
    let stats = timeout(TIMEOUT, running).await.unwrap().unwrap();
    assert_eq!(stats.unwrap().acked, 2);
    broker.shutdown().await.unwrap();
}

/// Creates subscriptions whose attempts time out after a second, and publishes one message with a key.
async fn with_short_timeout(client: &millpond_client::Client, names: &[&str]) {
    for name in names {
        let mut config = quick_retries(1, 2);
        config.processing_timeout_ms = 1_000;
        client.create_subscription("orders", name, config, StartAt::Earliest).await.unwrap();
    }
    let producer = client.producer("orders").open().await.unwrap();
    producer.send(Message::new("a").key("k")).await.unwrap();
    producer.close().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_retry_waits_for_the_timed_out_handler_that_blocks_its_thread() {
    let (broker, client) = broker().await;
    with_short_timeout(&client, &["billing"]).await;
    let (done, mut attempts) = mpsc::unbounded_channel();
    let handler = move |job: Job| {
        if job.attempt() == 1 {
            tokio::task::block_in_place(|| std::thread::sleep(Duration::from_secs(3)));
        }
        done.send(job.attempt()).unwrap();
        async {}
    };
    let worker = client.subscribe("orders", "billing").worker().concurrency(2);
    let ended =
        async { assert_eq!([attempts.recv().await, attempts.recv().await], [Some(1), Some(2)]) };
    timeout(TIMEOUT, worker.run(handler, ended)).await.unwrap().unwrap();
    broker.shutdown().await.unwrap();
}

#[tokio::test]
async fn workers_wait_for_a_shared_limit_without_timing_out() {
    let (broker, client) = broker().await;
    with_short_timeout(&client, &["billing", "mail"]).await;
    let limit = Arc::new(Semaphore::new(0));
    let free = Arc::new(AtomicUsize::new(0));
    let work = async |name| {
        let free = free.clone();
        let (done, mut ended) = mpsc::unbounded_channel();
        let handler = move |job: Job| {
            let free = free.clone();
            let done = done.clone();
            async move {
                let found = free.swap(0, Ordering::SeqCst);
                tokio::time::sleep(Duration::from_millis(20)).await;
                free.store(found, Ordering::SeqCst);
                done.send((found, job.attempt())).unwrap();
            }
        };
        let worker = client.subscribe("orders", name).worker().shared_limit(limit.clone());
        let ended = async { assert_eq!(ended.recv().await, Some((1, 1))) };
        timeout(TIMEOUT, worker.run(handler, ended)).await.unwrap().unwrap();
    };
    let open = async {
        tokio::time::sleep(Duration::from_millis(1_500)).await;
        free.store(1, Ordering::SeqCst);
        limit.add_permits(1);
    };
    tokio::join!(work("billing"), work("mail"), open);
    broker.shutdown().await.unwrap();
}

async fn publish_to_billing(client: &millpond_client::Client, attempts: u32, texts: &[String]) {
    let config = quick_retries(1, attempts);
    client.create_subscription("orders", "billing", config, StartAt::Earliest).await.unwrap();
    publish(client, &texts.iter().map(String::as_str).collect::<Vec<_>>()).await;
}
