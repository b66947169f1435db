//! Finds the line of a command's standard error that says why it failed.
//!
//! That is the last line, unless a stack trace or a runtime's remark follows it, as in Node, Java, Ruby, Go, PHP and Rust.

use millpond_protocol::error_text::prefix;
use millpond_protocol::limits::REASON_BYTES_MAX;

/// The starts of indented lines with which a stack trace begins.
const FRAMES: &[&str] = &["at ", "from "];
/// The starts of other lines that follow an error message.
const TRAILERS: &[&str] = &[
    "Node.js v",
    "(Use `node --trace",
    "Require stack:",
    "stack backtrace:",
    "note: run with `RUST_BACKTRACE",
    "Stack trace:",
    "[signal SIG",
];
/// The starts of lines that continue a stack trace without being indented.
const CONTINUATIONS: &[&str] = &["}", "#", "- ", "note: ", "created by ", "exit status "];

/// The cause so far. Each line is cut to [`REASON_BYTES_MAX`] bytes.
#[derive(Clone, Debug, Default)]
pub struct Cause {
    cause: String,
    /// The line that has not ended yet.
    line: Vec<u8>,
    is_in_trace: bool,
}

impl Cause {
    pub fn push(&mut self, bytes: &[u8]) {
        for &byte in bytes {
            if byte == b'\n' || byte == b'\r' {
                self.end_line();
            } else if self.line.len() < REASON_BYTES_MAX {
                self.line.push(byte);
            }
        }
    }

    pub fn text(&self) -> Option<String> {
        let mut ended = self.clone();
        ended.end_line();
        Some(ended.cause).filter(|cause| !cause.is_empty())
    }

    fn end_line(&mut self) {
        let line = String::from_utf8_lossy(&self.line);
        let text = line.trim();
        let starts_with = |starts: &[&str]| starts.iter().any(|start| text.starts_with(start));
        let is_indented = line.starts_with([' ', '\t']);
        let begins_trace = starts_with(TRAILERS)
            || is_indented && starts_with(FRAMES)
            || text.starts_with("goroutine ") && text.ends_with("]:");
        // Go prints a frame as a call.
        let is_call =
            text.ends_with(')') && text.split(' ').next().is_some_and(|word| word.contains('('));
        let continues_trace = is_indented || is_call || starts_with(CONTINUATIONS);
        if !text.is_empty() {
            self.is_in_trace = begins_trace || self.is_in_trace && continues_trace;
            if !self.is_in_trace || self.cause.is_empty() {
                prefix(text, REASON_BYTES_MAX).clone_into(&mut self.cause);
            }
        }
        self.line.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cause(output: &str) -> Option<String> {
        let mut cause = Cause::default();
        output.as_bytes().chunks(5).for_each(|part| cause.push(part));
        cause.text()
    }

    #[test]
    fn the_cause_is_the_last_line_that_is_no_part_of_a_stack_trace() {
        for output in [
            "starting\r\n  CAUSE \r\n\n",
            "50%\rCAUSE",
            "Traceback (most recent call last):\n  File \"a.py\", line 1\n    from b import c\nCAUSE\n",
            "job.js:1\nthrow error\n^\n\nCAUSE\n    at f (job.js:1:7) {\n  code: 'E'\n}\n\nNode.js v20.20.2\n",
            "^\nCAUSE\n(Use `node --trace-uncaught ...` to show where)\n\nNode.js v20.20.2\n",
            "CAUSE\nRequire stack:\n- /job.js\n    at Module._load (node:internal:1:2)\n",
            "Exception: outer\n\tat A.main(A.java:3)\nCAUSE\n\tat A.f(A.java:9)\n\t... 1 more\n",
            "CAUSE\n\tfrom job.rb:2:in `<main>'\n",
            "CAUSE\n\ngoroutine 1 [running]:\nmain.f(0x1, 0x2)\n\t/job.go:5 +0x1d\nexit status 2\n",
            "CAUSE\nStack trace:\n#0 {main}\n  thrown in /job.php on line 3\n",
            "thread 'main' panicked at a.rs:1:1:\nCAUSE\nnote: run with `RUST_BACKTRACE=1` to display\n",
            "Error: recovered\n    at f (job.js:1:7)\nCAUSE\n",
        ] {
            assert_eq!(cause(output).as_deref(), Some("CAUSE"), "{output}");
        }
        assert_eq!(cause(" \n"), None);
    }

    #[test]
    fn a_long_line_is_cut_at_a_character() {
        let text = cause(&format!("x{}", "ä".repeat(REASON_BYTES_MAX))).unwrap();
        assert!(text.len() <= REASON_BYTES_MAX && text.starts_with("xää"));
    }
}
