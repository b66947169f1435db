//! The README's outage in Rust: the bank is down for an hour, and two jobs keep their three attempts.
//!
//! Run `cargo run -p millpond-client --example outage`. It starts its own broker, whose clock it moves by hand.

use std::io::{self, ErrorKind};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use millpond_broker::EmbeddedBroker;
use millpond_client::{
    HandlerError, JobHandle, JobSummary, OutageResultExt, Task, TaskJob, TaskPolicy, Tasks,
};
use serde::{Deserialize, Serialize};

#[derive(Serialize, Deserialize)]
struct Charge {
    order: u64,
}

impl Task for Charge {
    const NAME: &str = "charge";
    type Output = ();

    fn policy() -> TaskPolicy {
        TaskPolicy::new().max_attempts(3)
    }
}

async fn charge(job: TaskJob<Charge>, bank: Arc<Bank>) -> Result<(), HandlerError> {
    let charged = bank.charge(job.args.order);
    charged.outage_if(|error| error.kind() == ErrorKind::ConnectionRefused)
}

/// Stands in for a payment service.
struct Bank {
    is_down: AtomicBool,
}

impl Bank {
    fn charge(&self, order: u64) -> io::Result<()> {
        if self.is_down.load(Ordering::Relaxed) {
            return Err(io::Error::new(ErrorKind::ConnectionRefused, "the bank is down"));
        }
        eprintln!("charging order {order}");
        Ok(())
    }
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    survive_an_outage().await.map(drop)
}

pub async fn survive_an_outage() -> anyhow::Result<Vec<JobSummary>> {
    let broker = EmbeddedBroker::start_with_manual_clock().await?;
    let client = broker.client().await?;
    let is_down = AtomicBool::new(true);
    let bank = Arc::new(Bank { is_down });
    let tasks = Tasks::new(Arc::clone(&bank)).handle(charge);
    let worker = client.task_worker(tasks).start().await?;

    let jobs = [client.send(&Charge { order: 7 }).await?, client.send(&Charge { order: 8 }).await?];
    eprintln!("the bank is down for an hour");
    broker.run_for(Duration::from_secs(3_600)).await?;
    report(&jobs).await?;

    eprintln!("the bank is back");
    bank.is_down.store(false, Ordering::Relaxed);
    broker.run_for(Duration::from_secs(120)).await?;
    let statuses = report(&jobs).await?;

    worker.stop().await?;
    client.close().await?;
    broker.shutdown().await?;
    Ok(statuses)
}

async fn report(jobs: &[JobHandle<Charge>]) -> anyhow::Result<Vec<JobSummary>> {
    let mut statuses = Vec::new();
    for job in jobs {
        let status = job.status().await?;
        let free = status.outage_failures.as_ref().map_or(0, |free| free.count);
        eprintln!(
            "  job {}: {:?} after {free} outage errors, with {} of 3 attempts used",
            job.id().unwrap_or("without an ID"),
            status.state,
            status.failures
        );
        statuses.push(status);
    }
    Ok(statuses)
}
