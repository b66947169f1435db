//! Checks that every `millpond` command in the operator's manual parses. `tests/clients/operations/test_runbooks.py` runs many of them.

use clap::error::ErrorKind;

const PAGES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/operate");
const RECIPES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../deploy/README.md");
/// A value for each placeholder that does not parse as it is.
const PLACEHOLDERS: &[(&str, &str)] = &[
    ("OFFSET", "7"),
    ("ID", "abf94b00-0000-8001-8000-00000000002c"),
    ("NUMBER", "7"),
    ("N", "7"),
    ("INDEX", "7"),
    ("URL", "file:///backups"),
    ("$BACKUPS", "file:///backups"),
    ("$BEFORE", "2026-01-31T09:30:00Z"),
];
/// The words after which `millpond` is a command, and not a user or a namespace.
const BEFORE_COMMAND: &[&str] = &["$", "--", "{", "sudo", "millpond-1"];

#[test]
fn every_command_in_the_operators_manual_parses() {
    let mut count = 0;
    let mut errors = Vec::new();
    let pages = std::fs::read_dir(PAGES).unwrap().map(|entry| entry.unwrap().path());
    for path in pages.chain([std::path::PathBuf::from(RECIPES)]) {
        if path.extension().is_none_or(|extension| extension != "md") {
            continue;
        }
        let page = std::fs::read_to_string(&path).unwrap();
        for (code, is_block) in code_of(&page.replace("\\\n", " ")) {
            for words in invocations(code) {
                count += 1;
                let Err(error) = crate::commands::parse(&words) else {
                    continue;
                };
                // A sentence may name a command without its arguments, and a block may leave some to the environment.
                let is_excused = match error.kind() {
                    ErrorKind::MissingRequiredArgument => {
                        !is_block || (words[1] == "backup" && page.contains("MILLPOND_BACKUP="))
                    }
                    ErrorKind::MissingSubcommand
                    | ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand => !is_block,
                    kind => matches!(kind, ErrorKind::DisplayHelp | ErrorKind::DisplayVersion),
                };
                if !is_excused {
                    errors.push(format!("{}: {code}\n{error}", path.display()));
                }
            }
        }
    }
    assert!(errors.is_empty(), "{}", errors.join("\n"));
    assert!(count > 120, "only {count} commands were recognized");
}

/// Returns each line of a code block with `true`, and each code span with `false`.
fn code_of(page: &str) -> Vec<(&str, bool)> {
    let mut found = Vec::new();
    let mut is_fenced = false;
    for line in page.lines() {
        if line.trim_start().starts_with("```") {
            is_fenced = !is_fenced;
        } else if is_fenced || line.starts_with("    ") {
            found.push((line, true));
        } else {
            found.extend(line.split('`').skip(1).step_by(2).map(|span| (span, false)));
        }
    }
    found
}

/// Returns the arguments of each `millpond` command in a line of shell.
fn invocations(line: &str) -> Vec<Vec<String>> {
    let line = line.replace("$(", " ; ").replace([')', ';'], " ; ");
    let words = shlex::split(&line).unwrap_or_default();
    let is_operator = |word: &String| word.starts_with(['|', '<', '>', '&', ';']);
    let value = |word: &String| {
        let known = PLACEHOLDERS.iter().find(|(name, _)| name == word);
        known.map_or_else(|| word.clone(), |(_, value)| (*value).to_owned())
    };
    let command = |part: &[String]| {
        let is_prefix = |word: &String| BEFORE_COMMAND.contains(&&**word) || word.contains('=');
        let is_start =
            |&at: &usize| part[at] == "millpond" && (at == 0 || is_prefix(&part[at - 1]));
        let start = (0..part.len()).find(is_start)?;
        Some(part[start..].iter().map(value).collect::<Vec<_>>())
    };
    let commands = words.split(is_operator).filter_map(command);
    commands.filter(|words| words.len() > 1).collect()
}
