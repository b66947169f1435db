//! Sends: their options, those with an ack, and rows for the outbox.

use std::time::SystemTime;

use millpond_client::{Error, NewJob, Offset, QueueSettings, TaskPolicy};

use super::*;

task!(Note { text: String } as "note" -> ());

fn note(text: &str) -> Note {
    let text = text.to_owned();
    Note { text }
}

fn noting(seen: &Seen<String>) -> Tasks<Seen<String>> {
    Tasks::new(Arc::clone(seen)).handle(|job: TaskJob<Note>, seen| async move {
        seen.lock().push(job.args.text);
    })
}

#[test]
fn a_job_is_the_message_that_the_other_libraries_send() {
    let job = NewJob::new(&note("x")).key("k").header("a", "b").priority(7);
    let job = job.idempotency_key("7").coalesce_key("c").ttl(HOUR).max_attempts(3);
    let job = job.backoff_initial(SECOND).debounce_max(MINUTE).debounce(SECOND);
    let message = job.into_message().unwrap();
    let headers = message.headers.iter();
    let headers = headers.map(|(name, value)| format!("{name}={}", value.escape_ascii()));
    let expected = [
        "mp-coalesce-key=c@note",
        "a=b",
        "mp-priority=7",
        "mp-idempotency-key=7@note",
        "mp-debounce-max-ms=60000",
        "millpond-task=note",
    ];
    assert_eq!(Vec::from_iter(headers), expected);
    assert_eq!((message.delay_ms, message.ttl_ms), (1_000, 3_600_000));
    assert_eq!((message.max_attempts, message.backoff_initial_ms), (3, 1_000));
    assert_eq!(message.key, "k");
}

#[test]
fn invalid_options_are_refused() {
    let job = || NewJob::new(&note("x"));
    assert!(job().unique_key("k".repeat(195)).into_message().is_ok());
    let refused = [
        (job().unique_key("k".repeat(196)), "must have 1 to 195"),
        (job().idempotency_key(""), "must have 1 to 195"),
        (job().max_attempts(0), "at least 1"),
        (job().max_attempts(65_536), "at most 65535"),
        (job().priority(10), "priority"),
        (job().header("mp-x", ""), "mp-x"),
        (job().debounce(SECOND), "needs a coalesce_key"),
        (job().coalesce_key("c").debounce_max(SECOND), "needs debounce"),
        (job().coalesce_key("c").debounce(MINUTE).debounce_max(SECOND), "at most debounce_max"),
        (job().coalesce_key("c").debounce(SECOND).delay(SECOND), "cannot have a delay"),
        (job().coalesce_key("c").unique_key("u"), "coalesce"),
    ];
    for (job, cause) in refused {
        let error = job.into_message().unwrap_err().to_string();
        assert!(error.contains(cause), "{cause}: {error}");
    }
}

#[test]
fn an_outbox_row_has_every_option_or_is_refused() {
    let job = || NewJob::new(&note("x"));
    let row = job().key("k").priority(1).delay(MINUTE).idempotency_key("7");
    let row = row.into_outbox_row().unwrap();
    assert_eq!((&*row.topic, &*row.payload), ("tasks", &br#"{"text":"x"}"#[..]));
    assert_eq!((row.key.as_deref(), &*row.idempotency_key), (Some("k"), "7@note"));
    let headers = r#"{"millpond-task":"note","mp-delay":"60000ms","mp-priority":"1"}"#;
    assert_eq!(row.headers, headers);
    let [one, other] = [job(), job()].map(|job| job.into_outbox_row().unwrap());
    assert_ne!(one.idempotency_key, other.idempotency_key);
    let refused = [
        job().ttl(HOUR),
        job().unique_key("u"),
        job().max_attempts(2),
        job().key([0xff]),
        job().header("a", "1").header("a", "2"),
    ];
    for job in refused {
        assert!(matches!(job.into_outbox_row(), Err(Error::InvalidTask { .. })));
    }
}

#[tokio::test]
async fn a_key_deduplicates_within_its_task() {
    let (broker, client) = start_manual().await;
    let first = client.send(&Add { a: 1, b: 1 }).idempotency_key("7").await.unwrap();
    let again = client.send(&Add { a: 9, b: 9 }).idempotency_key("7").await.unwrap();
    let other = client.send(&note("other")).idempotency_key("7").await.unwrap();
    assert_eq!(
        [first.is_duplicate(), again.is_duplicate(), other.is_duplicate()],
        [false, true, false]
    );
    let unique = || client.send(&note("unique")).unique_key("u");
    assert!(!unique().await.unwrap().is_duplicate());
    assert!(unique().await.unwrap().is_duplicate());

    let tasks = noting(&Seen::default()).handle(add);
    assert_eq!(broker.drain(&tasks, NOW).await.unwrap().acked, 3);
    assert_eq!(again.result(NOW).await, Ok(2));
    assert!(!unique().await.unwrap().is_duplicate());
}

#[tokio::test]
async fn delays_debounces_and_priorities_decide_the_order() {
    let (broker, client) = start_manual().await;
    let seen = Seen::default();
    let settings = QueueSettings::new().priorities().concurrency(1);
    let tasks = noting(&seen).queue("tasks", settings);
    broker.drain(&tasks, NOW).await.unwrap();
    let send = |text| client.send(&note(text));
    let at = send("at").at(SystemTime::now() + HOUR).await.unwrap();
    let draft = send("draft").coalesce_key("doc").debounce(MINUTE).await.unwrap();
    send("final").coalesce_key("doc").debounce(MINUTE).await.unwrap();
    send("past").at(SystemTime::UNIX_EPOCH).await.unwrap();
    send("urgent").priority(9).await.unwrap();

    broker.drain(&tasks, 50 * MINUTE).await.unwrap();
    assert_eq!(*seen.lock(), ["urgent", "past", "final"]);
    assert_eq!(draft.result(NOW).await, Ok(()));
    assert_eq!(state(&at).await, JobPhase::Delayed);
}

#[tokio::test]
async fn only_the_attempt_that_succeeds_sends_with_its_ack_and_it_keeps_its_result() {
    task!(Order as "order" -> u32, TaskPolicy::new().max_attempts(3));
    task!(Mail as "mail" in "mails" -> ());
    let (broker, client) = start_manual().await;
    let job = client.send(&Order).await.unwrap();
    let seen = Seen::default();
    let tasks = noting(&seen).handle(|job: TaskJob<Order>, _| async move {
        job.send_on_ack(&note(&job.attempt().to_string()))?;
        job.send_on_ack(NewJob::new(&Mail).delay(HOUR).idempotency_key("m"))?;
        anyhow::ensure!(job.is_last_attempt(), "not yet");
        Ok(job.attempt())
    });
    broker.drain(&tasks, MINUTE).await.unwrap();
    assert_eq!(job.result(NOW).await, Ok(3));
    assert_eq!(*seen.lock(), ["3"]);
    assert_eq!(state(&client.job_by_key::<Mail>("m")).await, JobPhase::Delayed);
}

#[tokio::test]
async fn a_send_creates_its_queue_again_after_a_deletion() {
    let (_broker, client) = start().await;
    for _ in 0..3 {
        client.send(&note("x")).await.unwrap();
        assert_eq!(client.topic("tasks").await.unwrap().next, Offset(1));
        client.delete_topic("tasks", true).await.unwrap();
    }
}

#[tokio::test]
async fn a_client_that_has_sent_jobs_still_closes_when_it_is_dropped() {
    let (broker, client) = start().await;
    let sender = broker.client().await.unwrap();
    sender.send(&note("x")).await.unwrap();
    let connections = async || client.status().await.unwrap().connections;
    assert_eq!(connections().await, 2);
    drop(sender);
    until(async || connections().await == 1).await;
}

#[tokio::test]
async fn a_handler_runs_without_a_broker() {
    async fn relay(job: TaskJob<Note>, (): ()) -> Result<(), HandlerError> {
        job.progress(&job.attempt());
        job.send_on_ack(&note(&String::from_utf8_lossy(job.key())))?;
        job.send_on_ack(&Add { a: 1, b: 2 })?;
        if job.is_last_attempt() {
            Err(HandlerError::permanent("too late"))
        } else {
            Err(HandlerError::outage("down"))
        }
    }
    let first = TaskJob::example(note("x"));
    let last = TaskJob::example_of(NewJob::new(&note("x")).key("k"), 3, true);
    assert_ne!(first.id(), last.id());
    let recorder = last.recorder();
    assert!(relay(first, ()).await.unwrap_err().is_outage());
    assert!(relay(last, ()).await.unwrap_err().is_permanent());
    assert_eq!(recorder.sent::<Note>(), [note("k")]);
    assert_eq!(recorder.progress(), Some(3.into()));
}
