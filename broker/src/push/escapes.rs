//! Undoes the escapes of URLs, HTML and JSON, so that a text can be recognized however an error page has quoted it.

/// Escapes may be nested this deep, as when a URL with an escape is a parameter of another URL in an HTML page.
const DEPTH_MAX: usize = 4;
/// The longest HTML reference that is recognized, after its `&`.
const REFERENCE_BYTES_MAX: usize = 8;

/// A text without escapes, in lower case, and with a space for each `+`.
pub(super) struct Folded {
    pub bytes: Vec<u8>,
    /// The position of each byte in the original text.
    pub starts: Vec<usize>,
}

pub(super) fn fold(text: &[u8]) -> Folded {
    let mut bytes = text.to_ascii_lowercase();
    let mut starts = Vec::from_iter(0..text.len());
    for _ in 0..DEPTH_MAX {
        let mut read = 0;
        let mut written = 0;
        while read < bytes.len() {
            let (byte, length) = escape(&bytes[read..]).unwrap_or((bytes[read], 1));
            bytes[written] = match byte {
                b'+' => b' ',
                _ => byte.to_ascii_lowercase(),
            };
            starts[written] = starts[read];
            read += length;
            written += 1;
        }
        bytes.truncate(written);
        starts.truncate(written);
        if read == written {
            break;
        }
    }
    Folded { bytes, starts }
}

/// Returns the byte for which the escape at the start of `text` stands, and the escape's length.
fn escape(text: &[u8]) -> Option<(u8, usize)> {
    match text {
        [b'%', high, low, ..] => Some((number(&[*high, *low], 16)?, 3)),
        [b'\\', b'u', rest @ ..] => Some((number(rest.get(..4)?, 16)?, 6)),
        [b'\\', byte @ (b'/' | b'"' | b'\''), ..] => Some((*byte, 2)),
        [b'&', rest @ ..] => {
            let mut start = rest.iter().take(REFERENCE_BYTES_MAX);
            let end = start.position(|&byte| byte == b';')?;
            let byte = match &rest[..end] {
                b"amp" => b'&',
                b"apos" => b'\'',
                b"gt" => b'>',
                b"lt" => b'<',
                b"quot" => b'"',
                [b'#', b'x', digits @ ..] => number(digits, 16)?,
                [b'#', digits @ ..] => number(digits, 10)?,
                _ => return None,
            };
            Some((byte, end + 2))
        }
        _ => None,
    }
}

fn number(digits: &[u8], radix: u32) -> Option<u8> {
    u8::from_str_radix(std::str::from_utf8(digits).ok()?, radix).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn escapes_are_undone_and_keep_their_positions() {
        let folded = fold(br"A%252F&#x2F;&#47;\/\u0026&amp;+");
        assert_eq!(folded.bytes, b"a////&& ");
        assert_eq!(folded.starts, [0, 1, 6, 12, 17, 19, 25, 30]);
    }

    #[test]
    fn an_incomplete_escape_stays_as_it_is() {
        for text in ["", "%", "%2", "%zz", "&", "&;", "&#;", "&#999;", r"\u00"] {
            assert_eq!(fold(text.as_bytes()).bytes, text.as_bytes());
        }
    }
}
