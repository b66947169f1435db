//! The functions that built JSON values before `millpond_api::json` had types for them.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use millpond_api::json::{self, Content, value};
pub use millpond_api::json::{differences, scopes};
pub use millpond_api::timestamp;
use millpond_protocol::call;
use millpond_protocol::control::{self, Request};
use serde::Serialize;
use serde_json::{Map, Value, json};

macro_rules! conversions {
    ($($function:ident: $from:ty => $to:ident,)*) => {$(
        pub fn $function(view: &$from) -> Value {
            value(&json::$to::from(view))
        }
    )*};
}

conversions! {
    breaker: call::BreakerStatus => Breaker,
    cluster: call::ClusterView => Cluster,
    dead_letter_details: call::DeadLetterDetails => DeadLetter,
    dead_letter_group: call::DeadLetterGroup => DeadLetterGroup,
    explanation: call::Explanation => Explanation,
    invitation: call::Invitation => Invitation,
    job: call::BulkActionStatus => Job,
    key_status: call::KeyStatus => Key,
    lanes: call::LaneCounts => Lanes,
    ledger: call::Ledger => Ledger,
    listed_message: call::ListedMessage => ListedMessage,
    match_count: call::MatchCount => JobPreview,
    member: call::MemberView => Member,
    peeked: control::PeekedMessage => PeekedMessage,
    redrive: control::RedriveView => Redrive,
    redrive_job: call::RedriveStatus => RedriveJob,
    schedule: call::ScheduleDetails => Schedule,
    selection: call::Selection => Conditions,
    sqs_key_pair: call::SqsKeyPair => SqsKeyPair,
    status: control::StatusView => Status,
    subscription: control::SubscriptionView => Subscription,
    token: call::TokenDetails => Token,
    topic: control::TopicView => Topic,
}

pub struct ReceivedMessage<'a> {
    pub offset: u64,
    pub attempt: u32,
    pub published_at: String,
    pub key: &'a [u8],
    pub headers: Vec<(&'a str, &'a [u8])>,
    pub payload: &'a [u8],
}

impl ReceivedMessage<'_> {
    pub fn json(&self) -> Value {
        let mut object = value(&Content::new(self.key, self.headers.clone(), self.payload));
        (object["offset"], object["attempt"]) = (json!(self.offset), json!(self.attempt));
        object["published_at"] = json!(self.published_at);
        object
    }
}

pub fn created_token(name: &str, created: &call::CreatedToken) -> Value {
    value(&json::SecretToken::new(name, created))
}

pub fn dead_letter(letter: &control::DeadLetterView) -> Value {
    let letter = letter.clone();
    let errors = Vec::new();
    let mut object = dead_letter_details(&call::DeadLetterDetails { letter, errors });
    for attempt in object["history"].as_array_mut().into_iter().flatten() {
        attempt.as_object_mut().map(|fields| fields.remove("error"));
    }
    object
}

pub fn edited(messages: &[call::EditedMessage], done: bool) -> Value {
    value(&json::Edited::new(messages, done))
}

pub const fn redrive_state(status: &call::RedriveStatus) -> &'static str {
    json::redrive_state(status).as_str()
}

pub fn with_rules(mut object: Value, rules: &impl Serialize) -> Value {
    object["rules"] = value(rules);
    object
}

pub fn put_counts(object: &mut Value, request: &Request, impact: Option<&call::Impact>) {
    for (name, count) in json::counts(request, impact) {
        object[name] = count;
    }
}

pub fn put(object: &mut Map<String, Value>, name: &str, bytes: &[u8]) {
    match str::from_utf8(bytes) {
        Ok(text) => object.insert(name.to_owned(), json!(text)),
        Err(_) => object.insert(format!("{name}_base64"), json!(STANDARD.encode(bytes))),
    };
}

pub fn put_key(object: &mut Map<String, Value>, key: &[u8]) {
    put_fields(object, &json::MessageKey::new(key), "");
}

pub fn put_headers(object: &mut Map<String, Value>, headers: &[(&str, &[u8])]) {
    put_fields(object, &Content::new(&[], headers.to_vec(), &[]), "header");
}

pub fn put_message(object: &mut Map<String, Value>, message: &[u8]) {
    put_fields(object, &Content::decode(message), "");
}

/// Inserts the fields of `source` whose names start with `prefix`.
fn put_fields(object: &mut Map<String, Value>, source: &impl Serialize, prefix: &str) {
    if let Value::Object(fields) = value(source) {
        object.extend(fields.into_iter().filter(|(name, _)| name.starts_with(prefix)));
    }
}
