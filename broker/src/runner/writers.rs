//! The threads that write the entries in flight. They start on demand, so a broker with a fast disk has none.
//!
//! The log bounds the number of jobs, and so that of the threads. A thread ends when the [`Writers`] are dropped, and holds
//! no file between two jobs.

use std::time::Instant;

use crossbeam_channel::{Receiver, Sender, bounded};
use millpond_wal::storage::Storage;
use millpond_wal::{WRITES_IN_FLIGHT_MAX, WriteDone, WriteJob};

/// The result of a job, and the time for which it ran.
pub(super) struct Written<S: Storage> {
    pub done: WriteDone<S>,
    pub took_us: u64,
}

pub(super) struct Writers<S: Storage> {
    jobs: Sender<WriteJob<S>>,
    job_receiver: Receiver<WriteJob<S>>,
    results: Receiver<Written<S>>,
    result_sender: Sender<Written<S>>,
    threads: usize,
    /// The number of jobs whose results have not been received.
    running: usize,
}

impl<S: Storage> Default for Writers<S> {
    fn default() -> Self {
        let (jobs, job_receiver) = bounded(WRITES_IN_FLIGHT_MAX);
        let (result_sender, results) = bounded(WRITES_IN_FLIGHT_MAX);
        Self { jobs, job_receiver, results, result_sender, threads: 0, running: 0 }
    }
}

impl<S: Storage> Writers<S> {
    /// Starts a job. The calling thread is unparked when it ends. If no thread can be spawned, the job runs here.
    pub fn start(&mut self, job: WriteJob<S>) {
        self.running += 1;
        if self.threads < self.running && self.spawn().is_ok() {
            self.threads += 1;
        }
        let is_sent = match self.threads {
            0 => self.result_sender.try_send(run(job)).is_ok(),
            _ => self.jobs.try_send(job).is_ok(),
        };
        assert!(is_sent, "each channel has room for every write in flight");
    }

    /// Returns the result of a job that has ended.
    pub fn try_next(&mut self) -> Option<Written<S>> {
        if self.has_results() { self.wait_for_next() } else { None }
    }

    /// Blocks until a job ends, and returns its result. Returns `None` if none is running.
    pub fn wait_for_next(&mut self) -> Option<Written<S>> {
        self.running = self.running.checked_sub(1)?;
        self.results.recv().ok()
    }

    pub fn has_results(&self) -> bool {
        self.running > 0 && !self.results.is_empty()
    }

    fn spawn(&self) -> std::io::Result<()> {
        let jobs = self.job_receiver.clone();
        let results = self.result_sender.clone();
        let shard = std::thread::current();
        let write = move || {
            for job in jobs {
                if results.send(run(job)).is_err() {
                    return;
                }
                shard.unpark();
            }
        };
        std::thread::Builder::new().name("millpond-write".to_owned()).spawn(write).map(drop)
    }
}

fn run<S: Storage>(job: WriteJob<S>) -> Written<S> {
    let started = Instant::now();
    let done = job.run();
    Written { done, took_us: started.elapsed().as_micros() as u64 }
}
