//! A job that runs after others, a group that grows, and a long job that resumes where it stopped.
//!
//! `cargo run -p millpond-client --example albums` runs them on a broker that the program starts itself.

use std::time::Duration;

use millpond_broker::EmbeddedBroker;
use millpond_client::{HandlerError, NewJob, PartFilter, Task, TaskJob, Tasks};
use serde::{Deserialize, Serialize};

#[derive(Serialize, Deserialize)]
struct Resize {
    photo: u64,
}

impl Task for Resize {
    const NAME: &str = "resize";
    type Output = String;
}

async fn resize(job: TaskJob<Resize>, _: ()) -> anyhow::Result<String> {
    Ok(format!("{}-small.jpg", job.args.photo))
}

#[derive(Serialize, Deserialize)]
struct Publish {
    album: u64,
}

impl Task for Publish {
    const NAME: &str = "publish";
    type Output = usize;
}

async fn publish(job: TaskJob<Publish>, _: ()) -> Result<usize, HandlerError> {
    let mut parts = job.part_results(None);
    let mut files = Vec::new();
    while let Some(part) = parts.next().await {
        let part = part?;
        if part.is::<Resize>() {
            files.push(part.result::<Resize>()?);
        }
    }
    Ok(files.len())
}

/// Finds the photos of one page of a library.
#[derive(Serialize, Deserialize)]
struct Scan {
    page: u64,
}

impl Task for Scan {
    const NAME: &str = "scan";
    type Output = ();
}

async fn scan(job: TaskJob<Scan>, _: ()) -> Result<(), HandlerError> {
    let page = job.args.page;
    let photos = page * 10..=page * 10 + 10;
    let is_last = page == 2;
    for photo in photos {
        let part = NewJob::new(&Resize { photo });
        job.send_on_ack(part.join().part_key(photo.to_string()))?;
    }
    if !is_last {
        job.send_on_ack(NewJob::new(&Scan { page: page + 1 }).join())?;
    }
    Ok(())
}

#[derive(Serialize, Deserialize)]
struct Import {
    file: String,
}

impl Task for Import {
    const NAME: &str = "import";
    type Output = ();
}

async fn import(job: TaskJob<Import>, _: ()) -> Result<(), HandlerError> {
    let pages = job.step("ocr", async || Ok(ocr(&job.args.file).await?)).await?;
    let first = job.saved("page")?.unwrap_or(0);
    for (page, text) in pages.iter().enumerate().skip(first) {
        index(text).await?;
        job.save("page", &(page + 1)).await?;
    }
    Ok(())
}

async fn ocr(file: &str) -> std::io::Result<Vec<String>> {
    Ok(vec![format!("the front of {file}"), format!("the back of {file}")])
}

async fn index(text: &str) -> std::io::Result<()> {
    eprintln!("indexing {text}");
    Ok(())
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    handlers_run_without_a_broker().await;
    run().await
}

pub async fn run() -> anyhow::Result<()> {
    const WAIT: Duration = Duration::from_secs(60);
    let broker = EmbeddedBroker::start().await?;
    let client = broker.client().await?;
    let tasks = Tasks::new(()).handle(resize).handle(publish).handle(scan).handle(import);
    let worker = client.task_worker(tasks).start().await?;

    let parts = (1..=20).map(|photo| NewJob::new(&Resize { photo }));
    let done = client.send(&Publish { album: 7 }).after(parts).await?;
    assert_eq!(done.result(WAIT).await?, 20);

    if let Some(counts) = done.status().await?.parts {
        eprintln!("{counts}"); // Such as "197 of 200, 1 dead".
    }
    let mut dead = done.parts(PartFilter::Dead);
    while let Some(part) = dead.next().await {
        eprintln!("{:?}", part?.error);
    }

    let done = client.send(&Publish { album: 8 }).after([&Scan { page: 0 }]).await?;
    assert_eq!(done.result(WAIT).await?, 31);

    let file = "letter.pdf".to_owned();
    client.send(&Import { file }).await?.result(WAIT).await?;
    worker.stop().await?;
    Ok(())
}

pub async fn handlers_run_without_a_broker() {
    let job = TaskJob::example(Publish { album: 7 }).with_part::<Resize>(Ok("1.jpg".into()));
    assert_eq!(publish(job, ()).await.expect("it has a result"), 1);

    let file = "a.pdf".to_owned();
    let job = TaskJob::example(Import { file }).with_saved("ocr", &["one page"]);
    let recorder = job.recorder();
    import(job, ()).await.expect("the index is up");
    assert_eq!(recorder.saved("page"), Some(1.into()));
}
