//! Finds typos in a command before any message is taken.
//!
//! Releasing a message uses up one of its deliveries, so a broken worker that is restarted in a loop would eventually
//! dead-letter it. These checks never run the command, and pass anything that they cannot decide.

use std::path::Path;
use std::process::{Output, Stdio};

use rustix::fs::{Access, access};
use tokio::process::Command;

use super::cannot_run_shell;
use super::syntax::{Stage, Syntax, is_literal};
use crate::failure::{CommandError, Failure};
use crate::values::text;

/// Checks the command's syntax, the programs of its first pipeline, and the scripts that they are to interpret.
pub async fn check(command: &str) -> Result<(), Failure> {
    if let Some(obstacle) = obstacle(command).await? {
        return Err(Failure::Conflict(format!(
            "the --exec command has a pipe and {obstacle}, so a failed stage could go unnoticed; no message was taken. \
             Only plain pipelines are run, as in `cd DIR && a | b && c | d`, so move the command into a script. Bash's \
             `set -o pipefail` notices a failed stage there, but it can also fail one before `grep -q` or `head`"
        )));
    }
    match problem(command).await? {
        Some(problem) => Err(CommandError::Invalid(problem).into()),
        None => Ok(()),
    }
}

/// Returns why the stages of a command with a pipe cannot be started separately.
async fn obstacle(command: &str) -> Result<Option<&'static str>, Failure> {
    let syntax = Syntax::of(command);
    if !syntax.has_pipe || syntax.obstacle.is_some() {
        return Ok(syntax.obstacle.filter(|_| syntax.has_pipe));
    }
    for stage in syntax.pipelines.iter().flatten() {
        if !shell(&["-n", "-c", stage.text]).await?.status.success() {
            return Ok(Some("a stage that `sh` cannot parse alone"));
        }
    }
    Ok(None)
}

async fn problem(command: &str) -> Result<Option<String>, Failure> {
    if command.trim().is_empty() {
        return Ok(Some("it is empty".to_owned()));
    }
    let parsed = shell(&["-n", "-c", command]).await?;
    // Where `sh` is bash, a command can change the syntax of its own later lines.
    if !parsed.status.success() && !command.contains("shopt") {
        return Ok(Some(text::short(parsed.stderr.trim_ascii(), ERROR_CHARS_MAX)));
    }
    // Later commands may depend on a changed directory or `PATH`, and one with `||` may cope with a missing program.
    let syntax = Syntax::of(command);
    let first = syntax.pipelines.first().filter(|_| !command.contains("||"));
    for stage in first.into_iter().flatten() {
        if let Some(problem) = missing_file(&leading_words(stage)).await? {
            return Ok(Some(problem));
        }
    }
    Ok(None)
}

async fn missing_file(words: &[&str]) -> Result<Option<String>, Failure> {
    let Some(&program) = words.first().filter(|word| !word.starts_with('-')) else {
        return Ok(None);
    };
    let lookup = ["-c", r#"command -v -- "$1""#, "sh", program];
    let is_path = program.contains('/');
    Ok(if is_path && Path::new(program).exists() && !is_executable(program) {
        Some(format!("{program} is not an executable file"))
    } else if !shell(&lookup).await?.status.success() {
        Some(format!("{program}: not found"))
    } else {
        let missing = script(words).filter(|script| !Path::new(script).exists());
        missing.map(|script| format!("{script}: no such file"))
    })
}

async fn shell(args: &[&str]) -> Result<Output, Failure> {
    let mut shell = Command::new("sh");
    let output = shell.args(args).stdin(Stdio::null()).output();
    output.await.map_err(cannot_run_shell)
}

fn is_executable(path: &str) -> bool {
    Path::new(path).is_file() && access(path, Access::EXEC_OK).is_ok()
}

/// Returns the words at the start of a simple command, up to the first that the shell would expand.
fn leading_words<'a>(stage: &Stage<'a>) -> Vec<&'a str> {
    let words = stage.words.iter().copied().filter(|_| !stage.defines_function());
    words.take_while(|word| is_literal(word)).skip_while(|&word| word == "exec").collect()
}

/// Returns the script in `INTERPRETER SCRIPT ...`. Interpreters report a missing script with an ordinary exit code.
fn script<'a>(words: &[&'a str]) -> Option<&'a str> {
    let [program, script, ..] = *words else {
        return None;
    };
    let name = program.rsplit('/').next()?;
    let name = name.trim_end_matches(|c: char| c.is_ascii_digit() || c == '.');
    let is_file = match name {
        "sh" | "dash" | "python" | "perl" | "ruby" | "php" => true,
        // Bash also searches `PATH`, and Node.js adds missing extensions.
        "bash" => !is_in_path(script),
        "node" => script.ends_with("js"),
        _ => false,
    };
    (is_file && !script.starts_with(['-', '+'])).then_some(script)
}

fn is_in_path(name: &str) -> bool {
    let path = std::env::var_os("PATH").unwrap_or_default();
    std::env::split_paths(&path).any(|directory| directory.join(name).exists())
}

/// The longest syntax error that is shown.
const ERROR_CHARS_MAX: usize = 300;

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn typos_are_found_without_running_the_command() {
        for (command, expected) in [
            (" ", "empty"),
            ("no-such-program --flag", "no-such-program: not found"),
            ("exec ./no-such-program", "./no-such-program: not found"),
            ("./Cargo.toml", "not an executable file"),
            ("sh no-such-script.sh", "no-such-script.sh: no such file"),
            ("echo 'unclosed", "sh"),
            ("no-such-program 'a;b'; true", "no-such-program: not found"),
            ("grep 'a|b' | no-such-program | cat", "no-such-program: not found"),
        ] {
            let found = problem(command).await.unwrap().expect(command);
            assert!(found.contains(expected), "{command}: {found}");
        }
    }

    #[tokio::test]
    async fn commands_that_may_work_pass() {
        for command in [
            "cat",
            "exit 3",
            "sh -c true",
            "sh Cargo.toml",
            "A=1 cat",
            "$HANDLER",
            "./$MILLPOND_KEY",
            "no-such-program || true",
            "handle () { cat; }; handle",
            "case $(cat) in a) true;; esac",
            "echo \"a | b\" 'c | d' e\\|f # g | h",
            "cd /; ./no-such-program",
        ] {
            assert_eq!(problem(command).await.unwrap(), None, "{command}");
        }
    }
}
