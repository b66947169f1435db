//! Line mode: one message per line.
//!
//! Lines end in LF or CRLF. A lone CR ends a line only if the first block of input that has a line ending contains no
//! LF, so a CR inside a line of an ordinary file stays in the payload. In raw mode only LF is special.

use std::io::BufRead;
use std::path::Path;

use memchr::{memchr, memchr2};
use millpond_client::Message;
use millpond_protocol::limits::PAYLOAD_BYTES_MAX;

use super::item::{Entry, Item, read_failure};
use crate::failure::{Failure, InputError};

/// Emits one item per line of text, without line endings and byte-order marks.
pub fn read_text(
    input: impl BufRead,
    path: &Path,
    template: &Message,
    mut emit: impl FnMut(Item),
) -> Result<(), Failure> {
    let mut lines = Lines::new(input, path, None);
    let mut reported = Vec::new();
    while let Some(mut line) = lines.next()? {
        clean(&mut line);
        // Some Windows tools end a file with Ctrl-Z.
        if line.trim_ascii().is_empty() || line == b"\x1a" {
            emit(Item::Blank);
            continue;
        }
        check(&line, lines.number)
            .map_err(|error| Failure::from(error).at_line(Some(lines.number)))?;
        if let Some(problem) = problem(&line)
            && !reported.contains(&problem)
        {
            reported.push(problem);
            emit(Item::Warning(format!("line {} {problem}", lines.number)));
        }
        emit(lines.item(template, line)?);
    }
    Ok(())
}

/// Emits the bytes before each line feed as one message, unchanged.
pub fn read_raw(
    input: impl BufRead,
    path: &Path,
    template: &Message,
    mut emit: impl FnMut(Item),
) -> Result<(), Failure> {
    let mut lines = Lines::new(input, path, Some(Endings::Lf));
    while let Some(line) = lines.next()? {
        emit(lines.item(template, line)?);
    }
    Ok(())
}

/// Removes trailing carriage returns, and the byte-order mark that concatenating files leaves at the start of a line.
fn clean(line: &mut Vec<u8>) {
    while line.pop_if(|byte| *byte == b'\r').is_some() {}
    if line.starts_with(BYTE_ORDER_MARK) {
        line.drain(..BYTE_ORDER_MARK.len());
    }
}

/// Refuses a line that shows that the input is not meant to be split into lines.
fn check(line: &[u8], number: u64) -> Result<(), InputError> {
    if memchr(0, line).is_some() {
        Err(InputError::Encoding("the line has a NUL byte, so it is no text".to_owned()))
    } else if number == 1 && matches!(line.trim_ascii(), b"{" | b"[") {
        Err(InputError::JsonDocument)
    } else {
        Ok(())
    }
}

/// Returns the text of a warning if the line has bytes that its author may not expect.
fn problem(line: &[u8]) -> Option<&'static str> {
    Some(if str::from_utf8(line).is_err() {
        "is binary data or text that is not UTF-8, and is sent without conversion; \
         use --whole-file to send a file as one message, or --raw to keep every byte of each line"
    } else if memchr(b'\r', line).is_some() {
        "contains a carriage return, which stays in the payload because other lines end in a line feed"
    } else {
        return None;
    })
}

#[derive(Copy, Clone, Debug, PartialEq, Eq)]
enum Endings {
    Lf,
    CrOrLf,
}

struct Lines<'a, R> {
    input: R,
    path: &'a Path,
    /// `None` until the first line ending is seen.
    endings: Option<Endings>,
    /// The previous line ended in CR, so an LF that follows belongs to it. Waiting for that LF would delay the line.
    after_cr: bool,
    /// The number of the current line, counting from 1.
    number: u64,
}

impl<'a, R: BufRead> Lines<'a, R> {
    fn new(input: R, path: &'a Path, endings: Option<Endings>) -> Self {
        Self { input, path, endings, after_cr: false, number: 0 }
    }

    /// Returns the next line without the byte that ended it, or `None` at the end of the input.
    fn next(&mut self) -> Result<Option<Vec<u8>>, Failure> {
        self.number += 1;
        let mut line = Vec::new();
        while line.len() <= PAYLOAD_BYTES_MAX + CLEANED_BYTES_MAX {
            let buffer = self.input.fill_buf();
            let buffer = buffer.map_err(|error| read_failure(self.path, self.number, error))?;
            if buffer.is_empty() {
                return Ok((!line.is_empty()).then_some(line));
            }
            if std::mem::take(&mut self.after_cr) && buffer[0] == b'\n' {
                self.input.consume(1);
                continue;
            }
            self.endings = self.endings.or_else(|| detect_endings(buffer));
            let end = match self.endings {
                Some(Endings::CrOrLf) => memchr2(b'\r', b'\n', buffer),
                Some(Endings::Lf) => memchr(b'\n', buffer),
                None => None,
            };
            let length = end.unwrap_or(buffer.len());
            line.extend_from_slice(&buffer[..length]);
            if end.is_some() {
                self.after_cr = buffer[length] == b'\r';
                self.input.consume(length + 1);
                return Ok(Some(line));
            }
            self.input.consume(length);
        }
        Err(self.too_long())
    }

    fn item(&self, template: &Message, payload: Vec<u8>) -> Result<Item, Failure> {
        if payload.len() > PAYLOAD_BYTES_MAX {
            return Err(self.too_long());
        }
        Ok(Item::Message(Entry::new(template, payload, Some(self.number))))
    }

    fn too_long(&self) -> Failure {
        Failure::LineTooLong { line: self.number, limit: PAYLOAD_BYTES_MAX }
    }
}

fn detect_endings(buffer: &[u8]) -> Option<Endings> {
    match memchr(b'\n', buffer) {
        Some(_) => Some(Endings::Lf),
        None => memchr(b'\r', buffer).map(|_| Endings::CrOrLf),
    }
}

const BYTE_ORDER_MARK: &[u8] = "\u{feff}".as_bytes();
/// The bytes by which a line may exceed the payload limit before it is cleaned.
const CLEANED_BYTES_MAX: usize = BYTE_ORDER_MARK.len() + 1;

#[cfg(test)]
mod tests {
    use std::io::Read;

    use super::*;

    /// Returns the payloads, with `<blank>` for a blank line and the text of each warning.
    fn text(input: impl BufRead) -> Vec<String> {
        let mut items = Vec::new();
        let emit = |item| {
            items.push(match item {
                Item::Message(entry) => entry.message.payload.escape_ascii().to_string(),
                Item::Blank => "<blank>".to_owned(),
                Item::Warning(warning) => warning,
            });
        };
        read_text(input, Path::new("test"), &Message::default(), emit).unwrap();
        items
    }

    #[test]
    fn line_endings_and_byte_order_marks_are_not_payload() {
        for input in
            ["a\n b \n", "a\n b ", "a\r\n b \r\n", "a\r b \r", "a\r\r\n b \n", "a\n\u{feff} b \r"]
        {
            assert_eq!(text(input.as_bytes()), ["a", " b "], "{input:?}");
        }
        assert!(text(&b""[..]).is_empty());
    }

    #[test]
    fn a_crlf_split_between_reads_is_one_line_ending() {
        assert_eq!(text(b"a\r".chain(&b"\nb\r\n"[..])), ["a", "b"]);
    }

    #[test]
    fn blank_lines_are_reported_but_not_sent() {
        let items = text(&b"a\n\n \t\r\nb\n\x1a"[..]);
        assert_eq!(items, ["a", "<blank>", "<blank>", "b", "<blank>"]);
    }

    #[test]
    fn suspicious_input_is_sent_with_one_warning() {
        for (input, warning, rest) in [
            (&b"\xff\n\xfe\n"[..], "line 1 is binary", ["\\xff", "\\xfe"]),
            (b"a\rb\nc\n", "line 1 contains a carriage return", ["a\\rb", "c"]),
        ] {
            let items = text(input);
            assert!(items[0].starts_with(warning), "{items:?}");
            assert_eq!(items[1..], rest);
        }
    }

    #[test]
    fn a_binary_file_and_a_json_document_are_not_split() {
        for (input, expected) in
            [("a\n\0\n", "line 2: the line has a NUL"), ("{\n}\n", "line 1: this starts a JSON")]
        {
            let read = read_text(input.as_bytes(), Path::new("test"), &Message::default(), drop);
            assert!(read.unwrap_err().to_string().starts_with(expected), "{input:?}");
        }
    }

    #[test]
    fn one_kind_of_warning_does_not_hide_another() {
        let items = text(&b"a\rb\n\xff\n"[..]);
        assert!(items[2].starts_with("line 2 is binary"), "{items:?}");
    }

    #[test]
    fn raw_mode_keeps_every_byte_but_the_line_feed() {
        let mut payloads = Vec::new();
        let emit = |item| match item {
            Item::Message(entry) => payloads.push(entry.message.payload),
            other => panic!("{other:?}"),
        };
        let input = &b"\xef\xbb\xbfa\r\n\nb\xff"[..];
        read_raw(input, Path::new("test"), &Message::default(), emit).unwrap();
        assert_eq!(payloads, [&b"\xef\xbb\xbfa\r"[..], b"", b"b\xff"]);
    }

    #[test]
    fn the_longest_line_passes_and_a_longer_one_is_named() {
        let mut input = vec![b'x'; PAYLOAD_BYTES_MAX];
        input.extend_from_slice(b"\r\n");
        input.extend_from_slice(&vec![b'y'; PAYLOAD_BYTES_MAX + 1]);
        let mut lengths = Vec::new();
        let emit = |item| match item {
            Item::Message(entry) => lengths.push(entry.message.payload.len()),
            other => panic!("{other:?}"),
        };
        let result = read_text(&input[..], Path::new("test"), &Message::default(), emit);
        assert!(matches!(result, Err(Failure::LineTooLong { line: 2, .. })));
        assert_eq!(lengths, [PAYLOAD_BYTES_MAX]);
    }
}
