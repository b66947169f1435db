//! Values that could be misread: filters, cron expressions, scopes and huge files.

use std::process::Command;

use serde_json::json;

use crate::admin::with_backlog;
use crate::common::{Broker, Run, millpond, run, text};

/// Runs a command with further arguments, which may contain spaces.
fn run_with(broker: &Broker, line: &str, more: &[&str]) -> Run {
    let mut command = broker.command(line);
    command.args(more);
    run(command)
}

/// Runs a command within 1 GB of address space.
fn run_in_little_memory(command: &Command) -> Run {
    let mut limited = Command::new("sh");
    limited.args(["-c", "ulimit -c 0; ulimit -v 1000000; exec \"$@\"", "sh"]);
    limited.arg(command.get_program()).args(command.get_args());
    for (name, _) in command.get_envs() {
        limited.env_remove(name);
    }
    run(limited)
}

#[test]
fn an_ambiguous_filter_is_refused_everywhere_and_its_quoted_form_matches_literally() {
    let broker = with_backlog();
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("topics.toml");
    std::fs::write(&file, "[topics.orders.subscriptions.eu]\nfilter = 'region=de, fr'\n").unwrap();
    for (line, last) in [
        ("subscription create orders eu --filter", "region=de, fr"),
        ("subscription update orders work --filter", "region=de, fr"),
        ("message cancel orders work --all --filter", "region=de, fr"),
        ("dead-letters purge orders work --filter", "region=de, fr"),
        ("apply --file", file.to_str().unwrap()),
    ] {
        let (line, flag) = line.rsplit_once(' ').unwrap();
        let refused = run_with(&broker, line, &[flag, last]);
        assert_ne!(refused.code, 0, "{line}");
        assert!(refused.err.contains(r#"write region=="de"," fr""#), "{refused:?}");
    }

    let quoted = r#"team=="Sales, EMEA""#;
    let created = run_with(&broker, "subscription create orders sales", &["--filter", quoted]);
    assert_eq!(created.code, 0, "{created:?}");
    for team in ["Sales", "Sales, EMEA"] {
        run_with(&broker, "send orders", &[team, "--header", &format!("team={team}")]);
    }
    assert_eq!(broker.good("receive orders sales --limit 1").out, "Sales, EMEA\n");
    assert_eq!(broker.json("status")["remarks"], json!([]));
}

#[test]
fn a_filter_that_may_well_be_meant_works_with_a_warning_everywhere() {
    let broker = with_backlog();
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("topics.toml");
    std::fs::write(&file, "[topics.orders.subscriptions.eu]\nfilter = 'r='\n").unwrap();
    let apply = format!("apply --check --file {}", file.display());
    for (line, cause) in [
        ("subscription create orders one --filter user=auth0|123", "alternatives as NAME=A,B"),
        ("subscription update orders work --filter key=a", "key is @key"),
        ("message list orders work --filter r^=a,b", "one prefix"),
        ("message cancel orders work --all --filter r=", "is empty"),
        ("dead-letters list orders work --filter r=/eu/", "no regular expressions"),
        ("dead-letters purge orders work --filter r=", "is empty"),
        (&apply, "topics.toml:2: the condition"),
    ] {
        let warnings = broker.good(line).err;
        assert_eq!(warnings.matches(cause).count(), 1, "{line}: {warnings}");
    }
    broker.good("send orders --header user=auth0|123 f");
    assert_eq!(broker.good("receive orders one --limit 1").out, "f\n");
    assert!(broker.good("status").out.contains("orders/work is doubtful"));
    let quoted = run_with(&broker, "subscription update orders work", &["--filter", r#"@"key"=a"#]);
    assert_eq!((quoted.code, &*quoted.err), (0, ""));
    assert!(!broker.good("status").out.contains("orders/work is doubtful"));
}

#[test]
fn a_misleading_schedule_gets_the_same_warning_from_flags_files_and_the_status() {
    let broker = with_backlog();
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("topics.toml");
    let create = "schedule create weekly orders --output json";
    let created = run_with(&broker, create, &["--cron", "0 0 */1 * MON"]);
    let warning = "fires on every day that matches either */1 or MON; write +MON";
    std::fs::write(&file, broker.good("export").out).unwrap();
    let checked = run_with(&broker, "apply --check", &["--file", file.to_str().unwrap()]);
    let remarks = || broker.json("status")["remarks"].to_string();
    for found in [&created.err, &created.out, &checked.err, &remarks()] {
        assert!(found.contains(warning), "{found}");
    }

    let updated = run_with(&broker, "schedule update weekly", &["--cron", "0 0 */1 * +MON"]);
    assert_eq!((updated.code, &*updated.err, &*remarks()), (0, "", "[]"));
    for slot in broker.json("schedule show weekly")["upcoming"].as_array().unwrap() {
        let day: jiff::civil::Date = text(slot)[..10].parse().unwrap();
        assert_eq!(day.weekday(), jiff::civil::Weekday::Monday);
    }
    let zoned = broker.good("schedule update weekly --tz Etc/GMT+2");
    assert!(zoned.err.contains("is UTC-2"), "{zoned:?}");
}

#[test]
fn the_token_from_the_environment_goes_to_no_other_host() {
    let broker = Broker::fresh();
    let token = text(&broker.json("token new viewer --allow read:*")["token"]);
    let list_tokens = |server: &str, flags: &str| {
        let mut command = broker.command(&format!("token list{flags}"));
        command.env("MILLPOND_SERVER", server).env("MILLPOND_TOKEN", &token);
        run(command).err
    };
    // This broker denies the request only if it gets the token.
    let withheld = list_tokens("other.invalid", "");
    assert!(withheld.contains("is not sent") && !withheld.contains("denied"), "{withheld}");
    for (server, flags, is_warned) in [
        (format!("other.invalid,{}", broker.listen), String::new(), false),
        ("other.invalid".to_owned(), format!(" --token {token}"), false),
        ("localhost:1".to_owned(), String::new(), true),
    ] {
        let sent = list_tokens(&server, &flags);
        assert!(sent.contains("denied"), "{sent}");
        assert_eq!(sent.contains("not the broker in MILLPOND_SERVER"), is_warned, "{sent}");
    }
}

#[test]
fn a_huge_json_object_is_refused_in_little_memory() {
    let broker = with_backlog();
    let file = tempfile::NamedTempFile::new().unwrap();
    let list = r#"{"payload":"x"},"#.repeat((40 << 20) / 16);
    for (contents, cause) in [
        (format!(r#"{{"messages":[{list}{{}}]}}"#), "more than 100000 values"),
        (format!(r#"{{"payload":"{}"}}"#, "x".repeat(25 << 20)), "more than 24 MiB of text"),
    ] {
        std::fs::write(file.path(), contents).unwrap();
        let mut command = broker.command("send orders --input jsonl");
        let refused = run_in_little_memory(command.arg("--file").arg(file.path()));
        assert!(refused.code > 0 && refused.err.contains(cause), "{refused:?}");
    }
}

#[test]
fn a_huge_toml_file_is_refused_in_little_memory() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let array = |bytes: usize| format!("codes = [{}]\n", "1,".repeat(bytes / 2));
    let valid: String = (0..40_000).map(|number| format!("[topics.t{number}]\n")).collect();
    let check = "apply --check --file";
    for (line, contents, cause) in [
        (
            check,
            format!("[topics.a]\n{}", array(30 << 20)),
            ":1: the table that starts here is too large",
        ),
        (check, "[[rows]]\nid = 1\n".repeat(2 << 20), "more than 250000 [headers]"),
        (check, format!("{valid}[topics.last]\ncolor = 1\n"), ":40002: unknown key `color`"),
        ("serve --check-config --config", array(3 << 20), "more than 200000 words and signs"),
    ] {
        std::fs::write(file.path(), contents).unwrap();
        let refused = run_in_little_memory(millpond().args(line.split(' ')).arg(file.path()));
        assert!(refused.code > 0 && refused.err.contains(cause), "{refused:?}");
    }

    std::fs::write(file.path(), valid).unwrap();
    let checked = run_in_little_memory(millpond().args(check.split(' ')).arg(file.path()));
    assert!(checked.out.contains("is valid: 40"), "{checked:?}");
}

#[test]
fn a_point_that_may_separate_thousands_keeps_its_meaning_and_gets_one_warning() {
    let broker = with_backlog();
    let warns_once = |run: &Run, place: &str| {
        let count = run.err.matches("read as a decimal point").count();
        assert!(run.code == 0 && count == 1 && run.err.contains(place), "{run:?}");
    };
    for (line, flag) in [
        ("topic create a --max-bytes 1.500GB", "--max-bytes"),
        ("topic update a --retention 1.500h", "--retention"),
        ("subscription create a s --rate 5.000/h", "--rate"),
        ("subscription update a s --backoff-list 1s,2.500m", "--backoff-list"),
        ("send a x --delay 5.000ms", "--delay"),
        ("--connect-timeout 1.500m topic list", "--connect-timeout"),
    ] {
        warns_once(&broker.run(line), flag);
    }

    let file = tempfile::NamedTempFile::new().unwrap();
    let with_file = |line: &str, contents: &str| {
        std::fs::write(file.path(), contents).unwrap();
        broker.run(&format!("{line} {}", file.path().display()))
    };
    let topic = "[topics.b]\nmax_bytes = '2.500GB'";
    warns_once(&with_file("apply --file", topic), ":2: max_bytes");
    let schedule = "[topics.c.schedules.tick]\nevery = '2.500h'";
    warns_once(&with_file("apply --file", schedule), ":2:");
    let exported = broker.good("export").out;
    for value in ["1500MB", "90m", "5/h", "150s", "2500MB", "150m"] {
        assert!(exported.contains(&format!("{value:?}")), "{value}: {exported}");
    }

    let printed = with_file("serve --print-config --config", "[memory]\nbudget_bytes = '1.500GB'");
    warns_once(&printed, "line 2, `memory.budget_bytes`");
    assert!(printed.out.contains("1500MB"), "{printed:?}");
}

#[test]
fn an_unusable_number_of_threads_does_not_stop_a_broker() {
    for (value, warns) in [("", false), ("2", false), ("0", true), ("auto", true)] {
        let mut command = millpond();
        command.args(["serve", "--print-config"]).env("TOKIO_WORKER_THREADS", value);
        let run = run(command);
        assert_eq!((run.code, run.err.contains("is ignored")), (0, warns), "{run:?}");
    }
}
