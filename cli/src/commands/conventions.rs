//! Checks every command against the conventions that `docs/reference/cli.md` states, so that a new one cannot break them.

use std::collections::{BTreeMap, BTreeSet};

use clap::{Arg, Command};

use super::{definition, parse};
use crate::args::spelling::names_subscription;
use crate::args::{is_switch, verbs};

/// The last words of the commands that destroy nothing. Every other command needs `--dry-run`.
#[rustfmt::skip]
const HARMLESS: &[&str] = &[
    // These only read.
    "list", "show", "keys", "groups", "export", "redrives", "explain", "wait", "peek", "sqs", "status", "doctor", "verify",
    "dump", "completions", "find", "finished", "stats", "schema", "tasks", "running", "workers", "jobs", "parts",
    // These only add, or are undone by another command.
    "serve", "send", "create", "new", "invite", "restore", "man", "pause", "resume", "transfer", "schedule update",
    "schedule run-now", "task limit",
    // These work on temporary data of their own.
    "dev", "demo", "bench", "chaos",
    // It consumes messages, and has `--release` to leave them.
    "receive",
    // It deletes only the rows that it has published.
    "relay",
    // It changes nothing in the broker.
    "alerts test",
];

/// An option's name, its letter, the name of its value, and values that it must take.
type Convention = (&'static str, Option<char>, Option<&'static str>, &'static [&'static str]);

/// The options that express a shared idea.
#[rustfmt::skip]
const SHARED: &[Convention] = &[
    ("limit",   Some('n'), Some("N"),        &["5"]),
    ("from",    None,      Some("POSITION"), &["earliest", "latest", "7", "10m ago", "2026-01-31T09:30:00Z"]),
    ("offset",  None,      Some("N,.."),     &["0", "0,1"]),
    ("at",      None,      Some("TIME"),     &["10m ago", "2026-01-31 09:30:00Z", "@1769851800"]),
    ("since",   None,      Some("TIME"),     &["10m ago", "2026-01-31 09:30:00Z", "yesterday 14:05"]),
    ("until",   None,      Some("TIME"),     &["10m ago", "2026-01-31 09:30:00Z", "yesterday 14:05"]),
    ("delay",   Some('d'), Some("DURATION"), &["2h 30m"]),
    ("wait",    Some('w'), None,             &[]),
    ("no-wait", None,      None,             &[]),
    ("dry-run", None,      None,             &[]),
    ("yes",     Some('y'), None,             &[]),
];

/// The start of a command's path, and an option that has long meant something else there.
const OTHER_MEANINGS: &[(&str, &str)] = &[("backup", "from"), ("log dump", "from")];

/// Names that must not be used for a shared idea, each with the proper one. A command may keep one beside the proper name.
const IMPROPER: &[(&str, &str)] = &[
    ("count", "limit"),
    ("max", "limit"),
    ("start", "from"),
    ("offsets", "offset"),
    ("in", "delay"),
    ("preview", "dry-run"),
    ("check", "dry-run"),
    ("async", "no-wait"),
    ("detach", "no-wait"),
];

/// Returns every command that can be run, with its path.
fn leaves() -> Vec<(String, Command)> {
    fn add(command: &Command, path: &str, found: &mut Vec<(String, Command)>) {
        if !command.has_subcommands() {
            found.push((path.to_owned(), command.clone()));
        }
        for child in command.get_subcommands() {
            add(child, format!("{path} {}", child.get_name()).trim_start(), found);
        }
    }
    let mut root = definition().disable_help_subcommand(true);
    root.build();
    let mut found = Vec::new();
    add(&root, "", &mut found);
    assert!(found.len() > 60, "{}", found.len());
    found
}

fn option<'a>(command: &'a Command, name: &str) -> Option<&'a Arg> {
    command
        .get_arguments()
        .find(|arg| arg.get_long_and_visible_aliases().is_some_and(|names| names.contains(&name)))
}

fn has(command: &Command, name: &str) -> bool {
    option(command, name).is_some()
}

/// Returns whether an option's own parser takes a value.
fn accepts(arg: &Arg, value: &str) -> bool {
    let alone = Arg::new("value")
        .value_parser(arg.get_value_parser().clone())
        .value_delimiter(arg.get_value_delimiter());
    let command = Command::new("test").arg(alone);
    command.try_get_matches_from(["test", value]).is_ok()
}

/// Returns the meaning of a command line, in a form that can be compared.
fn meaning(line: &str) -> Result<String, String> {
    let words = std::iter::once("millpond").chain(line.split_whitespace());
    parse(words).map(|cli| format!("{cli:?}")).map_err(|error| error.to_string())
}

/// Returns the arguments that a command needs after its topic and subscription.
fn completion(path: &str) -> &'static str {
    let candidates = ["", "7", "--all", "--all --delay 1h", "--lease 5s", "--offset 7"];
    let fits = |rest: &&str| meaning(&format!("{path} orders billing {rest}")).is_ok();
    let found = candidates.into_iter().find(fits);
    found.unwrap_or_else(|| panic!("add the arguments that `{path}` needs to this test"))
}

#[test]
fn a_shared_idea_has_one_name_one_letter_and_one_grammar() {
    for (path, command) in leaves() {
        for &(name, short, value_name, values) in SHARED {
            let is_other =
                |(start, other): &(&str, &str)| path.starts_with(start) && *other == name;
            let Some(arg) = option(&command, name).filter(|_| !OTHER_MEANINGS.iter().any(is_other))
            else {
                continue;
            };
            let named = arg.get_value_names().filter(|_| arg.get_action().takes_values());
            let found = (arg.get_short(), named.map(|names| names[0].as_str()));
            assert_eq!(found, (short, value_name), "{path} --{name}");
            for value in values {
                assert!(accepts(arg, value), "{path} --{name} {value}");
            }
        }
        let is_listing = ["list", "redrives", "keys", "dump"].contains(&command.get_name());
        assert!(!is_listing || has(&command, "limit"), "{path} needs --limit");
        for (improper, proper) in IMPROPER {
            assert!(!has(&command, improper) || has(&command, proper), "{path} needs --{proper}");
        }
        assert_eq!(has(&command, "wait"), has(&command, "no-wait"), "{path}");
        // The outbox's commands are single statements in a database.
        assert!(
            !has(&command, "all") || has(&command, "wait") || path.starts_with("outbox"),
            "{path} starts a bulk action"
        );
        assert!(!has(&command, "delay") || has(&command, "at"), "{path} needs --at");
    }
}

#[test]
fn an_option_has_the_same_letter_wherever_that_letter_is_free() {
    let leaves = leaves();
    let mut letters = BTreeMap::new();
    for arg in leaves.iter().flat_map(|(_, command)| command.get_arguments()) {
        letters.extend(arg.get_long().zip(arg.get_short()));
    }
    // A subscription's `--rate` is one of its settings, which have no letters.
    let is_setting = |path: &str, name: &str| path.starts_with("subscription") && name == "rate";
    for (path, command) in &leaves {
        let taken: BTreeSet<char> = command.get_arguments().filter_map(Arg::get_short).collect();
        for (name, letter) in letters.iter().filter(|(name, _)| !is_setting(path, name)) {
            // An alias has no letter of its own.
            let named = option(command, name).filter(|arg| arg.get_long() == Some(name));
            match named.map(Arg::get_short) {
                Some(Some(own)) => assert_eq!(own, *letter, "{path} --{name}"),
                Some(None) => assert!(taken.contains(letter), "{path} --{name} needs -{letter}"),
                None => {}
            }
        }
    }
}

#[test]
fn every_rate_is_accepted_as_it_is_printed() {
    for (path, command) in leaves() {
        let is_rate = |arg: &&Arg| arg.get_long().is_some_and(|name| name.ends_with("rate"));
        for arg in command.get_arguments().filter(is_rate) {
            assert!(accepts(arg, "100/s") && accepts(arg, "100"), "{path} {arg}");
            assert!(!accepts(arg, "fast"), "{path} {arg}");
        }
    }
}

#[test]
fn every_destructive_command_has_a_dry_run() {
    for (path, command) in leaves() {
        let is_harmless = HARMLESS.contains(&command.get_name()) || HARMLESS.contains(&&*path);
        assert!(has(&command, "dry-run") != is_harmless, "{path}");
        assert!(!is_harmless || !has(&command, "yes"), "{path}");
    }
}

#[test]
fn every_verb_has_its_synonyms() {
    for (path, command) in leaves() {
        let names: Vec<&str> = command.get_visible_aliases().chain([command.get_name()]).collect();
        for group in verbs::SYNONYMS {
            let found = group.iter().filter(|verb| names.contains(verb)).count();
            assert!(found == 0 || found == group.len(), "{path}: {names:?}");
        }
    }
    assert_eq!(meaning("bulk info 1").unwrap(), meaning("bulk show 1").unwrap());
}

#[test]
fn a_subscription_is_accepted_as_it_is_printed() {
    for (path, command) in leaves() {
        // `subscription list` takes only a topic.
        let is_about_one = path.starts_with("subscription") && command.get_name() != "list";
        let is_named = command.get_arguments().any(|arg| arg.get_id() == "subscription");
        assert_eq!(names_subscription(&command), is_about_one || is_named, "{path}");
        if names_subscription(&command) {
            let rest = completion(&path);
            let expected = meaning(&format!("{path} orders billing {rest}"));
            for names in ["orders/billing", "orders orders/billing", "-o human orders/billing"] {
                assert_eq!(meaning(&format!("{path} {names} {rest}")), expected, "{path} {names}");
            }
        }
    }
}

#[test]
fn every_command_has_a_description() {
    for (path, command) in leaves() {
        assert!(command.get_about().is_some(), "{path}");
    }
}

#[test]
fn a_boolean_setting_is_accepted_in_every_form() {
    let mut count = 0;
    for (path, command) in leaves() {
        for arg in command.get_arguments().filter(|arg| arg.get_action().takes_values()) {
            let is_boolean =
                accepts(arg, "true") && accepts(arg, "false") && !accepts(arg, "maybe");
            assert_eq!(is_switch(arg), is_boolean, "{path} {arg}");
            // The rewriting of command lines counts on this.
            let values_max = arg.get_num_args().map_or(1, |range| range.max_values());
            assert!(arg.is_positional() || values_max == 1, "{path} {arg}");
            let Some(name) = arg.get_long().filter(|_| is_boolean) else {
                continue;
            };
            let names = if names_subscription(&command) { "orders billing" } else { "orders" };
            let with = |form: &str| {
                meaning(&format!("{path} {} {names}", form.replace('X', name))).unwrap()
            };
            let on = with("--X");
            let off = with("--no-X");
            assert_ne!(on, off, "{path} --{name}");
            assert!(with("--X=true") == on && with("--X true") == on, "{path} --{name}");
            assert!(with("--X=false") == off && with("--X false") == off, "{path} --{name}");
            count += 1;
        }
    }
    assert!(count >= 6, "{count}");
}

#[test]
fn only_names_and_switches_are_rewritten() {
    for (line, same) in [
        ("subscription create --fair true work", "subscription create --fair=true true work"),
        ("subscription show orders/-x -o json", "-o json subscription show -- orders -x"),
        ("subscription seek -- orders/billing 7", "subscription seek orders billing 7"),
        ("dead-letters ls --search a/b a/b", "dead-letters list a b --search=a/b"),
        ("message cancel -yan 5 a/b", "message cancel a b --yes --all --limit=5"),
        ("message cancel -yan5 a/b", "message cancel a b --yes --all --limit=5"),
        ("receive -x ./bin/run a/b", "receive a b --exec=./bin/run"),
        ("--data a/b receive c/d", "receive c d --data=a/b"),
        ("message reschedule a/b -a --in 1h", "message reschedule a b -a --delay=1h"),
    ] {
        assert_eq!(meaning(line).unwrap(), meaning(same).unwrap(), "{line}");
    }
    let sent = meaning("send orders a/b -- --no-fair -- -").unwrap();
    assert!(sent.contains(r#"["a/b", "--no-fair", "--", "-"]"#), "{sent}");
    for line in [
        "subscription show orders/",
        "subscription show orders/billing billing",
        "subscription create orders billing --fair --no-fair",
        "subscription create orders billing --no-lease",
        "send orders a --delay 1h --at @1769851800",
        "dead-letters redrive orders billing --all --wait --no-wait",
    ] {
        assert!(meaning(line).is_err(), "{line} must be refused");
    }
}
