//! Sends every row of the table of settings through flags, a topic file, HTTP and the Rust client, and compares what the
//! broker stores.

use std::net::{SocketAddr, TcpListener};

use millpond_api::settings::{
    Change, Kind, Resolved, Settings, SubscriptionSettings, TopicSettings, resolve,
};
use millpond_client::{Client, StartAt};
use serde_json::{Value, json};

use crate::common::{Broker, port};
use crate::http;

const FRONT_ENDS: [&str; 4] = ["flags", "file", "http", "rust"];

/// Settings in their written form, and a name for the objects that get them.
struct Case<S: Settings> {
    name: String,
    given: Vec<(&'static str, Value)>,
    /// The result, and the change from the defaults if an update can make it.
    expected: S,
    update: Option<Resolved<S>>,
}

struct Rig {
    broker: Broker,
    api: SocketAddr,
    client: Client,
    /// The URL of a listener that takes pushes and never responds.
    endpoint: (String, TcpListener),
}

#[tokio::test(flavor = "multi_thread")]
async fn every_front_end_stores_the_same_topic_settings() {
    let rig = Rig::start().await;
    let cases = Case::<TopicSettings>::of_table(&rig);
    let client = &rig.client;
    rig.apply(&cases, |name| format!("topics.file-{name}"));
    for case in &cases {
        let [flags, _, http, rust] = case.names("");
        rig.broker.good(&format!("topic create {flags} {}", case.flags()));
        rig.http("PUT", &http, case.body());
        let TopicSettings { config, rules } = case.expected.clone();
        client.create_topic_with(&rust, config, rules).await.unwrap();
    }
    let declare = |name: &str| format!("topics.file-{name}-updated");
    for case in &cases {
        for name in case.names("-updated") {
            client.create_topic(&name, Default::default()).await.unwrap();
        }
        let [flags, _, http, rust] = case.names("-updated");
        rig.broker.good(&format!("topic update {flags} {}", case.flags()));
        rig.preview_and_update(&http, case.body());
        let (patch, rules) = case.update.as_ref().unwrap().update();
        client.update_topic_with(&rust, patch, rules).await.unwrap();
    }
    rig.apply(&cases, declare);
    for case in &cases {
        for name in case.names("").into_iter().chain(case.names("-updated")) {
            let found = client.topic_details(&name).await.unwrap();
            let config = found.view.config;
            let rules = found.rules;
            assert_eq!(TopicSettings { config, rules }, case.expected, "{name}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn every_front_end_creates_the_same_subscription() {
    let rig = Rig::start().await;
    let cases = subscription_cases(&rig);
    rig.apply(&cases, |name| format!("topics.t.subscriptions.file-{name}"));
    for case in &cases {
        let [flags, _, http, rust] = case.names("");
        rig.broker.good(&format!("subscription create t {flags} {}", case.flags()));
        rig.http("PUT", &format!("t/subscriptions/{http}"), case.body());
        let SubscriptionSettings { config, rules } = case.expected.clone();
        let client = &rig.client;
        let created = client.create_subscription_with("t", &rust, config, StartAt::Earliest, rules);
        created.await.unwrap();
        if case.name == CHOSEN_DELIVERIES {
            // A configuration cannot say that 100 was chosen, but a patch can.
            let (patch, _) = case.update.as_ref().unwrap().update("t", &rust);
            client.update_subscription("t", &rust, patch).await.unwrap();
        }
        rig.assert_stored(case).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn every_front_end_updates_a_subscription_as_its_preview_says() {
    let rig = Rig::start().await;
    let mut cases = subscription_cases(&rig);
    cases.retain(|case| case.update.is_some());
    // These give a filter and a max age something to count.
    rig.broker.good("topic create t");
    rig.broker.good("send t now");
    rig.broker.good("send t later --delay 1d");
    let mut counted = Vec::new();
    for case in &cases {
        for name in case.names("") {
            let created =
                rig.client.create_subscription("t", &name, Default::default(), StartAt::Earliest);
            created.await.unwrap();
        }
        let [flags, _, http, rust] = case.names("");
        rig.broker.good(&format!("subscription update t {flags} {}", case.flags()));
        let preview = rig.preview_and_update(&format!("t/subscriptions/{http}"), case.body());
        if preview["expire_before_due"] == 1 {
            counted.push(&*case.name);
        }
        let (patch, rules) = case.update.as_ref().unwrap().update("t", &rust);
        let updated = rig.client.update_subscription_with("t", &rust, patch, rules);
        updated.await.unwrap();
    }
    assert_eq!(counted, ["max_age"]);
    rig.apply(&cases, |name| format!("topics.t.subscriptions.file-{name}"));
    for case in &cases {
        rig.assert_stored(case).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn every_front_end_gives_the_same_warnings_and_refusals() {
    let rig = Rig::start().await;
    rig.broker.good("topic create t --ttl 1h");
    let flags = |given: &str| rig.broker.run(&format!("subscription create t flags {given}"));
    for (given, is_accepted, text) in [
        (
            [("backoff_initial", json!("2m")), ("backoff_max", json!("1m"))],
            false,
            "the first wait of 2m is longer than",
        ),
        ([("lease", json!("1ms")), ("burst", json!(1))], false, "lease (ms) must be 1000 to"),
        (
            [("max_attempts", json!(200)), ("max_deliveries", json!(100))],
            true,
            "only 100 of the 200",
        ),
        ([("rate", json!("1/50min")), ("burst", json!(1))], true, "rounded down to 28/d"),
        (
            [("max_age", json!("2h")), ("burst", json!(1))],
            true,
            "messages expire after the topic's",
        ),
    ] {
        let case = Case {
            name: "file".to_owned(),
            given: given.into(),
            expected: SubscriptionSettings::default(),
            update: None,
        };
        let table = case.table("topics.t.subscriptions.file");
        let file = rig.broker.run(&rig.file(&format!("[topics.t]\nttl = '1h'\n{table}")));
        let flags = flags(&case.flags());
        let (is_ok, body) = rig.send("PUT", "t/subscriptions/http", &case.body());
        let body = body.to_string();
        for (is_ok, said) in
            [(file.code == 0, file.err), (flags.code == 0, flags.err), (is_ok, body)]
        {
            assert!(is_ok == is_accepted && said.contains(text), "{text}: {said}");
        }
        for name in ["file", "flags", "http"].into_iter().filter(|_| is_accepted) {
            rig.client.delete_subscription("t", name).await.unwrap();
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn jobs_tokens_and_schedules_take_values_as_people_write_them() {
    let rig = Rig::start().await;
    rig.broker.good("topic create t");
    rig.broker.good("subscription create t s");
    rig.broker.good("send t a b c");
    let limited = rig.http("PATCH", "t?preview=true", json!({"max_messages": 1}));
    assert!(limited["warnings"].to_string().contains("publishes are refused"), "{limited}");
    let slow = rig.broker.json("message dead-letter t s --all --rate 1/hour --no-wait");
    assert_eq!((&slow["rate_per_s"], &slow["rate_per_hour"]), (&json!(null), &json!(1)));
    // The first change needs no wait, and the second comes an hour later.
    rig.broker.wait_for("subscription show t s", |shown| shown["dead"] == 1);
    let redrive = rig.broker.json("dead-letters redrive t s --all --rate 10/m");
    assert_eq!(redrive["rate_per_hour"], 600);
    let body = json!({"action": "run_now", "rate": "120/min"});
    assert_eq!(rig.http("POST", "t/subscriptions/s/messages/jobs", body)["rate_per_s"], 2);

    let schedule =
        json!({"topic": "t", "cron": "0 22-2 * * Monday, WED\n", "time_zone": "America/New York"});
    for is_new in [true, false] {
        let stored = rig.http("PUT", "../schedules/nightly", schedule.clone());
        assert_eq!(stored["cron"], "0 22-23,0-2 * * MON,WED");
        assert_eq!(
            (&stored["time_zone"], &stored["created"]),
            (&json!("America/New_York"), &json!(is_new))
        );
    }
    let declared =
        "[topics.t.schedules.nightly]\ncron = '0 22-2 * * Monday, WED'\ntz = 'America/New York'";
    assert_eq!(rig.broker.json(&rig.file(declared))["changes"], json!([]));
    assert_eq!(rig.broker.json(&format!("bulk show {}", slow["job"]))["changed"], 1);

    let token = rig.http("PUT", "../tokens/shop", json!({"publish_rate": "6000/min"}));
    assert_eq!(token["publish_rate_per_s"], 100);
}

const CHOSEN_DELIVERIES: &str = "chosen-deliveries";

/// Returns a case for each row, and for the settings that move each other.
fn subscription_cases(rig: &Rig) -> Vec<Case<SubscriptionSettings>> {
    let mut cases = Case::of_table(rig);
    let attempts = ("max_attempts", json!(200));
    let chosen =
        Case::new(CHOSEN_DELIVERIES, vec![attempts.clone(), ("max_deliveries", json!(100))]);
    cases.extend([Case::new("raised-deliveries", vec![attempts]), chosen]);
    cases
}

impl<S: Settings> Case<S> {
    fn of_table(rig: &Rig) -> Vec<Self> {
        let cases = S::TABLE.iter().map(|setting| {
            let value = match setting.kind {
                Kind::Url => json!(format!("{}/hook", rig.endpoint.0)),
                kind => kind.example(),
            };
            let mut given = vec![(setting.name, value.clone())];
            given.extend((setting.name == "on_key_dead").then(|| ("order", json!("key"))));
            let case = Self::new(setting.name, given);
            assert_eq!(setting.written(&case.expected), Some(value));
            case
        });
        cases.collect()
    }

    fn new(name: &str, given: Vec<(&'static str, Value)>) -> Self {
        let mut change = Change::default();
        for (name, value) in &given {
            change.give(S::setting(name).unwrap(), value).unwrap();
        }
        Self {
            name: name.to_owned(),
            given,
            expected: resolve(None, &change).unwrap().settings,
            update: resolve(Some(&S::default()), &change).ok(),
        }
    }

    /// Returns the name of the object that each front end sets.
    fn names(&self, suffix: &str) -> [String; 4] {
        FRONT_ENDS.map(|front_end| format!("{front_end}-{}{suffix}", self.name))
    }

    fn flags(&self) -> String {
        let flag = |(name, value): &(&str, Value)| {
            let text = value.to_string().replace(['"', '[', ']'], "");
            format!("--{}={text}", name.replace('_', "-"))
        };
        self.given.iter().map(flag).collect::<Vec<_>>().join(" ")
    }

    fn table(&self, header: &str) -> String {
        let lines = self.given.iter().map(|(key, value)| format!("{key} = {value}\n"));
        format!("[{header}]\n{}", lines.collect::<String>())
    }

    fn body(&self) -> Value {
        self.given.iter().cloned().collect()
    }
}

impl Rig {
    async fn start() -> Self {
        let api = port::stable_address();
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let origin = format!("http://{}", listener.local_addr().unwrap());
        let broker = Broker::with(&format!("api.listen = '{api}'\npush.allow = ['{origin}']"));
        let builder = Client::builder().ca_file(broker.data.join("tls/ca.pem"));
        let url = format!("millpond://{}", broker.listen);
        let client = builder.connect(&url).await.unwrap();
        Self { broker, api, client, endpoint: (origin, listener) }
    }

    /// Writes a topic file, and returns the command line that applies it.
    fn file(&self, text: &str) -> String {
        let path = self.broker.data.with_file_name("topics.toml");
        std::fs::write(&path, text).unwrap();
        format!("apply -f {}", path.display())
    }

    fn apply<S: Settings>(&self, cases: &[Case<S>], header: impl Fn(&str) -> String) {
        let tables = cases.iter().map(|case| case.table(&header(&case.name)));
        self.broker.good(&self.file(&tables.collect::<String>()));
    }

    /// Checks that a preview changes nothing and has the counts and warnings of the update. Returns the preview.
    fn preview_and_update(&self, path: &str, body: Value) -> Value {
        let settings = || {
            let mut shown = self.http("GET", path, json!({}));
            [shown["config"].take(), shown["rules"].take()]
        };
        let before = settings();
        let preview = self.http("PATCH", &format!("{path}?preview=true"), body.clone());
        assert_eq!(settings(), before, "{path}");
        let updated = self.http("PATCH", path, body);
        for field in
            ["removed", "dropped", "dead_lettered", "expire_before_due", "exact", "warnings"]
        {
            assert_eq!(preview[field], updated[field], "{field} of {path}");
        }
        assert_eq!(updated["config"], settings()[0], "{path}");
        preview
    }

    async fn assert_stored(&self, case: &Case<SubscriptionSettings>) {
        for name in case.names("") {
            let found = self.client.subscription_details("t", &name).await.unwrap();
            let config = found.view.config;
            let rules = found.rules;
            assert_eq!(SubscriptionSettings { config, rules }, case.expected, "{name}");
        }
    }

    /// Sends a request that must succeed.
    fn http(&self, method: &str, path: &str, body: Value) -> Value {
        let (is_ok, response) = self.send(method, path, &body);
        assert!(is_ok, "{method} {path} {body}: {response}");
        response
    }

    /// Returns whether a request succeeds, and its response. `path` is relative to `/v1/topics/`.
    fn send(&self, method: &str, path: &str, body: &Value) -> (bool, Value) {
        let path = format!("/v1/topics/{path}").replace("topics/../", "");
        // Proxies such as nginx speak HTTP/1.0 by default.
        let request = http::request(method, self.api, &path).version(reqwest::Version::HTTP_10);
        let response = http::send_blocking(request.body(body.to_string())).unwrap();
        (response.status.is_success(), response.json())
    }
}
