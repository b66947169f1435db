//! Reads a whole text file that a person has written, in UTF-8 or UTF-16 and with any line endings.

use std::io::{self, Read};

use crate::encoding::Decoder;

/// The reason that a file cannot be read as text.
#[derive(Debug, thiserror::Error)]
pub enum TextError {
    #[error(transparent)]
    Io(io::Error),
    #[error("line {line}: {error}")]
    Encoding { line: usize, error: io::Error },
    #[error("line {line} is not UTF-8: save the file as UTF-8")]
    NotUtf8 { line: usize },
    #[error("it is larger than the limit of {} MiB", bytes_max >> 20)]
    TooLarge { bytes_max: u64 },
}

/// Reads `input` to its end, and ends every line with a line feed alone. `bytes_max` stops a wrong path, such as a
/// device or a log, from filling memory.
pub fn read(input: impl Read, bytes_max: u64) -> Result<String, TextError> {
    let mut bytes = Vec::new();
    match Decoder::new(input).take(bytes_max + 1).read_to_end(&mut bytes) {
        Err(error) if error.kind() == io::ErrorKind::InvalidData => {
            let line = line_at(&bytes, bytes.len());
            return Err(TextError::Encoding { line, error });
        }
        Err(error) => return Err(TextError::Io(error)),
        Ok(count) if count as u64 > bytes_max => return Err(TextError::TooLarge { bytes_max }),
        Ok(_) => {}
    }
    let text = str::from_utf8(&bytes)
        .map_err(|error| TextError::NotUtf8 { line: line_at(&bytes, error.valid_up_to()) })?;
    // TOML allows CRLF, but not a carriage return alone.
    Ok(text.replace("\r\n", "\n").replace('\r', "\n"))
}

/// Returns the number of the line that contains byte `position`, counting from 1.
#[must_use]
pub fn line_at(text: &[u8], position: usize) -> usize {
    1 + text.iter().take(position).filter(|&&b| b == b'\n').count()
}
