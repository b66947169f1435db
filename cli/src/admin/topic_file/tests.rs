use millpond_api::settings::TopicSettings;
use millpond_client::{Backoff, SubscriptionConfig, SubscriptionRules, TopicConfig, TopicRules};

use super::read::TopicFile;
use super::*;

const EVERYTHING: &str = include_str!("../../../tests/admin/everything.toml");

fn parse(text: &str) -> TopicFile {
    TopicFile::parse("f".to_owned(), text).unwrap()
}

fn written(topic: &TopicSettings, subscription: &SubscriptionSettings) -> String {
    let mut text = String::new();
    write::table(&mut text, "topics.t", "", entries(topic));
    write::table(&mut text, "topics.t.subscriptions.s", "", entries(subscription));
    text
}

#[track_caller]
fn assert_round_trip(topic: &TopicSettings, subscription: &SubscriptionSettings) {
    let text = written(topic, subscription);
    let read = &parse(&text).topics["t"];
    assert_eq!(&read.settings, topic, "{text}");
    assert_eq!(&read.subscriptions["s"].settings, subscription, "{text}");
}

#[test]
fn a_file_with_many_settings_survives_a_round_trip() {
    let file = parse(EVERYTHING);
    let topic = &file.topics["orders.eu"];
    for subscription in topic.subscriptions.values() {
        assert_round_trip(&topic.settings, &subscription.settings);
    }
}

#[test]
fn extreme_values_and_overridden_defaults_survive_a_round_trip() {
    let topic = TopicSettings {
        config: TopicConfig {
            retention_ms: u64::MAX / 2_000,
            max_bytes: Some(u64::MAX),
            max_messages: Some(u64::MAX),
            ttl_ms: Some(86_400_000 * 10_000_000),
            ..TopicConfig::default()
        },
        rules: TopicRules::new().description(" \"a\" \\ \r\n\t\0\u{1b}[2J\u{7f}\u{9b} é 🐟 "),
    };
    let config = SubscriptionConfig {
        max_attempts: 200,
        max_deliveries: 100,
        backoff: Backoff::Exponential {
            initial_ms: 3_600_001,
            multiplier_milli: 1_001,
            max_ms: 3_600_001,
        },
        ..SubscriptionConfig::default()
    };
    let rules = SubscriptionRules::new().rate_per_hour(3_601);
    let subscription = SubscriptionSettings { config, rules };
    assert_round_trip(&topic, &subscription);
    let text = written(&topic, &subscription);
    assert!(!text.contains(|c: char| c.is_control() && c != '\n'), "{text:?}");
}

#[test]
fn the_spellings_of_the_command_line_are_accepted() {
    let settings = |keys: &str| {
        let mut file = parse(&format!("[topics.t.subscriptions.s]\n{keys}"));
        let mut topic = file.topics.remove("t").unwrap();
        topic.subscriptions.remove("s").unwrap().settings
    };
    assert_eq!(
        settings(
            "max-attempts = '1000'\nbackoff-list = '1s, 2 minutes'\nbreaker-code = '69,75'\nrate = 5\njitter = 'Full'"
        ),
        settings(
            "max_attempts = 1_000\nmax_deliveries = 1100\nbackoff_list = ['1s', '2m']\nbreaker_code = [69, 0x4b]\nrate = '5/s'\njitter = 'full'"
        ),
    );
    let defaults = "max_age = 'none'\nrate = 'none'\ndrop_expired = false\ndescription = ''\ndead_letter = 't.s.dead'";
    assert_eq!(settings(defaults), SubscriptionSettings::default());
}

#[test]
fn each_problem_names_its_line() {
    let in_subscription = |keys: &str| format!("[topics.t.subscriptions.s]\n{keys}");
    for (text, expected) in [
        ("\n[topic.t]".to_owned(), "f:2: unknown key `topic`"),
        ("[[topics]]\nname = 't'".to_owned(), "f:1: `topics` must hold one table per name"),
        ("[topics]\nname = 't'".to_owned(), "f:2: `name` must be a table"),
        ("\n[topics.'a b']".to_owned(), "f:2: invalid name \"a b\""),
        ("[topics.orders.eu-1]".to_owned(), "write [topics.\"orders.eu-1\"]"),
        ("[topics.t]\n[topics.t]".to_owned(), "f:2: `[topics.t]`: duplicate key"),
        ("[topics.t]\nttl = 10s".to_owned(), "f:2: `ttl = 10s`: "),
        ("[topics.t]\nttl = “1s”".to_owned(), "curly quotes"),
        ("[topics.t]\nttl = 10".to_owned(), "f:2: `ttl`: 10 has no unit"),
        (
            "[topics.t]\nlease = '1m'".to_owned(),
            "f:2: unknown key `lease`; it belongs in a subscription",
        ),
        ("[topics.t]\non_limit = 'x'".to_owned(), "expected one of `refuse-publish`"),
        ("[topics.t]\n\"\\u001b[2J\" = 1".to_owned(), "f:2: unknown key ` [2J`"),
        (
            in_subscription("lease = '1m'\nmax_attempts = 0"),
            "f:3: `max_attempts`: max attempts must be 1 to",
        ),
        (in_subscription("max_attempts = -1"), "f:2: `max_attempts`: expected a whole number"),
        (in_subscription("max_attempts = 4294967297"), "is too large"),
        (in_subscription("max_atempts = 1"), "f:2: unknown key `max_atempts`; use one of"),
        (in_subscription("max-age = '1m'\nmax_age = '2m'"), "f:3: `max_age` is also set on line 2"),
        (in_subscription("backoff_max = '1s'\nbackoff_initial = '2s'"), "f:2: `backoff_max`"),
        (
            in_subscription("backoff_max = '1m'\nbackoff_list = ['2s']"),
            "f:3: `backoff_list`: backoff_list cannot be combined",
        ),
        (in_subscription("rate = '1/s'\nmode = 'stream'"), "f:2: `rate`: a stream subscription"),
        (in_subscription("\nfrom = 'soon'"), "f:3: `from`"),
        (in_subscription("order = 'time'"), "f:2: `order`: expected one of `none`, `key`"),
        (
            in_subscription("priorities = true\norder = 'key'"),
            "f:2: `priorities`: priorities would reorder",
        ),
        (
            in_subscription("filter = ['a = b']"),
            "f:2: `filter`: the condition \"a = b\" is not valid",
        ),
    ] {
        let error = TopicFile::parse("f".to_owned(), &text).unwrap_err().to_string();
        assert!(error.contains(expected), "{text}: {error}");
    }
}

#[test]
fn problems_are_listed_in_order_up_to_a_limit() {
    let text: String = (0..30).rev().map(|n| format!("[topics.t{n}]\nttl = 1\n")).collect();
    let error = TopicFile::parse("f".to_owned(), &text).unwrap_err().to_string();
    let lines: Vec<_> = error.lines().collect();
    assert!(lines[0].starts_with("30 problems"), "{error}");
    assert!(lines[1].contains("f:2: ") && lines[20].contains("f:40: "), "{error}");
    assert_eq!(lines[21..], ["  and 10 more"]);
}

#[test]
fn a_doubtful_stored_filter_is_written_in_a_form_that_reads_back_the_same() {
    use millpond_protocol::call::{UnknownTags, Value as _};
    let mut stored = SubscriptionSettings::default();
    let conditions = vec!["region=de, fr".to_owned()].encode();
    stored.rules.filter = millpond_client::Filter::decode(&conditions, UnknownTags::Refuse).ok();
    let [(key, value)] = &entries(&stored)[..] else {
        panic!("{stored:?}");
    };
    let text = format!("[topics.t.subscriptions.s]\n{key} = {value}");
    let file = TopicFile::parse("test".to_owned(), &text).unwrap();
    assert_eq!(file.topics["t"].subscriptions["s"].settings, stored);
}
