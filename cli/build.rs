//! Finds the commit that is being built, for `millpond --version`, and passes on the optimization level.

use std::path::Path;
use std::process::Command;

fn main() {
    let level = std::env::var("OPT_LEVEL").unwrap_or_default();
    println!("cargo::rustc-env=MILLPOND_OPT_LEVEL={level}");
    println!("cargo::rerun-if-env-changed=MILLPOND_COMMIT");
    let given = std::env::var("MILLPOND_COMMIT").ok();
    let commit = given.filter(|commit| !commit.is_empty()).or_else(from_package).or_else(from_git);
    let suffix = commit.map(|commit| format!(" ({commit:.8})"));
    println!(
        "cargo::rustc-env=MILLPOND_VERSION={}{}",
        env!("CARGO_PKG_VERSION"),
        suffix.unwrap_or_default()
    );
}

/// Returns the commit that `cargo package` recorded.
fn from_package() -> Option<String> {
    let info = std::fs::read_to_string(".cargo_vcs_info.json").ok()?;
    let (_, rest) = info.split_once("\"sha1\"")?;
    Some(rest.split('"').nth(1)?.to_owned())
}

/// Returns the commit that is checked out. A copy of the source inside some other repository has none.
fn from_git() -> Option<String> {
    if !Path::new("../.git").exists() {
        return None;
    }
    // The log of HEAD grows with every commit and checkout.
    let log = git(&["--git-path", "logs/HEAD"])?;
    if Path::new(&log).exists() {
        println!("cargo::rerun-if-changed={log}");
    }
    git(&["HEAD"])
}

/// Returns the output of `git rev-parse`.
fn git(args: &[&str]) -> Option<String> {
    let output = Command::new("git").arg("rev-parse").args(args).output();
    let output = output.ok().filter(|output| output.status.success())?;
    Some(String::from_utf8(output.stdout).ok()?.trim().to_owned())
}
