//! A bounded queue of lines, and the thread that writes them. Adding a line never waits for the reader.
//!
//! A full queue drops its oldest lines, because the last ones before an exit say why it happened. Every line is either
//! written, in order, or counted as dropped, and the writer reports that number in place of the missing lines.
//!
//! `tracing-appender` drops the newest lines instead, and its guard can block on standard output.

use std::io::{self, Write};
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicU64, AtomicUsize};
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, Sender, TrySendError, bounded};
use millpond_broker::internal::count_dropped_log_line;

/// The most lines that wait for the reader.
const LINES_MAX: usize = 4_096;
/// The most bytes that wait for the reader, unless a single line has more.
const BYTES_MAX: usize = 2 << 20;
/// The shortest time between two reports of dropped lines, so that they do not crowd out the lines of a slow reader.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);
const FLUSH_POLL_INTERVAL: Duration = Duration::from_millis(1);

pub struct LineQueue {
    sender: Sender<Vec<u8>>,
    shared: Arc<Shared>,
    added: AtomicU64,
}

struct Shared {
    lines: Receiver<Vec<u8>>,
    bytes: AtomicUsize,
    /// The lines that were written or dropped.
    finished: AtomicU64,
    dropped: AtomicU64,
}

impl LineQueue {
    /// Starts the thread, which ends with the queue. `report` formats the line that gives a number of dropped lines.
    pub fn start(
        output: impl Write + Send + 'static,
        report: impl Fn(u64) -> String + Send + 'static,
    ) -> io::Result<Self> {
        let (sender, lines) = bounded(LINES_MAX);
        let shared = Arc::new(Shared {
            lines,
            bytes: AtomicUsize::new(0),
            finished: AtomicU64::new(0),
            dropped: AtomicU64::new(0),
        });
        let writer = Arc::clone(&shared);
        std::thread::Builder::new()
            .name("millpond-stderr".to_owned())
            .spawn(move || writer.write_lines(output, report))?;
        Ok(Self { sender, shared, added: AtomicU64::new(0) })
    }

    /// Adds a line, which includes its line feed.
    pub fn push(&self, mut line: Vec<u8>) {
        let shared = &self.shared;
        self.added.fetch_add(1, SeqCst);
        shared.bytes.fetch_add(line.len(), SeqCst);
        while shared.bytes.load(SeqCst) > BYTES_MAX {
            if !shared.drop_oldest() {
                break;
            }
        }
        while let Err(TrySendError::Full(refused)) = self.sender.try_send(line) {
            line = refused;
            shared.drop_oldest();
        }
    }

    /// Drops all waiting lines but the newest `count`.
    pub fn keep_newest(&self, count: usize) {
        while self.sender.len() > count && self.shared.drop_oldest() {}
    }

    /// Waits at most `limit` until the lines added so far have left the queue, and returns whether they have.
    pub fn flush(&self, limit: Duration) -> bool {
        let added = self.added.load(SeqCst);
        let began = Instant::now();
        while self.shared.finished.load(SeqCst) < added {
            if began.elapsed() >= limit {
                return false;
            }
            std::thread::sleep(FLUSH_POLL_INTERVAL);
        }
        true
    }
}

/// The formatter of `tracing` passes each event in one call, so every write is one line.
impl Write for &LineQueue {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        self.push(line.to_vec());
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Shared {
    fn write_lines(&self, mut output: impl Write, report: impl Fn(u64) -> String) {
        let mut reported = 0;
        let mut next_report = Instant::now();
        for line in &self.lines {
            let dropped = self.dropped.load(SeqCst);
            self.bytes.fetch_sub(line.len(), SeqCst);
            // No line may follow the last one in the queue, so its report cannot wait.
            if dropped > reported
                && (self.lines.is_empty() || Instant::now() >= next_report)
                && output.write_all(report(dropped - reported).as_bytes()).is_ok()
            {
                reported = dropped;
                next_report = Instant::now() + REPORT_INTERVAL;
            }
            if output.write_all(&line).is_err() {
                self.count_dropped();
            }
            self.finished.fetch_add(1, SeqCst);
        }
    }

    /// Returns false if no line is waiting.
    fn drop_oldest(&self) -> bool {
        let Ok(line) = self.lines.try_recv() else {
            return false;
        };
        self.bytes.fetch_sub(line.len(), SeqCst);
        self.count_dropped();
        self.finished.fetch_add(1, SeqCst);
        true
    }

    fn count_dropped(&self) {
        self.dropped.fetch_add(1, SeqCst);
        count_dropped_log_line();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(30);

    /// An output that blocks until the test receives each write, and fails for the line `bad`.
    struct Reader(Sender<String>);

    impl Write for Reader {
        fn write(&mut self, line: &[u8]) -> io::Result<usize> {
            let text = String::from_utf8_lossy(line).into_owned();
            if text == "bad" {
                return Err(io::ErrorKind::StorageFull.into());
            }
            self.0.send(text).map_err(io::Error::other)?;
            Ok(line.len())
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    /// Returns a queue whose thread is blocked in the write of the line `first`.
    fn stalled() -> (LineQueue, Receiver<String>) {
        let (sender, written) = bounded(0);
        let queue = LineQueue::start(Reader(sender), |count| format!("{count} dropped")).unwrap();
        queue.push("first".into());
        while queue.shared.bytes.load(SeqCst) > 0 {
            std::thread::sleep(FLUSH_POLL_INTERVAL);
        }
        (queue, written)
    }

    fn rest(queue: LineQueue, written: &Receiver<String>) -> Vec<String> {
        drop(queue);
        written.iter().collect()
    }

    #[test]
    fn a_full_queue_keeps_its_newest_lines_in_order_and_reports_the_others() {
        let (queue, written) = stalled();
        let lines: Vec<_> = (0..LINES_MAX + 7).map(|n| n.to_string()).collect();
        for line in &lines {
            queue.push(line.clone().into());
        }
        let output = rest(queue, &written);
        assert_eq!(output[..2], ["first", "7 dropped"]);
        assert_eq!(output[2..], lines[7..]);
    }

    #[test]
    fn long_lines_are_limited_by_their_bytes() {
        let (queue, written) = stalled();
        for _ in 0..10 {
            queue.push(vec![b'x'; BYTES_MAX / 4]);
        }
        let output = rest(queue, &written);
        assert_eq!((output[1].as_str(), output.len()), ("6 dropped", 2 + 4));
    }

    #[test]
    fn a_line_that_cannot_be_written_is_reported_before_the_next() {
        let (queue, written) = stalled();
        queue.push("bad".into());
        queue.push("good".into());
        assert_eq!(rest(queue, &written), ["first", "1 dropped", "good"]);
    }

    #[test]
    fn a_flush_waits_for_the_write_but_not_beyond_its_limit() {
        let (queue, written) = stalled();
        for line in ["a", "b", "c"] {
            queue.push(line.into());
        }
        assert!(!queue.flush(Duration::from_millis(10)));
        queue.keep_newest(1);
        let reader = std::thread::spawn(move || written.iter().collect::<Vec<_>>());
        assert!(queue.flush(TIMEOUT));
        drop(queue);
        assert_eq!(reader.join().unwrap(), ["first", "2 dropped", "c"]);
    }
}
