//! Converts UTF-16 and UTF-32 input to UTF-8 as it is read, and removes a byte-order mark.
//!
//! Any other input passes through unchanged, even if it is not valid UTF-8. The decoder never waits for more input
//! than the first line needs, so it can read a slow pipe.

use std::io::{self, BufRead, Read};

/// A buffered reader that detects the encoding of its input and yields UTF-8.
///
/// Malformed UTF-16 or UTF-32 gives an [`io::ErrorKind::InvalidData`] error, after all the text that precedes it.
#[derive(Debug)]
pub struct Decoder<R> {
    input: R,
    /// `None` until the first read.
    encoding: Option<Encoding>,
    /// Bytes read but not yet decoded.
    undecoded: Vec<u8>,
    decoded: Vec<u8>,
    /// The number of bytes of `decoded` that the caller has consumed.
    consumed: usize,
    at_end: bool,
}

impl<R: Read> Decoder<R> {
    pub fn new(input: R) -> Self {
        Self {
            input,
            encoding: None,
            undecoded: Vec::new(),
            decoded: Vec::new(),
            consumed: 0,
            at_end: false,
        }
    }

    fn detect(&mut self) -> io::Result<Encoding> {
        // The longest byte-order mark has four bytes, and none contains a line ending.
        let is_enough =
            |bytes: &[u8]| bytes.len() >= 4 || bytes.iter().any(|b| b"\r\n".contains(b));
        while !self.at_end && !is_enough(&self.undecoded) {
            self.read_more()?;
        }
        let marked =
            BYTE_ORDER_MARKS.into_iter().find(|(mark, _)| self.undecoded.starts_with(mark));
        Ok(match marked {
            Some((mark, encoding)) => {
                self.undecoded.drain(..mark.len());
                encoding
            }
            None => guess(&self.undecoded),
        })
    }

    fn read_more(&mut self) -> io::Result<()> {
        let mut chunk = [0; CHUNK_BYTES];
        let count = loop {
            match self.input.read(&mut chunk) {
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                result => break result?,
            }
        };
        self.undecoded.extend_from_slice(&chunk[..count]);
        self.at_end = count == 0;
        Ok(())
    }

    /// Replaces `decoded` with the next text. Leaves it empty only at the end of the input.
    fn refill(&mut self) -> io::Result<()> {
        let encoding = match self.encoding {
            Some(encoding) => encoding,
            None => self.detect()?,
        };
        self.encoding = Some(encoding);
        self.decoded.clear();
        self.consumed = 0;
        loop {
            let used = encoding.decode(&self.undecoded, &mut self.decoded);
            self.undecoded.drain(..used);
            if used > 0 || (self.at_end && self.undecoded.is_empty()) {
                return Ok(());
            }
            // No character needs more than four bytes, so more input cannot make these valid.
            if self.at_end || self.undecoded.len() >= 4 {
                let name = encoding.name();
                let problem =
                    format!("the input starts as {name} text, but is not valid {name} here");
                return Err(io::Error::new(io::ErrorKind::InvalidData, problem));
            }
            self.read_more()?;
        }
    }
}

impl<R: Read> BufRead for Decoder<R> {
    fn fill_buf(&mut self) -> io::Result<&[u8]> {
        if self.consumed == self.decoded.len() {
            self.refill()?;
        }
        Ok(&self.decoded[self.consumed..])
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

#[derive(Copy, Clone, Debug, PartialEq, Eq)]
enum Encoding {
    Utf8,
    Utf16Le,
    Utf16Be,
    Utf32Le,
    Utf32Be,
}

impl Encoding {
    fn name(self) -> &'static str {
        match self {
            Self::Utf8 => "UTF-8",
            Self::Utf16Le | Self::Utf16Be => "UTF-16",
            Self::Utf32Le | Self::Utf32Be => "UTF-32",
        }
    }

    /// Appends the longest valid prefix of `bytes` to `out` as UTF-8, and returns the length of that prefix.
    fn decode(self, bytes: &[u8], out: &mut Vec<u8>) -> usize {
        match self {
            Self::Utf8 => {
                out.extend_from_slice(bytes);
                bytes.len()
            }
            Self::Utf16Le => decode_utf16(bytes, u16::from_le_bytes, out),
            Self::Utf16Be => decode_utf16(bytes, u16::from_be_bytes, out),
            Self::Utf32Le => decode_utf32(bytes, u32::from_le_bytes, out),
            Self::Utf32Be => decode_utf32(bytes, u32::from_be_bytes, out),
        }
    }
}

fn decode_utf16(bytes: &[u8], unit: fn([u8; 2]) -> u16, out: &mut Vec<u8>) -> usize {
    let units = bytes.as_chunks().0.iter().copied().map(unit);
    let text: String = char::decode_utf16(units).map_while(Result::ok).collect();
    out.extend_from_slice(text.as_bytes());
    2 * text.encode_utf16().count()
}

fn decode_utf32(bytes: &[u8], unit: fn([u8; 4]) -> u32, out: &mut Vec<u8>) -> usize {
    let units = bytes.as_chunks().0.iter().copied().map(unit);
    let text: String = units.map_while(char::from_u32).collect();
    out.extend_from_slice(text.as_bytes());
    4 * text.chars().count()
}

/// Guesses the encoding of input without a byte-order mark.
///
/// Most byte strings are valid UTF-16, so validity is not enough. The sample must decode to text without control
/// characters, with some ASCII and mostly characters below U+2000. Pairs of printable bytes decode to characters above
/// that, so 8-bit text does not qualify. Neither does text that is mostly Chinese or Japanese, which needs a mark.
fn guess(sample: &[u8]) -> Encoding {
    use Encoding::{Utf8, Utf16Be, Utf16Le, Utf32Be, Utf32Le};
    if sample.len() < 4 || !sample.len().is_multiple_of(2) || !sample.contains(&0) {
        return Utf8;
    }
    let ascii_count = |encoding: Encoding| {
        let mut text = Vec::new();
        // The sample may end in the middle of a surrogate pair.
        let is_valid = sample.len() - encoding.decode(sample, &mut text) <= 2;
        let has_controls = text.iter().any(|&b| b < b' ' && !b"\t\r\n".contains(&b));
        let ascii = text.iter().filter(|b| b.is_ascii()).count();
        let text = String::from_utf8_lossy(&text);
        let low = text.chars().filter(|&c| c < '\u{2000}').count();
        let is_text = ascii > 0 && 2 * low > text.chars().count();
        (is_valid && !has_controls && is_text).then_some((ascii, encoding))
    };
    [Utf16Be, Utf16Le, Utf32Be, Utf32Le]
        .into_iter()
        .filter_map(ascii_count)
        .max_by_key(|&(ascii, _)| ascii)
        .map_or(Utf8, |(_, encoding)| encoding)
}

/// UTF-32LE must precede UTF-16LE, whose mark is a prefix of it.
const BYTE_ORDER_MARKS: [(&[u8], Encoding); 5] = [
    (b"\xef\xbb\xbf", Encoding::Utf8),
    (b"\xff\xfe\0\0", Encoding::Utf32Le),
    (b"\0\0\xfe\xff", Encoding::Utf32Be),
    (b"\xff\xfe", Encoding::Utf16Le),
    (b"\xfe\xff", Encoding::Utf16Be),
];
/// The maximum number of bytes in one read from the input.
const CHUNK_BYTES: usize = 64 << 10;

#[cfg(test)]
mod tests {
    use super::*;

    fn encodings(text: &str) -> [Vec<u8>; 5] {
        let utf32 = || text.chars().map(u32::from);
        [
            text.as_bytes().to_vec(),
            text.encode_utf16().flat_map(u16::to_le_bytes).collect(),
            text.encode_utf16().flat_map(u16::to_be_bytes).collect(),
            utf32().flat_map(u32::to_le_bytes).collect(),
            utf32().flat_map(u32::to_be_bytes).collect(),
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
    fn text_without_a_mark_is_recognized() {
        for text in ["order 1", "\norder 1\n", "заказ\nдва\n", "order 注文\n"] {
            for bytes in encodings(text) {
                assert_eq!(decode(&bytes[..]), text.as_bytes(), "{bytes:?}");
            }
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
            b"\x01\0\x02\0\n\0",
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
