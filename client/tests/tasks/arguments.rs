//! Arguments and results: their JSON, and what happens to those that do not fit.

use std::collections::{BTreeMap, HashSet};

use millpond_client::{Error, JobError, NewJob, Offset, TaskPolicy};
use serde::{Deserialize, Serialize};

use super::*;

task!(Tick as "tick" -> ());

fn payload<T: Task>(args: &T) -> Result<String, Error> {
    let message = NewJob::new(args).into_message()?;
    Ok(String::from_utf8(message.payload.into()).unwrap())
}

#[test]
fn arguments_are_a_json_object() {
    assert_eq!(payload(&Add { a: 1, b: 2 }).unwrap(), r#"{"a":1,"b":2}"#);
    assert_eq!(payload(&Tick).unwrap(), "{}");
}

/// Makes tasks of types that a test has declared.
macro_rules! tasks_of {
    ($($type:ty),*) => {$(
        impl Task for $type {
            const NAME: &str = "any";
            type Output = ();
        }
    )*};
}

#[test]
fn whatever_a_type_writes_arrives_equal() {
    #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
    enum Chore {
        Refresh,
        Export(String),
    }
    #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
    #[serde(tag = "type")]
    struct Tagged {
        id: u128,
        #[serde(skip_deserializing)]
        cached: u32,
    }
    #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
    struct UserId(u64);
    #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
    struct Triple(String, Tagged, u32);
    #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
    struct Labels(Option<BTreeMap<String, String>>);
    tasks_of!(Chore, Tagged, UserId, Triple, Labels);

    fn check<T: Task + Clone + PartialEq + std::fmt::Debug>(args: T) {
        assert_eq!(TaskJob::example(args.clone()).args, args);
    }
    let tagged = Tagged { id: u128::MAX, cached: 0 };
    check(Chore::Refresh);
    check(Chore::Export("ada".into()));
    check(tagged.clone());
    check(UserId(7));
    check(Triple("millpond-typed".into(), tagged, 1));
    check(Labels(None));
    check(Labels(Some(BTreeMap::new())));
}

#[tokio::test]
async fn a_field_is_unknown_even_if_its_name_is_known_in_another_place() {
    #[derive(Serialize, Deserialize)]
    struct Invite {
        id: u32,
        #[serde(alias = "customer")]
        user: User,
    }
    #[derive(Serialize, Deserialize)]
    #[serde(tag = "type")]
    struct User {}
    tasks_of!(Invite);

    let (broker, client) = start_manual().await;
    let fits = send_raw::<Invite>(&client, r#"{"id": 1, "customer": {"type": "User"}}"#).await;
    send_raw::<Invite>(&client, r#"{"id": 1, "customer": {"id": 7}}"#).await;
    let tasks = Tasks::new(()).handle(|_: TaskJob<Invite>, ()| async {});
    let stats = broker.drain(&tasks, NOW).await.unwrap();
    assert_eq!((stats.acked, stats.released), (1, 1));
    assert_eq!(state(&fits).await, JobPhase::Succeeded);
}

#[tokio::test]
async fn an_older_worker_ignores_only_the_nulls_that_their_sender_has_not_meant() {
    #[derive(Serialize, Deserialize)]
    struct Old {
        id: u128,
        lines: Vec<OldLine>,
    }
    #[derive(Serialize, Deserialize)]
    #[serde(deny_unknown_fields)]
    struct OldLine {}
    #[derive(Serialize, Deserialize)]
    struct New {
        id: u128,
        lines: Vec<Line>,
        language: Option<String>,
    }
    #[derive(Serialize, Deserialize)]
    struct Line {
        note: Option<String>,
    }
    #[derive(Serialize, Deserialize)]
    struct Unlimited {
        id: u128,
        lines: Vec<Line>,
        #[serde(default = "ten")]
        limit: Option<u32>,
    }
    fn ten() -> Option<u32> {
        Some(10)
    }
    tasks_of!(Old, New, Unlimited);

    let (broker, client) = start_manual().await;
    let id = u128::MAX;
    let line = |note: Option<&str>| Line { note: note.map(str::to_owned) };
    let new = |lines| New { id, lines, language: None };
    let unused = new(vec![line(None), line(None)]);
    assert!(payload(&unused).unwrap().ends_with(r#""language":null}"#));
    let unused = client.send(&unused).await.unwrap();
    client.send(&new(vec![line(None), line(Some("used"))])).await.unwrap();
    client.send(&Unlimited { id, lines: vec![], limit: None }).await.unwrap();
    send_raw::<Old>(&client, r#"{"id": 1, "lines": [], "language": null}"#).await;
    let tasks = Tasks::new(()).handle(move |job: TaskJob<Old>, ()| async move {
        assert_eq!((job.args.id, job.args.lines.len()), (id, 2));
    });
    let stats = broker.drain(&tasks, NOW).await.unwrap();
    assert_eq!((stats.acked, stats.released), (1, 3));
    assert_eq!(state(&unused).await, JobPhase::Succeeded);
}

#[test]
fn a_send_refuses_numbers_that_json_lacks_even_where_null_would_fit() {
    task!(Plot { x: f64, points: BTreeMap<String, Vec<Option<f32>>> } as "plot" -> ());
    let plot = |x, y| {
        let points = [("a".to_owned(), vec![None, Some(y)])].into();
        payload(&Plot { x, points })
    };
    assert_eq!(plot(1.5, 2.0).unwrap(), r#"{"x":1.5,"points":{"a":[null,2.0]}}"#);
    for (refused, number) in [(plot(f64::NAN, 0.0), "NaN"), (plot(0.0, f32::INFINITY), "inf")] {
        let error = refused.unwrap_err();
        assert!(matches!(error, Error::InvalidTask { task: "plot", .. }));
        assert!(error.to_string().contains(number), "{error}");
    }
}

#[test]
fn a_send_refuses_what_its_own_type_would_not_read() {
    #[derive(Serialize, Deserialize)]
    struct Lopsided {
        #[serde(rename(serialize = "new"))]
        old: u32,
    }
    impl Task for Lopsided {
        const NAME: &str = "lopsided";
        type Output = ();
    }
    let error = payload(&Lopsided { old: 1 }).unwrap_err().to_string();
    assert!(error.contains("missing field `old`"), "{error}");
}

#[derive(Serialize, Deserialize)]
struct Export {
    #[serde(flatten)]
    common: Common,
    #[serde(default)]
    targets: Vec<Target>,
    #[serde(default)]
    tags: HashSet<String>,
}

#[derive(Serialize, Deserialize)]
struct Common {
    #[serde(alias = "owner")]
    user: u32,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    note: Option<serde_json::Value>,
}

#[derive(Serialize, Deserialize)]
#[serde(tag = "kind")]
enum Target {
    File { path: String },
}

impl Task for Export {
    const NAME: &str = "export";
    type Output = ();
}

#[tokio::test]
async fn no_field_is_dropped_even_where_serde_buffers_its_input() {
    let (broker, client) = start_manual().await;
    let tasks = Tasks::new(()).handle(|_: TaskJob<Export>, ()| async {});
    let fitting = [
        r#"{"user": 1}"#,
        r#"{"owner": 1, "note": null, "tags": ["a", "b", "a"]}"#,
        r#" {"targets": [{"path": "p", "kind": "File"}], "note": {"any": 1}, "user": 1}"#,
    ];
    let misfits = [
        r#"{"user": 1, "dry_run": true}"#,
        r#"{"user": 1, "dry_run": null}"#,
        r#"{"user": 1, "targets": [{"kind": "File", "path": "p", "append": true}]}"#,
    ];
    let mut jobs = Vec::new();
    for (payloads, fits) in [(fitting, true), (misfits, false)] {
        for payload in payloads {
            jobs.push((send_raw::<Export>(&client, payload).await, payload, fits));
        }
    }
    broker.drain(&tasks, NOW).await.unwrap();
    for (job, payload, fits) in jobs {
        assert_eq!(state(&job).await == JobPhase::Succeeded, fits, "{payload}");
    }
}

#[tokio::test]
async fn an_empty_payload_means_no_arguments() {
    let (broker, client) = start_manual().await;
    for payload in ["", "{}", "{ }\n", r#"{"a": 1}"#, "null", "[]"] {
        send_raw::<Tick>(&client, payload).await;
    }
    let tasks = Tasks::new(()).handle(|_: TaskJob<Tick>, ()| async {});
    let stats = broker.drain(&tasks, NOW).await.unwrap();
    assert_eq!((stats.acked, stats.released), (4, 2));
}

#[tokio::test]
async fn a_misfit_waits_for_a_deployment_at_no_cost() {
    task!(NewAdd { a: u64, b: u64, c: u64 } as "add" -> u64);
    let (broker, client) = start_manual().await;
    let job = client.send(&NewAdd { a: 1, b: 2, c: 3 }).await.unwrap();
    let old = Tasks::new(()).handle(add);
    let stats = broker.drain(&old, MINUTE).await.unwrap();
    // After 0, 1, 3, 7, 15 and 31 s.
    assert_eq!((stats.released, stats.nacked), (6, 0));
    let status = job.status().await.unwrap();
    assert_eq!((status.state, status.failures), (JobPhase::Delayed, 0));

    let new = Tasks::new(()).handle(|job: TaskJob<NewAdd>, ()| async move {
        anyhow::Ok(job.args.a + job.args.b + job.args.c)
    });
    broker.drain(&new, 30 * SECOND).await.unwrap();
    assert_eq!(job.result(NOW).await, Ok(6));
}

#[tokio::test]
async fn a_misfit_becomes_a_dead_letter_after_an_hour_however_long_its_outage_was() {
    task!(OldAdd { a: String } as "add" -> ());
    let (broker, client) = start_manual().await;
    let job = client.send(&OldAdd { a: "1".into() }).await.unwrap();
    let down = |_: TaskJob<OldAdd>, ()| async { Err::<(), _>(HandlerError::outage("down")) };
    let stats = broker.drain(&Tasks::new(()).handle(down), HOUR / 2).await;
    assert!(stats.unwrap().nacked > 20);

    let stats = broker.drain(&Tasks::new(()).handle(add), 2 * HOUR).await;
    let stats = stats.unwrap();
    assert_eq!((stats.released, stats.rejected), (124, 1));
    let error = job.result(NOW).await.unwrap_err().to_string();
    assert!(error.contains("its arguments do not fit the task add: invalid type"), "{error}");
}

#[tokio::test]
async fn a_result_arrives_exactly_or_is_reported_as_lost() {
    task!(Big as "big" -> (u128, String));
    task!(Long { bytes: usize } as "long" -> String);
    task!(Odd as "odd" -> Option<f64>);
    task!(Secret as "secret" -> String, TaskPolicy::new().keep_result(false));
    task!(AddAsText { a: u64, b: u64 } as "add" -> String);
    const TEXT: &str = "\"result\": ]}, é\n";
    let (broker, client) = start_manual().await;
    let big = client.send(&Big).await.unwrap();
    let longest = client.send(&Long { bytes: 65_534 }).await.unwrap();
    let too_long = client.send(&Long { bytes: 65_535 }).await.unwrap();
    let odd = client.send(&Odd).await.unwrap();
    let secret = client.send(&Secret).await.unwrap();
    let mistyped = client.send(&AddAsText { a: 1, b: 2 }).await.unwrap();
    let tasks = Tasks::new(())
        .handle(|_: TaskJob<Big>, ()| async { anyhow::Ok((u128::MAX, TEXT.to_owned())) })
        .handle(|job: TaskJob<Long>, ()| async move { anyhow::Ok("x".repeat(job.args.bytes)) })
        .handle(|_: TaskJob<Odd>, ()| async { anyhow::Ok(Some(f64::NAN)) })
        .handle(|_: TaskJob<Secret>, ()| async { anyhow::Ok("hunter2".to_owned()) })
        .handle(add);
    assert_eq!(broker.drain(&tasks, NOW).await.unwrap().acked, 6);

    assert_eq!(big.result(NOW).await, Ok((u128::MAX, TEXT.to_owned())));
    assert_eq!(longest.result(NOW).await.unwrap().len(), 65_534);
    let lost = [
        (too_long.result(NOW).await.unwrap_err(), "the limit is 65536"),
        (odd.result(NOW).await.unwrap_err(), "NaN"),
        (secret.result(NOW).await.unwrap_err(), "kept none"),
        (mistyped.result(NOW).await.unwrap_err(), "does not have the task's type"),
    ];
    for (error, text) in lost {
        assert!(matches!(error, JobError::ResultLost { .. }), "{error}");
        assert!(error.to_string().contains(text), "{error}");
    }
    let stored = client.explain("tasks", "run", Offset(4)).await.unwrap();
    assert_eq!(stored.result, None);
}

#[tokio::test]
async fn more_results_than_fit_in_one_frame_are_all_kept() {
    task!(Long { fill: char } as "long" -> String);
    let (broker, client) = start_manual().await;
    let mut jobs = Vec::new();
    for fill in ('a'..='z').chain('A'..='Z') {
        jobs.push((client.send(&Long { fill }).await.unwrap(), fill));
    }
    let barrier = Arc::new(tokio::sync::Barrier::new(jobs.len()));
    let tasks = Tasks::new(barrier).handle(|job: TaskJob<Long>, barrier| async move {
        barrier.wait().await;
        anyhow::Ok(job.args.fill.to_string().repeat(60_000))
    });
    let _worker = client.task_worker(tasks).concurrency(64).start().await.unwrap();
    let results = jobs.iter().map(|(job, _)| job.result(TIMEOUT));
    let results = futures_util::future::join_all(results).await;
    for (result, (_, fill)) in results.into_iter().zip(&jobs) {
        assert!(result.unwrap() == fill.to_string().repeat(60_000));
    }
    drop(broker);
}

#[tokio::test]
async fn floats_arrive_with_every_bit() {
    task!(Echo { numbers: Vec<f64> } as "echo" -> Vec<f64>);
    let (broker, client) = start_manual().await;
    let numbers = Vec::from_iter((1..100).map(|number| f64::from(number).sqrt()));
    let echo = Echo { numbers };
    let job = client.send(&echo).await.unwrap();
    let tasks =
        Tasks::new(()).handle(|job: TaskJob<Echo>, ()| async { anyhow::Ok(job.args.numbers) });
    broker.drain(&tasks, NOW).await.unwrap();
    assert!(job.result(NOW).await.unwrap() == echo.numbers);
}

#[tokio::test]
async fn the_types_that_python_sends_beside_its_arguments_are_ignored() {
    task!(Refund { day: String, cents: u128 } as "refund" -> (String, u128));
    let (broker, client) = start_manual().await;
    let args = format!(r#"{{"day": "2030-01-02", "cents": {}}}"#, u128::MAX);
    let typed = format!(r#"["millpond-typed", {args}, {{"day": "date"}}]"#);
    let job = send_raw::<Refund>(&client, &typed).await;
    send_raw::<Refund>(&client, &format!(r#"["other", {args}, {{}}]"#)).await;
    send_raw::<Refund>(&client, &format!(r#"["millpond-typed", {args}]"#)).await;
    send_raw::<Refund>(&client, &format!("{typed}]")).await;
    let tasks = Tasks::new(()).handle(|job: TaskJob<Refund>, ()| async move {
        anyhow::Ok((job.args.day, job.args.cents))
    });
    let stats = broker.drain(&tasks, NOW).await.unwrap();
    assert_eq!((stats.acked, stats.released), (1, 3));
    let expected = ("2030-01-02".to_owned(), u128::MAX);
    assert_eq!(job.result(NOW).await, Ok(expected));
}

#[tokio::test]
async fn a_result_that_was_not_kept_does_not_pass_for_none() {
    task!(Find as "find" -> Option<u32>, TaskPolicy::new().keep_result(false));
    task!(Quiet as "quiet" -> (), TaskPolicy::new().keep_result(false));
    let (broker, client) = start_manual().await;
    let find = client.send(&Find).await.unwrap();
    let quiet = client.send(&Quiet).await.unwrap();
    let tasks = Tasks::new(())
        .handle(|_: TaskJob<Find>, ()| async { anyhow::Ok(Some(7)) })
        .handle(|_: TaskJob<Quiet>, ()| async {});
    broker.drain(&tasks, NOW).await.unwrap();
    let result = find.result(NOW).await;
    assert!(matches!(result, Err(JobError::ResultLost { .. })));
    assert_eq!(quiet.result(NOW).await, Ok(()));
}

#[test]
fn a_send_refuses_to_lose_a_field_that_is_renamed_only_for_writing() {
    #[derive(Serialize, Deserialize)]
    struct Wipe {
        #[serde(default, rename(serialize = "simulate"))]
        dry_run: bool,
        #[serde(skip_deserializing)]
        cached: u32,
    }
    #[derive(Serialize, Deserialize)]
    struct Nested {
        wipes: Option<Vec<Wipe>>,
    }
    #[derive(Serialize, Deserialize)]
    #[serde(tag = "kind", rename_all_fields(serialize = "camelCase"))]
    enum Buffered {
        Wipe {
            #[serde(default)]
            dry_run: bool,
        },
    }
    tasks_of!(Wipe, Nested, Buffered);
    let wipe = |dry_run| Wipe { dry_run, cached: 7 };
    payload(&wipe(false)).unwrap();
    let nested = Nested { wipes: Some(vec![wipe(false), wipe(true)]) };
    for refused in
        [payload(&wipe(true)), payload(&nested), payload(&Buffered::Wipe { dry_run: true })]
    {
        let error = refused.unwrap_err().to_string();
        assert!(error.contains("reads it as `dry_run`"), "{error}");
    }
}
