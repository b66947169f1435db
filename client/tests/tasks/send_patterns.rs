//! Runs the table of sends, steps and saves that the tests of all three libraries share.

use std::collections::HashMap;

use futures_util::FutureExt;
use futures_util::future::{BoxFuture, join_all};
use millpond_client::{NewJob, QueueSettings};
use serde::Deserialize;
use tokio_util::sync::CancellationToken;

use super::*;

const TABLE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../tests/clients/sdk/ack-sends.json");

task!(Work { runs: String } as "work" -> ());
task!(Note { label: String, text: String } as "note" in "notes" -> ());
task!(Close as "close" -> ());

#[derive(Deserialize)]
struct Table {
    patterns: Vec<Pattern>,
}

#[derive(Deserialize)]
struct Pattern {
    name: String,
    runs: Vec<serde_json::Value>,
    sent: String,
    #[serde(default)]
    warns: bool,
    #[serde(default)]
    dies: bool,
}

#[derive(Deserialize)]
#[serde(untagged)]
enum Call {
    Simple(String),
    Step { step: String, r#do: Vec<Call> },
    Catch { catch: Vec<Call> },
    Cancel { cancel: Vec<Call> },
    Thread { thread: Vec<Call> },
    Together { together: Vec<Vec<Call>> },
}

/// Makes the calls of one attempt.
struct Attempt {
    job: TaskJob<Work>,
    events: Mutex<HashMap<String, CancellationToken>>,
}

impl Attempt {
    fn make<'a>(&'a self, calls: &'a [Call]) -> BoxFuture<'a, Result<(), HandlerError>> {
        Box::pin(async move {
            for call in calls {
                match call {
                    Call::Simple(text) => self.make_simple(text).await?,
                    Call::Step { step, r#do } => self.job.step(step, || self.make(r#do)).await?,
                    Call::Catch { catch } => assert!(self.make(catch).await.is_err()),
                    Call::Cancel { cancel } => assert!(self.make(cancel).now_or_never().is_none()),
                    Call::Thread { thread } => {
                        let sends = || self.make(thread).now_or_never().unwrap();
                        std::thread::scope(|scope| scope.spawn(sends).join().unwrap())?;
                    }
                    Call::Together { together } => {
                        let branches = Vec::from_iter(together.iter().map(|it| self.make(it)));
                        join_all(branches).await.into_iter().collect::<Result<(), _>>()?;
                    }
                }
            }
            Ok(())
        })
    }

    async fn make_simple(&self, text: &str) -> Result<(), HandlerError> {
        let words = Vec::from_iter(text.split(' '));
        let name = words.get(1).copied().unwrap_or_default();
        let number: usize = words.get(2).map_or(0, |word| word.parse().unwrap());
        let note = || NewJob::new(&Note { label: name.to_owned(), text: "x".repeat(number) });
        match words[0] {
            "send" => self.job.send_on_ack(note())?,
            "join" => self.job.send_on_ack(note().join().part_key(name))?,
            "read" => drop(self.job.saved::<serde_json::Value>(name)?),
            "save" => self.job.save(name, &number).await?,
            "signal" => self.event(name).cancel(),
            "await" => self.event(name).cancelled_owned().await,
            "hang" => std::future::pending().await,
            _ => return Err("it is down".into()),
        }
        Ok(())
    }

    fn event(&self, name: &str) -> CancellationToken {
        self.events.lock().entry(name.to_owned()).or_default().clone()
    }
}

async fn run(job: TaskJob<Work>, _: Seen<String>) -> Result<(), HandlerError> {
    let runs: Vec<Vec<Call>> = serde_json::from_str(&job.args.runs).unwrap();
    let number = job.attempt() as usize;
    let attempt = Attempt { job, events: Mutex::default() };
    attempt.make(&runs[number - 1]).await?;
    (number == runs.len()).then_some(()).ok_or("it is down".into())
}

#[tokio::test]
async fn each_pattern_of_the_table_sends_its_jobs() {
    let log = tempfile::NamedTempFile::new().unwrap();
    let subscriber = tracing_subscriber::fmt().with_writer(log.reopen().unwrap());
    let _default = tracing::subscriber::set_default(subscriber.finish());
    // With only one dispatcher in the process, another test's thread could decide that an event is disabled.
    let _second = tracing::Dispatch::new(tracing_subscriber::registry());
    let warnings = || std::fs::read_to_string(log.path()).unwrap().matches("ends without").count();

    let (broker, client) = start_manual().await;
    let seen = Seen::<String>::default();
    let tasks = Tasks::new(Arc::clone(&seen))
        .queue("notes", QueueSettings::new().concurrency(1))
        .handle(|job: TaskJob<Note>, seen| async move { seen.lock().push(job.args.label.clone()) })
        .handle(|_: TaskJob<Close>, _| async {})
        .handle(run);
    let table: Table = serde_json::from_slice(&std::fs::read(TABLE).unwrap()).unwrap();
    for pattern in table.patterns {
        let earlier_warnings = warnings();
        let work = Work { runs: serde_json::to_string(&pattern.runs).unwrap() };
        let work =
            NewJob::new(&work).max_attempts(pattern.runs.len() as u32).backoff_initial(SECOND);
        let done = client.send(&Close).after([work]).await.unwrap();
        broker.drain(&tasks, MINUTE).await.unwrap();
        let name = &pattern.name;
        assert_eq!(state(&done).await != JobPhase::Succeeded, pattern.dies, "{name}");
        assert_eq!(std::mem::take(&mut *seen.lock()).join(" "), pattern.sent, "{name}");
        assert_eq!(warnings() > earlier_warnings, pattern.warns, "{name}");
    }
}
