//! A job's steps and saved values, in `job show` and `message explain`.

use serde_json::{Value, json};

use crate::admin::{post, with_queue};
use crate::common::text;

#[test]
fn saved_values_are_shown_as_text_and_as_they_were_written() {
    let (broker, api) = with_queue();
    broker.good("send tasks {} --header millpond-task=import");
    let taken = post(api, "/v1/topics/tasks/subscriptions/run/take", &json!({}));
    let id = text(&taken["messages"][0]["id"]);
    let receipt = &taken["messages"][0]["receipt"];
    let save = json!([
        {"name": "ocr\u{1b}[2J", "value": "\u{9b}2J\u{202e}text", "step": true},
        {"name": "page", "value": {"result": null, "saved": []}},
        {"name": "large", "value": "x".repeat(2_000)},
    ]);
    let settlements = json!([{"receipt": receipt, "outcome": "extend", "save": save}]);
    post(api, "/v1/topics/tasks/subscriptions/run/settle", &settlements);

    for line in [format!("job show {id}"), "message explain tasks run 0".to_owned()] {
        let shown = broker.good(&line).out;
        let words = Vec::from_iter(shown.split_whitespace()).join(" ");
        for row in [
            r#"step ocr [2J " 2J text""#,
            r#"value page {"result":null,"saved":[]}"#,
            "value large (2002 bytes)",
        ] {
            assert!(words.contains(row), "{row} in {shown}");
        }
        assert!(!shown.contains(['\u{1b}', '\u{9b}', '\u{202e}']), "{shown:?}");

        let object = broker.json(&line);
        let saved = object["saved"].as_array().unwrap();
        let values = Vec::from_iter(saved.iter().map(|it| &it["value"]));
        assert_eq!(values, [&save[0]["value"], &save[1]["value"], &Value::Null]);
        assert_eq!(saved[0]["name"], save[0]["name"]);
    }
}
