//! Writes the log events of an I/O thread on a second thread.
//!
//! A subscriber can block: the default one waits while the application holds the lock on standard output. On the I/O thread,
//! that would stop every client, and an application that waits for one would never release the lock.

use std::cell::OnceCell;
use std::io;
use std::sync::mpsc::{self, SyncSender};
use std::thread;

use tracing::subscriber::NoSubscriber;
use tracing::{Dispatch, dispatcher};

/// The most events that wait for a blocked subscriber. Further ones are dropped.
const BACKLOG_MAX: usize = 1_024;

type Event = Box<dyn FnOnce() + Send>;

thread_local! {
    static BACKLOG: OnceCell<SyncSender<Event>> = const { OnceCell::new() };
}

/// Starts the thread that writes the calling thread's deferred events.
pub fn start_thread() -> io::Result<()> {
    let (backlog, events) = mpsc::sync_channel::<Event>(BACKLOG_MAX);
    let write = move || events.into_iter().for_each(|event| event());
    thread::Builder::new().name("millpond-log".to_owned()).spawn(write)?;
    BACKLOG.with(|cell| _ = cell.set(backlog));
    Ok(())
}

/// Runs `log`, which calls a macro of `tracing`. On an I/O thread, it does not wait for that.
pub fn defer(log: impl FnOnce() + Send + 'static) {
    let Some(backlog) = BACKLOG.with(|cell| cell.get().cloned()) else {
        return log();
    };
    let subscriber = dispatcher::get_default(Dispatch::clone);
    // Setting the absent subscriber would turn off tracing's `log` feature.
    let event = move || {
        if subscriber.is::<NoSubscriber>() {
            log()
        } else {
            dispatcher::with_default(&subscriber, log)
        }
    };
    let _ = backlog.try_send(Box::new(event));
}
