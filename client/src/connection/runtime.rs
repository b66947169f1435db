//! The threads on which clients run their background tasks.
//!
//! On the application's runtime, a handler that blocks would stop the renewal of its own lease, and a client would end with
//! the runtime that connected it. So the process has up to one I/O thread for each core. They start on demand and never
//! end, and each client stays on one of them. No code of the application runs there, apart from wakers.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::mpsc;
use std::time::Duration;
use std::{io, thread};

use parking_lot::Mutex;
use tokio::runtime::{Builder, Handle};
use tokio::task::JoinHandle;
use tokio::time::Timeout;
use tracing::instrument::WithSubscriber;
use tracing::subscriber::NoSubscriber;

use crate::error::Error;
use crate::limits::IO_THREADS_MAX;
use crate::log;

/// The runtime of one client's background tasks.
#[derive(Clone, Debug)]
pub struct IoRuntime(Handle);

impl IoRuntime {
    pub fn on(runtime: Handle) -> Self {
        Self(runtime)
    }

    /// Returns the next I/O thread in turn. If the caller's clock is paused, it returns the caller's runtime instead,
    /// because that clock would pass every timeout while another thread works.
    pub fn choose() -> Result<Self, Error> {
        if is_clock_paused() {
            return Ok(Self(Handle::current()));
        }
        let next = THREADS.lock().next();
        next.map(Self)
            .map_err(|error| Error::Connect(format!("cannot start an I/O thread: {error}")))
    }

    /// Runs a future on the caller's task, but with this runtime's clock and timers. If the caller pauses its own clock later,
    /// that would pass every timeout while the I/O thread works.
    pub fn timed<F: Future + Unpin>(&self, mut future: F) -> impl Future<Output = F::Output> {
        poll_fn(move |context| {
            let _entered = self.0.enter();
            Pin::new(&mut future).poll(context)
        })
    }

    /// Limits a future by this runtime's clock.
    pub fn timeout<F: Future>(&self, limit: Duration, future: F) -> Timeout<F> {
        let _entered = self.0.enter();
        tokio::time::timeout(limit, future)
    }

    /// Returns the time on this runtime's clock.
    pub fn now(&self) -> tokio::time::Instant {
        let _entered = self.0.enter();
        tokio::time::Instant::now()
    }

    /// Spawns a task that logs to the caller's subscriber, even if that is set only for the caller's thread. The task must
    /// log through [`log::defer`].
    pub fn spawn<F>(&self, task: F) -> JoinHandle<F::Output>
    where
        F: Future<Output: Send> + Send + 'static,
    {
        // Attaching the absent subscriber would hide one that is installed later, and turn off tracing's `log` feature.
        if tracing::dispatcher::get_default(|current| current.is::<NoSubscriber>()) {
            self.0.spawn(task)
        } else {
            self.0.spawn(task.with_current_subscriber())
        }
    }
}

static THREADS: Mutex<Threads> =
    Mutex::new(Threads { process: 0, started: Vec::new(), max: 1, turns: 0 });

struct Threads {
    /// The process that started them. A forked child has none of them.
    process: u32,
    started: Vec<Handle>,
    max: usize,
    turns: usize,
}

impl Threads {
    fn next(&mut self) -> io::Result<Handle> {
        if self.process != std::process::id() {
            self.process = std::process::id();
            self.started.clear();
            let cores = thread::available_parallelism().map_or(1, usize::from);
            self.max = cores.min(IO_THREADS_MAX);
        }
        if self.started.len() < self.max {
            let runtime = start_thread()?;
            self.started.push(runtime.clone());
            return Ok(runtime);
        }
        self.turns = (self.turns + 1) % self.max;
        Ok(self.started[self.turns].clone())
    }
}

fn start_thread() -> io::Result<Handle> {
    let (started, result) = mpsc::sync_channel(1);
    // The thread builds its own runtime, because dropping one after a failure would panic in the caller's async context.
    let build =
        || log::start_thread().and_then(|()| Builder::new_current_thread().enable_all().build());
    let run = move || match build() {
        Ok(runtime) => {
            let _ = started.send(Ok(runtime.handle().clone()));
            runtime.block_on(std::future::pending::<()>());
        }
        Err(error) => drop(started.send(Err(error))),
    };
    thread::Builder::new().name("millpond-io".to_owned()).spawn(run)?;
    result.recv().map_err(io::Error::other)?
}

/// Returns true if Tokio's clock stands still while the real one moves.
fn is_clock_paused() -> bool {
    let before = tokio::time::Instant::now();
    let real = std::time::Instant::now();
    thread::sleep(Duration::from_micros(1));
    !real.elapsed().is_zero() && before.elapsed().is_zero()
}
