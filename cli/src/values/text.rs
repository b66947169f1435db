//! Makes text safe to show: truncated and sanitized for tables, or quoted for a shell.

use std::ffi::OsStr;

/// Quotes a path or an argument, if necessary, so that the user can paste it into a shell.
pub fn shell_word(word: impl AsRef<OsStr>) -> String {
    let word = word.as_ref().to_string_lossy();
    shlex::try_quote(&word).map_or_else(|_| word.to_string(), Into::into)
}

/// Returns at most `max_chars` characters on one line, with control characters replaced by spaces.
#[must_use]
pub fn short(bytes: &[u8], max_chars: usize) -> String {
    let text = String::from_utf8_lossy(&bytes[..bytes.len().min(4 * max_chars + 4)]);
    let harmless = |c: char| if c.is_control() { ' ' } else { c };
    let mut shown: String = text.chars().map(harmless).take(max_chars).collect();
    if text.chars().count() > max_chars {
        shown.pop();
        shown.push('…');
    }
    shown
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shortened_text_cannot_inject_terminal_escapes() {
        assert_eq!(short(b"a\x1b[2Jb\nc", 20), "a [2Jb c");
        assert_eq!(short(b"abcdef", 4), "abc…");
        assert_eq!(short("ääää".as_bytes(), 4), "ääää");
        assert_eq!(short("ääääö".as_bytes(), 4), "äää…");
    }
}
