//! Removes a byte-order mark as input is read, and converts the UTF-16 that it announces to UTF-8.
//!
//! Any other input passes through unchanged, even if it is not valid UTF-8. The decoder never waits for more input
//! than the first line needs, so it can read a slow pipe.

use std::io::{self, BufRead, BufReader, Read};

use encoding_rs::{DecoderResult, Encoding, UTF_8};

/// A buffered reader that yields its input as UTF-8.
///
/// Malformed UTF-16 gives an [`io::ErrorKind::InvalidData`] error, after all the text that precedes it. So does a NUL at the
/// start, which is the sign of UTF-32 and of UTF-16 without a mark.
pub struct Decoder<R> {
    input: BufReader<R>,
    state: State,
    text: Vec<u8>,
    /// The number of bytes of `text` that the caller has consumed.
    consumed: usize,
}

enum State {
    Start,
    Unchanged,
    Utf16(encoding_rs::Decoder),
    Ended,
    Failed(&'static str),
}

impl<R: Read> Decoder<R> {
    pub fn new(input: R) -> Self {
        let input = BufReader::with_capacity(CHUNK_BYTES, input);
        Self { input, state: State::Start, text: Vec::new(), consumed: 0 }
    }

    /// Replaces `text` with what the next read yields, which may be nothing.
    fn refill(&mut self) -> io::Result<()> {
        self.text.clear();
        self.consumed = 0;
        let mut chunk = self.input.fill_buf()?.to_vec();
        self.input.consume(chunk.len());
        let is_last = chunk.is_empty();
        let is_first = matches!(self.state, State::Start);
        if is_first {
            // A mark has up to three bytes, and the first is at least 0xEF. UTF-16 needs a fourth to yield a character.
            if chunk.first() >= Some(&0xef) {
                let missing = 4_usize.saturating_sub(chunk.len());
                self.input.by_ref().take(missing as u64).read_to_end(&mut chunk)?;
            }
            let (encoding, mark_bytes) = Encoding::for_bom(&chunk).unwrap_or((UTF_8, 0));
            chunk.drain(..mark_bytes);
            self.state = if encoding == UTF_8 {
                State::Unchanged
            } else {
                State::Utf16(encoding.new_decoder_without_bom_handling())
            };
        }
        let mut result = DecoderResult::InputEmpty;
        if let State::Utf16(decoder) = &mut self.state {
            let bytes_max = decoder.max_utf8_buffer_length_without_replacement(chunk.len());
            self.text.resize(bytes_max.expect("a chunk is far smaller than the address space"), 0);
            let written;
            (result, _, written) =
                decoder.decode_to_utf8_without_replacement(&chunk, &mut self.text, is_last);
            self.text.truncate(written);
        } else {
            self.text = chunk;
        }
        if is_first && self.text.iter().take(2).any(|&byte| byte == 0) {
            self.text.clear();
            self.state = State::Failed(STARTS_WITH_NUL);
        } else if result != DecoderResult::InputEmpty {
            self.state = State::Failed(MALFORMED);
        } else if is_last {
            self.state = State::Ended;
        }
        Ok(())
    }
}

impl<R: Read> BufRead for Decoder<R> {
    fn fill_buf(&mut self) -> io::Result<&[u8]> {
        while self.consumed == self.text.len() {
            match self.state {
                State::Ended => break,
                State::Failed(problem) => {
                    return Err(io::Error::new(io::ErrorKind::InvalidData, problem));
                }
                _ => match self.refill() {
                    Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                    result => result?,
                },
            }
        }
        Ok(&self.text[self.consumed..])
    }

    fn consume(&mut self, amount: usize) {
        self.consumed += amount;
    }
}

impl<R: Read> Read for Decoder<R> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        let count = self.fill_buf()?.read(out)?;
        self.consume(count);
        Ok(count)
    }
}

const MALFORMED: &str = "the input starts as UTF-16 text, but is not valid UTF-16 here";
const STARTS_WITH_NUL: &str = "the input has a NUL byte at its start, so it is binary, UTF-32, or UTF-16 without a byte-order mark; save it as UTF-8";
/// The maximum number of bytes in one read from the input.
const CHUNK_BYTES: usize = 64 << 10;

#[cfg(test)]
mod tests {
    use super::*;

    fn encodings(text: &str) -> [Vec<u8>; 3] {
        [
            text.as_bytes().to_vec(),
            text.encode_utf16().flat_map(u16::to_le_bytes).collect(),
            text.encode_utf16().flat_map(u16::to_be_bytes).collect(),
        ]
    }

    fn decode(input: impl Read) -> Vec<u8> {
        let mut text = Vec::new();
        Decoder::new(input).read_to_end(&mut text).unwrap();
        text
    }

    /// Yields one byte per read.
    struct Trickle<'a>(&'a [u8]);

    impl Read for Trickle<'_> {
        fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
            self.0.read(&mut out[..1])
        }
    }

    #[test]
    fn marked_text_is_decoded_however_the_reads_split_it() {
        let text = "caf\u{e9} \u{1f986}\r\n\u{10a}\n";
        for bytes in encodings(&format!("\u{feff}{text}")) {
            assert_eq!(decode(&bytes[..]), text.as_bytes());
            assert_eq!(decode(Trickle(&bytes)), text.as_bytes());
        }
    }

    #[test]
    fn utf32_and_unmarked_utf16_are_refused_with_the_remedy() {
        let utf32 = |text: &'static str| text.chars().map(u32::from);
        let [_, little, big] = encodings("order 1\n");
        for bytes in [
            little,
            big,
            utf32("order 1\n").flat_map(u32::to_le_bytes).collect(),
            utf32("\u{feff}order 1\n").flat_map(u32::to_le_bytes).collect(),
            utf32("\u{feff}order 1\n").flat_map(u32::to_be_bytes).collect(),
        ] {
            let mut text = Vec::new();
            let error = Decoder::new(&bytes[..]).read_to_end(&mut text).unwrap_err();
            assert!(error.to_string().ends_with("save it as UTF-8"), "{error}");
            assert_eq!(text, b"");
        }
    }

    #[test]
    fn other_bytes_pass_through() {
        for bytes in [
            &b""[..],
            b"\xef",
            b"caf\xe9\n",
            b"one\0two\0",
            b"hello!\0\n",
            b"\x89PNG\r\n\0\n",
            "\u{1f986}\n".as_bytes(),
            b"\x89PNG\r\n\x1a\n\0\0\0\rIHDR",
        ] {
            assert_eq!(decode(bytes), bytes);
        }
    }

    #[test]
    fn malformed_text_fails_after_the_valid_part() {
        for bytes in [&b"\xff\xfea\0\n\0b"[..], b"\xff\xfea\0\n\0\0\xd8b\0c\0"] {
            let mut text = Vec::new();
            let error = Decoder::new(bytes).read_to_end(&mut text).unwrap_err();
            assert_eq!(error.kind(), io::ErrorKind::InvalidData);
            assert!(error.to_string().contains("UTF-16"), "{error}");
            assert_eq!(text, b"a\n");
        }
    }
}
