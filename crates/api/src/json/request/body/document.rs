//! Parses a well-formed body in one pass, into an index of its values. Names and strings stay in the body's own buffer,
//! so reading a request allocates only for the values that it keeps.
//!
//! The parser only follows the brackets, and leaves the syntax of strings and numbers to `serde_json`. It either finds
//! exactly what `serde_json` would, or gives up, and so words no error.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use memchr::{memchr, memmem};
use serde::de::{DeserializeOwned, IgnoredAny};
use serde_json::{Deserializer, Value};
use smallvec::SmallVec;

use super::text::{escaped_unit, replace_broken_characters};

/// Enough for a batch of one job.
const INLINE_NODES: usize = 24;

/// The limits on a body's shape, and the values that are kept as they are written.
pub struct Syntax<'a> {
    /// The maximum nesting of arrays and objects.
    pub depth_max: usize,
    /// The maximum number of arrays, objects and commas.
    pub values_max: usize,
    /// Returns whether a field's value becomes a string that holds its JSON text. It gets the field's name as it is
    /// written, the depth of its object, and the first byte of the value.
    pub is_free_form: &'a dyn Fn(&str, usize, u8) -> bool,
}

struct Document {
    /// The body, in which each string has been unescaped where it stands.
    text: Bytes,
    nodes: Nodes,
}

/// The values in the order of the text. An object is followed by its names and values in turn.
type Nodes = SmallVec<Node, INLINE_NODES>;

#[derive(Copy, Clone)]
enum Node {
    Null,
    /// A number or a boolean.
    Scalar(Span),
    /// The part of a string between its quotes.
    Text(Span),
    FreeForm(Span),
    Array(Extent),
    Object(Extent),
}

#[derive(Copy, Clone)]
struct Span(u32, u32);

#[derive(Copy, Clone)]
struct Extent {
    /// The number of items or fields.
    length: u32,
    /// The index of the first node that is not inside.
    end: u32,
}

/// One field of an object.
#[derive(Copy, Clone)]
pub(super) struct Field {
    name: Span,
    /// The index of the value's node.
    value: u32,
}

/// One value of a parsed body.
#[derive(Clone)]
pub struct Part {
    document: Arc<Document>,
    index: u32,
}

impl Part {
    /// Parses a body, and returns its outermost value.
    ///
    /// # Errors
    /// Returns the body unchanged if it is malformed, needs repair or exceeds a limit.
    pub(super) fn parse(mut body: Vec<u8>, syntax: &Syntax<'_>) -> Result<Self, Vec<u8>> {
        let Some(mut nodes) = Parser::run(&body, syntax) else {
            return Err(body);
        };
        for node in &mut nodes {
            if let Node::Text(span) = node {
                span.1 = span.0 + unescape(&mut body[span.range()]) as u32;
            }
        }
        let text = body.into();
        let document = Arc::new(Document { text, nodes });
        Ok(Self { document, index: 0 })
    }

    pub(super) fn is_null(&self) -> bool {
        matches!(self.node(), Node::Null)
    }

    pub(super) fn as_str(&self) -> Option<&str> {
        self.document.text_at(self.index)
    }

    /// Returns a string without copying it. The result keeps the whole body in memory.
    pub(super) fn to_bytes(&self) -> Option<Bytes> {
        Some(self.document.text.slice(self.node().text()?))
    }

    pub(super) fn to_value(&self) -> Value {
        self.document.value_at(self.index)
    }

    /// Returns the number of items, if this is an array.
    pub(super) fn item_count(&self) -> Option<usize> {
        match self.node() {
            Node::Array(extent) => Some(extent.length as usize),
            _ => None,
        }
    }

    /// Returns the number of fields, if this is an object.
    pub(super) fn field_count(&self) -> Option<usize> {
        match self.node() {
            Node::Object(extent) => Some(extent.length as usize),
            _ => None,
        }
    }

    /// Returns the fields of an object.
    pub(super) fn fields(&self) -> impl Iterator<Item = Field> {
        self.document.fields_at(self.index)
    }

    pub(super) fn name_of(&self, field: Field) -> &[u8] {
        &self.document.text[field.name.range()]
    }

    pub(super) fn value_of(&self, field: Field) -> Self {
        let document = Arc::clone(&self.document);
        let index = field.value;
        Self { document, index }
    }

    /// Returns the first item of an array that is not empty.
    pub(super) fn first_item(mut self) -> Self {
        self.index += 1;
        self
    }

    /// Returns an item of an array, and moves on to the next.
    pub(super) fn advance(&mut self) -> Self {
        let item = self.clone();
        self.index = self.document.after(self.index);
        item
    }

    fn node(&self) -> Node {
        self.document.nodes[self.index as usize]
    }
}

impl Document {
    fn text_at(&self, index: u32) -> Option<&str> {
        let text = str::from_utf8(&self.text[self.nodes[index as usize].text()?]);
        Some(text.expect("the parser has checked the encoding"))
    }

    fn value_at(&self, index: u32) -> Value {
        match self.nodes[index as usize] {
            Node::Null => Value::Null,
            Node::Scalar(span) => serde_json::from_slice(&self.text[span.range()])
                .expect("the parser has read the same text"),
            Node::Text(_) | Node::FreeForm(_) => self.text_at(index).into(),
            Node::Array(Extent { length, .. }) => {
                let mut next = index + 1;
                let item = |_| {
                    let item = next;
                    next = self.after(item);
                    self.value_at(item)
                };
                Value::Array((0..length).map(item).collect())
            }
            Node::Object(_) => {
                let field = |Field { name, value }| {
                    let name = String::from_utf8_lossy(&self.text[name.range()]);
                    (name.into_owned(), self.value_at(value))
                };
                Value::Object(self.fields_at(index).map(field).collect())
            }
        }
    }

    fn fields_at(&self, index: u32) -> impl Iterator<Item = Field> {
        let mut next = index + 1;
        let end = self.after(index);
        std::iter::from_fn(move || {
            let Node::Text(name) = *self.nodes[..end as usize].get(next as usize)? else {
                unreachable!("a field's name is a string");
            };
            let value = next + 1;
            next = self.after(value);
            Some(Field { name, value })
        })
    }

    /// Returns the index of the node that follows a value and its contents.
    fn after(&self, index: u32) -> u32 {
        match self.nodes[index as usize] {
            Node::Array(extent) | Node::Object(extent) => extent.end,
            _ => index + 1,
        }
    }
}

impl Node {
    fn text(self) -> Option<Range<usize>> {
        match self {
            Self::Text(span) | Self::FreeForm(span) => Some(span.range()),
            _ => None,
        }
    }
}

impl Span {
    fn range(self) -> Range<usize> {
        self.0 as usize..self.1 as usize
    }
}

struct Parser<'a> {
    text: &'a str,
    at: usize,
    syntax: &'a Syntax<'a>,
    /// The arrays, objects and commas so far.
    values: usize,
    nodes: Nodes,
}

impl<'a> Parser<'a> {
    fn run(body: &'a [u8], syntax: &'a Syntax<'a>) -> Option<Nodes> {
        u32::try_from(body.len()).ok()?;
        let text = str::from_utf8(body).ok()?;
        if memmem::find(body, b"\\u").is_some() && replace_broken_characters(body) != text {
            return None;
        }
        let mut parser = Self { text, at: 0, syntax, values: 0, nodes: Nodes::new() };
        parser.value(0)?;
        parser.peek().is_none().then_some(parser.nodes)
    }

    /// Reads a value that is inside `depth` arrays and objects.
    fn value(&mut self, depth: usize) -> Option<()> {
        let node = match self.peek()? {
            b'[' | b'{' if depth == self.syntax.depth_max => return None,
            b'[' => return self.list(Node::Array, b']', |parser| parser.value(depth + 1)),
            b'{' => return self.list(Node::Object, b'}', |parser| parser.field(depth + 1)),
            b'"' => Node::Text(self.string()?),
            b'n' => self.token::<()>().map(|_| Node::Null)?,
            _ => Node::Scalar(self.token::<Value>()?),
        };
        self.nodes.push(node);
        Some(())
    }

    /// Reads from an opening bracket up to and including `last`.
    fn list(
        &mut self,
        node: fn(Extent) -> Node,
        last: u8,
        mut item: impl FnMut(&mut Self) -> Option<()>,
    ) -> Option<()> {
        let index = self.nodes.len();
        let mut length = 0;
        self.nodes.push(Node::Null);
        self.at += 1;
        self.count()?;
        while self.skip(last).is_none() {
            if length > 0 {
                self.skip(b',')?;
                self.count()?;
            }
            item(self)?;
            length += 1;
        }
        let end = self.nodes.len() as u32;
        self.nodes[index] = node(Extent { length, end });
        Some(())
    }

    fn field(&mut self, depth: usize) -> Option<()> {
        let name = self.string()?;
        self.nodes.push(Node::Text(name));
        self.skip(b':')?;
        let first = self.peek()?;
        if !(self.syntax.is_free_form)(&self.text[name.range()], depth, first) {
            return self.value(depth);
        }
        let span = self.token::<IgnoredAny>()?;
        self.nodes.push(Node::FreeForm(span));
        Some(())
    }

    fn string(&mut self) -> Option<Span> {
        self.peek().filter(|first| *first == b'"')?;
        let Span(start, end) = self.token::<IgnoredAny>()?;
        Some(Span(start + 1, end - 1))
    }

    /// Checks the next value with `serde_json`, and returns its place.
    fn token<T: DeserializeOwned>(&mut self) -> Option<Span> {
        let start = self.at;
        let mut values = Deserializer::from_str(self.text.get(start..)?).into_iter::<T>();
        values.next()?.ok()?;
        self.at += values.byte_offset();
        Some(Span(start as u32, self.at as u32))
    }

    fn count(&mut self) -> Option<()> {
        self.values += 1;
        (self.values <= self.syntax.values_max).then_some(())
    }

    fn skip(&mut self, punctuation: u8) -> Option<()> {
        (self.peek()? == punctuation).then(|| self.at += 1)
    }

    /// Skips white space, and returns the next byte.
    fn peek(&mut self) -> Option<u8> {
        loop {
            match *self.text.as_bytes().get(self.at)? {
                b' ' | b'\t' | b'\r' | b'\n' => self.at += 1,
                byte => return Some(byte),
            }
        }
    }
}

/// Replaces the escapes of a valid string, and returns its new length. No character is longer than its escape.
fn unescape(text: &mut [u8]) -> usize {
    let mut read = 0;
    let mut written = 0;
    loop {
        let plain = memchr(b'\\', &text[read..]).unwrap_or(text.len() - read);
        if written < read {
            text.copy_within(read..read + plain, written);
        }
        read += plain;
        written += plain;
        let Some(letter) = text.get(read + 1) else {
            return written;
        };
        let (character, length) = match letter {
            b'b' => ('\u{8}', 2),
            b'f' => ('\u{c}', 2),
            b'n' => ('\n', 2),
            b'r' => ('\r', 2),
            b't' => ('\t', 2),
            b'u' => {
                let units = [read, read + 6].into_iter();
                let units = units.map_while(|at| escaped_unit(text, at));
                let decoded = char::decode_utf16(units).flatten().next();
                let character = decoded.expect("the parser refuses broken characters");
                (character, 6 * character.len_utf16())
            }
            itself => (char::from(*itself), 2),
        };
        written += character.encode_utf8(&mut text[written..]).len();
        read += length;
    }
}
