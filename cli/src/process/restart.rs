//! Replaces this process with the same command.

use std::collections::BTreeMap;
use std::os::unix::process::CommandExt;
use std::process::Command;

use super::{logging, platform};

/// Runs the command again with these further variables, which releases all ports and files. Returns only on failure.
pub fn restart(variables: &BTreeMap<&str, &str>) -> std::io::Error {
    logging::finish();
    let mut args = std::env::args_os();
    let mut command = Command::new(platform::own_program());
    command.arg0(args.next().unwrap_or_default()).args(args).envs(variables).exec()
}
