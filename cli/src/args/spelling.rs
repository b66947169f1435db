//! Accepts the spellings that clap cannot express, by rewriting the command line before it is parsed.
//!
//! | written | parsed as | where |
//! |---|---|---|
//! | `orders/billing`, `orders orders/billing` | `orders billing` | the first two arguments are a topic and its subscription |
//! | `--no-fair`, `--fair false` | `--fair=false` | the option is a [switch](super::Kinds::switch) |
//!
//! The clap definitions decide where a rule applies, so a new command or setting needs nothing here. The values of
//! options and all other arguments stay as they are.

use std::ffi::OsString;

use clap::{Arg, ArgMatches, Command};

use super::is_switch;

/// The meaning of `true` or `false` after a switch.
#[derive(Copy, Clone, PartialEq, Eq)]
enum AfterSwitch {
    Value,
    Argument,
}

/// Parses a command line, whose first word is the program.
pub fn matches(command: &mut Command, words: &[OsString]) -> Result<ArgMatches, clap::Error> {
    // `subscription create --fair true work` is complete only if `true` is the name of the topic.
    let usual = rewrite(command, words, AfterSwitch::Value);
    let literal = rewrite(command, words, AfterSwitch::Argument);
    match command.try_get_matches_from_mut(&usual) {
        Err(error) if literal != usual => command.try_get_matches_from_mut(literal).or(Err(error)),
        result => result,
    }
}

/// Returns whether a command's first two arguments are a topic and a subscription.
#[must_use]
pub fn names_subscription(command: &Command) -> bool {
    let mut ids = command.get_positionals().map(|arg| arg.get_id().as_str());
    matches!((ids.next(), ids.next()), (Some("topic"), Some("subscription" | "name")))
}

/// Returns the two names of a `TOPIC/SUBSCRIPTION` that was given where the command takes only a topic.
#[must_use]
pub fn misplaced_subscription(mut matches: &ArgMatches) -> Option<(String, String)> {
    let mut path = Vec::new();
    while let Some((name, inner)) = matches.subcommand() {
        path.push(name);
        matches = inner;
    }
    let ids: &[&str] = match path[..] {
        // The broker says which characters a new name may have.
        ["topic", "create"] => &[],
        ["topic", _] => &["name"],
        _ => &["topic", "topics"],
    };
    let given = ids.iter().filter_map(|id| matches.try_get_raw(id).ok().flatten());
    let (topic, name) = given.flatten().find_map(|value| split(value.to_str()?))?;
    Some((topic.to_owned(), name.to_owned()))
}

fn rewrite(root: &Command, words: &[OsString], after: AfterSwitch) -> Vec<OsString> {
    let mut words = words.iter().cloned().peekable();
    let mut line: Vec<OsString> = words.next().into_iter().collect();
    let mut command = root;
    // The positional arguments so far, up to the second.
    let mut names: Vec<OsString> = Vec::new();
    let mut has_options = true;
    // A name that starts with a hyphen must not become an option. It goes behind `--`, as do the arguments after it.
    let mut escaped: Vec<OsString> = Vec::new();
    while let Some(word) = words.next() {
        let text = word.to_string_lossy().into_owned();
        // The root has the options that all commands share.
        let options = || command.get_arguments().chain(root.get_arguments());
        if has_options && text == "--" {
            has_options = false;
        } else if has_options && let Some(name) = text.strip_prefix("--") {
            let find = |name: &str| options().find(|arg| has_long(arg, name));
            let negated = name.strip_prefix("no-");
            let negated = negated.filter(|name| find(name).is_some_and(is_switch));
            let is_value = |next: &OsString| {
                after == AfterSwitch::Value && matches!(next.to_str(), Some("true" | "false"))
            };
            match (find(name), negated) {
                (None, Some(name)) => line.push(format!("--{name}=false").into()),
                (Some(arg), _) if is_switch(arg) => line.push(match words.next_if(is_value) {
                    Some(value) => format!("{text}={}", value.display()).into(),
                    None => word,
                }),
                (arg, _) => {
                    line.push(word);
                    line.extend(words.next_if(|_| arg.is_some_and(takes_value)));
                }
            }
        } else if has_options && text.len() > 1 && text.starts_with('-') {
            // In `-yn5`, the first letter that takes a value takes the rest. Only a last letter takes the next word.
            let has_value = |letter: char| {
                options().any(|arg| arg.get_short() == Some(letter) && takes_value(arg))
            };
            let mut from_value = text.chars().skip(1).skip_while(|letter| !has_value(*letter));
            let takes_next = from_value.next().is_some() && from_value.next().is_none();
            line.push(word);
            line.extend(words.next_if(|_| takes_next));
        } else if has_options && let Some(child) = command.find_subcommand(&text) {
            command = child;
            line.push(word);
        } else {
            let path = split(&text).filter(|_| names_subscription(command));
            let arguments: Vec<OsString> = match (&names[..], path) {
                ([], Some((topic, name))) => vec![topic.into(), name.into()],
                ([given], Some((topic, name))) if given == topic => vec![name.into()],
                _ => vec![word],
            };
            for argument in arguments {
                let is_like_option = matches!(argument.as_encoded_bytes(), [b'-', _, ..]);
                names.extend((names.len() < 2).then(|| argument.clone()));
                if !has_options || is_like_option || !escaped.is_empty() {
                    escaped.push(argument)
                } else {
                    line.push(argument)
                }
            }
        }
    }
    if !has_options || !escaped.is_empty() {
        line.push("--".into());
    }
    line.extend(escaped);
    line
}

/// Splits `TOPIC/SUBSCRIPTION`. Neither name can contain a slash.
fn split(text: &str) -> Option<(&str, &str)> {
    let (topic, name) = text.split_once('/')?;
    (!topic.is_empty() && !name.is_empty()).then_some((topic, name))
}

fn has_long(arg: &Arg, name: &str) -> bool {
    let has_alias = |aliases: Vec<&str>| aliases.contains(&name);
    arg.get_long() == Some(name) || arg.get_all_aliases().is_some_and(has_alias)
}

fn takes_value(arg: &Arg) -> bool {
    arg.get_action().takes_values()
}
