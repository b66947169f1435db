//! The Tokio runtime for a broker process.

use std::num::NonZeroUsize;

use tokio::runtime::{Builder, Runtime};

/// Builds a runtime that leaves one core to the shard thread, if the machine has several.
///
/// With one worker per core, the shard thread would compete with a worker. It then waits even while another core is
/// idle, because the kernel avoids migrating a thread that has just run.
///
/// A valid `TOKIO_WORKER_THREADS` overrides the number of workers, as it does for any Tokio runtime.
///
/// # Errors
/// Fails if the operating system cannot create the threads.
pub fn runtime() -> std::io::Result<Runtime> {
    let cores = std::thread::available_parallelism().map_or(1, NonZeroUsize::get);
    let workers = configured_workers().ok().flatten();
    Builder::new_multi_thread()
        .worker_threads(workers.unwrap_or(cores.saturating_sub(1).max(1)))
        .enable_all()
        .build()
}

/// Returns the value of `TOKIO_WORKER_THREADS` if it has one, or the warning that it is ignored.
pub fn configured_workers() -> Result<Option<usize>, String> {
    let text = std::env::var_os("TOKIO_WORKER_THREADS").unwrap_or_default();
    match text.to_string_lossy().trim().parse() {
        Ok(count @ 1..=WORKERS_MAX) => Ok(Some(count)),
        _ if text.is_empty() => Ok(None),
        _ => Err(format!(
            "TOKIO_WORKER_THREADS is ignored: it is {text:?}, but must be from 1 to {WORKERS_MAX}"
        )),
    }
}

const WORKERS_MAX: usize = 1_024;
