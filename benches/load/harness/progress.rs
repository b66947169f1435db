//! Prints the progress of a long step to stderr.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use tokio::task::JoinSet;

use crate::harness::format::grouped;

/// Prints a line every [`INTERVAL`], and a last one when it is dropped.
pub struct Progress {
    step: Arc<Step>,
    _printer: JoinSet<()>,
}

struct Step {
    label: &'static str,
    total: u64,
    done: AtomicU64,
    began: Instant,
}

impl Progress {
    pub fn start(label: &'static str, total: u64) -> Self {
        let step = Arc::new(Step { label, total, done: AtomicU64::new(0), began: Instant::now() });
        let mut printer = JoinSet::new();
        let printed = step.clone();
        printer.spawn(async move {
            loop {
                tokio::time::sleep(INTERVAL).await;
                printed.print();
            }
        });
        Self { step, _printer: printer }
    }

    pub fn set(&self, done: u64) {
        self.step.done.store(done, Ordering::Relaxed);
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        self.step.print();
    }
}

impl Step {
    fn print(&self) {
        let done = grouped(self.done.load(Ordering::Relaxed));
        let total = grouped(self.total);
        let seconds = self.began.elapsed().as_secs_f64();
        eprintln!("  {}: {done} of {total} after {seconds:.1} s", self.label);
    }
}

const INTERVAL: Duration = Duration::from_secs(5);
