//! The administration of push subscriptions: who may set and see a URL, topic files, secrets, and restores.

use std::net::TcpListener;

use millpond_client::{Client, StartAt, SubscriptionRules};
use serde_json::{Value, json};

use crate::common::{Broker, CONFIG, WAIT_MAX, millpond, run, text, wait};

/// The part of the URL that only `admin` may see.
const KEY: &str = "s3cr3t";

/// A broker with the topic `t`, which may push to a listener that never responds.
struct Rig {
    broker: Broker,
    origin: String,
    url: String,
    _endpoint: TcpListener,
}

impl Rig {
    fn new() -> Self {
        let endpoint = TcpListener::bind("127.0.0.1:0").unwrap();
        let origin = format!("http://{}", endpoint.local_addr().unwrap());
        let broker = Broker::with(&format!("push.allow = ['{origin}']"));
        broker.good("topic create t");
        Self { broker, url: format!("{origin}/{KEY}?key={KEY}"), origin, _endpoint: endpoint }
    }

    /// Also creates the push subscription `s`.
    fn pushing() -> Self {
        let rig = Self::new();
        rig.broker.good(&format!("subscription create t s --push {}", rig.url));
        rig
    }

    /// Returns the option that gives a command this scope.
    fn token(&self, action: &str) -> String {
        let created = self.broker.json(&format!("token new {action} --allow {action}:t*"));
        format!("--token {}", text(&created["token"]))
    }

    fn rules(&self) -> Value {
        self.broker.json("subscription show t s")["rules"].take()
    }

    /// Writes a topic file, and returns the command line that applies it.
    fn file(&self, text: &str) -> String {
        let path = self.broker.data.with_file_name("topics.toml");
        std::fs::write(&path, text).unwrap();
        format!("apply -f {}", path.display())
    }

    fn secrets(&self, options: &str) -> Value {
        let line = format!("subscription push-secret t s {options}");
        self.broker.json(line.trim_end())["secrets"].take()
    }

    /// Waits until the audit log's files have `last`, and returns them.
    fn audit(&self, last: &str) -> String {
        wait::until(WAIT_MAX, || {
            let read = |name| std::fs::read_to_string(self.broker.data.join("audit").join(name));
            let files = ["actions.jsonl", "denied.jsonl"].map(read);
            let all: String = files.into_iter().flatten().collect();
            all.contains(last).then(|| all.clone()).ok_or(all)
        })
    }
}

#[test]
fn only_admin_sets_a_url_or_sees_more_than_its_origin() {
    let rig = Rig::new();
    let broker = &rig.broker;
    let hidden = format!("{}/<hidden>", rig.origin);
    let [consume, read, admin] = ["consume", "read", "admin"].map(|action| rig.token(action));
    let create = format!("subscription create t s --push {}", rig.url);
    let denied = broker.ends_with(1, &format!("{create} {consume}"));
    assert!(denied.err.contains("admin:t"), "{denied:?}");
    broker.good(&format!("{create} {admin}"));

    let shown = |token| broker.json(&format!("subscription show t s {token}"))["rules"].take();
    assert_eq!(shown(&admin)["push_url"], rig.url);
    assert_eq!(shown(&read)["push_url"], hidden);
    for line in [
        format!("subscription show t s {consume}"),
        format!("subscription create t s --if-not-exists {consume}"),
        format!("export {read}"),
    ] {
        let said = format!("{:?}", broker.good(&line));
        assert!(said.contains(&hidden) && !said.contains(KEY), "{said}");
    }

    let refused = broker.ends_with(1, &format!("subscription update t s --push {hidden}"));
    assert!(refused.err.contains("give the whole URL"), "{refused:?}");
    assert_eq!(rig.rules()["push_url"], rig.url);
    broker.ends_with(1, &format!("subscription push-secret t s {read}"));
    let audit = rig.audit("subscription.push_secret");
    assert!(audit.contains(&hidden) && !audit.contains(KEY), "{audit}");
}

#[test]
fn a_url_that_cannot_be_used_is_refused_without_quoting_it() {
    let rig = Rig::pushing();
    let unlisted = rig.url.replace("http:", "https:");
    let with_user = rig.url.replace("//", &format!("//user:{KEY}@"));
    for (line, expected) in [
        (format!("create t new --push {unlisted}"), "push.allow"),
        (format!("update t s --push {unlisted}"), "push.allow"),
        (format!("update t s --push {unlisted} --dry-run"), "push.allow"),
        (format!("update t s --push {with_user}"), "headers_file"),
        (format!("create t new --mode stream --push {}", rig.url), "queue subscription"),
    ] {
        let refused = rig.broker.ends_with(1, &format!("subscription {line}"));
        let said = &refused.err;
        assert!(said.contains(expected) && !said.contains(KEY), "{said}");
    }
    assert_eq!(rig.rules()["push_url"], rig.url);
}

#[test]
fn an_exported_file_changes_nothing_whoever_exports_or_applies_it() {
    let rig = Rig::pushing();
    let broker = &rig.broker;
    broker.good(&format!("subscription create t plain --push {} --breaker-code none", rig.url));
    let rotated = rig.secrets("--rotate");
    let tokens = [rig.token("admin"), rig.token("read")];
    for exporter in &tokens {
        let apply = rig.file(&broker.good(&format!("export {exporter}")).out);
        for token in &tokens {
            let applied = broker.json(&format!("{apply} {token}"));
            assert_eq!(applied["changes"], json!([]));
        }
    }
    assert_eq!(rig.rules()["push_url"], rig.url);
    assert_eq!(rig.secrets(""), rotated);

    // An origin is not enough to create a subscription.
    let partial = broker.good(&format!("export {}", tokens[1]));
    assert!(partial.err.contains("2 push URLs"), "{partial:?}");
    let whole = broker.good("export").out;
    broker.good("subscription delete t plain");
    let refused = broker.ends_with(1, &rig.file(&partial.out));
    assert!(refused.err.contains("give the whole URL"), "{refused:?}");
    broker.good(&rig.file(&whole));
    assert_eq!(broker.good("export").out, whole);
}

#[test]
fn the_breaker_codes_come_and_go_with_the_url_and_the_secrets_stay() {
    let rig = Rig::pushing();
    let codes = json!([1, 2, 3, 502, 503]);
    assert_eq!(rig.rules()["breaker_codes"], codes);
    let rotated = rig.secrets("--rotate");
    let declared = format!("[topics.t.subscriptions.s]\npush = '{}'", rig.url);
    let without = rig.file("[topics.t.subscriptions.s]");
    for removal in [&*without, "subscription update t s --push none"] {
        rig.broker.good(removal);
        let rules = rig.rules();
        assert!(rules["push_url"].is_null() && rules["breaker_codes"].is_null());
        rig.broker.good(&rig.file(&declared));
        assert_eq!(rig.rules()["breaker_codes"], codes);
    }
    assert_eq!(rig.secrets(""), rotated);
}

#[test]
fn a_secret_is_rotated_and_retired_in_turn_and_survives_a_restart() {
    let mut rig = Rig::new();
    rig.broker.good("subscription create t s");
    let first = rig.secrets("")[0].take();
    let printed = rig.broker.good("subscription push-secret t s").out;
    assert_eq!(printed.trim(), first["secret"]);
    assert!(printed.starts_with("whsec_") && printed.trim().len() == 50);

    let refuse = |rig: &Rig, option: &str, expected: &str| {
        for rest in ["", " --dry-run"] {
            let line = format!("subscription push-secret t s {option}{rest}");
            let refused = rig.broker.ends_with(1, &line);
            assert!(refused.err.contains(expected), "{refused:?}");
        }
    };
    refuse(&rig, "--retire", "rotate first");
    rig.broker.good("subscription push-secret t s --rotate --dry-run");
    assert_eq!(rig.secrets(""), json!([first]));
    let both = rig.secrets("--rotate");
    assert_eq!((&both[0]["version"], &both[1]), (&json!(2), &first));
    assert_ne!(both[0]["secret"], first["secret"]);
    refuse(&rig, "--rotate", "retire the older one");
    assert_eq!(rig.secrets("--retire"), json!([both[0]]));
    let audit = rig.audit(r#"retire_secret","target":"t/s","outcome":"done""#);
    assert!(audit.contains("rotate_secret") && !audit.contains("whsec_"));

    rig.broker.kill();
    rig.broker.restart();
    assert_eq!(rig.secrets(""), json!([both[0]]));
    rig.broker.good("subscription create t log --mode stream");
    let refused = rig.broker.ends_with(1, "subscription push-secret t log");
    assert!(refused.err.contains("cannot push"), "{refused:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_program_gets_the_breaker_codes_too_and_cannot_bring_back_a_secret() {
    let rig = Rig::new();
    let builder = Client::builder().ca_file(rig.broker.data.join("tls/ca.pem"));
    let server = format!("millpond://{}", rig.broker.listen);
    let client = builder.connect(&server).await.unwrap();
    let rules = SubscriptionRules::new().push_url(&rig.url);
    let created = client.create_subscription_with(
        "t",
        "s",
        Default::default(),
        StartAt::Earliest,
        rules.clone(),
    );
    created.await.unwrap();
    client.rotate_push_secret("t", "s").await.unwrap();
    let active = client.retire_push_secret("t", "s").await.unwrap();
    let stored = client.subscription_details("t", "s").await.unwrap().rules;
    assert_eq!(stored, rules.breaker_codes([1, 2, 3, 502, 503]));

    let retired = SubscriptionRules::new().push_secret_versions([1]);
    let refused = client.update_rules("t", "s", retired).await.unwrap_err();
    assert!(refused.to_string().contains("rotate or retire"), "{refused}");
    assert_eq!(client.push_secrets("t", "s").await.unwrap(), active);
}

#[test]
fn a_broker_that_forbids_a_stored_url_says_so() {
    let mut rig = Rig::pushing();
    rig.broker.kill();
    std::fs::write(rig.broker.data.with_file_name(CONFIG), "").unwrap();
    rig.broker.restart();
    let broker = &rig.broker;
    broker.good("send t a");
    for line in ["subscription show t s", "status", "message explain t s 0"] {
        let said = format!("{:?}", broker.good(line));
        assert!(said.contains("push.allow"), "{said}");
        assert!(!said.contains("no consumers"), "{said}");
    }
    // Its other settings can still be changed.
    broker.good("subscription update t s --push-timeout 5s");
}

#[test]
fn a_restore_pauses_pushes_and_says_so() {
    let rig = Rig::pushing();
    let directory = tempfile::tempdir().unwrap();
    let backups = format!("file://{}", directory.path().join("backups").display());
    rig.broker.good(&format!("backup create --to {backups}"));
    let mut restore = millpond();
    restore.args(["backup", "restore", "--from", &backups, "--data"]);
    restore.arg(directory.path().join("data"));
    let restored = run(restore);
    for expected in ["paused 1 push subscription,", "new secret"] {
        assert!(restored.err.contains(expected), "{restored:?}");
    }
    let copy = Broker::of(directory);
    assert_eq!(copy.json("subscription show t s")["paused"], true);
}

#[test]
fn an_empty_url_is_refused_as_a_flag() {
    let rig = Rig::pushing();
    for line in ["create t other", "update t s"] {
        let refused = rig.broker.ends_with(2, &format!("subscription {line} --push="));
        assert!(refused.err.contains("the URL is empty"), "{refused:?}");
    }
    assert_eq!(rig.rules()["push_url"], json!(rig.url));
}

#[test]
fn apply_refuses_a_forbidden_origin_before_its_first_change() {
    let rig = Rig::pushing();
    for (topic, name) in [("new", "s"), ("t", "new"), ("t", "s")] {
        let apply = rig.file(&format!(
            "[topics.first]\n[topics.{topic}.subscriptions.{name}]\npush = 'http://127.0.0.1:1/'"
        ));
        for line in [format!("{apply} --dry-run"), apply] {
            let refused = rig.broker.ends_with(1, &line);
            assert!(refused.err.contains("push.allow"), "{refused:?}");
        }
    }
    rig.broker.ends_with(1, "topic show first");
}

#[test]
fn explain_speaks_of_the_endpoint_instead_of_workers() {
    let rig = Rig::pushing();
    let broker = &rig.broker;
    broker.good("subscription update t s --push-concurrency 1 --push-timeout 15m");
    broker.good("send t a b");
    broker.wait_for("subscription show t s", |shown| shown["in_flight"] == 1);
    let said = broker.good("message explain t s 1").out;
    assert!(said.contains("no further push"), "{said}");
    broker.good("subscription pause t s");
    let said = broker.good("message explain t s 1").out;
    assert!(said.contains("paused"), "{said}");
    assert!(!said.contains("consumer") && !said.contains("no further push"), "{said}");
}
