//! Everything that a script can see of the binary, as a set of facts. Today's set must contain the released one.
//!
//! Delete a fact only if the changelog gives its upgrade step. This test writes `surface.txt` from the released binary:
//!
//! ```text
//! MILLPOND_BINARY=RELEASED MILLPOND_BLESS=1 cargo test --test cli released::
//! ```

use std::collections::BTreeSet;

use serde_json::Value;

use crate::common::Broker;
use crate::http;

type Facts = BTreeSet<String>;

/// Every key of version 0.1.0, except the addresses and the certificate files. A broker refuses unknown keys.
const CONFIG: &str = r#"
require_tokens = false
shutdown_grace_ms = 500
read_threads = 2
tls.names = ["localhost", "127.0.0.1"]
memory.budget_bytes = 268435456
log = { segment_bytes = 4194304, snapshot_every_bytes = 8388608, mmap = true, spare_segments = 1 }
disk = { soft_percent = 2, soft_bytes = 1073741824, hard_percent = 1, hard_bytes = 536870912, reserve_bytes = 4194304 }
[quic]
max_connections = 100
max_mtu = 1452
idle_timeout_ms = 6000
keep_alive_ms = 2000
handshake_deadline_ms = 5000
streams_max = 64
stream_window_bytes = 2097152
send_window_bytes = 4194304
"#;

/// A script that uses every client command. Its exit codes and JSON fields become facts.
const SCRIPT: &[&str] = &[
    "topic create t --retention 1h --max-bytes 1MiB",
    "topic create t",
    "topic update t --ttl 1d",
    "subscription create t s --max-attempts 1",
    "subscription update t s --lease 20s",
    "send t a b --key k --header h=v --producer-id p --first-sequence 1",
    "send t c --delay 1h",
    "send missing a",
    "send t a --delay soon",
    "peek t",
    "receive t s --limit 2 --nack",
    "dead-letters list t s",
    "dead-letters show t s 0",
    "status",
    "dead-letters redrive t s --all --wait",
    "dead-letters cancel 1",
    "dead-letters purge t s --all",
    "topic list",
    "topic show t",
    "subscription list t",
    "subscription show t s",
    "subscription pause t s",
    "subscription resume t s",
    "subscription seek t s earliest",
    "token new ci",
    "token list",
    "token revoke ci",
];
const CLEAN_UP: &[&str] = &["topic purge t", "subscription delete t s", "topic delete t"];

#[test]
fn everything_that_scripts_saw_in_the_release_is_still_there() {
    let mut facts = Facts::new();
    add_help(&[], &mut facts);
    let broker = Broker::with(CONFIG);
    add_runs(&broker, SCRIPT, &mut facts);
    add_http(&broker, &mut facts);
    add_runs(&broker, CLEAN_UP, &mut facts);

    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/released/surface.txt");
    if std::env::var_os("MILLPOND_BLESS").is_some() && std::env::var_os("MILLPOND_BINARY").is_some()
    {
        let lines: Vec<_> = facts.iter().map(|fact| format!("{fact}\n")).collect();
        std::fs::write(path, lines.concat()).unwrap();
    }
    let released = std::fs::read_to_string(path).unwrap();
    assert!(released.lines().count() > 500, "the released facts are incomplete");
    let missing: Vec<_> = released.lines().filter(|fact| !facts.contains(*fact)).collect();
    assert!(missing.is_empty(), "gone since the release: {missing:#?}");
}

/// Adds the flags of a command and of its subcommands, and the environment variables that it reads.
fn add_help(path: &[&str], facts: &mut Facts) {
    let mut command = crate::common::millpond();
    command.args(path).arg("--help");
    let help = crate::common::run(command).out;
    // Options that every command takes are recorded once.
    let own = match help.split_once("\nCommon options:") {
        Some((before, after)) if !path.is_empty() => {
            let later = after.lines().skip_while(|line| line.is_empty() || line.starts_with(' '));
            before.lines().chain(later).collect()
        }
        _ => help.lines().collect::<Vec<_>>(),
    };
    let mut section = "";
    for line in own {
        let indent = line.len() - line.trim_start().len();
        let mut words = line.split([' ', ',']).filter(|word| !word.is_empty());
        match (indent, words.clone().next()) {
            (0, Some(_)) => section = line,
            (2, Some(name)) if section == "Commands:" && name != "help" => {
                add_help(&[path, &[name]].concat(), facts);
            }
            (2..=6, Some(_)) => {
                for flag in words.by_ref().take_while(|word| word.starts_with('-')) {
                    facts.insert(format!("flag millpond {}", [path, &[flag]].concat().join(" ")));
                }
            }
            _ => {}
        }
    }
    let words = help.split(|c: char| !c.is_ascii_uppercase() && c != '_');
    let variables = words.filter(|word| word.starts_with("MILLPOND_"));
    facts.extend(variables.map(|name| format!("variable {name}")));
}

fn add_runs(broker: &Broker, script: &[&str], facts: &mut Facts) {
    for line in script {
        let run = broker.run(&format!("{line} --output json"));
        facts.insert(format!("exit `{line}` {}", run.code));
        let text = if run.code == 0 { &run.out } else { &run.err };
        for value in serde_json::Deserializer::from_str(text).into_iter() {
            add_fields(&format!("json `{line}` "), &value.unwrap(), facts);
        }
    }
}

/// Adds the path and type of every value in a JSON document.
fn add_fields(path: &str, value: &Value, facts: &mut Facts) {
    let kind = match value {
        Value::Object(fields) => {
            let add = |(name, field)| add_fields(&format!("{path}.{name}"), field, facts);
            return fields.iter().for_each(add);
        }
        Value::Array(items) => {
            let add = |item| add_fields(&format!("{path}[]"), item, facts);
            return items.iter().for_each(add);
        }
        Value::Null => "null",
        Value::Bool(_) => "boolean",
        Value::Number(_) => "number",
        Value::String(_) => "string",
    };
    facts.insert(format!("{path} {kind}"));
}

/// Adds the routes, and each metric series with each of its label names.
fn add_http(broker: &Broker, facts: &mut Facts) {
    let get = |route: &str| http::send_blocking(http::get(&broker.http, route)).unwrap();
    for route in ["/healthz", "/ready", "/metrics"] {
        facts.insert(format!("route {route} {}", get(route).status.as_u16()));
    }
    for sample in get("/metrics").body.lines().filter(|line| line.starts_with("millpond_")) {
        let (name, labels) = sample.split_once(['{', ' ']).unwrap();
        facts.insert(format!("metric {name}"));
        let labels = labels.split(',').filter_map(|label| label.split_once('='));
        facts.extend(labels.map(|(label, _)| format!("metric {name} {label}")));
    }
}
