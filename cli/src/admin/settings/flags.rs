//! The flags of `topic` and `subscription` `create` and `update`, built from the table of settings.

use std::ffi::OsStr;

use clap::builder::{PossibleValue, TypedValueParser};
use clap::error::ErrorKind;
use clap::{Arg, ArgAction, ArgGroup, ArgMatches, Args, Command, FromArgMatches};
use millpond_api::settings::{Change, Kind, Setting, Settings, Spelling, Storage};
use serde_json::Value;

use crate::args::Kinds;

/// The ID of the group of all these flags.
pub const SETTINGS: &str = "settings";

/// The settings that the flags give.
#[derive(Debug)]
pub struct SettingsArgs<S: Settings> {
    pub change: Change<S>,
}

impl<S: Settings> Args for SettingsArgs<S> {
    fn augment_args(command: Command) -> Command {
        let names = S::TABLE.iter().map(|setting| setting.name);
        command
            .args(S::TABLE.iter().map(flag))
            .group(ArgGroup::new(SETTINGS).multiple(true).args(names))
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

impl<S: Settings> FromArgMatches for SettingsArgs<S> {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let mut change = Change::default();
        for setting in S::TABLE {
            let Some(texts) = matches.get_many::<String>(setting.name) else {
                continue;
            };
            let value: Value = match setting.kind {
                Kind::Filter => texts.cloned().collect(),
                _ => texts.cloned().collect::<String>().into(),
            };
            change.give(setting, &value).map_err(|error| {
                let text = format!("--{}: {error}", setting.flag());
                clap::Error::raw(ErrorKind::ValueValidation, text)
            })?;
        }
        change.check().map_err(|error| {
            clap::Error::raw(ErrorKind::ArgumentConflict, error.message(Spelling::Flags))
        })?;
        Ok(Self { change })
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        *self = Self::from_arg_matches(matches)?;
        Ok(())
    }
}

fn flag<S: Settings>(setting: &'static Setting<S>) -> Arg {
    // clap wants names that live as long as the program.
    let arg = Arg::new(setting.name)
        .long(&*setting.flag().leak())
        .value_name(value_name(setting))
        .help(help(setting));
    let arg = match setting.kind {
        // The conditions are checked together.
        Kind::Filter => return arg.action(ArgAction::Append),
        Kind::Flag => arg.switch(),
        _ if setting.name == "mode" => arg.short('m'),
        _ => arg,
    };
    arg.value_parser(Checked(setting))
}

fn value_name<S>(setting: &Setting<S>) -> &'static str {
    match setting.kind {
        Kind::Text => "TEXT",
        Kind::Topic => "TOPIC",
        Kind::Url => "URL",
        Kind::Flag => "BOOL",
        Kind::Count | Kind::LargeCount => "N",
        Kind::Duration => "DURATION",
        Kind::Durations => "DURATIONS",
        Kind::Size => "SIZE",
        Kind::Rate => "RATE",
        Kind::Multiplier => "FACTOR",
        Kind::Codes => "CODES",
        Kind::Choice(_) | Kind::Either(_) => "CHOICE",
        Kind::Filter => "COND",
    }
}

fn help<S: Settings>(setting: &Setting<S>) -> String {
    let note = match setting.kind {
        _ if setting.is_fixed => " Fixed at creation.",
        Kind::Filter => " Repeat the option for each condition; `none` removes the filter.",
        Kind::Rate => " Write it like `100/s`, `20/min` or `1/10s`; `none` removes it.",
        Kind::Url => " `none` removes it.",
        Kind::Codes => " `none` removes them.",
        _ if setting.storage == Storage::Limit => " `none` removes the limit.",
        _ => "",
    };
    let text = format!("{}{note}", setting.help);
    let text = text.trim_end_matches('.');
    match setting.kind {
        Kind::Text | Kind::Filter => text.to_owned(),
        _ => format!("{text} [default: {}]", setting.default_text()),
    }
}

/// Checks a value while the command line is parsed, and tells the help and the completions the possible ones.
#[derive(Clone)]
struct Checked<S: 'static>(&'static Setting<S>);

impl<S: Settings> TypedValueParser for Checked<S> {
    type Value = String;

    fn parse_ref(
        &self,
        command: &Command,
        arg: Option<&Arg>,
        value: &OsStr,
    ) -> Result<String, clap::Error> {
        let setting = self.0;
        let check = move |text: &str| {
            // An unset shell variable must not turn pushing off.
            if setting.kind == Kind::Url && text.trim().is_empty() {
                return Err("the URL is empty; to remove it, give `none`".to_owned());
            }
            let given = Change::<S>::default().give(setting, &text.into());
            given.map(|()| text.to_owned())
        };
        check.parse_ref(command, arg, value)
    }

    fn possible_values(&self) -> Option<Box<dyn Iterator<Item = PossibleValue> + '_>> {
        match (self.0.kind, self.0.kind.words()) {
            (Kind::Flag, _) => {
                Some(Box::new(["true", "false"].into_iter().map(PossibleValue::new)))
            }
            (_, []) => None,
            (_, words) => Some(Box::new(
                words.iter().map(|&(word, help)| PossibleValue::new(word).help(help)),
            )),
        }
    }
}
