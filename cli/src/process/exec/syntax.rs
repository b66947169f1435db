//! Splits a shell command into pipelines, if it is plain enough for their stages to be started separately.
//!
//! A plain command consists of pipelines that `&&` joins. Only quotes and brackets are followed here, and each stage is
//! left to the shell. Where they cannot be followed, any `|` counts as a pipe, so that none is overlooked.

/// The parts of a command.
pub struct Syntax<'a> {
    /// The stages of each pipeline. A command without a pipe is a pipeline of one stage.
    pub pipelines: Vec<Vec<Stage<'a>>>,
    /// Whether it has an unquoted `|` or `|&`.
    pub has_pipe: bool,
    /// The first thing that keeps it from being plain.
    pub obstacle: Option<&'static str>,
    text: &'a str,
    /// At most the length of `text`.
    at: usize,
    /// Whether the next word is a pattern of `case`, or its `esac`.
    expects_pattern: bool,
}

/// A simple command, or a group in brackets.
#[derive(Default)]
pub struct Stage<'a> {
    pub text: &'a str,
    /// The words with their quotes. A word includes whatever its brackets enclose.
    pub words: Vec<&'a str>,
}

/// A quote or a bracket that is open.
#[derive(Copy, Clone, PartialEq, Eq)]
enum Nesting {
    Quotes,
    Parameter { is_quoted: bool },
    Commands { end: u8 },
}

impl<'a> Syntax<'a> {
    pub fn of(command: &'a str) -> Self {
        let text = command.trim_start();
        let mut syntax = Self {
            pipelines: Vec::new(),
            has_pipe: false,
            obstacle: None,
            text,
            at: 0,
            expects_pattern: false,
        };
        let mut separator = None;
        while syntax.at < text.len() {
            if let Some(separator) = separator {
                syntax.note(separator);
            }
            separator = syntax.pipeline();
        }
        let earlier = syntax.pipelines.iter().rev().skip(1);
        let mut alone = earlier.filter(|stages| stages.len() == 1).flatten();
        if alone.any(Stage::may_change_shell) {
            syntax.note("a command that may change the shell's state for the next");
        }
        syntax
    }

    /// Reads a pipeline and its terminator. Returns the obstacle that this becomes if another pipeline follows.
    fn pipeline(&mut self) -> Option<&'static str> {
        let mut stages = vec![self.stage()];
        while self.is_at_bar() {
            self.has_pipe = true;
            self.skip(1);
            if self.rest().starts_with(b"&") {
                self.note("`|&` in place of `2>&1 |`");
            }
            stages.push(self.stage());
        }
        self.expects_pattern =
            self.rest().starts_with(b";;") || stages.last().is_some_and(Stage::is_head_of_case);
        self.pipelines.push(stages);
        let is_and = self.rest().starts_with(b"&&");
        match self.rest() {
            [b'&', b'&', ..] | [b';', b';', ..] => self.skip(2),
            [b'|', b'|', ..] => {
                self.note("`||`");
                self.skip(2);
            }
            [b'&', ..] => {
                self.note("`&`");
                self.skip(1);
            }
            _ => self.skip(1),
        }
        self.skip_blanks(b" \t\n");
        (!is_and).then_some("`;` or several lines")
    }

    fn stage(&mut self) -> Stage<'a> {
        self.skip_blanks(b" \t\n");
        let start = self.at;
        let mut stage = Stage::default();
        while self.rest().first().is_some_and(|byte| !DELIMITERS.contains(byte)) {
            let is_pattern = std::mem::take(&mut self.expects_pattern) || stage.is_head_of_case();
            stage.words.push(if is_pattern { self.pattern() } else { self.word() });
            stage.text = &self.text[start..self.at];
            self.skip_blanks(b" \t");
        }
        if stage.words.starts_with(&["!"]) {
            self.note("`!`");
        }
        stage
    }

    /// Reads the alternatives of a pattern of `case`, whose bars are no pipes.
    fn pattern(&mut self) -> &'a str {
        let start = self.at;
        loop {
            let word = self.word();
            let end = self.at;
            self.skip_blanks(b" \t");
            if word == "esac" || word.contains(')') || !self.is_at_bar() {
                return &self.text[start..end];
            }
            self.skip(1);
            self.skip_blanks(b" \t");
        }
    }

    fn word(&mut self) -> &'a str {
        let start = self.at;
        let mut open = Vec::new();
        while let Some(&byte) = self.rest().first()
            && !(open.is_empty() && DELIMITERS.contains(&byte))
        {
            let length = self.word_part(&mut open);
            self.skip(length);
        }
        if !open.is_empty() {
            self.give_up("an unmatched quote or bracket", 0);
        }
        &self.text[start..self.at]
    }

    /// Returns the length of the next part of a word, and updates the quotes and brackets that are `open`.
    fn word_part(&mut self, open: &mut Vec<Nesting>) -> usize {
        let inner = open.last().copied();
        let is_quoted =
            matches!(inner, Some(Nesting::Quotes | Nesting::Parameter { is_quoted: true }));
        let is_parameter = matches!(inner, Some(Nesting::Parameter { .. }));
        match self.rest() {
            [b'\\', ..] => return 2,
            // Each stage has a shell of its own, so these two would not be shared.
            [b'$', b'$', ..] => self.note("`$$`"),
            [b'=', ..] if is_parameter && self.follows_name() => self.note("`${NAME=VALUE}`"),
            [byte, ..] if inner.map(Nesting::end) == Some(*byte) => _ = open.pop(),
            [b'"', ..] => open.push(Nesting::Quotes),
            [b'`', ..] => open.push(Nesting::Commands { end: b'`' }),
            [b'$', b'(', ..] => {
                open.push(Nesting::Commands { end: b')' });
                return 2;
            }
            // Bash 5.3 runs the commands in these braces.
            [b'$', b'{', b' ' | b'\t' | b'\n' | b'|', ..] => {
                self.give_up("`${ COMMAND; }`", self.at)
            }
            [b'$', b'{', ..] => {
                open.push(Nesting::Parameter { is_quoted });
                return 2;
            }
            _ if is_quoted => {}
            [b'\'', quoted @ ..] => {
                // In Bash's `$'…'`, a backslash can escape the quote.
                let is_bash = self.text[..self.at].ends_with('$');
                match memchr::memchr(b'\'', quoted) {
                    Some(end) if !(is_bash && quoted[..end].ends_with(b"\\")) => return end + 2,
                    _ => self.give_up("an unmatched quote or bracket", 0),
                }
            }
            _ if is_parameter => {}
            [b'(', ..] => open.push(Nesting::Commands { end: b')' }),
            [b'{', ..] => open.push(Nesting::Commands { end: b'}' }),
            [b'<', b'<', b'<', ..] => return 3,
            [b'<', b'<', ..] => self.give_up("a here-document", self.at),
            [b'<' | b'>', b'&', ..] | [b'>' | b'|', b'|', ..] => return 2,
            [b'|', ..] => {
                self.has_pipe = true;
                self.note("a pipe in brackets or in a substitution");
            }
            // A comment can have an unmatched quote, and a pattern of `case` has an unmatched bracket.
            [b' ' | b'\t' | b'\n' | b';', b'#', ..]
            | [b'c', b'a', b's', b'e', b' ' | b'\t', ..]
                if inner.is_some() =>
            {
                self.give_up("a comment or `case` in brackets", self.at);
            }
            _ => {}
        }
        1
    }

    /// Skips these bytes, escaped line feeds and comments.
    fn skip_blanks(&mut self, blanks: &[u8]) {
        loop {
            match self.rest() {
                [byte, ..] if blanks.contains(byte) => self.skip(1),
                [b'\\', b'\n', ..] => self.skip(2),
                rest @ [b'#', ..] => self.skip(memchr::memchr(b'\n', rest).unwrap_or(rest.len())),
                _ => return,
            }
        }
    }

    /// Ends the scan at syntax that it cannot follow, and takes any `|` after `from` for a pipe.
    fn give_up(&mut self, obstacle: &'static str, from: usize) {
        self.has_pipe |= self.text[from..].replace("||", "").contains('|');
        self.note(obstacle);
        self.at = self.text.len();
    }

    fn note(&mut self, obstacle: &'static str) {
        self.obstacle.get_or_insert(obstacle);
    }

    fn skip(&mut self, bytes: usize) {
        self.at = self.text.len().min(self.at + bytes);
    }

    fn is_at_bar(&self) -> bool {
        self.rest().starts_with(b"|") && !self.rest().starts_with(b"||")
    }

    /// Returns whether the text so far ends with `${NAME` or `${NAME:`.
    fn follows_name(&self) -> bool {
        let before = self.text[..self.at].trim_end_matches(':');
        before.trim_end_matches(|c: char| c.is_ascii_alphanumeric() || c == '_').ends_with("${")
    }

    fn rest(&self) -> &'a [u8] {
        &self.text.as_bytes()[self.at..]
    }
}

impl Stage<'_> {
    /// Returns the first word after the assignments, or an empty one.
    pub fn program(&self) -> &str {
        self.words.iter().find(|word| !word.contains('=')).unwrap_or(&"")
    }

    fn is_head_of_case(&self) -> bool {
        matches!(self.words[..], ["case", _, "in"] | ["then" | "else" | "do", "case", _, "in"])
    }

    pub fn defines_function(&self) -> bool {
        self.words.get(1).is_some_and(|word| word.starts_with('('))
    }

    /// Returns false if it plainly names a program, or a builtin on which no later command can depend. `cd` counts as one,
    /// because its directory is passed on.
    fn may_change_shell(&self) -> bool {
        let program = self.program();
        !(is_literal(program.trim_start_matches('~')) || matches!(program, "[" | ":"))
            || STATEFUL_BUILTINS.split(' ').any(|builtin| builtin == program)
            || self.words.starts_with(&["printf", "-v"])
            || self.defines_function()
    }
}

impl Nesting {
    const fn end(self) -> u8 {
        match self {
            Self::Quotes => b'"',
            Self::Parameter { .. } => b'}',
            Self::Commands { end } => end,
        }
    }
}

/// Returns true for a word that the shell would not expand.
pub fn is_literal(word: &str) -> bool {
    !word.is_empty() && word.chars().all(|c| c.is_alphanumeric() || "_-./+".contains(c))
}

/// The bytes that end a word outside quotes and brackets.
const DELIMITERS: &[u8] = b" \t\n;&|";
/// The builtins and keywords of dash, Bash and BusyBox that can affect the commands after them.
const STATEFUL_BUILTINS: &str = ". alias builtin chdir command coproc declare enable eval exec exit export function \
    getopts hash let local mapfile popd pushd read readarray readonly return set shift shopt source time trap typeset \
    ulimit umask unalias unset";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_quoted_bar_is_no_pipe() {
        for command in [
            "a || b; c & wait",
            "jq '.a | .b' \"c|d's\" e\\|f ä\\ä",
            "curl -d \"$(jq '.a | .b')\" \"${x:-\"a|b\"}\" ${x%%|*}",
            "a >| b # don't | c",
            "psql <<E\nselect 'a' || b\nE",
            "case $(cat) in a) b || c;; esac",
            "read a; case $a in b|c|d) e;; f | g) h;; esac",
            "case $a in\n  b|c) d ;;\n  'e'|f*) g ;;\nesac",
        ] {
            assert!(!Syntax::of(command).has_pipe, "{command}");
        }
    }

    #[test]
    fn a_plain_command_is_split_into_its_stages() {
        for (command, expected) in [
            ("a|b 2>&1|c", "a, b 2>&1, c"),
            ("a ${B:-c=d} | e", "a ${B:-c=d}, e"),
            (
                "\ncd \"$HOME\" && A=$(b c) d &&\n e | # f's\n g \\\n h;\n",
                "cd \"$HOME\"; A=$(b c) d; e, g \\\n h",
            ),
            ("{ diff a b || true; } | (c; d)", "{ diff a b || true; }, (c; d)"),
            ("[ -f a ] && b '$$|' a\\ #c | d && exit 3", "[ -f a ]; b '$$|' a\\ #c, d; exit 3"),
        ] {
            let syntax = Syntax::of(command);
            assert_eq!((syntax.has_pipe, syntax.obstacle), (true, None), "{command}");
            let texts = |stages: &Vec<Stage<'_>>| {
                stages.iter().map(|stage| stage.text).collect::<Vec<_>>().join(", ")
            };
            assert_eq!(syntax.pipelines.iter().map(texts).collect::<Vec<_>>().join("; "), expected);
        }
    }

    #[test]
    fn any_other_pipe_is_found_and_has_an_obstacle() {
        for command in [
            "if a | b; then c; fi",
            "a | b || c",
            "a | b &",
            "a # it's\nb | c # it's",
            "! a | b",
            "a |& b",
            "(a | b)",
            "a \"$(b | c)\"",
            "a \"`b | c`\"",
            "a \"$(case b in b) c | d;; esac)\"",
            "{ a # it's\nb | c # it's\n}",
            "a <<E\nit's\nE\nb | c # it's",
            "a $'\\'' | b $'\\''",
            "a 'b | c",
            "a > $$ && b $$ | c",
            "a ${B:=c} && d $B | e",
            "a ${B=c} && d $B | e",
            "case $a in b|c) d | e;; esac",
            "case $a in b|c)d|e;; esac",
            "case $a in b) c;; esac | d",
            "a \\;; b | c",
            "export A=1 && b | c",
            "A=$(b c d) && e | f",
            "\"$A\" && b | c",
            "a () { b; } && a | c",
        ] {
            let syntax = Syntax::of(command);
            assert!(syntax.has_pipe && syntax.obstacle.is_some(), "{command}");
        }
    }
}
