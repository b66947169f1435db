//! The command tree with its examples, wrapped for standard output. Parsing, shell completions and
//! man pages all start from [`command`].

mod examples;
mod groups;
#[cfg(test)]
#[cfg(repository)]
mod reference;
#[cfg(test)]
#[cfg(repository)]
mod runbooks;

use std::ffi::OsString;

use clap::error::ErrorKind;
use clap::{Arg, Command};

use crate::args::{is_switch, spelling};
use crate::commands::definition;
use crate::commands::job::by_id::takes_id;
use crate::output::terminal::Screen;

/// Returns the definition of the whole command line.
#[must_use]
pub fn command() -> Command {
    groups::sorted(with_help(definition(), "")).term_width(width(Screen::detect()))
}

/// Returns the response to a request for help, with the commands in groups.
pub fn full(shown: &clap::Error, words: &[OsString]) -> Option<clap::Error> {
    if !matches!(
        shown.kind(),
        ErrorKind::DisplayHelp | ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand
    ) {
        return None;
    }
    let has = |word: &str| words.contains(&word.into());
    let mut command = groups::with_headings(command(), has("--help") || has("help"));
    spelling::matches(&mut command, words).err()
}

fn width(screen: Screen) -> usize {
    match screen {
        Screen::Terminal { columns } => columns.min(WIDTH_MAX),
        Screen::Pipe { columns } => {
            columns.map_or(WIDTH_MAX, |n| n.clamp(PIPE_WIDTH_MIN, WIDTH_MAX))
        }
    }
}

/// Completes the help of `command` and its subcommands. `path` is its name without `millpond`.
fn with_help(command: Command, path: &str) -> Command {
    let examples = examples::render(path);
    let join = |own: Option<String>| {
        let sections: Vec<String> = examples.clone().into_iter().chain(own).collect();
        sections.join("\n\n")
    };
    let short = command.get_after_help().map(ToString::to_string);
    let long = command.get_after_long_help().map(ToString::to_string);
    // With a long help text, `--help` prints `[possible values: ...]` on a line of its own. Scripts
    // read that list, so it must not be wrapped in the middle.
    let mut command = command.after_long_help(join(long.or(short.clone())));
    if examples.is_some() {
        command = command.after_help(join(short));
    }
    let takes_path = spelling::names_subscription(&command);
    let command = command
        .mut_args(|arg| describe_spellings(describe_name(arg, path), takes_path, takes_id(path)));
    command.mut_subcommands(|child| {
        let path = format!("{path} {}", child.get_name());
        with_help(child, path.trim_start())
    })
}

/// Describes the positional names that most commands share, unless the command does so itself.
fn describe_name(arg: Arg, path: &str) -> Arg {
    let kind = match arg.get_id().as_str() {
        _ if arg.get_help().is_some() => return arg,
        // In `topic show NAME`, the first word says what is named.
        "name" => path.split(' ').next().unwrap_or(path),
        kind @ ("topic" | "subscription") => kind,
        _ => return arg,
    };
    let help = format!("The name of the {kind}");
    arg.help(help)
}

/// Adds the forms that [`spelling`] accepts to an argument's help, ahead of its default.
fn describe_spellings(arg: Arg, takes_path: bool, takes_id: bool) -> Arg {
    let forms = match arg.get_long() {
        Some(name) if is_switch(&arg) => format!("--no-{name} turns it off"),
        None if takes_id && arg.get_id() == "topic" => {
            "TOPIC/SUBSCRIPTION, as in orders/billing, gives both names. A job's ID alone gives both and the offset".to_owned()
        }
        None if takes_path && arg.get_id() == "topic" => {
            "TOPIC/SUBSCRIPTION, as in orders/billing, gives both names".to_owned()
        }
        _ => return arg,
    };
    let help = arg.get_help().map(ToString::to_string).unwrap_or_default();
    let (text, default) = help.split_at(help.find(" [default").unwrap_or(help.len()));
    arg.help(format!("{}. {forms}{default}", text.trim_end_matches('.')))
}

/// Longer lines of prose are hard to read.
const WIDTH_MAX: usize = 100;
/// Wide enough for every `[possible values: ...]` list.
const PIPE_WIDTH_MIN: usize = 90;

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns every command with the words that invoke it.
    fn all(command: &Command, parent: &[String]) -> Vec<(Vec<String>, Command)> {
        let path = [parent, &[command.get_name().to_owned()]].concat();
        let children = command.get_subcommands().filter(|child| !child.is_hide_set());
        let mut found: Vec<_> = children.flat_map(|child| all(child, &path)).collect();
        found.push((path, command.clone()));
        found
    }

    /// Returns the arguments of each `millpond` invocation in the examples of a help text.
    fn invocations(help: &str) -> Vec<Vec<String>> {
        let section = help.split_once("Examples:\n").unwrap_or_default().1;
        let section = section.replace("\\\n", " ");
        let indented = |line: &&str| line.is_empty() || line.starts_with(' ');
        let lines = section.lines().take_while(indented);
        let mut found = Vec::new();
        for line in lines.filter(|line| line.contains("millpond ")) {
            let words = shlex::split(line).unwrap_or_else(|| panic!("bad quoting: {line}"));
            let is_operator = |word: &String| ["|", "<", ">", "&", "&&"].contains(&word.as_str());
            for part in words.split(is_operator) {
                let start = part.iter().position(|word| word == "millpond");
                found.extend(start.map(|start| part[start..].to_vec()));
            }
        }
        found
    }

    #[test]
    fn every_command_has_examples_that_parse() {
        for (path, own) in all(&command(), &[]) {
            let examples = invocations(&own.get_after_long_help().unwrap().to_string());
            let is_own = |words: &Vec<String>| words.starts_with(&path);
            assert!(examples.iter().any(is_own), "{path:?} has no example");
            for words in examples {
                if let Err(error) = crate::commands::parse(&words) {
                    panic!("{words:?}: {error}");
                }
            }
        }
    }

    #[test]
    fn every_argument_is_described() {
        for (path, own) in all(&command(), &[]) {
            for arg in own.get_arguments().filter(|arg| !arg.is_hide_set()) {
                assert!(arg.get_help().is_some(), "{path:?}: {}", arg.get_id());
            }
        }
    }

    #[test]
    fn every_example_belongs_to_a_command() {
        let commands = all(&command(), &[]);
        for (name, _) in examples::ALL {
            assert!(commands.iter().any(|(path, _)| path[1..].join(" ") == *name), "{name}");
        }
    }

    fn help(path: &[String], screen: Screen) -> String {
        let words = path.iter().map(String::as_str).chain(["--help"]);
        let command = command().term_width(width(screen));
        command.try_get_matches_from(words).unwrap_err().to_string()
    }

    #[test]
    fn help_fits_the_terminal_and_leaves_examples_unbroken() {
        for (path, own) in all(&command(), &[]) {
            let text = help(&path, Screen::Terminal { columns: 80 });
            // clap does not wrap the usage line.
            for line in text.lines().filter(|line| !line.starts_with("Usage:")) {
                assert!(line.chars().count() <= 80, "{path:?}: {line}");
            }
            let written = own.get_after_long_help().unwrap().to_string();
            assert_eq!(invocations(&text), invocations(&written), "{path:?}");
        }
    }

    #[test]
    fn help_in_a_pipe_stays_readable_for_scripts() {
        for (path, _) in all(&command(), &[]) {
            for columns in [None, Some(1)] {
                let text = help(&path, Screen::Pipe { columns });
                for line in text.lines().filter(|line| line.contains("[possible")) {
                    assert!(line.ends_with(']'), "{path:?}: {line}");
                }
            }
            // A continuation line of an example must not look like the entry of an option.
            let text = help(&path, Screen::Pipe { columns: None });
            for line in text.split_once("Examples:").unwrap().1.lines() {
                let is_flag = line.trim_start().starts_with('-');
                assert!(!is_flag || line.starts_with("       "), "{path:?}: {line}");
            }
        }
    }
}
