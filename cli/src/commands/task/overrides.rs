//! The flags of `millpond task limit`, built from the table of a task's settings.

use clap::error::ErrorKind;
use clap::{Arg, ArgMatches, Args, Command, FromArgMatches};
use millpond_api::settings::{TaskSetting, TaskSettingKind};
use millpond_client::TaskRules;

/// The settings that the flags give.
#[derive(Debug)]
pub struct OverrideArgs(pub TaskRules);

impl Args for OverrideArgs {
    fn augment_args(command: Command) -> Command {
        command.args(TaskSetting::overridable().map(flag))
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

impl FromArgMatches for OverrideArgs {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let mut rules = TaskRules::new();
        for setting in TaskSetting::overridable() {
            if let Some(text) = matches.get_one::<String>(setting.name) {
                let given = setting.give(&mut rules, text);
                given.map_err(|error| clap::Error::raw(ErrorKind::ValueValidation, error))?;
            }
        }
        Ok(Self(rules))
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        *self = Self::from_arg_matches(matches)?;
        Ok(())
    }
}

fn flag(setting: &'static TaskSetting) -> Arg {
    let value_name = match setting.kind {
        TaskSettingKind::Count | TaskSettingKind::Limit => "N",
        TaskSettingKind::Rate => "RATE",
        TaskSettingKind::Duration => "DURATION",
        TaskSettingKind::Codes => "CODES",
    };
    let help = setting.help.trim_end_matches('.');
    let help = match help.split_once(". Default: ") {
        Some((text, default)) => format!("{text} [default: {default}]"),
        None if setting.is_limit() => format!("{help}, or `none`"),
        None => help.to_owned(),
    };
    let check = |text: &str| setting.give(&mut TaskRules::new(), text).map(|()| text.to_owned());
    // clap wants names that live as long as the program.
    let arg = Arg::new(setting.name)
        .long(&*setting.name.replace('_', "-").leak())
        .value_name(value_name)
        .help(help)
        .value_parser(check);
    match (setting.name, setting.overridden_as()) {
        ("rate", _) => arg.short('r'),
        ("max_in_flight", _) => arg.visible_alias("concurrency"),
        (name, Some(whole)) if name != whole => arg.requires(whole),
        _ => arg,
    }
}
