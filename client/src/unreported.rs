//! Counts the failed messages that no caller has learned of, so that a flush or a close can report them.

use crate::error::Error;

#[derive(Default)]
pub struct Unreported {
    messages: u64,
    /// `None` while there are no messages.
    error: Option<Error>,
}

impl Unreported {
    pub fn add(&mut self, messages: u64, error: &Error) {
        self.messages += messages;
        self.error = worse(self.error.take(), Some(error.clone()));
    }

    pub fn merge(&mut self, other: Self) {
        self.messages += other.messages;
        self.error = worse(self.error.take(), other.error);
    }

    /// Removes up to this many messages, whose failure a caller has now been given. Returns how many it removed.
    pub fn remove(&mut self, messages: u64) -> u64 {
        let removed = messages.min(self.messages);
        self.messages -= removed;
        self.error.take_if(|_| self.messages == 0);
        removed
    }

    pub fn error(&self) -> Option<Error> {
        self.error.clone()
    }
}

/// Returns the error that stands for two failures: `Ambiguous` if either is, and otherwise the later one.
pub fn worse(earlier: Option<Error>, later: Option<Error>) -> Option<Error> {
    match earlier {
        Some(Error::Ambiguous) => earlier,
        _ => later.or(earlier),
    }
}

/// Returns the result of a flush or a close. It is never retriable: repeating the call would store nothing, and resending
/// all its messages would store some twice.
pub fn flush_result(error: Option<Error>) -> Result<(), Error> {
    match error {
        None => Ok(()),
        Some(error) if error.is_retriable() => Err(Error::FlushFailed { cause: Box::new(error) }),
        Some(error) => Err(error),
    }
}
