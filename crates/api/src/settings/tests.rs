use std::collections::BTreeSet;

use millpond_protocol::filter::Filter;
use millpond_protocol::policy::SubscriptionPatch;
use millpond_protocol::rules::SubscriptionRules;
use millpond_protocol::{Backoff, SubscriptionConfig, TopicConfig};
use serde_json::{Value as Json, json};

use super::*;

fn change<S: Settings>(body: Json) -> Result<Change<S>, FieldError> {
    let mut body = body.as_object().unwrap().clone();
    let change = Change::from_body(&mut body)?;
    assert!(body.is_empty(), "{body:?}");
    Ok(change)
}

fn created(body: Json) -> Resolved<SubscriptionSettings> {
    resolve(None, &change(body).unwrap()).unwrap()
}

fn updated(current: &SubscriptionSettings, body: Json) -> Resolved<SubscriptionSettings> {
    resolve(Some(current), &change(body).unwrap()).unwrap()
}

/// Checks every row, and returns the settings with only that row set.
fn walk<S: Settings + std::fmt::Debug>() -> Vec<(&'static Setting<S>, S)> {
    let defaults = json!(S::default());
    for (group, schema) in [("config", schema::config::<S>()), ("rules", schema::rules::<S>())] {
        let names = |json: &Json| json.as_object().unwrap().keys().cloned().collect();
        let (fields, rows): (BTreeSet<_>, BTreeSet<_>) =
            (names(&defaults[group]), names(&schema["properties"]));
        assert_eq!(fields, rows, "each field of `{group}` needs a row in the table");
    }
    let request = schema::request::<S>();
    let check = |setting: &'static Setting<S>| {
        let name = setting.name;
        let field = setting.field;
        assert!(!setting.label.is_empty() && setting.help.ends_with('.'), "{name}");
        assert!(
            request["properties"][name].is_object() && request["properties"][field].is_object()
        );
        let written = change::<S>(json!({name: setting.kind.example()})).unwrap();
        let settings = resolve(None, &written).unwrap().settings;
        assert_ne!(settings, S::default(), "{name}");
        assert_eq!(setting.written(&settings), Some(setting.kind.example()), "{name}");
        assert_eq!(Change::between(&S::default(), &settings), written, "{name}");

        let group = if setting.storage == Storage::Rule { "rules" } else { "config" };
        let stored = change::<S>(json!({field: json!(settings)[group][field]})).unwrap();
        assert_eq!(resolve(None, &stored).unwrap().settings, settings, "{name}");

        let mut cleared = Change::default();
        cleared.clear(setting);
        match resolve(Some(&settings), &cleared) {
            Ok(resolved) => assert_eq!(resolved.settings, S::default(), "{name}"),
            Err(refusal) => assert!(setting.is_fixed, "{name}: {refusal}"),
        }
        (setting, settings)
    };
    S::TABLE.iter().map(check).collect()
}

#[test]
fn every_topic_setting_is_the_same_in_all_its_forms() {
    let default = TopicSettings::default();
    for (_, settings) in walk::<TopicSettings>() {
        let creation = TopicChange::of_creation(settings.config.clone(), settings.rules.clone());
        assert_eq!(resolve(None, &creation).unwrap().settings, settings);
        for (from, to) in [(&default, &settings), (&settings, &default)] {
            let change = Change::between(from, to);
            let (patch, rules) = resolve(Some(from), &change).unwrap().update();
            assert_eq!(from.config.patched(&patch), to.config);
            assert_eq!(from.rules.updated(&rules), to.rules);
            assert_eq!(TopicChange::of_update(&patch, rules), change);
        }
    }
}

#[test]
fn every_subscription_setting_is_the_same_in_all_its_forms() {
    let default = SubscriptionSettings::default();
    for (setting, settings) in walk::<SubscriptionSettings>() {
        let SubscriptionSettings { config, rules } = settings.clone();
        let creation = SubscriptionChange::of_creation(config, rules);
        assert_eq!(resolve(None, &creation).unwrap().settings, settings);
        for (from, to) in [(&default, &settings), (&settings, &default)] {
            let resolved = resolve(Some(from), &Change::between(from, to));
            assert_eq!(resolved.is_err(), setting.is_fixed, "{}", setting.name);
            let Ok(resolved) = resolved else { continue };
            let (patch, rules) = resolved.update("t", "s");
            let mut config = from.config.patched(&patch);
            config.dead_letter.take_if(|name| name == "t.s.dead");
            assert_eq!((&config, &from.rules.updated(&rules)), (&to.config, &to.rules));
            let received = SubscriptionChange::of_update(&patch, rules);
            let received = resolve(Some(from), &received).unwrap().settings;
            assert_eq!(received.config, from.config.patched(&patch));
            assert_eq!(received.rules, to.rules);
        }
    }
}

#[test]
fn more_attempts_raise_the_deliveries_unless_those_are_given() {
    let raised = created(json!({"max_attempts": 200}));
    assert_eq!(raised.settings.config.max_deliveries, 300);
    assert_eq!(raised.raised_deliveries_from(), Some(100));
    let chosen = created(json!({"max_attempts": 200, "max_deliveries": 100}));
    assert_eq!(chosen.settings.config.max_deliveries, 100);
    let warnings = chosen.warnings(&TopicConfig::default(), Spelling::Keys);
    assert!(warnings[0].starts_with("max_deliveries 100 allows only 100 of the 200"));
    assert!(
        Change::between(&SubscriptionSettings::default(), &chosen.settings).sets("max_deliveries")
    );

    let expected = SubscriptionPatch {
        max_attempts: Some(400),
        max_deliveries: Some(500),
        ..SubscriptionPatch::default()
    };
    let more = updated(&raised.settings, json!({"max_attempts": 400}));
    assert_eq!(more.update("t", "s").0, expected);
    let old_client =
        SubscriptionChange::of_creation(chosen.settings.config, SubscriptionRules::new());
    assert_eq!(old_client, raised.change);
}

#[test]
fn a_url_brings_its_breaker_codes_unless_others_are_chosen() {
    let url = "https://a.example/1";
    let other = "https://a.example/2";
    let implied = Some(vec![1, 2, 3, 502, 503]);
    for (before, body, expected) in [
        (json!({}), json!({"push": url}), implied.clone()),
        (json!({}), json!({"push": url, "breaker_code": "none"}), None),
        (json!({"breaker_code": [7]}), json!({"push": url}), Some(vec![7])),
        (json!({"push": url}), json!({"push": other}), implied),
        (json!({"push": url, "breaker_code": []}), json!({"push": other}), None),
        (json!({"push": url}), json!({"push": "none"}), None),
        (json!({"push": url, "breaker_code": [7]}), json!({"push_url": ""}), Some(vec![7])),
    ] {
        let current = created(before).settings;
        let resolved = updated(&current, body);
        let wanted = &resolved.settings;
        assert_eq!(wanted.rules.breaker_codes, expected);
        // The requests of the wire protocol lead to the same settings.
        let (patch, rules) = resolved.update("t", "s");
        assert_eq!(current.rules.updated(&rules), wanted.rules);
        let update = SubscriptionChange::of_update(&patch, rules);
        assert_eq!(resolve(Some(&current), &update).unwrap().settings, *wanted);
        let creation =
            SubscriptionChange::of_creation(wanted.config.clone(), wanted.creation_rules());
        assert_eq!(resolve(None, &creation).unwrap().settings, *wanted);
    }
}

#[test]
fn push_settings_that_cannot_take_effect_get_a_warning() {
    let crowded = json!({"push": "https://a.example", "push_concurrency": 9, "max_in_flight": 2});
    for (body, expected) in [
        (json!({"push_timeout": "5s"}), "until the subscription has a URL"),
        (crowded, "only 2 of the 9"),
    ] {
        let warnings = created(body).warnings(&TopicConfig::default(), Spelling::Keys);
        assert!(warnings[0].contains(expected), "{warnings:?}");
    }
}

#[test]
fn a_part_of_the_backoff_keeps_the_others() {
    let exponential =
        |initial_ms, max_ms| Backoff::Exponential { initial_ms, multiplier_milli: 3_000, max_ms };
    let current = created(json!({"backoff": exponential(5, 50)})).settings;
    for (body, expected) in [
        (json!({"backoff_max": "70ms"}), exponential(5, 70)),
        (json!({"backoff_initial": "1s"}), exponential(1_000, 1_000)),
        (json!({"backoff": "5s"}), Backoff::Fixed { wait_ms: 5_000 }),
        (json!({"backoff": "1s, 2s"}), Backoff::List { waits_ms: vec![1_000, 2_000] }),
    ] {
        assert_eq!(updated(&current, body).update("t", "s").0.backoff, Some(expected));
    }
}

#[test]
fn a_null_removes_a_limit_and_leaves_other_settings_absent() {
    let current = created(json!({"max_age": "1h", "lease": "5s", "fair": true})).settings;
    let after = updated(&current, json!({"max_age_ms": null, "lease": null, "fair": null}));
    let config = SubscriptionConfig { max_age_ms: None, ..current.config.clone() };
    assert_eq!((after.settings.config, after.settings.rules), (config, current.rules));
}

#[test]
fn rules_that_are_limits_and_the_dead_letter_topic_can_be_removed() {
    let given = json!({"rate": 0.5, "max_in_flight_per_key": 2, "dead_letter": "other"});
    let current = created(given).settings;
    assert_eq!(current.rules.rate_per_hour, Some(1_800));
    let removals = json!({"rate": null, "max_in_flight_per_key": null, "dead_letter": ""});
    assert_eq!(updated(&current, removals).settings, SubscriptionSettings::default());
}

#[test]
fn values_that_look_like_removals_get_one_warning() {
    for (body, expected) in [
        (json!({"dead_letter": "none"}), "an empty name restores"),
        (json!({"filter": ["none", "a"]}), "none is ignored"),
        (json!({"fair": false, "max_in_flight_per_key": 2}), "fair sharing stays on"),
    ] {
        let resolved = created(body);
        let warnings = resolved.warnings(&TopicConfig::default(), Spelling::Keys);
        assert!(matches!(&warnings[..], [only] if only.contains(expected)), "{warnings:?}");
        assert_eq!(resolved.change.warnings(Spelling::Keys), warnings);
    }
}

#[test]
fn none_removes_a_filter_and_a_stored_test_for_that_header_is_written_in_quotes() {
    let current = created(json!({"filter": ["a=1"]})).settings;
    for none in [json!("none"), json!(" None "), json!(["NONE"])] {
        let after = updated(&current, json!({"filter": none})).settings;
        assert_eq!(after.rules.filter, None);
    }
    let filter = Filter::new(["none"]).unwrap();
    let rules = SubscriptionRules::new().filter(filter.clone());
    let received = SubscriptionChange::of_update(&SubscriptionPatch::default(), rules);
    assert_eq!(received.edit("filter"), Some(&Edit::Clear));

    let written = Kind::Filter.format(&Value::Filter(filter.clone()));
    assert_eq!(written, json!([r#"@"none""#]));
    let after = updated(&current, json!({"filter": written})).settings;
    assert_eq!(after.rules.filter, Some(filter));
}

#[test]
fn an_update_that_narrows_a_filter_warns_and_names_the_way_to_pause_a_task() {
    for (old, new, expected) in [
        ("none", "region=eu", Some("discards every new message")),
        ("region=eu", "region=eu,us", None),
        ("region=eu", "none", None),
        ("none", "millpond-task!=charge", Some("task pause charge`")),
        ("millpond-task!=a", "millpond-task!=a,b", Some("pause b`")),
        ("millpond-task=a,b", "millpond-task=b", Some("pause a`")),
        ("none", "millpond-task=a", Some("pause NAME`")),
        ("none", "millpond-task!=$(a)", Some("pause NAME`")),
    ] {
        let current = created(json!({"filter": old})).settings;
        let resolved = updated(&current, json!({"filter": new}));
        let warnings = resolved.warnings(&TopicConfig::default(), Spelling::Keys);
        let found = warnings.iter().find(|text| text.contains("discards"));
        assert_eq!(found.is_some(), expected.is_some(), "{new}: {warnings:?}");
        assert!(found.zip(expected).is_none_or(|(it, part)| it.contains(part)), "{found:?}");
    }
}

#[test]
fn an_update_of_an_sqs_queue_warns_of_its_redrive_policy() {
    let resolved = updated(&SubscriptionSettings::default(), json!({"max_deliveries": 7}));
    assert!(resolved.sqs_warning("t", "sqs").is_some());
    assert_eq!(resolved.sqs_warning("t", "work"), None);
}

#[test]
fn a_rate_per_day_is_exact_in_all_its_forms() {
    let row = SubscriptionSettings::setting("rate").unwrap();
    let hourly = created(json!({"rate": "1/h"})).settings;
    for (text, per_hour, per_day) in [("3/day", 1, 3), ("47/day", 1, 47), ("1000/d", 41, 1_000)] {
        let resolved = updated(&hourly, json!({"rate": text}));
        let settings = &resolved.settings;
        let (patch, rules) = resolved.update("t", "s");
        assert_eq!(row.written(settings), Some(json!(format!("{per_day}/d"))));
        assert_eq!(resolved.change.warnings(Spelling::Flags), [""; 0]);
        assert_eq!(hourly.rules.updated(&rules), settings.rules);
        assert_eq!(SubscriptionChange::of_update(&patch, rules), resolved.change);
        let reported = json!({"rate_per_hour": per_hour, "rate_per_day": per_day});
        assert_eq!(created(reported).settings, *settings);
        assert_eq!(created(json!({"rate_per_day": per_day})).settings, *settings);
        // An older broker must find no unknown rule in a change to a rate per hour.
        let back = updated(settings, json!({"rate_per_hour": 1, "rate_per_day": null}));
        assert_eq!(back.update("t", "s").1, hourly.rules);
        assert_eq!(back.settings, hourly);
    }
    assert!(change::<SubscriptionSettings>(json!({"rate": "5/h", "rate_per_day": 3})).is_err());
}

#[test]
fn a_rounded_rate_gets_a_warning() {
    let odd = created(json!({"rate": "1/50min"}));
    assert_eq!(odd.settings.rules.daily_rate(), Some(28));
    let warnings = odd.warnings(&TopicConfig::default(), Spelling::Flags);
    assert!(warnings[0].contains("rounded down to 28/d"), "{warnings:?}");
}

#[test]
fn refusals_name_the_setting() {
    for (body, expected) in [
        (
            json!({"lease": 20}),
            "\"lease\" must be a duration such as \"20s\"; for milliseconds, use \"lease_ms\"",
        ),
        (json!({"max_attempts": 0}), "\"max_attempts\" must be a whole number of at least 1"),
        (json!({"lease": "1s", "lease_ms": 1}), "together with \"lease_ms\""),
        (json!({"max_attempts": 1_u64 << 32}), "\"max_attempts\" must be a whole number"),
        (json!({"push_url": 1}), "\"push_url\" must be a string"),
        (json!({"push": "a.example"}), "the URL in push must start with"),
        (json!({"push_reject_code": [200]}), "must be 300 to 599"),
        (json!({"push_timeout": "16m"}), "must be 100 to 900000"),
        (json!({"order_by_key": "key"}), "must be true or false"),
        (json!({"backoff": {"fixed": {"wait_ms": 1, "x": 2}}}), "has unknown parts"),
        (json!({"backoff": "1s", "backoff_max": "2s"}), "together with \"backoff_max\""),
        (json!({"lease": "1ms"}), "lease (ms) must be 1000 to"),
        (json!({"dead_letter": "a b"}), "\"dead_letter\" is not valid"),
        (json!({"backoff_initial": "2s", "backoff_max": "1s"}), "longer than backoff_max 1s"),
        (
            json!({"backoff_max": "2s", "backoff_list": "1s"}),
            "backoff_list cannot be combined with backoff_max",
        ),
    ] {
        let message = match change::<SubscriptionSettings>(body) {
            Ok(change) => resolve(None, &change).unwrap_err().message(Spelling::Keys),
            Err(error) => error.to_string(),
        };
        assert!(message.contains(expected), "{message}");
    }
}

#[test]
fn the_schema_has_the_ranges_of_the_checks() {
    let schema = schema::request::<SubscriptionSettings>();
    for (field, min, max) in
        [("lease_ms", 1_000, 43_200_000), ("max_attempts", 1, 65_535), ("breaker_after", 0, 1_000)]
    {
        let property = &schema["properties"][field];
        assert_eq!((&property["minimum"], &property["maximum"]), (&json!(min), &json!(max)));
    }
}

#[test]
fn a_list_may_have_spaces_or_semicolons_between_its_items() {
    let read = |body: serde_json::Value| {
        let change = SubscriptionChange::from_body(&mut body.as_object().unwrap().clone());
        format!("{:?}", change.unwrap())
    };
    let three = read(json!({"backoff_list": ["1m", "10m", "90m"]}));
    for text in [
        "1m 10m 1h30m",
        "1 min 10 min 1.5 h",
        "1m; 10m; 1h 30m",
        "1m\r\n10m\r\n90m\r\n",
        "1m 10m, 1h 30m",
    ] {
        assert_eq!(read(json!({"backoff_list": text})), three, "{text}");
        assert_eq!(read(json!({"backoff": text})), three, "{text}");
    }
    assert_eq!(read(json!({"backoff": "1h 30m"})), read(json!({"backoff_fixed": "90m"})));
    assert_eq!(read(json!({"breaker_code": "502 503"})), read(json!({"breaker_code": [502, 503]})));
}
