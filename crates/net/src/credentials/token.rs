//! Removes what copying and saving add around an API token. Errors never quote the token.

use super::ascii_text;

/// Returns the token without surrounding white space, byte-order marks and zero-width spaces.
#[must_use]
pub fn trim(token: &str) -> &str {
    token.trim_matches(|c: char| c.is_whitespace() || matches!(c, '\u{feff}' | '\u{200b}'))
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TokenFileError {
    #[error("it is empty; save the output of `millpond token new NAME` in it")]
    Empty,
    #[error("it holds {0} words; it must hold only the token, which starts with mp_")]
    SeveralWords(usize),
}

/// Returns the token in a file's bytes.
///
/// # Errors
/// The file does not hold exactly one word.
pub fn from_file(bytes: &[u8]) -> Result<String, TokenFileError> {
    let text = ascii_text(bytes);
    let is_blank = |c: char| c == ' ' || c.is_ascii_control();
    let mut words = text.split(is_blank).filter(|word| !word.is_empty());
    let token = words.next().ok_or(TokenFileError::Empty)?;
    match words.count() {
        0 => Ok(token.to_owned()),
        more => Err(TokenFileError::SeveralWords(more + 1)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn white_space_and_encodings_do_not_change_a_token() {
        for text in ["mp_a", "mp_a\n\n", " \tmp_a\r\n", "\u{feff}mp_a\u{a0}"] {
            assert_eq!(trim(text), "mp_a");
            let utf16: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
            assert_eq!(from_file(text.as_bytes()).unwrap(), "mp_a");
            assert_eq!(from_file(&utf16).unwrap(), "mp_a");
        }
    }

    #[test]
    fn a_file_must_hold_one_word() {
        assert_eq!(from_file(b"\r\n"), Err(TokenFileError::Empty));
        assert_eq!(from_file(b"mp_a\nmp_b"), Err(TokenFileError::SeveralWords(2)));
    }
}
