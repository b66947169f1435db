//! Sorts the commands of `millpond --help` under headings, which clap cannot do.

use clap::Command;

/// The headings in order, each with its commands. Any other command goes under [`OTHERS`].
#[rustfmt::skip]
const GROUPS: [(&str, &[&str]); 4] = [
    ("Tasks and jobs",      &["task", "job", "schedule"]),
    ("Health",              &["status", "doctor", "stats", "alerts"]),
    ("Topics and messages", &["send", "receive", "peek", "topic", "subscription", "message", "dead-letters", "bulk", "apply", "export"]),
    ("Running a broker",    &["serve", "cluster", "backup", "token", "outbox", "log"]),
];
const OTHERS: &str = "Other";

/// Lists the subcommands of the root in the order of their groups.
#[must_use]
pub fn sorted(root: Command) -> Command {
    let names = || GROUPS.iter().flat_map(|(_, names)| names.iter());
    root.mut_subcommands(|child| {
        let place = names().position(|name| *name == child.get_name());
        let place = place.unwrap_or_else(|| names().count() + child.get_display_order());
        child.display_order(place)
    })
}

/// Gives the [`sorted`] root a help text with the headings.
///
/// Scripts take the list to be the lines below `Commands:` that start with two spaces, and a command to follow those
/// directly. So a heading has three spaces, and the line before it has two.
#[must_use]
pub fn with_headings(root: Command, is_long: bool) -> Command {
    let help = if is_long { root.clone().render_long_help() } else { root.clone().render_help() };
    let plain = help.to_string();
    let styled = help.ansi().to_string();
    let style = *root.get_styles().get_header();
    let mut lines = Vec::new();
    let mut section = "";
    let mut heading = None;
    for (line, styled) in plain.lines().zip(styled.lines()) {
        if !line.is_empty() && !line.starts_with(' ') {
            section = line;
        }
        let entry = line.strip_prefix("  ").filter(|_| section == "Commands:");
        let name = entry.and_then(|entry| entry.split(' ').next());
        if let Some(name) = name.filter(|name| !name.is_empty()) {
            let group = GROUPS.iter().find(|(_, names)| names.contains(&name));
            let own = group.map_or(OTHERS, |(heading, _)| heading);
            if heading != Some(own) {
                lines.extend(heading.map(|_| "  ".to_owned()));
                lines.push(format!("   {style}[{own}]{style:#}"));
                heading = Some(own);
            }
        }
        lines.push(styled.to_owned());
    }
    root.override_help(lines.join("\n"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::{definition, parse};

    #[test]
    fn every_form_of_the_help_starts_with_tasks_and_has_each_heading_once() {
        for line in ["millpond", "millpond -h", "millpond --help", "millpond help"] {
            let help = parse(line.split(' ')).unwrap_err().to_string();
            assert!(help.contains("Commands:\n   [Tasks and jobs]\n  task "), "{line}: {help}");
            let list = help.lines().skip_while(|it| *it != "Commands:").skip(1);
            let mut list = list.take_while(|it| it.starts_with("  "));
            assert!(list.any(|it| it.starts_with("  completions ")), "{help}");
            for heading in GROUPS.iter().map(|(heading, _)| *heading).chain([OTHERS]) {
                assert_eq!(help.matches(&format!("\n   [{heading}]\n")).count(), 1, "{help}");
            }
        }
    }

    #[test]
    fn every_grouped_command_exists() {
        let root = definition();
        for name in GROUPS.iter().flat_map(|(_, names)| names.iter()) {
            assert!(root.find_subcommand(name).is_some(), "{name}");
        }
    }
}
