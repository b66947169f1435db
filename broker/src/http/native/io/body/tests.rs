use millpond_api::json::request::{Fields, Source};
use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::{Index, select};
use serde_json::json;

use super::*;

const MODES: [Verbatim; 8] = [
    Verbatim::Nothing,
    Verbatim::Payloads(1),
    Verbatim::Payloads(2),
    Verbatim::Payloads(3),
    Verbatim::Reasons(2),
    Verbatim::Reasons(3),
    Verbatim::ResultAndOutputs,
    Verbatim::Group,
];
const NAMES: &[&str] =
    &["payload", "result", "progress", "value", "reason", r"p\u0061yload", "é", ""];
const SCALARS: &[&str] = &[
    "null",
    "true",
    "7",
    "-0",
    "1.50",
    "1e999",
    "12345678901234567890123",
    r#""""#,
    r#""payload""#,
    r#""é\n\\""#,
    r#""{\"result\": [1]}""#,
    r#""\ud83d\ude00""#,
    r#""\"\/\b\f\r\t \u0041\u00e9\u20AC\uD83D\uDE00\\u0041""#,
    r#""cut \ud83d""#,
];

fn texts() -> impl Strategy<Value = String> {
    select(SCALARS).prop_map(str::to_owned).prop_recursive(5, 48, 3, |inner| {
        let field = (select(NAMES), select(&["", " ", "\r\n\t"][..]), inner.clone());
        let field =
            field.prop_map(|(name, gap, value)| format!("{gap}\"{name}\"{gap}:{gap}{value}{gap}"));
        prop_oneof![
            vec(inner, 0..4).prop_map(|items| format!("[{}]", items.join(", "))),
            vec(field, 0..4).prop_map(|fields| format!("{{{}}}", fields.join(","))),
        ]
    })
}

fn in_place(text: &[u8], verbatim: Verbatim) -> Option<Value> {
    let parsed = parse_in_place(text.to_vec(), verbatim);
    assert!(parsed.as_ref().err().is_none_or(|returned| returned == text));
    parsed.ok().map(Unread::into_value)
}

fn plain(body: &[u8]) -> Result<Option<Value>, Refusal> {
    let parsed = parse(Bytes::copy_from_slice(body), Verbatim::Nothing)?;
    Ok(parsed.map(Unread::into_value))
}

/// Reads a message as a publish does, and describes the result.
fn read_message(item: Unread) -> String {
    let read = Fields::of_unread(item, Source::Item(0)).and_then(|mut fields| {
        let message = crate::http::native::delivery::publish::read_message(&mut fields)?;
        fields.finish().map(|()| message)
    });
    format!("{read:?}")
}

/// Returns objects whose fields are those of a message, some of them wrong, repeated or unknown.
fn messages() -> impl Strategy<Value = String> {
    const FIELDS: &[&str] = &[
        r#""payload": "a\nb""#,
        r#""payload": {"a": 1.50}"#,
        r#""payload": null"#,
        r#""payload_base64": "/w==""#,
        r#""key": 7"#,
        r#""k\u0065y": "\u00e9""#,
        r#""key": 1.5"#,
        r#""priority": "9""#,
        r#""priority": 3.0"#,
        r#""delay": "2s""#,
        r#""delay_ms": 5"#,
        r#""idempotency_key": true"#,
        r#""idempotency_key": "k""#,
        r#""unique": true"#,
        r#""headers": {"b": 1, "a": "x", "b": "2"}"#,
        r#""header_list": [{"name": "a", "value": "\t"}, {"value_base64": "/w", "name": "b"}]"#,
        r#""header_list": [{"name": "a", "value": 1, "other": 2}]"#,
        r#""header_list": []"#,
        r#""zebra": null"#,
        r#""ant": []"#,
    ];
    let fields =
        prop_oneof![9 => vec(select(FIELDS), 0..5), 1 => vec(select(&FIELDS[..2]), 62..68)];
    fields.prop_map(|fields| format!("{{{}}}", fields.join(",")))
}

proptest! {
    #[test]
    fn a_message_is_read_in_place_as_from_a_tree(text in messages()) {
        let mode = Verbatim::Payloads(1);
        let tree = Unread::Tree(parse_in_steps(text.as_bytes(), mode).unwrap());
        let part = parse_in_place(text.into(), mode).unwrap();
        prop_assert_eq!(read_message(part), read_message(tree));
    }

    #[test]
    fn one_pass_agrees_with_the_steps_and_gives_up_only_for_a_repair(text in texts()) {
        for mode in MODES {
            let parsed = in_place(text.as_bytes(), mode);
            if parsed.is_some() || !text.contains("cut") {
                prop_assert_eq!(parsed, parse_in_steps(text.as_bytes(), mode).ok(), "{:?}", mode);
            }
        }
    }

    #[test]
    fn one_pass_accepts_a_corrupted_text_only_as_the_steps_do(text in texts(), at: Index) {
        let (before, after) = text.as_bytes().split_at(at.index(text.len()));
        for inserted in b"[]{},:\"\\n0 \x0c\xff".chunks(1).chain([&b""[..]]) {
            for text in [after, &after[1..]].map(|after| [before, inserted, after].concat()) {
                for mode in MODES {
                    if let Some(parsed) = in_place(&text, mode) {
                        prop_assert_eq!(Some(parsed), parse_in_steps(&text, mode).ok(), "{:?}", mode);
                    }
                }
            }
        }
    }
}

#[test]
fn one_pass_has_the_same_limits_as_the_steps() {
    for excess in [0, 1] {
        let deep = ["[", "]"].map(|it| it.repeat(DEPTH_MAX + excess)).concat();
        let wide = format!("[{}{{}}]", "0,".repeat(VALUES_MAX - 2 + excess));
        for text in [deep, wide] {
            let parsed = in_place(text.as_bytes(), Verbatim::Nothing);
            assert_eq!(parsed.is_some(), excess == 0);
            assert_eq!(parsed, parse_in_steps(text.as_bytes(), Verbatim::Nothing).ok());
        }
    }
}

fn message(body: impl AsRef<[u8]>) -> String {
    plain(body.as_ref()).unwrap_err().error.message
}

#[test]
fn encodings_and_line_endings_do_not_matter() {
    let text = "{\r\n  \"payload\": \"caf\u{e9} \u{1f986}\"\r\n}\r\n";
    let marked = format!("\u{feff}{text}");
    for body in [
        text.as_bytes().to_vec(),
        marked.as_bytes().to_vec(),
        marked.encode_utf16().flat_map(u16::to_le_bytes).collect(),
        marked.encode_utf16().flat_map(u16::to_be_bytes).collect(),
    ] {
        let expected = json!({"payload": "caf\u{e9} \u{1f986}"});
        assert_eq!(plain(&body).unwrap(), Some(expected));
    }
    assert_eq!(plain("\u{feff}\r\n".as_bytes()).unwrap(), None);
    assert!(message(b"[\0]\0").contains("UTF-16 without a byte-order mark"));
    assert!(message(b"[\"caf\xe9\"]").contains("save it as UTF-8"));
}

#[test]
fn nesting_and_values_are_limited_outside_strings() {
    assert!(message("[".repeat(100_000)).contains("nests more than 16"));
    let wide = format!("[{}0]", "0,".repeat(VALUES_MAX));
    assert!(message(wide).contains("more than 32768 values"));
    let quoted = json!(["\\", format!("\"{}", "[,".repeat(100_000))]);
    assert_eq!(plain(quoted.to_string().as_bytes()).unwrap(), Some(quoted));
}
