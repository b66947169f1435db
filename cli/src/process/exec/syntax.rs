//! Finds the pipelines of a shell command that has passed `sh -n`.
//!
//! It follows the POSIX grammar only as far as needed to tell where each stage starts and ends. Text that the shell
//! parses later is skipped: backquotes, here-documents, and the arguments of `eval` or of another shell.

use std::ops::Range;

/// The byte ranges of two or more stages.
pub type Pipeline = Vec<Range<usize>>;

/// Returns every pipeline, also those inside other commands, or `None` if the command has syntax that is not known here.
pub fn pipelines(command: &str) -> Option<Vec<Pipeline>> {
    let mut parser =
        Parser { text: command.as_bytes(), at: 0, here_documents: Vec::new(), found: Vec::new() };
    parser.list().is_empty().then_some(parser.found)
}

struct Parser<'a> {
    text: &'a [u8],
    /// At most the length of `text`.
    at: usize,
    /// The delimiters of the here-documents that start after the next line feed.
    here_documents: Vec<Vec<u8>>,
    found: Vec<Pipeline>,
}

impl<'a> Parser<'a> {
    /// Reads commands, and returns the token that ends them. That is empty at the end of the text.
    fn list(&mut self) -> &'a [u8] {
        let mut stages = Pipeline::new();
        let mut stage: Option<Range<usize>> = None;
        // A reserved word counts at the start of a command, and directly after a compound one.
        let mut is_after_compound = false;
        loop {
            let token = self.token();
            let start = self.at - token.len();
            let is_first = stage.is_none();
            let is_reserved = std::mem::take(&mut is_after_compound) || is_first;
            match token {
                b"" | b")" | b";;" => {
                    self.end_pipeline(&mut stages, stage);
                    return token;
                }
                b"}" | b"fi" | b"done" | b"esac" if is_reserved => {
                    self.end_pipeline(&mut stages, stage);
                    return token;
                }
                b"|" => stages.extend(stage.take()),
                b"\n" | b"!" if is_first => {}
                b"\n" | b";" | b"&" | b"&&" | b"||" => self.end_pipeline(&mut stages, stage.take()),
                b"then" | b"elif" | b"else" | b"do" if is_reserved => {
                    self.end_pipeline(&mut stages, stage.take());
                }
                // The body of a function follows its name and `()`.
                b"(" if !is_first => {
                    self.list();
                    stage = None;
                }
                _ => {
                    is_after_compound = is_first && self.compound(token);
                    stage = Some(stage.map_or(start, |stage| stage.start)..self.at);
                }
            }
        }
    }

    fn end_pipeline(&mut self, stages: &mut Pipeline, last: Option<Range<usize>>) {
        let mut stages = std::mem::take(stages);
        stages.extend(last);
        if stages.len() > 1 {
            self.found.push(stages);
        }
    }

    /// Reads the rest of a compound command, and returns false if `first` starts none.
    fn compound(&mut self, first: &[u8]) -> bool {
        match first {
            b"(" | b"{" | b"if" | b"while" | b"until" => {
                self.list();
            }
            b"for" => {
                self.token();
                self.list();
            }
            b"case" => self.case(),
            b"[[" => while !matches!(self.token(), b"]]" | b"") {},
            _ => return false,
        }
        true
    }

    fn case(&mut self) {
        while !matches!(self.token(), b"in" | b"") {}
        loop {
            match self.token() {
                b"esac" | b"" => return,
                b")" if self.list() != b";;" => return,
                // A part of a pattern, in which `|` separates alternatives.
                _ => {}
            }
        }
    }

    /// Returns the next word or operator, which ends at `self.at` unless it is a line feed.
    fn token(&mut self) -> &'a [u8] {
        loop {
            match self.rest() {
                [b' ' | b'\t', ..] => self.skip(1),
                [b'\\', b'\n', ..] => self.skip(2),
                [b'#', ..] => self.skip(self.line().len()),
                _ => break,
            }
        }
        let start = self.at;
        match self.rest() {
            [b'\n', ..] => {
                self.skip(1);
                self.skip_here_documents();
                return b"\n";
            }
            [b'<', b'<', b'<', ..] => self.skip(3),
            [b'<', b'<', ..] => self.here_document(),
            [b'<' | b'>', b'(', ..] => {
                self.skip(2);
                self.list();
            }
            [b'&', b'&', ..] | [b'|' | b'>', b'|', ..] | [b';', b';', ..] => self.skip(2),
            [b'<' | b'>', b'&', ..] => self.skip(2),
            [first, ..] if OPERATORS.contains(first) => self.skip(1),
            _ => {
                let is_in_word = |byte: &u8| !OPERATORS.contains(byte) && !b" \t\n".contains(byte);
                while self.rest().first().is_some_and(is_in_word) {
                    self.word_part(Quoting::None);
                }
            }
        }
        &self.text[start..self.at]
    }

    /// Reads one byte of a word, or a whole quotation or substitution.
    fn word_part(&mut self, quoting: Quoting) {
        match self.rest() {
            [b'\\', ..] => self.skip(2),
            [b'\'', quoted @ ..] if quoting == Quoting::None => {
                self.skip(memchr::memchr(b'\'', quoted).unwrap_or(quoted.len()) + 2);
            }
            [b'"', ..] => self.enclosed(b'"', Quoting::Double),
            [b'`', ..] => {
                self.skip(1);
                while let Some(&byte) = self.rest().first().filter(|&&byte| byte != b'`') {
                    self.skip(if byte == b'\\' { 2 } else { 1 });
                }
                self.skip(1);
            }
            [b'$', b'(', b'(', ..] => {
                self.skip(1);
                self.arithmetic();
            }
            [b'$', b'(', ..] => {
                self.skip(2);
                self.list();
            }
            [b'$', b'{', ..] => self.enclosed(b'}', quoting),
            _ => self.skip(1),
        }
    }

    /// Reads from an opening byte to `close`.
    fn enclosed(&mut self, close: u8, quoting: Quoting) {
        self.skip(1);
        while self.rest().first().is_some_and(|&byte| byte != close) {
            self.word_part(quoting);
        }
        self.skip(1);
    }

    /// Reads from an opening parenthesis to the one that closes it.
    fn arithmetic(&mut self) {
        self.skip(1);
        loop {
            match self.rest() {
                [] | [b')', ..] => return self.skip(1),
                [b'(', ..] => self.arithmetic(),
                _ => self.word_part(Quoting::Double),
            }
        }
    }

    /// Reads `<<` or `<<-`, and the delimiter.
    fn here_document(&mut self) {
        self.skip(if self.rest().starts_with(b"<<-") { 3 } else { 2 });
        let mut delimiter = self.token().to_vec();
        delimiter.retain(|byte| !b"'\"\\".contains(byte));
        self.here_documents.push(delimiter);
    }

    fn skip_here_documents(&mut self) {
        for delimiter in std::mem::take(&mut self.here_documents) {
            while !self.rest().is_empty() {
                let line = self.line();
                self.skip(line.len() + 1);
                let tabs = line.iter().take_while(|&&byte| byte == b'\t').count();
                if line[tabs..] == delimiter[..] {
                    break;
                }
            }
        }
    }

    fn skip(&mut self, bytes: usize) {
        self.at = self.text.len().min(self.at + bytes);
    }

    /// Returns the rest of the line, without its line feed.
    fn line(&self) -> &'a [u8] {
        self.rest().split(|&byte| byte == b'\n').next().unwrap_or_default()
    }

    fn rest(&self) -> &'a [u8] {
        &self.text[self.at..]
    }
}

/// The quotes around a part of a word. Within double quotes, a single quote is an ordinary character.
#[derive(Copy, Clone, PartialEq, Eq)]
enum Quoting {
    None,
    Double,
}

/// The bytes with which an operator starts.
const OPERATORS: &[u8] = b"|&;()<>";
