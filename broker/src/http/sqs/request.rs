//! The parameters of each action. Both protocols decode to these types.
//!
//! Every field is optional here, so that an action reports a missing one in the words of SQS. Unknown fields are
//! skipped without being built. Lists and maps keep a bounded number of items and only count the rest, so a decoded
//! request is never much larger than its body.

use std::fmt;
use std::marker::PhantomData;
use std::ops::RangeInclusive;

use serde::Deserialize;
use serde::de::{self, Deserializer, IgnoredAny, MapAccess, SeqAccess, Visitor};

use super::error::SqsError;

/// The maximum number of entries in a batch, and of messages in a receive.
pub const BATCH_MAX: usize = 10;
/// The maximum number of attributes on a message.
pub const MESSAGE_ATTRIBUTES_MAX: usize = 10;
/// The maximum number of tags on a queue.
pub const TAGS_MAX: usize = 50;
/// The maximum number of items in any other list or map.
pub const ITEMS_MAX: usize = 100;

pub type Names = List<String, ITEMS_MAX>;
pub type QueueAttributes = Pairs<String, ITEMS_MAX>;
pub type Tags = Pairs<String, TAGS_MAX>;
pub type MessageAttributes = Pairs<AttributeValue, MESSAGE_ATTRIBUTES_MAX>;

macro_rules! parameters {
    ($($(#[$doc:meta])* $name:ident { $($(#[$attribute:meta])* $field:ident: $type:ty,)* })*) => {$(
        $(#[$doc])*
        #[derive(Debug, Default, Deserialize)]
        #[serde(default, rename_all = "PascalCase")]
        pub struct $name {
            $($(#[$attribute])* pub $field: $type,)*
        }
    )*};
}

parameters! {
    /// The parameters of DeleteQueue, ListQueueTags and PurgeQueue.
    QueueOnly {
        queue_url: Option<String>,
    }
    CreateQueue {
        queue_name: Option<String>,
        attributes: QueueAttributes,
        #[serde(alias = "tags")]
        tags: Tags,
    }
    GetQueueUrl {
        queue_name: Option<String>,
    }
    /// The parameters of ListQueues, which has the prefix, and of ListDeadLetterSourceQueues, which has the URL.
    ListQueues {
        queue_url: Option<String>,
        queue_name_prefix: Option<String>,
        next_token: Option<String>,
        max_results: Option<Integer>,
    }
    GetQueueAttributes {
        queue_url: Option<String>,
        attribute_names: Names,
    }
    SetQueueAttributes {
        queue_url: Option<String>,
        attributes: QueueAttributes,
    }
    TagQueue {
        queue_url: Option<String>,
        tags: Tags,
    }
    UntagQueue {
        queue_url: Option<String>,
        tag_keys: Names,
    }
    /// The parameters of AddPermission. RemovePermission has the first two.
    Permission {
        queue_url: Option<String>,
        label: Option<String>,
        #[serde(rename = "AWSAccountIds")]
        account_ids: Names,
        actions: Names,
    }
    /// The parameters of SendMessage, or with an ID in place of the URL, an entry of its batch.
    SendMessage {
        queue_url: Option<String>,
        id: Option<String>,
        message_body: Option<String>,
        delay_seconds: Option<Integer>,
        message_attributes: MessageAttributes,
        message_system_attributes: MessageAttributes,
        message_deduplication_id: Option<String>,
        message_group_id: Option<String>,
    }
    AttributeValue {
        data_type: Option<String>,
        string_value: Option<String>,
        /// In base64.
        binary_value: Option<String>,
    }
    ReceiveMessage {
        queue_url: Option<String>,
        attribute_names: Names,
        message_system_attribute_names: Names,
        message_attribute_names: Names,
        max_number_of_messages: Option<Integer>,
        visibility_timeout: Option<Integer>,
        wait_time_seconds: Option<Integer>,
    }
    /// The parameters of ChangeMessageVisibility and DeleteMessage, or with an ID in place of the URL, an entry of their
    /// batches.
    SettleMessage {
        queue_url: Option<String>,
        id: Option<String>,
        receipt_handle: Option<String>,
        visibility_timeout: Option<Integer>,
    }
    StartMessageMoveTask {
        source_arn: Option<String>,
        destination_arn: Option<String>,
        max_number_of_messages_per_second: Option<Integer>,
    }
    ListMessageMoveTasks {
        source_arn: Option<String>,
        max_results: Option<Integer>,
    }
    CancelMessageMoveTask {
        task_handle: Option<String>,
    }
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct Batch<T> {
    pub queue_url: Option<String>,
    pub entries: List<T, BATCH_MAX>,
}

/// Returns a required parameter. An empty string counts as missing.
pub fn required(name: &str, value: Option<String>) -> Result<String, SqsError> {
    value.filter(|text| !text.is_empty()).ok_or_else(|| SqsError::missing(name))
}

/// Returns an optional number, which must lie in `range`.
pub fn in_range(
    name: &str,
    value: Option<Integer>,
    range: RangeInclusive<u32>,
) -> Result<Option<u32>, SqsError> {
    let Some(value) = value else { return Ok(None) };
    let reason = || match range.clone().into_inner() {
        (0, max) => format!("Must be >= 0 and <= {max}, if provided."),
        (min, max) => format!("Must be between {min} and {max}, if provided."),
    };
    let number = value.within(&range);
    number.map(Some).ok_or_else(|| SqsError::invalid_value(name, &value.0.to_string(), &reason()))
}

/// A whole number, which may also be written as a string.
#[derive(Copy, Clone, Debug)]
pub struct Integer(pub i64);

impl Integer {
    pub fn within(self, range: &RangeInclusive<u32>) -> Option<u32> {
        u32::try_from(self.0).ok().filter(|number| range.contains(number))
    }
}

/// The first `MAX` items of a list. Null is an empty list.
#[derive(Debug)]
pub struct List<T, const MAX: usize> {
    pub items: Vec<T>,
    /// The number of items that were sent.
    pub count: usize,
}

/// The first `MAX` entries of a map, in the order in which they were sent. Null is an empty map.
#[derive(Debug, Default)]
pub struct Pairs<V, const MAX: usize>(pub List<(String, V), MAX>);

impl<T, const MAX: usize> List<T, MAX> {
    /// Returns the items, or an error if some were not kept.
    pub fn all(self, name: &str) -> Result<Vec<T>, SqsError> {
        match self.count {
            count if count > MAX => {
                Err(SqsError::invalid(format!("{name} has {count} items, the maximum is {MAX}.")))
            }
            _ => Ok(self.items),
        }
    }
}

impl<T, const MAX: usize> Default for List<T, MAX> {
    fn default() -> Self {
        Self { items: Vec::new(), count: 0 }
    }
}

/// The visitor that produces a `T`.
struct VisitorOf<T>(PhantomData<T>);

impl<'de> Deserialize<'de> for Integer {
    fn deserialize<D: Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
        input.deserialize_any(VisitorOf::<Self>(PhantomData))
    }
}

impl Visitor<'_> for VisitorOf<Integer> {
    type Value = Integer;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a whole number")
    }

    fn visit_i64<E>(self, number: i64) -> Result<Integer, E> {
        Ok(Integer(number))
    }

    fn visit_u64<E>(self, number: u64) -> Result<Integer, E> {
        Ok(Integer(number.try_into().unwrap_or(i64::MAX)))
    }

    /// Drops a fraction. JavaScript clients often compute a timeout by division.
    fn visit_f64<E>(self, number: f64) -> Result<Integer, E> {
        Ok(Integer(number as i64))
    }

    fn visit_str<E: de::Error>(self, text: &str) -> Result<Integer, E> {
        let number = text.parse().map(Integer);
        number.map_err(|_| E::invalid_value(de::Unexpected::Str(text), &self))
    }
}

impl<'de, T: Deserialize<'de>, const MAX: usize> Deserialize<'de> for List<T, MAX> {
    fn deserialize<D: Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
        input.deserialize_any(VisitorOf::<Self>(PhantomData))
    }
}

impl<'de, T: Deserialize<'de>, const MAX: usize> Visitor<'de> for VisitorOf<List<T, MAX>> {
    type Value = List<T, MAX>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a list")
    }

    fn visit_unit<E>(self) -> Result<Self::Value, E> {
        Ok(List::default())
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut input: A) -> Result<Self::Value, A::Error> {
        let mut items = Vec::new();
        while items.len() < MAX {
            match input.next_element()? {
                Some(item) => items.push(item),
                None => {
                    return Ok(List { count: items.len(), items });
                }
            }
        }
        let mut count = MAX;
        while input.next_element::<IgnoredAny>()?.is_some() {
            count += 1;
        }
        Ok(List { items, count })
    }
}

impl<'de, V: Deserialize<'de>, const MAX: usize> Deserialize<'de> for Pairs<V, MAX> {
    fn deserialize<D: Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
        input.deserialize_any(VisitorOf::<Self>(PhantomData))
    }
}

impl<'de, V: Deserialize<'de>, const MAX: usize> Visitor<'de> for VisitorOf<Pairs<V, MAX>> {
    type Value = Pairs<V, MAX>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a map")
    }

    fn visit_unit<E>(self) -> Result<Self::Value, E> {
        Ok(Pairs(List::default()))
    }

    /// Accepts `[]`, which is how PHP writes an empty map.
    fn visit_seq<A: SeqAccess<'de>>(self, mut input: A) -> Result<Self::Value, A::Error> {
        match input.next_element::<IgnoredAny>()? {
            Some(_) => Err(de::Error::invalid_type(de::Unexpected::Seq, &self)),
            None => self.visit_unit(),
        }
    }

    fn visit_map<A: MapAccess<'de>>(self, mut input: A) -> Result<Self::Value, A::Error> {
        let mut items = Vec::new();
        while items.len() < MAX {
            match input.next_entry()? {
                Some(entry) => items.push(entry),
                None => {
                    return Ok(Pairs(List { count: items.len(), items }));
                }
            }
        }
        let mut count = MAX;
        while input.next_entry::<IgnoredAny, IgnoredAny>()?.is_some() {
            count += 1;
        }
        Ok(Pairs(List { items, count }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn items_past_the_limit_are_counted_but_not_kept() {
        let body = format!(r#"{{"Entries": [{}{{}}]}}"#, "{},".repeat(9_999));
        let batch: Batch<SendMessage> = serde_json::from_str(&body).unwrap();
        assert_eq!((batch.entries.items.len(), batch.entries.count), (BATCH_MAX, 10_000));
    }

    #[test]
    fn nulls_strings_for_numbers_and_deep_unknown_fields_are_accepted() {
        let deep = "[".repeat(100_000) + &"]".repeat(100_000);
        let body = format!(
            r#"{{"DelaySeconds": "5", "MessageAttributes": null, "MessageSystemAttributes": [], "New": {deep}}}"#
        );
        let send: SendMessage = serde_json::from_str(&body).unwrap();
        assert_eq!(in_range("DelaySeconds", send.delay_seconds, 0..=5).unwrap(), Some(5));
        assert!(in_range("DelaySeconds", send.delay_seconds, 0..=4).is_err());
    }
}
