//! Gives every subcommand the usual synonyms of its verb, such as `ls` for `list`.

use clap::Command;

/// A command whose name or alias is in one of these groups answers to the whole group.
pub const SYNONYMS: [&[&str]; 4] =
    [&["list", "ls"], &["show", "info"], &["create", "add", "new"], &["delete", "rm", "remove"]];

/// Adds the synonyms to `command` and all its subcommands.
#[must_use]
pub fn with_synonyms(mut command: Command) -> Command {
    for group in SYNONYMS {
        let (present, missing): (Vec<&'static str>, Vec<&'static str>) =
            group.iter().copied().partition(|verb| answers_to(&command, verb));
        if !present.is_empty() {
            command = command.visible_aliases(missing);
        }
    }
    command.mut_subcommands(with_synonyms)
}

fn answers_to(command: &Command, verb: &str) -> bool {
    command.get_name() == verb || command.get_all_aliases().any(|alias| alias == verb)
}
