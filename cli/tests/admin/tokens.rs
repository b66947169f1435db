//! Scoped tokens on the command line, and the audit log.

use serde_json::{Value, json};

use crate::admin::{assert_has, with_backlog};
use crate::common::{Broker, CONFIG, Running, WAIT_MAX, run, serve_command, text, wait};

fn new_token(broker: &Broker, arguments: &str) -> String {
    text(&broker.json(&format!("token new {arguments}"))["token"])
}

/// Waits until an audit file has `count` entries, and returns them.
fn audit(broker: &Broker, file: &str, count: usize) -> Vec<Value> {
    wait::until(WAIT_MAX, || {
        let text =
            std::fs::read_to_string(broker.data.join("audit").join(file)).unwrap_or_default();
        let entries: Vec<_> = text.lines().flat_map(serde_json::from_str).collect();
        (entries.len() == count).then_some(entries).ok_or(text)
    })
}

#[test]
fn send_and_receive_need_only_their_own_action() {
    let broker = with_backlog();
    let shop = new_token(&broker, "shop --allow publish:orders");
    let worker = new_token(&broker, "worker --allow consume:ord*");
    broker.good(&format!("send orders f --token {shop}"));
    for line in [
        "orders work --limit 1",
        "orders work --limit 1 --release",
        "orders own --create --from earliest --limit 1",
        "orders tail --create --mode stream --from earliest --limit 1",
    ] {
        let received = broker.good(&format!("receive {line} --token {worker}"));
        assert_eq!(received.out.lines().count(), 1, "{line}: {received:?}");
    }
    for (line, token, scope) in [
        ("send orders g", &worker, "publish:orders"),
        ("receive orders work --limit 1", &shop, "consume:orders"),
        ("token list", &shop, "admin:*"),
    ] {
        let denied = broker.ends_with(1, &format!("{line} --token {token}"));
        assert!(denied.err.contains(scope), "{denied:?}");
    }
}

#[test]
fn limits_are_listed_and_only_the_token_reaches_a_script() {
    let broker = Broker::fresh();
    let created = broker.good("token new full");
    let token = created.out.trim();
    assert_eq!(token.len(), 46, "{created:?}");
    let pair = broker.json(&format!("token sqs --token {token}"));
    assert!(!created.err.contains(&text(&pair["secret_access_key"])));

    let created = broker
        .json("token new shop --allow publish:a --allow read:* --publish-rate 5 --expires-in 1d");
    let own = broker.json(&format!("token sqs --token {}", text(&created["token"])));
    assert!(own == created["sqs"] && own != pair, "{own} {created}");
    let listed = broker.json("token list");
    assert_has(&listed[0], &json!({"allow": ["admin:*"], "expires_at": null}));
    assert_has(
        &listed[1],
        &json!({"allow": ["publish:a", "read:*"], "publish_rate_per_s": 5, "expired": false}),
    );
    assert!(listed[1]["expires_at"].is_string(), "{listed}");
    assert!(broker.good("token list").out.contains("5/s"));
    let invalid = broker.ends_with(2, "token new x --allow write:a");
    assert!(invalid.err.contains("publish, consume"), "{invalid:?}");
    let last = broker.good("token revoke full");
    assert!(last.err.contains("last token with full rights"), "{last:?}");
}

#[test]
fn the_audit_log_names_tokens_and_holds_no_secret() {
    let broker = Broker::fresh();
    let token = new_token(&broker, "ops --allow admin:orders");
    let as_ops = |line| {
        let mut command = broker.command(line);
        command.env("MILLPOND_TOKEN", &token);
        run(command).code
    };
    assert_eq!(as_ops("topic create orders"), 0);
    assert_eq!(as_ops("topic update orders --max-messages 7 --idempotency-window 5m"), 0);
    assert_eq!(as_ops("topic list"), 0);
    assert_eq!(as_ops("topic create other"), 1);
    broker.ends_with(1, &format!("token revoke {token}"));

    let expected = [
        json!({"token": null, "action": "token.create", "target": "ops", "outcome": "done"}),
        json!({"token": "ops", "action": "topic.create", "target": "orders", "outcome": "done"}),
        json!({"token": "ops", "action": "topic.update", "detail": {"max_messages": 7, "idempotency_window_ms": 300_000}}),
        json!({"action": "token.revoke", "target": "mp_***", "outcome": "failed"}),
    ];
    for (entry, expected) in audit(&broker, "actions.jsonl", 4).iter().zip(&expected) {
        assert_has(entry, expected);
        assert!(text(&entry["address"]).starts_with("127.0.0.1:"), "{entry}");
        assert!(!entry.to_string().contains(&token), "{entry}");
    }
    assert_has(
        &audit(&broker, "denied.jsonl", 1)[0],
        &json!({"token": "ops", "action": "topic.create", "target": "other", "outcome": "denied"}),
    );
}

#[test]
fn the_runbook_replaces_a_lost_token_when_the_api_listener_requires_tokens() {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/operate/troubleshooting.md");
    let page = std::fs::read_to_string(path).unwrap();
    let start = "millpond serve --config /etc/millpond.toml --listen 127.0.0.1:7400";
    let (_, documented_flags) = page.lines().find_map(|line| line.split_once(start)).unwrap();

    let mut broker = Broker::fresh();
    new_token(&broker, "lost");
    broker.kill();
    let config = broker.data.with_file_name(CONFIG);
    std::fs::write(&config, "api.listen = '127.0.0.1:0'\napi.tls = 'proxy'").unwrap();
    broker.restart();
    let denied = broker.run("token new replacement");
    assert!(denied.err.contains("requires a token"), "{denied:?}");
    broker.kill();

    let mut serve = serve_command(&broker.data, &broker.listen);
    serve.arg("--config").arg(config);
    serve.args(documented_flags.split_whitespace());
    let mut recovery = Running::start(serve);
    recovery.line().expect("the broker prints its ready line");
    let token = new_token(&broker, "replacement");
    drop(recovery);

    broker.restart();
    broker.good(&format!("token revoke lost --token {token}"));
}
