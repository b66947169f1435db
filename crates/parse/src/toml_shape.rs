//! Measures TOML text without building it, so that a reader can refuse what would fill memory.
//!
//! The parser needs up to about 600 bytes for each token, so a limit on the text's length is not enough. A *section*
//! runs from one table header to the next. Syntax errors are left to the parser.

use toml_parser::Source;
use toml_parser::lexer::TokenKind;

/// The maximum number of tokens in a section. A line such as `key = 1` has six.
pub const SECTION_TOKENS_MAX: usize = 200_000;
/// The maximum length of a section.
pub const SECTION_BYTES_MAX: usize = 4 << 20;

/// The reason that a text is too large to parse.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum ShapeError {
    #[error(
        "the table that starts here is too large: the limit is {} MiB and {SECTION_TOKENS_MAX} words and signs between two \
         [headers]; check that this is the right file",
        SECTION_BYTES_MAX >> 20
    )]
    Section { line: usize },
    #[error(
        "the file has more than {limit} [headers]; check that this is the right file, or split it"
    )]
    Headers { line: usize, limit: usize },
}

impl ShapeError {
    /// Returns the line at which the problem starts.
    #[must_use]
    pub const fn line(&self) -> usize {
        let (Self::Section { line } | Self::Headers { line, .. }) = *self;
        line
    }
}

/// Whole sections that can be parsed in bounded memory: they have at most twice the limits of one section.
#[derive(Debug, PartialEq, Eq)]
pub struct Part<'a> {
    pub first_line: usize,
    pub text: &'a str,
}

/// A place in the text.
#[derive(Copy, Clone, Default)]
struct Position {
    tokens: usize,
    bytes: usize,
    /// The number of line feeds before it.
    lines: usize,
}

impl Position {
    const fn is_far_from(self, start: Self) -> bool {
        self.tokens - start.tokens > SECTION_TOKENS_MAX
            || self.bytes - start.bytes > SECTION_BYTES_MAX
    }
}

/// Returns whether all of `text` has no more tokens than one section may have.
#[must_use]
pub fn is_small(text: &str) -> bool {
    Source::new(text).lex().nth(SECTION_TOKENS_MAX).is_none()
}

/// Cuts `text` into parts before table headers. A text within the limits of one section is one part.
pub fn parts(text: &str, headers_max: usize) -> Result<Vec<Part<'_>>, ShapeError> {
    let part = |start: Position, end: Position| Part {
        first_line: start.lines + 1,
        text: &text[start.bytes..end.bytes],
    };
    let [mut now, mut section_start, mut part_start] = [Position::default(); 3];
    let mut parts = Vec::new();
    let mut headers = 0;
    // A bracket starts a header only at the start of a line that is outside any array or inline table.
    let mut depth = 0_usize;
    let mut is_line_start = true;
    for token in Source::new(text).lex() {
        let kind = token.kind();
        if kind == TokenKind::LeftSquareBracket && depth == 0 && is_line_start {
            section_start = now;
            headers += 1;
            if headers > headers_max {
                let line = now.lines + 1;
                let limit = headers_max;
                return Err(ShapeError::Headers { line, limit });
            }
            if now.is_far_from(part_start) {
                parts.push(part(part_start, now));
                part_start = now;
            }
        }
        match kind {
            TokenKind::LeftSquareBracket | TokenKind::LeftCurlyBracket => depth += 1,
            TokenKind::RightSquareBracket | TokenKind::RightCurlyBracket => {
                depth = depth.saturating_sub(1)
            }
            _ => {}
        }
        is_line_start =
            kind == TokenKind::Newline || (is_line_start && kind == TokenKind::Whitespace);
        let start = std::mem::replace(&mut now.bytes, token.span().end());
        now.tokens += 1;
        if now.is_far_from(section_start) {
            let line = section_start.lines + 1;
            return Err(ShapeError::Section { line });
        }
        now.lines +=
            text.as_bytes()[start..now.bytes].iter().filter(|byte| **byte == b'\n').count();
    }
    parts.push(part(part_start, now));
    Ok(parts)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_large_text_is_cut_only_before_headers() {
        let section = "[a]\nb = [\n[1],\n]\nc = '''\n[d]\n'''\n";
        assert_eq!(parts(section, 1).unwrap(), [Part { first_line: 1, text: section }]);
        let text = section.repeat(20_000);
        let parts = parts(&text, 20_000).unwrap();
        assert_eq!(parts.len(), 3);
        assert_eq!(parts.iter().map(|part| part.text).collect::<String>(), text);
        assert!(parts.iter().all(|part| part.text.starts_with("[a]")));
        assert_eq!(parts[1].first_line, 1 + parts[0].text.lines().count());
    }

    #[test]
    fn a_large_section_and_too_many_headers_are_refused_with_their_line() {
        for body in [
            format!("b = [{}]", "1,\n".repeat(SECTION_TOKENS_MAX)),
            format!("{}b = 1", "b.".repeat(SECTION_TOKENS_MAX)),
            format!("b = '{}'", "b".repeat(SECTION_BYTES_MAX)),
            "\n".repeat(SECTION_TOKENS_MAX),
        ] {
            let text = format!("\n[a]\n{body}");
            assert_eq!(parts(&text, 9), Err(ShapeError::Section { line: 2 }));
        }
        let expected = ShapeError::Headers { line: 3, limit: 2 };
        assert_eq!(parts("[a]\n[[b]]\n [c]", 2), Err(expected));
    }
}
