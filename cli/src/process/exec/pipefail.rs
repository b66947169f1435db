//! Rewrites a command so that each of its pipelines fails if one of its stages does.
//!
//! `set -o pipefail` would not do. Debian's `sh` lacks it, and it also fails `seq 100000 | head -1`, which would
//! silently change the branch that an `if` or `&&` takes. So each stage writes its exit code to descriptor 7, and a
//! function that reads those gives the pipeline its code. Descriptor 8 carries the last stage's output past that function:
//!
//! ```text
//! { { STAGE | STAGE >&8; } 7>&1 | millpond_status; } 8>&1
//! ```
//!
//! If the command uses one of these descriptors itself, another takes its place.

use super::syntax::{self, Pipeline};

/// The descriptors that the rewritten command uses for itself.
#[derive(Copy, Clone)]
struct Descriptors {
    codes: u8,
    output: u8,
}

/// Returns the command to run, or `None` if its pipelines cannot be found or it leaves no descriptors for them. One without
/// a pipeline is unchanged.
pub fn rewrite(command: &str) -> Option<String> {
    let pipelines = if command.contains('|') { syntax::pipelines(command)? } else { Vec::new() };
    if pipelines.is_empty() {
        return Some(command.to_owned());
    }
    let mut free = DESCRIPTORS.into_iter().filter(|number| !uses_descriptor(command, *number));
    let descriptors = Descriptors { codes: free.next()?, output: free.next()? };
    let mut insertions: Vec<_> =
        pipelines.iter().flat_map(|pipeline| wrappers(command, pipeline, descriptors)).collect();
    insertions.sort_by_key(|(at, _)| *at);
    let mut rewritten = FUNCTIONS.to_owned();
    let mut copied = 0;
    for (at, text) in insertions {
        rewritten.push_str(command.get(copied..at)?);
        rewritten.push_str(&text);
        copied = at;
    }
    Some(rewritten + command.get(copied..)?)
}

/// Returns true if the command may redirect or open this descriptor.
fn uses_descriptor(command: &str, number: u8) -> bool {
    let uses = [format!("{number}<"), format!("{number}>"), format!("fd/{number}")];
    uses.iter().any(|text| command.contains(text))
}

/// Returns the texts to insert around the stages of a pipeline, each with its position.
fn wrappers(command: &str, stages: &Pipeline, descriptors: Descriptors) -> Vec<(usize, String)> {
    let Descriptors { codes, output } = descriptors;
    let hidden = format!("{codes}>&- {output}>&-");
    let mut insertions = Vec::new();
    let mut harmless = String::new();
    for (number, stage) in (1_usize..).zip(stages) {
        // The subshell keeps an `exec` or a `trap` of the stage from replacing the report. `&& :` keeps `set -e` from
        // acting on the `$?` that the stage inherits.
        let outer = if number == 1 { "{ { " } else { "" };
        let open = format!("{outer}{{ millpond_stage {number} $? {codes} && :; ( ");
        insertions.push((stage.start, open));
        if number == stages.len() {
            let status = format!("millpond_status {number} '{harmless} '");
            let close =
                format!(" ) >&{output} {hidden}; }}; }} {codes}>&1 | {status}; }} {output}>&1");
            insertions.push((stage.end, close));
        } else {
            insertions.push((stage.end, format!(" ) {hidden}; }}")));
            harmless.push_str(&format!(" {number}:{KILLED_BY_SIGPIPE}"));
            if command.get(stage.clone()).is_some_and(is_grep) {
                harmless.push_str(&format!(" {number}:{NO_MATCH}"));
            }
        }
    }
    insertions
}

fn is_grep(stage: &str) -> bool {
    let program = stage.split_ascii_whitespace().find(|word| !word.contains('='));
    let name = program.and_then(|path| path.rsplit('/').next());
    matches!(name, Some("grep" | "egrep" | "fgrep" | "zgrep" | "rg"))
}

/// The descriptors that every `sh` can redirect, apart from the standard ones, in the order of preference.
const DESCRIPTORS: [u8; 7] = [7, 8, 9, 6, 5, 4, 3];
/// The exit code of a stage whose reader has all that it needs.
const KILLED_BY_SIGPIPE: u8 = 141;
/// The exit code of a `grep` that has passed on no line.
const NO_MATCH: u8 = 1;

/// `millpond_stage NUMBER CODE DESCRIPTOR` reports the stage's exit code when it ends, and restores `$?` to `CODE`.
/// `millpond_status STAGES HARMLESS` returns the code of the last stage that has failed, or 1 if a report is missing.
///
/// They are on one line, so that the shell's errors have the line numbers of the command.
const FUNCTIONS: &str = concat!(
    r#"millpond_stage() { trap "echo $1 \$? >&$3" EXIT; return "$2"; }; "#,
    r#"millpond_status() { set -- "$1" "$2" 0 0; "#,
    r#"while IFS=' ' read -r millpond_number millpond_code; do "#,
    r#"case $2 in *" $millpond_number:$millpond_code "*) millpond_code=0;; esac; "#,
    r#"if [ "$millpond_code" != 0 ] && [ "$millpond_number" -gt "$3" ]; "#,
    r#"then set -- "$(($1 - 1))" "$2" "$millpond_number" "$millpond_code"; "#,
    r#"else set -- "$(($1 - 1))" "$2" "$3" "$4"; fi; "#,
    r#"done; [ "$1" = 0 ] || return 1; return "$4"; }; "#,
);

#[cfg(test)]
mod tests {
    use std::process::{Command, Stdio};

    use super::*;

    fn run(command: &str) -> (i32, String) {
        let output = Command::new("sh").args(["-c", command]).stdin(Stdio::null()).output();
        let output = output.unwrap();
        (output.status.code().unwrap(), String::from_utf8(output.stdout).unwrap())
    }

    #[test]
    fn a_failed_stage_fails_its_pipeline() {
        for (command, code) in [
            ("exit 65 | cat", 65),
            ("exit 3|exit 4|cat", 4),
            ("cd . && ./no-such-program | cat", 127),
            ("exec false | cat && echo sent", 1),
            ("false | yes | head -0", 1),
            ("sh -c 'kill -KILL $$' | cat", 137),
            ("true | sh -c 'kill -PIPE $$'", 141),
            ("grep x no-such-file | cat", 2),
            ("echo a | grep b", 1),
            ("false 2>&1 |\n  cat # a | b", 1),
            ("(cd /; false | cat)", 1),
            ("x=\"$(false | cat)\"", 1),
            ("f() { false | cat; }; f", 1),
            ("for x in a b; do false; done | cat", 1),
            ("{ trap : EXIT; false; }>/dev/null | cat", 1),
            ("case a in a|b) false | cat;; esac", 1),
            ("if true; then false | cat; fi", 1),
            ("false <<E | cat\n'\nE", 1),
            ("set -e; { false; echo sent; } | cat; echo sent", 1),
            ("false | cat || exit 9", 9),
            ("exec 7>&1 8>&1; exit 3 | cat >&8", 3),
        ] {
            assert_eq!(run(&rewrite(command).unwrap()), (code, String::new()), "{command}");
        }
    }

    #[test]
    fn a_command_without_a_failed_stage_does_what_it_did() {
        for command in [
            "yes | head -1 && echo next",
            "set -eu; yes | head -1; echo next",
            "if yes | grep -q y; then echo found; fi",
            "echo a | LC_ALL=C grep b | wc -l",
            "{ false || true; } | cat",
            "false | cat || true",
            "! echo a | grep b",
            "false; echo $? $# | cat",
            "IFS=:; echo 'a|b' \"c|d's\" e\\|f ${x:-g|h} $((1 | (2))) `echo i | cat` ä | cat",
            "echo done fi } | cat >| /dev/stdout",
            "cat <<-'E' | cat\n\ta | b\n\tE\necho c | \\\n cat",
            "case b in (a|b) echo a | cat;; c) ;; esac | cat",
            "echo a | while read -r x; do echo \"$(echo \"$x\" | cat)\" | cat; done",
            "f() { for x do echo $x | cat; done; }; f a b",
            "{ (echo a | cat) }; echo b | cat & wait",
            "exec 8>&1; echo a | cat >&8",
            "{ echo a >&7 | cat; } 7>&1",
        ] {
            let expected = run(command);
            assert_eq!(expected.0, 0, "{command}");
            assert_eq!(run(&rewrite(command).unwrap()), expected, "{command}");
        }
    }

    #[test]
    fn a_command_without_a_pipeline_is_unchanged() {
        for command in ["./charge", "a || b", "jq '.a | .b'", "case $a in a|b) c;; esac"] {
            assert_eq!(rewrite(command).unwrap(), command);
        }
    }
}
