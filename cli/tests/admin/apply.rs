//! `millpond apply` and `millpond export`.

use serde_json::{Value, json};

use crate::admin::{backlog, dead_letter, with_backlog};
use crate::common::terminal::{PROMPT, on_terminal};
use crate::common::{Broker, Run, Server, port, run};
use crate::http;

const EVERYTHING: &str = include_str!("everything.toml");
/// A broker that requires no token accepts any key pair.
const SIGNATURE: &str = "AWS4-HMAC-SHA256 Credential=test/20260101/us-east-1/sqs/aws4_request, SignedHeaders=host;x-amz-date, Signature=0";

/// Writes a topic file next to the data directory, and returns the start of a command line that applies it.
fn file(server: &Server, text: &str) -> String {
    let path = server.data.with_file_name("topics.toml");
    std::fs::write(&path, text).unwrap();
    format!("apply -f {}", path.display())
}

fn topics(server: &Server) -> Vec<Value> {
    let list = server.json("topic list");
    list.as_array().unwrap().iter().map(|topic| topic["name"].clone()).collect()
}

#[track_caller]
fn assert_says(text: &str, parts: &[&str]) {
    for part in parts {
        assert!(text.contains(part), "{part:?} is missing from:\n{text}");
    }
}

#[test]
fn a_file_applies_once_and_its_export_rebuilds_the_broker() {
    let broker = Broker::fresh();
    let apply = file(&broker, EVERYTHING);
    let diff = broker.good(&format!("{apply} --dry-run")).out;
    assert_says(
        &diff,
        &["+ subscription orders.eu/billing\n", "    rate = \"100/s\"\n", "8 to create"],
    );
    assert_eq!(topics(&broker).len(), 0);

    assert_says(&broker.good(&apply).out, &["8 created, 0 updated, 0 deleted"]);
    let billing = broker.json("subscription show orders.eu billing");
    assert_eq!(billing["config"]["max_attempts"], 8);
    assert_eq!(billing["rules"]["max_retrying"], 10_000);
    assert_eq!(
        topics(&broker),
        ["failures", "orders.eu", "orders.eu.mail.dead", "orders.eu.poll.dead"]
    );
    assert_eq!(broker.good(&format!("{apply} --prune")).out, "no changes\n");

    // The broker raises a limit of 100 on creation, so creating this takes two requests.
    broker.good("subscription update orders.eu poll --max-attempts 200 --max-deliveries 100");
    let exported = broker.good("export").out;
    assert!(!exported.contains("poll.dead"), "{exported}");
    assert_eq!(broker.good(&format!("{} --prune", file(&broker, &exported))).out, "no changes\n");
    let other = Broker::fresh();
    file(&other, &exported);
    let mut from_stdin = other.command("apply -f -");
    from_stdin.stdin(std::fs::File::open(other.data.with_file_name("topics.toml")).unwrap());
    assert_eq!(run(from_stdin).code, 0);
    assert_eq!(other.good("export").out, exported);
    let one = other.json("export failures");
    assert_eq!(one, json!({"topics": {"failures": {"subscriptions": {"alerts": {}}}}}));
    assert_says(&other.ends_with(1, "export missing").err, &["missing"]);
}

#[test]
fn an_omitted_setting_returns_to_its_default_and_an_omitted_object_stays() {
    let broker = Broker::fresh();
    broker.good(&file(&broker, EVERYTHING));
    let apply = file(&broker, "[topics.'orders.eu'.subscriptions.billing]");
    let diff = broker.good(&format!("{apply} --dry-run")).out;
    assert_says(
        &diff,
        &[
            "~ topic orders.eu\n",
            "retention = \"7d\" -> \"0ms\"",
            "burst = 20 -> unset",
            "--prune would delete",
        ],
    );
    let applied = broker.json(&apply);
    assert_eq!(applied["changes"][1]["settings"]["max_attempts"], json!({"from": 8, "to": 16}));
    let topic = broker.json("export")["topics"]["orders.eu"].take();
    assert_eq!(topic.as_object().unwrap().len(), 1, "{topic}");
    assert_eq!(topic["subscriptions"]["billing"], json!({}));
    assert_eq!(
        topic["subscriptions"]["poll"],
        json!({"backoff_fixed": "3s", "order": "key", "on_key_dead": "block"})
    );
    assert_eq!(broker.json(&apply)["changes"], json!([]));

    broker.good(&format!("{apply} --prune"));
    assert_eq!(topics(&broker), ["orders.eu", "orders.eu.billing.dead"]);
    // The broker deletes this topic together with the subscription.
    let apply = file(&broker, "[topics.'orders.eu']\n[topics.'orders.eu.billing.dead']");
    broker.good(&format!("{apply} --prune"));
    assert_eq!(broker.good(&format!("{apply} --prune")).out, "no changes\n");
}

#[test]
fn a_file_with_any_problem_changes_nothing() {
    let broker = with_backlog();
    dead_letter(&broker, 1);
    broker.good("subscription create orders audit --mode stream");
    let before = broker.good("export").out;
    let refused = |text: &str| -> Run { broker.ends_with(1, &file(&broker, text)) };
    assert_says(
        &refused("[topics.new]\n[topics.bad]\nttl = 'soon'").err,
        &["topics.toml:3: `ttl`"],
    );
    let conflicts = "[topics.new.subscriptions.late]
        from = 1
        [topics.new.subscriptions.chained]
        dead_letter = 'orders'
        [topics.orders.subscriptions.work]
        dead_letter = 'new'
        [topics.orders.subscriptions.audit]";
    assert_says(
        &refused(conflicts).err,
        &[
            "topics.toml:2: subscription new/late: offset 1 is past the end",
            "topics.toml:4: subscription new/chained: the dead letters of orders would lead back to new",
            "topics.toml:7: subscription orders/audit: mode is fixed at creation",
        ],
    );
    let moved =
        refused("[topics.new]\n[topics.orders.subscriptions.work]\ndead_letter = 'elsewhere'");
    assert_says(&moved.err, &["topics.toml:3: ", "1 dead letter in orders.work.dead"]);
    let empty = broker.ends_with(1, &format!("{} --prune --force", file(&broker, "")));
    assert_says(&empty.err, &["the file has no topics"]);
    assert_says(&broker.ends_with(1, "apply -f /dev/zero").err, &["NUL byte"]);
    assert_says(&refused(&"#".repeat(65 << 20)).err, &["limit of 64 MiB"]);
    assert_eq!(broker.good("export").out, before);
}

#[test]
fn pruning_asks_first_and_spares_dead_letters_without_force() {
    let broker = with_backlog();
    dead_letter(&broker, 1);
    let only_other = format!("{} --prune", file(&broker, "[topics.other]"));
    assert_says(
        &broker.ends_with(1, &only_other).err,
        &["1 dead letter could no longer be redriven"],
    );
    let (code, screen) = on_terminal(&broker, &format!("millpond {only_other} --force"), "n\n");
    assert_eq!(code, 1, "{screen}");
    assert_says(
        &screen,
        &["4 unfinished messages will be left in the topic", PROMPT, "nothing was changed"],
    );
    assert_eq!((backlog(&broker), topics(&broker).len()), (4.into(), 2));

    broker.good("subscription create orders.work.dead alerts");
    let in_use = file(&broker, "[topics.orders.subscriptions.work]");
    let diff = broker.good(&format!("{in_use} --prune --dry-run")).out;
    assert_says(&diff, &["kept subscription orders.work.dead/alerts", "0 to delete"]);

    let shrink = file(&broker, "[topics.orders]\nmax_messages = 1\non_limit = 'drop'");
    let (code, screen) = on_terminal(&broker, &format!("millpond {shrink}"), "n\n");
    assert_eq!((code, backlog(&broker)), (1, 4.into()), "{screen}");

    let prune = format!("{} --prune", file(&broker, "[topics.orders]"));
    broker.good("subscription delete orders work");
    broker.good(&prune);
    let again = broker.good(&prune).out;
    assert_says(&again, &["kept topic orders.work.dead: it holds 1 dead letter", "no changes"]);
    broker.good(&format!("{prune} --force"));
    assert_eq!(topics(&broker), ["orders"]);
}

#[test]
fn pruning_a_subscription_with_dead_letters_needs_force() {
    let broker = with_backlog();
    dead_letter(&broker, 1);
    let prune = format!("{} --prune", file(&broker, "[topics.orders]"));
    assert_says(
        &broker.ends_with(1, &prune).err,
        &["subscription orders/work, to which 1 dead letter could no longer be redriven"],
    );
    assert_eq!(backlog(&broker), 4);
    let (code, screen) = on_terminal(&broker, &format!("millpond {prune} --force"), "y\n");
    assert_eq!(code, 0, "{screen}");
    assert_eq!(topics(&broker), ["orders"]);
}

#[test]
fn a_missing_scope_is_found_before_any_change() {
    let broker = Broker::fresh();
    broker.good("topic create b --retention 1d");
    let token = |name, scope| {
        broker.good(&format!("token new {name} --allow {scope}")).out.trim().to_owned()
    };
    let narrow = token("narrow", "admin:a*");
    let viewer = token("viewer", "read:*");
    let apply = file(&broker, "[topics.b]");
    let diff = broker.good(&format!("{apply} --dry-run --token {viewer}")).out;
    assert_says(&diff, &["~ topic b"]);
    for (text, refused) in [
        ("[topics.a]\n[topics.c]", "topics.toml:2: cannot create topic c"),
        ("[topics.c]", "cannot create topic c"),
        ("[topics.a.subscriptions.s]\ndead_letter = 'c'", "cannot create subscription a/s"),
    ] {
        for option in ["--dry-run", "--prune"] {
            let run = broker.run(&format!("{} {option} --token {narrow}", file(&broker, text)));
            assert_ne!(run.code, 0, "{run:?}");
            assert_says(&run.err, &[refused]);
        }
    }
    assert_eq!(topics(&broker), ["b"]);
}

#[test]
fn a_topic_is_tightened_only_after_its_subscriptions_are_set() {
    let broker = with_backlog();
    broker.good("subscription update orders work --drop-expired");
    let text =
        "[topics.orders]\nttl = '1ms'\n[topics.orders.subscriptions.work]\ndead_letter = 'kept'";
    let applied = broker.good(&file(&broker, text));
    assert_says(&applied.out, &["(at most: "]);
    broker.wait_for("subscription show orders work", |shown| shown["dead"] == 5);
    assert_eq!(broker.json("topic show kept")["dead_letters"], 5);
}

#[test]
fn sqs_queues_export_without_a_change_and_are_pruned_only_on_request() {
    let api = port::stable_address();
    let broker = Broker::with(&format!("api.listen = '{api}'"));
    // A chain of dead-letter queues.
    for (name, target) in [("c", None), ("b", Some("c")), ("a", Some("b"))] {
        let policy = target.map(|target| {
            let arn = format!("arn:aws:sqs:us-east-1:123456789012:{target}");
            json!({"deadLetterTargetArn": arn, "maxReceiveCount": 3}).to_string()
        });
        let attributes =
            policy.map_or_else(|| json!({}), |policy| json!({"RedrivePolicy": policy}));
        let body = json!({"QueueName": name, "Attributes": attributes}).to_string();
        let request = http::request("POST", api, "/")
            .header("X-Amz-Target", "AmazonSQS.CreateQueue")
            .header("X-Amz-Date", "20260101T000000Z")
            .header("Authorization", SIGNATURE)
            .header("Content-Type", "application/x-amz-json-1.0");
        let response = http::send_blocking(request.body(body)).unwrap();
        assert_eq!(response.status, 200, "{response}");
    }
    let exported = broker.good("export");
    assert_says(&exported.err, &["3 SQS queues"]);
    assert_says(&exported.out, &["dead_letter = \"b\""]);
    let apply = file(&broker, &exported.out);
    assert_eq!(broker.good(&format!("{apply} --prune --prune-sqs")).out, "no changes\n");
    let copy = Broker::fresh();
    copy.good(&apply);
    assert_says(&copy.good("export").out, &["dead_letter = \"c\""]);

    let prune = format!("{} --prune", file(&broker, "[topics.a]"));
    let kept = broker.good(&prune).out;
    assert_says(
        &kept,
        &["kept subscription a/sqs", "kept topic b: it is an SQS queue", "no changes"],
    );
    broker.good(&format!("{prune} --prune-sqs"));
    assert_eq!(topics(&broker), ["a"]);
}

#[test]
fn the_new_subscriptions_of_a_topic_are_created_together() {
    let broker = Broker::fresh();
    broker.good("topic create orders");
    broker.good("send orders stale --ttl 1ms");
    broker.good("send orders lost --header region=none");
    // Alone, the first would dead-letter the stale message, and the topic would remove it.
    let table = |nth| format!("[topics.orders.subscriptions.s{nth}]\nfilter = [\"!region\"]\n");
    broker.good(&file(&broker, &String::from_iter((0..9).map(table))));
    assert_eq!(broker.json("subscription show orders s8")["ledger"]["entered"], 2);
}

#[test]
fn a_backlog_that_a_new_subscription_leaves_out_is_reported_and_kept() {
    let broker = Broker::fresh();
    broker.good("topic create orders");
    broker.good("send orders a b c");
    assert_says(
        &broker.good("subscription create orders monitor --from latest").err,
        &["3 unclaimed"],
    );
    let topic = broker.json("topic show orders");
    assert_eq!([&topic["unclaimed"], &topic["ledger"]["unfinished"]], [3, 3]);
    assert_says(&broker.good("status").out, &["topic orders", "3 unclaimed"]);
    broker.good("subscription create orders billing");
    assert!(!broker.good("status").out.contains("unclaimed"));
    assert_eq!(broker.json("subscription delete orders billing")["kept"], 3);
}

#[test]
fn a_history_stays_unless_it_is_mentioned() {
    let broker = Broker::fresh();
    broker.good("topic create orders --history 1d");
    let again = broker.good("topic create orders --if-not-exists");
    assert!(!again.err.contains("history"), "{}", again.err);
    for (text, history_ms) in [("", Some(86_400_000)), ("history = '0'", None)] {
        broker.good(&file(&broker, &format!("[topics.orders]\n{text}")));
        let shown = broker.json("topic show orders");
        assert_eq!(shown["rules"]["history_ms"].as_u64(), history_ms);
    }
}
