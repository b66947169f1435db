//! Runs a job of the broker to its end, and compares its result with its preview.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use serde::Deserialize;
use serde_json::Value;
use tokio::time::sleep;

use crate::PATIENCE;
use crate::world::Api;

#[derive(Deserialize)]
pub struct Job {
    state: String,
    pub changed: u64,
    pub skipped: u64,
}

pub async fn run(api: &Api, path: &str, request: &Value) -> Result<Job> {
    let mut matched = 0;
    let mut skipped = 0;
    let mut next = Some(0);
    while let Some(from) = next {
        let page: Value = api.post(&format!("{path}?preview=true&from={from}"), request).await?;
        matched += count(&page, "matched")?;
        skipped += count(&page, "skipped")?;
        // The room in the topic caps the sum over all pages.
        let beyond = matched.saturating_sub(page["room"].as_u64().unwrap_or(u64::MAX));
        matched -= beyond;
        skipped += beyond;
        next = page["next"].as_u64();
    }
    let job = finish(api, path, request).await?;
    let promised = (matched, skipped);
    let done = (job.changed, job.skipped);
    ensure!(
        promised == done,
        "a job's preview and result differ: changed and skipped are {promised:?} and {done:?}, for {request}"
    );
    Ok(job)
}

/// Starts a job and waits for it. Its steps take real time, but none on the broker's clock.
pub async fn finish(api: &Api, path: &str, request: &Value) -> Result<Job> {
    let _slot = api.shared.job_slots.acquire().await?;
    let number = count(&api.post(path, request).await?, "job")?;
    let started = Instant::now();
    loop {
        sleep(poll_interval(started)).await;
        let job: Job = api.get(&format!("/v1/jobs/{number}")).await?;
        if job.state == "finished" {
            return Ok(job);
        }
        ensure!(started.elapsed() < PATIENCE, "a job does not finish: it is {}", job.state);
    }
}

/// Starts a job, cancels it, and returns its progress.
pub async fn cancel_at_once(api: &Api, path: &str, request: &Value) -> Result<Job> {
    let _slot = api.shared.job_slots.acquire().await?;
    let number = count(&api.post(path, request).await?, "job")?;
    api.post(&format!("/v1/jobs/{number}/cancel"), &Value::Null).await
}

/// Waits for the jobs of a topic, including one whose start was not reported.
pub async fn await_all(api: &Api, topic: &str) -> Result<()> {
    let started = Instant::now();
    let path = format!("/v1/jobs?topic={topic}");
    while api.get::<Vec<Job>>(&path).await?.iter().any(|job| job.state == "running") {
        ensure!(started.elapsed() < PATIENCE, "a job does not finish: in {topic}");
        sleep(poll_interval(started)).await;
    }
    Ok(())
}

/// Returns a number in a response.
pub fn count(response: &Value, field: &str) -> Result<u64> {
    response[field]
        .as_u64()
        .with_context(|| format!("a response has no number `{field}`: {response}"))
}

/// Returns a pause that grows with the wait, so that polls do not slow a busy broker further.
pub fn poll_interval(started: Instant) -> Duration {
    Duration::from_millis(10) + started.elapsed() / 2
}
