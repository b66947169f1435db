//! Reads the input of `send` on its own thread, a bounded distance ahead of the sender.
//!
//! The thread passes on the items it has before every read from the operating system, so a slow pipe delays nothing.
//! Memory: at most [`BATCHES_AHEAD`] + 2 batches, each made from one read of 64 KiB and the message that it completes.

use std::cell::RefCell;
use std::fs::File;
use std::io::{self, BufReader, Read};
use std::path::{Path, PathBuf};

use millpond_client::Message;
use millpond_parse::encoding::Decoder;
use millpond_protocol::limits::PAYLOAD_BYTES_MAX;
use tokio::sync::{mpsc, oneshot};

use super::item::{Entry, Item};
use super::{jsonl, lines};
use crate::failure::{Failure, InputError};

/// The origin of the input.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Source {
    /// Command-line arguments.
    Texts(Vec<String>),
    File(PathBuf),
    Stdin,
}

/// The rule that divides the input into messages.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum Framing {
    Lines,
    RawLines,
    Jsonl,
    WholeFile,
}

/// Items that were read together.
#[derive(Debug, Default)]
pub struct Batch {
    pub items: Vec<Item>,
    /// The bytes read from the input since the previous batch.
    pub input_bytes: u64,
}

/// The items of one source, in order.
#[derive(Debug)]
pub struct Input {
    batches: mpsc::Receiver<Result<Batch, Failure>>,
    /// Lets the thread begin. A command that fails before then has taken nothing from a pipe.
    start: Option<oneshot::Sender<()>>,
    /// The size of the whole input, if it is known.
    pub total_bytes: Option<u64>,
}

impl Input {
    /// Opens the source, but reads nothing before the first call of `next`. Each message starts as a copy of `template`.
    pub fn open(source: Source, framing: Framing, template: Message) -> Result<Self, Failure> {
        let (sender, batches) = mpsc::channel(BATCHES_AHEAD);
        let mut total_bytes = None;
        let (input, path): (Box<dyn Read + Send>, PathBuf) = match source {
            Source::Texts(texts) if framing == Framing::Jsonl => {
                (Box::new(io::Cursor::new(texts.join("\n"))), "the arguments".into())
            }
            Source::Texts(texts) => {
                let item = |text: String| Item::Message(Entry::new(&template, text.into(), None));
                let batch = Batch { items: texts.into_iter().map(item).collect(), input_bytes: 0 };
                sender.try_send(Ok(batch)).expect("a new channel has capacity");
                return Ok(Self { batches, start: None, total_bytes });
            }
            Source::File(path) => match open_file(&path) {
                Ok((file, size)) => {
                    total_bytes = size;
                    (Box::new(file), path)
                }
                Err(error) => return Err(Failure::Read { path, error }),
            },
            Source::Stdin => (Box::new(io::stdin()), "standard input".into()),
        };
        if framing == Framing::WholeFile && total_bytes > Some(PAYLOAD_BYTES_MAX as u64) {
            return Err(too_large(&path));
        }
        let (start, started) = oneshot::channel();
        std::thread::spawn(move || {
            if started.blocking_recv().is_err() {
                return;
            }
            let outbox = Outbox { sender, batch: RefCell::default() };
            let result = read(input, &path, framing, &template, &outbox);
            // The items before a failure are delivered first. These sends fail only if `send` has stopped.
            if let (Ok(()), Err(failure)) = (outbox.flush(), result) {
                let _ = outbox.sender.blocking_send(Err(failure));
            }
        });
        Ok(Self { batches, start: Some(start), total_bytes })
    }

    /// Returns the next batch, or `None` at the end. Cancel-safe.
    pub async fn next(&mut self) -> Option<Result<Batch, Failure>> {
        if let Some(start) = self.start.take() {
            let _ = start.send(());
        }
        self.batches.recv().await
    }
}

/// Opens a file, and returns its size too if it is a regular file.
fn open_file(path: &Path) -> io::Result<(File, Option<u64>)> {
    let file = File::open(path)?;
    let metadata = file.metadata()?;
    if metadata.is_dir() {
        return Err(io::ErrorKind::IsADirectory.into());
    }
    Ok((file, metadata.is_file().then_some(metadata.len())))
}

fn read(
    input: impl Read,
    path: &Path,
    framing: Framing,
    template: &Message,
    outbox: &Outbox,
) -> Result<(), Failure> {
    let input = FlushBeforeRead { input, outbox };
    let emit = |item| outbox.push(item);
    match framing {
        Framing::Lines => lines::read_text(Decoder::new(input), path, template, emit),
        Framing::RawLines => {
            let input = BufReader::with_capacity(RAW_BUFFER_BYTES, input);
            lines::read_raw(input, path, template, emit)
        }
        Framing::Jsonl => jsonl::read(Decoder::new(input), path, template, emit),
        Framing::WholeFile => {
            let payload = read_whole(input, path)?;
            emit(Item::Message(Entry::new(template, payload, None)));
            Ok(())
        }
    }
}

/// Reads all of the input, but stops one byte past the payload limit.
fn read_whole(input: impl Read, path: &Path) -> Result<Vec<u8>, Failure> {
    let mut payload = Vec::new();
    let mut limited = input.take(PAYLOAD_BYTES_MAX as u64 + 1);
    match limited.read_to_end(&mut payload) {
        Ok(count) if count > PAYLOAD_BYTES_MAX => Err(too_large(path)),
        Ok(_) => Ok(payload),
        Err(error) => Err(Failure::Read { path: path.to_owned(), error }),
    }
}

fn too_large(path: &Path) -> Failure {
    let name = path.display().to_string();
    InputError::FileTooLarge { name }.into()
}

/// Collects items into batches for the sender.
struct Outbox {
    sender: mpsc::Sender<Result<Batch, Failure>>,
    batch: RefCell<Batch>,
}

impl Outbox {
    fn push(&self, item: Item) {
        self.batch.borrow_mut().items.push(item);
        if self.batch.borrow().items.len() >= BATCH_ITEMS_MAX {
            // If `send` has stopped, a later read fails and ends the thread.
            let _ = self.flush();
        }
    }

    /// Passes on the items collected so far, and waits if the sender is behind. Fails if `send` has stopped.
    fn flush(&self) -> io::Result<()> {
        let has_items = !self.batch.borrow().items.is_empty();
        if has_items && self.sender.blocking_send(Ok(self.batch.take())).is_err() {
            return Err(io::ErrorKind::BrokenPipe.into());
        }
        Ok(())
    }
}

/// Flushes the outbox before each read, because the read may block.
struct FlushBeforeRead<'a, R> {
    input: R,
    outbox: &'a Outbox,
}

impl<R: Read> Read for FlushBeforeRead<'_, R> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        self.outbox.flush()?;
        let count = self.input.read(out)?;
        self.outbox.batch.borrow_mut().input_bytes += count as u64;
        Ok(count)
    }
}

/// The number of batches that may wait for the sender.
const BATCHES_AHEAD: usize = 2;
/// The maximum number of items in a batch.
const BATCH_ITEMS_MAX: usize = 4_096;
/// The maximum number of bytes in one read in raw mode.
const RAW_BUFFER_BYTES: usize = 64 << 10;

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn many_lines_come_in_bounded_batches() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), "l\n".repeat(3 * BATCH_ITEMS_MAX + 1)).unwrap();
        let source = Source::File(file.path().to_owned());
        let mut input = Input::open(source, Framing::Lines, Message::default()).unwrap();
        let mut items = 0;
        let mut bytes = 0;
        while let Some(batch) = input.next().await {
            let batch = batch.unwrap();
            assert!(batch.items.len() <= BATCH_ITEMS_MAX);
            items += batch.items.len();
            bytes += batch.input_bytes;
        }
        assert_eq!(items, 3 * BATCH_ITEMS_MAX + 1);
        assert_eq!(Some(bytes), input.total_bytes);
    }

    #[test]
    fn an_endless_whole_file_is_refused_at_the_limit() {
        let longest = io::repeat(0).take(PAYLOAD_BYTES_MAX as u64);
        assert_eq!(read_whole(longest, Path::new("in")).unwrap().len(), PAYLOAD_BYTES_MAX);
        let error = read_whole(io::repeat(0), Path::new("in")).unwrap_err();
        assert!(error.to_string().starts_with("in is larger than 16 MiB"));
    }
}
