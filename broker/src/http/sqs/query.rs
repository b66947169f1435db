//! Converts the parameters of the Query protocol to the document that the JSON protocol would have sent.
//!
//! ```text
//! AttributeName.1=All                        {"AttributeNames": ["All"]}
//! Tag.1.Key=team&Tag.1.Value=ops             {"Tags": {"team": "ops"}}
//! SendMessageBatchRequestEntry.1.Id=a        {"Entries": [{"Id": "a"}]}
//! ```
//!
//! Every value stays a string. An index only orders the items, so a large one allocates nothing. The fuzz targets
//! include this file by path, so it must import nothing from the broker.

use std::collections::BTreeMap;
use std::fmt;

use serde_json::{Map, Value};

use super::form;

/// The maximum number of parameters. A batch of ten messages with ten attributes each has about 400.
pub const PARAMETERS_MAX: usize = 1_000;
/// The maximum length of a parameter's name.
const NAME_BYTES_MAX: usize = 256;
/// The maximum number of dot-separated parts in a name. An attribute of a batch entry has 6.
pub const DEPTH_MAX: usize = 8;

/// The reason that parameters cannot be decoded. The strings are parameter names.
#[derive(Debug, PartialEq, Eq)]
pub enum QueryError {
    TooManyParameters,
    NameTooLong,
    NotUtf8(String),
    Repeated(String),
    MissingKey(String),
}

/// Decodes the parameters of a request, which may be in its query string, in its body, or in both.
pub fn parse(query: &[u8], body: &[u8]) -> Result<Map<String, Value>, QueryError> {
    let mut root = Node::default();
    for (count, (name, value)) in form::pairs(query).chain(form::pairs(body)).enumerate() {
        if count == PARAMETERS_MAX {
            return Err(QueryError::TooManyParameters);
        }
        if name.len() > NAME_BYTES_MAX || name.split(|&byte| byte == b'.').count() > DEPTH_MAX {
            return Err(QueryError::NameTooLong);
        }
        match (str::from_utf8(&name), String::from_utf8(value)) {
            (Ok(name), Ok(value)) => root.insert(name, value)?,
            _ => return Err(QueryError::NotUtf8(String::from_utf8_lossy(&name).into())),
        }
    }
    root.into_object()
}

/// The parameters that share a prefix of their names.
#[derive(Default)]
struct Node {
    text: Option<String>,
    fields: BTreeMap<String, Node>,
    items: BTreeMap<u32, Node>,
}

impl Node {
    fn insert(&mut self, name: &str, value: String) -> Result<(), QueryError> {
        // SQS flattens its lists and maps, but generic encoders add `member` and `entry`.
        let parts = name.split('.').filter(|part| !matches!(*part, "member" | "entry"));
        let node = parts.fold(self, |node, part| match part.parse() {
            Ok(index) => node.items.entry(index).or_default(),
            Err(_) => node.fields.entry(part.to_owned()).or_default(),
        });
        match node.text.replace(value) {
            Some(_) => Err(QueryError::Repeated(name.to_owned())),
            None => Ok(()),
        }
    }

    fn into_value(self) -> Result<Value, QueryError> {
        if self.fields.is_empty() {
            Ok(self.text.map_or(Value::Null, Value::String))
        } else {
            self.into_object().map(Value::Object)
        }
    }

    fn into_object(self) -> Result<Map<String, Value>, QueryError> {
        let mut object = Map::new();
        for (name, node) in self.fields {
            let (field, value) = if let Some(field) = list_field(&name) {
                let items = node.into_items().map(Node::into_value);
                (field, items.collect::<Result<_, _>>()?)
            } else if let Some((field, key)) = map_field(&name) {
                (field, node.into_map(&name, key)?)
            } else {
                (name.as_str(), node.into_value()?)
            };
            if object.insert(field.to_owned(), value).is_some() {
                return Err(QueryError::Repeated(name));
            }
        }
        Ok(object)
    }

    fn into_map(self, name: &str, key: &str) -> Result<Value, QueryError> {
        let entries = self.into_items().map(|mut item| {
            let found = item.fields.remove(key).and_then(|node| node.text);
            let found = found.ok_or_else(|| QueryError::MissingKey(format!("{name}.N.{key}")))?;
            let value = item.fields.remove("Value").map(Node::into_value);
            Ok((found, value.unwrap_or_else(|| Ok("".into()))?))
        });
        entries.collect()
    }

    /// Returns the items in the order of their indexes. A single item may come without an index, but an empty value
    /// without an index is an empty list.
    fn into_items(mut self) -> impl Iterator<Item = Node> {
        let indexed = std::mem::take(&mut self.items).into_values();
        let has_text = self.text.as_ref().is_some_and(|text| !text.is_empty());
        let single = (has_text || !self.fields.is_empty()).then_some(self);
        single.into_iter().chain(indexed)
    }
}

/// Returns the JSON name of a list parameter. Some clients send that name in the Query protocol too.
fn list_field(name: &str) -> Option<&'static str> {
    Some(match name {
        "AWSAccountId" | "AWSAccountIds" => "AWSAccountIds",
        "ActionName" | "Actions" => "Actions",
        "AttributeName" | "AttributeNames" => "AttributeNames",
        "MessageAttributeName" | "MessageAttributeNames" => "MessageAttributeNames",
        "MessageSystemAttributeName" | "MessageSystemAttributeNames" => {
            "MessageSystemAttributeNames"
        }
        "TagKey" | "TagKeys" => "TagKeys",
        "ChangeMessageVisibilityBatchRequestEntry"
        | "DeleteMessageBatchRequestEntry"
        | "SendMessageBatchRequestEntry"
        | "Entries" => "Entries",
        _ => return None,
    })
}

/// Returns the JSON name of a map parameter, and the name of its keys.
fn map_field(name: &str) -> Option<(&'static str, &'static str)> {
    Some(match name {
        "Attribute" | "Attributes" => ("Attributes", "Name"),
        "MessageAttribute" | "MessageAttributes" => ("MessageAttributes", "Name"),
        "MessageSystemAttribute" | "MessageSystemAttributes" => ("MessageSystemAttributes", "Name"),
        "Tag" | "Tags" => ("Tags", "Key"),
        _ => return None,
    })
}

impl fmt::Display for QueryError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::TooManyParameters => {
                write!(f, "The request has more than {PARAMETERS_MAX} parameters.")
            }
            Self::NameTooLong => write!(
                f,
                "A parameter name is longer than {NAME_BYTES_MAX} bytes or has more than {DEPTH_MAX} parts."
            ),
            Self::NotUtf8(name) => write!(f, "The parameter {name} is not valid UTF-8."),
            Self::Repeated(name) => write!(f, "The parameter {name} is given more than once."),
            Self::MissingKey(name) => write!(f, "The request must contain the parameter {name}."),
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn decoded(body: &str) -> Result<Value, QueryError> {
        parse(b"", body.as_bytes()).map(Value::Object)
    }

    #[test]
    fn nested_lists_and_maps_become_their_json_form() {
        let body = "SendMessageBatchRequestEntry.10.Id=b&SendMessageBatchRequestEntry.2.Id=a\
            &SendMessageBatchRequestEntry.2.MessageAttribute.1.Name=x.y\
            &SendMessageBatchRequestEntry.2.MessageAttribute.1.Value.DataType=String\
            &SendMessageBatchRequestEntry.2.MessageAttribute.1.Value.StringValue=1+%26+2";
        let attributes = json!({"x.y": {"DataType": "String", "StringValue": "1 & 2"}});
        let entries = json!([{"Id": "a", "MessageAttributes": attributes}, {"Id": "b"}]);
        assert_eq!(decoded(body), Ok(json!({"Entries": entries})));
    }

    #[test]
    fn the_variants_that_clients_send_are_understood() {
        let names = Ok(json!({"AttributeNames": ["All"]}));
        for name in ["AttributeName", "AttributeName.4294967295", "AttributeNames.member.1"] {
            assert_eq!(decoded(&format!("{name}=All")), names);
        }
        assert_eq!(decoded("Entries="), Ok(json!({"Entries": []})));
        assert_eq!(decoded("Tag.Key=a"), Ok(json!({"Tags": {"a": ""}})));
    }

    #[test]
    fn ambiguous_and_oversized_input_is_refused() {
        let many: String = (0..=PARAMETERS_MAX).map(|n| format!("p{n}=&")).collect();
        assert_eq!(decoded(&many), Err(QueryError::TooManyParameters));
        assert_eq!(decoded(&"a.".repeat(DEPTH_MAX)), Err(QueryError::NameTooLong));
        assert_eq!(decoded("MessageBody=%FF"), Err(QueryError::NotUtf8("MessageBody".into())));
        assert_eq!(decoded("Tag.1.Value=a"), Err(QueryError::MissingKey("Tag.N.Key".into())));
        assert_eq!(parse(b"Action=A", b"Action=B"), Err(QueryError::Repeated("Action".into())));
    }
}
