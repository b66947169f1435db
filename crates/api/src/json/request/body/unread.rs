//! JSON values that have not been converted yet. They are parts of a parsed body, or else trees that a program has built.

use std::borrow::Cow;

use bytes::Bytes;
use serde_json::{Map, Value};
use smallvec::SmallVec;

use super::document::{Field, Part, Syntax};

/// An object with more fields becomes a tree, so that no search for a field is long.
const SEARCHED_FIELDS_MAX: usize = 64;
/// Enough for a worker's take.
const INLINE_FIELDS: usize = 10;

/// A value of any type.
#[derive(Clone)]
pub enum Unread {
    Part(Part),
    Tree(Value),
}

/// The items of an array that have not been taken yet.
#[derive(Default)]
pub struct UnreadItems {
    trees: std::vec::IntoIter<Value>,
    /// The next part, and the number of those that are left.
    parts: Option<(Part, usize)>,
}

/// The fields of an object that have not been taken yet. Of those with the same name, the last counts.
#[derive(Default)]
pub(crate) struct UnreadFields {
    trees: Map<String, Value>,
    object: Option<Part>,
    /// The fields of `object` that are left, in the order of the text.
    left: SmallVec<Field, INLINE_FIELDS>,
}

impl Unread {
    /// Parses a body.
    ///
    /// # Errors
    /// Returns the body unchanged if it is malformed, has a broken character or exceeds a limit.
    pub fn parse(body: Vec<u8>, syntax: &Syntax<'_>) -> Result<Self, Vec<u8>> {
        Part::parse(body, syntax).map(Self::Part)
    }

    #[must_use]
    pub fn into_value(self) -> Value {
        match self {
            Self::Part(part) => part.to_value(),
            Self::Tree(value) => value,
        }
    }

    /// Returns `None` unless this is an array.
    #[must_use]
    pub fn into_items(self) -> Option<UnreadItems> {
        let mut items = UnreadItems::default();
        match self {
            Self::Part(part) => {
                let count = part.item_count()?;
                items.parts = Some((part.first_item(), count));
            }
            Self::Tree(Value::Array(values)) => items.trees = values.into_iter(),
            Self::Tree(_) => return None,
        }
        Some(items)
    }

    pub(crate) fn into_fields(self) -> Option<UnreadFields> {
        match self {
            Self::Part(part) if part.field_count()? <= SEARCHED_FIELDS_MAX => Some(UnreadFields {
                trees: Map::new(),
                left: part.fields().collect(),
                object: Some(part),
            }),
            other => match other.into_value() {
                Value::Object(trees) => Some(trees.into()),
                _ => None,
            },
        }
    }

    /// Returns a string as bytes, and otherwise the value.
    pub(crate) fn into_bytes(self) -> Result<Bytes, Value> {
        match self {
            Self::Part(part) => part.to_bytes().ok_or_else(|| part.to_value()),
            Self::Tree(Value::String(text)) => Ok(text.into()),
            Self::Tree(value) => Err(value),
        }
    }

    #[must_use]
    pub fn is_null(&self) -> bool {
        match self {
            Self::Part(part) => part.is_null(),
            Self::Tree(value) => value.is_null(),
        }
    }
}

impl Iterator for UnreadItems {
    type Item = Unread;

    fn next(&mut self) -> Option<Unread> {
        let Some((next, left)) = &mut self.parts else {
            return self.trees.next().map(Unread::Tree);
        };
        *left = left.checked_sub(1)?;
        Some(Unread::Part(next.advance()))
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        let left = self.parts.as_ref().map_or(self.trees.len(), |it| it.1);
        (left, Some(left))
    }
}

impl ExactSizeIterator for UnreadItems {}

impl From<Map<String, Value>> for UnreadFields {
    fn from(trees: Map<String, Value>) -> Self {
        Self { trees, ..Self::default() }
    }
}

impl UnreadFields {
    pub(crate) fn remove(&mut self, name: &str) -> Option<Unread> {
        let Some(part) = self.find(name) else {
            return self.trees.remove(name).map(Unread::Tree);
        };
        self.left.retain(|field| part.name_of(*field) != name.as_bytes());
        Some(Unread::Part(part))
    }

    pub(crate) fn replace(&mut self, name: &str, value: Value) {
        self.remove(name);
        self.trees.insert(name.to_owned(), value);
    }

    pub(crate) fn get(&self, name: &str) -> Option<Cow<'_, Value>> {
        let part = self.find(name).map(|part| Cow::Owned(part.to_value()));
        part.or_else(|| self.trees.get(name).map(Cow::Borrowed))
    }

    /// Returns whether a field is a string that passes a test.
    pub(crate) fn is_text(&self, name: &str, test: impl FnOnce(&str) -> bool) -> bool {
        match self.find(name) {
            Some(part) => part.as_str().is_some_and(test),
            None => self.trees.get(name).and_then(Value::as_str).is_some_and(test),
        }
    }

    pub(crate) fn item_count(&self, name: &str) -> Option<usize> {
        match self.find(name) {
            Some(part) => part.item_count(),
            None => self.trees.get(name)?.as_array().map(Vec::len),
        }
    }

    /// Returns the names in UTF-8, in any order.
    pub(crate) fn names(&self) -> impl Iterator<Item = &[u8]> {
        let object = self.object.as_ref();
        let of_parts = self.left.iter().filter_map(move |field| Some(object?.name_of(*field)));
        of_parts.chain(self.trees.keys().map(String::as_bytes))
    }

    /// Turns all the fields into trees.
    pub(crate) fn as_map(&mut self) -> &mut Map<String, Value> {
        if let Some(object) = self.object.take() {
            for field in self.left.drain(..) {
                let name = String::from_utf8_lossy(object.name_of(field)).into_owned();
                self.trees.insert(name, object.value_of(field).to_value());
            }
        }
        &mut self.trees
    }

    /// Returns the value of the last field of `object` that has this name.
    #[inline]
    fn find(&self, name: &str) -> Option<Part> {
        let object = self.object.as_ref()?;
        let has_name = |field: &&Field| object.name_of(**field) == name.as_bytes();
        Some(object.value_of(*self.left.iter().rfind(has_name)?))
    }
}
