//! Finds the sizes, rates and durations on a command line that may have been meant differently.

use clap::{ArgMatches, Command};
use millpond_parse::doubt::{duration_doubt, rate_doubt, size_doubt};

use super::settings::SETTINGS;

/// Returns a warning for each such option. Settings are left out, because their change has its own warnings.
pub fn of_options(command: &Command, matches: &ArgMatches) -> Vec<String> {
    if let Some((name, inner)) = matches.subcommand()
        && let Some(command) = command.find_subcommand(name)
    {
        return of_options(command, inner);
    }
    let groups = command.get_groups().filter(|it| it.get_id() == SETTINGS);
    let settings = Vec::from_iter(groups.flat_map(|group| group.get_args()));
    let options = command.get_arguments();
    let others = options.filter(|arg| !settings.contains(&arg.get_id()));
    Vec::from_iter(others.filter_map(|arg| {
        let doubt = match arg.get_value_names()?.first()?.as_str() {
            "DURATION" => duration_doubt,
            "SIZE" => size_doubt,
            "RATE" | "N/s" => rate_doubt,
            _ => return None,
        };
        let mut values = matches.get_raw(arg.get_id().as_str())?;
        let text = values.find_map(|value| doubt(value.to_str()?))?;
        Some(format!("--{}: {text}", arg.get_long()?))
    }))
}
