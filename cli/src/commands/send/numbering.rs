//! Assigns the sequence numbers by which the broker recognizes a repeated send.

use millpond_client::Sequence;

use crate::failure::InputError;

/// The sequence numbers of a producer that has an ID.
#[derive(Debug)]
pub struct Numbering {
    /// The last number given to a message.
    last: u64,
    /// The number of blank lines since that message.
    skipped: u64,
}

impl Numbering {
    /// Starts with the number that follows `last`.
    pub fn after(last: Sequence) -> Self {
        Self { last: last.0, skipped: 0 }
    }

    /// Uses up a number without a message. `--raw` sends blank lines and earlier versions always did, so the lines
    /// that follow must keep the numbers they had then.
    pub fn skip(&mut self) {
        self.skipped += 1;
    }

    /// Numbers the next message, using `given` if the input has one. Returns `None` if the producer's own count gives
    /// the same number.
    pub fn assign(&mut self, given: Option<u64>) -> Result<Option<Sequence>, InputError> {
        let last = self.last;
        let skipped = std::mem::take(&mut self.skipped);
        self.last = match given {
            Some(given) if given <= last => {
                return Err(InputError::SequenceNotIncreasing { given, last });
            }
            Some(given) => given,
            None => last.checked_add(skipped + 1).ok_or(InputError::SequenceOverflow)?,
        };
        Ok((given.is_some() || skipped > 0).then_some(Sequence(self.last)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_increase_over_blank_lines_and_given_numbers() {
        let mut numbering = Numbering::after(Sequence(4));
        assert_eq!(numbering.assign(None).unwrap(), None);
        numbering.skip();
        assert_eq!(numbering.assign(None).unwrap(), Some(Sequence(7)));
        assert!(matches!(
            numbering.assign(Some(7)),
            Err(InputError::SequenceNotIncreasing { given: 7, last: 7 })
        ));
        assert_eq!(numbering.assign(Some(u64::MAX)).unwrap(), Some(Sequence(u64::MAX)));
        assert!(matches!(numbering.assign(None), Err(InputError::SequenceOverflow)));
    }
}
