//! The sources of `push.allow`, and the checks of the files that `[push]` names. No broker is started.

use serde_json::{Value, json};

use crate::common::millpond;

const FILE: &str = "push.allow = ['https://file.example']";

/// Runs `serve` with a configuration file, and returns its output, or its error output if it fails.
fn serve(file: &str, variable: &str, arguments: &[&str]) -> Result<String, String> {
    let directory = tempfile::tempdir().unwrap();
    std::fs::write(directory.path().join("millpond.toml"), file).unwrap();
    let mut command = millpond();
    command.current_dir(directory.path());
    command.env("MILLPOND_PUSH_ALLOW", variable);
    command.args(["serve", "--config", "millpond.toml", "--output", "json"]);
    let output = command.args(arguments).output().unwrap();
    if output.status.success() {
        Ok(String::from_utf8(output.stdout).unwrap())
    } else {
        Err(String::from_utf8(output.stderr).unwrap())
    }
}

#[test]
fn the_flag_replaces_the_variable_which_replaces_the_file() {
    let allowed = |variable: &str, flags: &[&str]| {
        let printed = serve(FILE, variable, &[&["--print-config"][..], flags].concat());
        serde_json::from_str::<Value>(&printed.unwrap()).unwrap()["push"]["allow"].clone()
    };
    assert_eq!(allowed("", &[]), json!(["https://file.example"]));
    let variable = "http://a, http://b,";
    assert_eq!(allowed(variable, &[]), json!(["http://a", "http://b"]));
    let flags = ["--push-allow", "http://c", "--push-allow", "http://d"];
    assert_eq!(allowed(variable, &flags), json!(["http://c", "http://d"]));
    assert_eq!(allowed(variable, &["--push-allow", ""]), json!([]));
}

#[test]
fn checking_the_configuration_finds_a_bad_origin_and_a_missing_file() {
    let error = serve("", "https://a.example/hunter", &["--check-config"]).unwrap_err();
    assert!(error.contains("write only https://a.example"), "{error}");
    assert!(!error.contains("hunter"), "{error}");

    let file = "push.origins.'http://a'.headers_file = 'missing'";
    let error = serve(file, "http://a", &["--check-config"]).unwrap_err();
    assert!(error.contains("`headers_file` for http://a"), "{error}");
}
