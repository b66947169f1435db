//! Parses a well-formed body in one pass, in which a free-form value is copied instead of being escaped and unescaped.
//!
//! It only follows the brackets, and leaves strings, numbers and free-form values to `serde_json`. It either returns
//! exactly what `parse_in_steps` would, or gives up.

use millpond_api::json::request::text::replace_broken_characters;
use serde::de::{DeserializeOwned, IgnoredAny};
use serde_json::{Deserializer, Map, Value};

use super::{DEPTH_MAX, VALUES_MAX, Verbatim};

/// Returns `None` if the text is malformed, needs repair or exceeds a limit.
pub(super) fn parse(text: &[u8], verbatim: Verbatim) -> Option<Value> {
    let mut reader = Reader {
        rest: str::from_utf8(text).ok()?,
        verbatim,
        values: 0,
    };
    let value = reader.value(0)?;
    reader.peek().is_none().then_some(value)
}

struct Reader<'a> {
    rest: &'a str,
    verbatim: Verbatim,
    /// The arrays, objects and commas so far.
    values: usize,
}

impl<'a> Reader<'a> {
    /// Reads a value that is inside `depth` arrays and objects.
    fn value(&mut self, depth: usize) -> Option<Value> {
        match self.peek()? {
            b'[' | b'{' if depth == DEPTH_MAX => None,
            b'[' => {
                let mut items = Vec::new();
                self.list(b']', |reader| {
                    items.push(reader.value(depth + 1)?);
                    Some(())
                })?;
                Some(Value::Array(items))
            }
            b'{' => {
                let mut fields = Map::new();
                self.list(b'}', |reader| reader.field(depth + 1, &mut fields))?;
                Some(Value::Object(fields))
            }
            _ => self.token().map(|(value, _)| value),
        }
    }

    /// Reads from an opening bracket up to and including `end`.
    fn list(&mut self, end: u8, mut item: impl FnMut(&mut Self) -> Option<()>) -> Option<()> {
        self.rest = &self.rest[1..];
        self.count()?;
        if self.skip(end).is_some() {
            return Some(());
        }
        item(self)?;
        while self.skip(b',').is_some() {
            self.count()?;
            item(self)?;
        }
        self.skip(end)
    }

    fn field(&mut self, depth: usize, fields: &mut Map<String, Value>) -> Option<()> {
        self.peek()?;
        let (name, written) = self.token::<String>()?;
        self.skip(b':')?;
        let first = self.peek()?;
        // A name that is written with escapes is never that of a free-form value.
        let is_free_form = match (self.verbatim, &written[1..written.len() - 1]) {
            _ if first == b'n' => false,
            (Verbatim::Payloads(at), "payload") | (Verbatim::Reasons(at), "reason") => {
                depth == at && first != b'"'
            }
            (Verbatim::Reasons(at), "result" | "progress") => depth == at,
            (Verbatim::ResultAndOutputs, "payload") => depth == 3 && first != b'"',
            (Verbatim::ResultAndOutputs, "result" | "progress") => depth == 1,
            _ => false,
        };
        let value = match is_free_form {
            true => self.free_form()?,
            false => self.value(depth)?,
        };
        fields.insert(name, value);
        Some(())
    }

    fn free_form(&mut self) -> Option<Value> {
        let (IgnoredAny, written) = self.token()?;
        Some(match self.verbatim {
            Verbatim::Reasons(_) => replace_broken_characters(written.as_bytes()).into(),
            _ => written.into(),
        })
    }

    /// Reads the next value with `serde_json`, and also returns its text.
    fn token<T: DeserializeOwned>(&mut self) -> Option<(T, &'a str)> {
        let mut values = Deserializer::from_str(self.rest).into_iter();
        let value = values.next()?.ok()?;
        let (written, rest) = self.rest.split_at_checked(values.byte_offset())?;
        self.rest = rest;
        Some((value, written))
    }

    fn count(&mut self) -> Option<()> {
        self.values += 1;
        (self.values <= VALUES_MAX).then_some(())
    }

    fn skip(&mut self, punctuation: u8) -> Option<()> {
        (self.peek()? == punctuation).then(|| self.rest = &self.rest[1..])
    }

    /// Skips white space, and returns the next byte.
    fn peek(&mut self) -> Option<u8> {
        loop {
            match *self.rest.as_bytes().first()? {
                b' ' | b'\t' | b'\r' | b'\n' => self.rest = &self.rest[1..],
                byte => return Some(byte),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;
    use proptest::sample::{Index, select};

    use super::super::parse_in_steps;
    use super::*;

    const MODES: [Verbatim; 7] = [
        Verbatim::Nothing,
        Verbatim::Payloads(1),
        Verbatim::Payloads(2),
        Verbatim::Payloads(3),
        Verbatim::Reasons(2),
        Verbatim::Reasons(3),
        Verbatim::ResultAndOutputs,
    ];
    const NAMES: &[&str] = &[
        "payload",
        "result",
        "progress",
        "reason",
        r"p\u0061yload",
        "é",
        "",
    ];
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
        r#""cut \ud83d""#,
    ];

    fn texts() -> impl Strategy<Value = String> {
        select(SCALARS)
            .prop_map(str::to_owned)
            .prop_recursive(5, 48, 3, |inner| {
                let field = (
                    select(NAMES),
                    select(&["", " ", "\r\n\t"][..]),
                    inner.clone(),
                );
                let field = field.prop_map(|(name, gap, value)| {
                    format!("{gap}\"{name}\"{gap}:{gap}{value}{gap}")
                });
                prop_oneof![
                    vec(inner, 0..4).prop_map(|items| format!("[{}]", items.join(", "))),
                    vec(field, 0..4).prop_map(|fields| format!("{{{}}}", fields.join(","))),
                ]
            })
    }

    proptest! {
        #[test]
        fn it_agrees_with_the_steps_and_gives_up_only_for_a_repair(text in texts()) {
            for mode in MODES {
                let parsed = parse(text.as_bytes(), mode);
                if parsed.is_some() || !text.contains("cut") {
                    prop_assert_eq!(parsed, parse_in_steps(text.as_bytes(), mode).ok(), "{:?}", mode);
                }
            }
        }

        #[test]
        fn it_accepts_a_corrupted_text_only_as_the_steps_do(text in texts(), at: Index) {
            let (before, after) = text.as_bytes().split_at(at.index(text.len()));
            for inserted in b"[]{},:\"\\n0 \x0c\xff".chunks(1).chain([&b""[..]]) {
                for text in [after, &after[1..]].map(|after| [before, inserted, after].concat()) {
                    for mode in MODES {
                        if let Some(parsed) = parse(&text, mode) {
                            prop_assert_eq!(Some(parsed), parse_in_steps(&text, mode).ok(), "{:?}", mode);
                        }
                    }
                }
            }
        }
    }

    #[test]
    fn it_has_the_same_limits_as_the_steps() {
        for excess in [0, 1] {
            let deep = ["[", "]"].map(|it| it.repeat(DEPTH_MAX + excess)).concat();
            let wide = format!("[{}{{}}]", "0,".repeat(VALUES_MAX - 2 + excess));
            for text in [deep, wide] {
                let parsed = parse(text.as_bytes(), Verbatim::Nothing);
                assert_eq!(parsed.is_some(), excess == 0);
                assert_eq!(
                    parsed,
                    parse_in_steps(text.as_bytes(), Verbatim::Nothing).ok()
                );
            }
        }
    }
}
