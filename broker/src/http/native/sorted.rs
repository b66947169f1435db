//! Writes a response as `json::value` would order it, without building that tree of values.
//!
//! Each object is written in the order of its Rust type, and its fields are sorted as text when it closes. Of fields
//! with the same name, the last remains.

use std::cell::RefCell;
use std::io::{self, Write};
use std::ops::Range;

use serde::Serialize;
use serde_json::Serializer;
use serde_json::ser::Formatter;

/// Enough for the response to most requests about one message.
const INITIAL_BYTES: usize = 1_024;

pub(super) fn to_vec(body: &impl Serialize) -> Vec<u8> {
    let text = RefCell::new(Vec::with_capacity(INITIAL_BYTES));
    let sorter = Sorter {
        text: &text,
        fields: Vec::new(),
        objects: Vec::new(),
        sorted: Vec::new(),
    };
    let written = body.serialize(&mut Serializer::with_formatter(Output(&text), sorter));
    written.expect("a response has only string keys");
    text.into_inner()
}

/// A formatter cannot read what it has written, so it shares the text with this writer.
struct Output<'a>(&'a RefCell<Vec<u8>>);

impl Write for Output<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.borrow_mut().write(bytes)
    }

    fn write_all(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.0.borrow_mut().write_all(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

struct Sorter<'a> {
    text: &'a RefCell<Vec<u8>>,
    /// The fields of the open objects, which have no commas between them yet.
    fields: Vec<Field>,
    /// For each open object, the index of its first field and its start in the text.
    objects: Vec<(usize, usize)>,
    sorted: Vec<u8>,
}

struct Field {
    span: Range<usize>,
    name_end: usize,
    /// The name, if it is written with escapes.
    unescaped: Option<String>,
}

impl Field {
    fn name<'a>(&'a self, text: &'a [u8]) -> &'a [u8] {
        let written = &text[self.span.start + 1..self.name_end - 1];
        self.unescaped.as_ref().map_or(written, String::as_bytes)
    }
}

impl Formatter for Sorter<'_> {
    fn begin_object<W: Write + ?Sized>(&mut self, output: &mut W) -> io::Result<()> {
        output.write_all(b"{")?;
        self.objects
            .push((self.fields.len(), self.text.borrow().len()));
        Ok(())
    }

    fn begin_object_key<W: Write + ?Sized>(&mut self, _: &mut W, _: bool) -> io::Result<()> {
        let at = self.text.borrow().len();
        self.fields.push(Field {
            span: at..at,
            name_end: at,
            unescaped: None,
        });
        Ok(())
    }

    fn end_object_key<W: Write + ?Sized>(&mut self, _: &mut W) -> io::Result<()> {
        let field = self.fields.last_mut().expect("a field has begun");
        let text = self.text.borrow();
        let written = &text[field.span.start..];
        field.name_end = text.len();
        if written.contains(&b'\\') {
            field.unescaped = Some(serde_json::from_slice(written)?);
        }
        Ok(())
    }

    fn end_object_value<W: Write + ?Sized>(&mut self, _: &mut W) -> io::Result<()> {
        let field = self.fields.last_mut().expect("a field has begun");
        field.span.end = self.text.borrow().len();
        Ok(())
    }

    fn end_object<W: Write + ?Sized>(&mut self, _: &mut W) -> io::Result<()> {
        let (first, start) = self.objects.pop().expect("an object has begun");
        let (fields, mut text) = (&mut self.fields[first..], self.text.borrow_mut());
        fields.sort_by(|a, b| a.name(&text).cmp(b.name(&text)));
        self.sorted.reserve(text.len() - start + fields.len());
        let namesakes = fields.chunk_by(|a, b| a.name(&text) == b.name(&text));
        for field in namesakes.filter_map(<[_]>::last) {
            self.sorted.extend_from_slice(&text[field.span.clone()]);
            self.sorted.push(b',');
        }
        self.sorted.pop();
        self.fields.truncate(first);
        text.truncate(start);
        text.append(&mut self.sorted);
        text.push(b'}');
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use millpond_api::json::{self, Content, ReceivedMessage, Time};
    use millpond_protocol::Timestamp;
    use proptest::collection::vec;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn the_text_is_that_of_the_tree_of_values(
            headers in vec((r#"[a!A"\\\né]{0,2}(_base64)?"#, vec(any::<u8>(), 0..2)), 0..8),
            payload in vec(any::<u8>(), 0..4),
        ) {
            let headers = Vec::from_iter(headers.iter().map(|(name, value)| (&**name, &**value)));
            let messages = [0, u64::MAX].map(|offset| ReceivedMessage {
                offset,
                attempt: 1,
                published_at: Time(Timestamp(7)),
                content: Content::new(&payload, headers.clone(), &payload),
            });
            let text = String::from_utf8(super::to_vec(&messages)).unwrap();
            prop_assert_eq!(text, json::value(&messages).to_string());
        }
    }
}
