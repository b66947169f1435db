//! The properties of a command: the rights that it needs, its entry in the audit log, the memory for its reply, and
//! whether it has a preview.
//!
//! Each command declares its properties beside its handler, with `properties!`, and does not
//! compile without them. The service layer enforces them. A listing whose need is `Nothing` is open
//! to any token, but includes only the rows that the caller may see.

use millpond_api::json::Conditions;
use millpond_api::settings::{
    Change, Kind as SettingKind, Settings, Storage, Value as SettingValue,
};
use millpond_api::timestamp::rfc3339;
use millpond_protocol::call::{BulkEdit, Edit, EditAction, ScheduleName};
use millpond_protocol::limits::FRAME_BYTES_MAX;
use millpond_protocol::scope::Action::{self, Admin, Read};
use millpond_protocol::{Offset, SessionId, push};
use serde_json::{Value, json};

use self::Need::{DeadLetters, On};
use super::command::Target;

/// The memory reserved for a listing: enough for a thousand topics with one subscription each. A longer listing is only
/// partly accounted for.
const LISTING_BYTES: u64 = 1 << 20;

/// The properties that the service layer needs before a command runs.
pub struct Properties<'a> {
    pub need: Need<'a>,
    /// The messages that the command changes by offset. If one is a follow-up, the command may also
    /// need rights on its parts.
    pub named: Option<NamedEdit<'a>>,
    /// Whether the command is audited even when it is allowed. Queries and previews are audited
    /// only when they are denied.
    pub is_action: bool,
    /// Whether the command can be planned and checked without any effect.
    pub has_preview: bool,
    /// The memory to reserve before the reply is built, or 0 for a small reply.
    pub reply_bytes: u64,
    /// `name`, `target` and `detail` are the fields of the command's entry in the audit log.
    pub name: &'static str,
    pub target: String,
    pub detail: Option<Value>,
}

/// An edit of the messages or the dead letters at some offsets.
#[derive(Copy, Clone)]
pub struct NamedEdit<'a> {
    pub topic: &'a str,
    pub subscription: Option<&'a str>,
    pub edit: &'a Edit,
    pub offsets: &'a [Offset],
}

/// The rights that an operation needs, besides a valid token.
#[derive(Copy, Clone)]
pub enum Need<'a> {
    Nothing,
    /// Any scope that covers the topic.
    See(&'a str),
    On(Action, &'a str),
    /// `read` on at least one topic.
    ReadAny,
    /// `read` or `consume` on the topic.
    Messages(&'a str),
    /// `action` on the topic, and `admin` on the dead-letter topic that the operation chooses. If
    /// it names none, `link` says in which case it uses the default one.
    Subscription {
        action: Action,
        topic: &'a str,
        name: &'a str,
        dead_letter: Option<&'a str>,
        link: Option<DefaultLink>,
    },
    /// `action` on an SQS queue, `admin` on the dead-letter topic that the operation chooses, and the rights for `link`.
    Queue {
        action: Action,
        at: &'a Target,
        chosen: Option<&'a str>,
        link: Option<DefaultLink>,
    },
    /// `admin` on an SQS queue and on the destination of its messages. If no destination is named,
    /// `admin` on all topics that the messages came from.
    Move(&'a str, Option<&'a str>),
    /// The action on a topic, and on the topic that holds the dead letters of its subscription.
    DeadLetters(Action, &'a str, &'a str),
    /// The action on the topic whose messages or dead letters a bulk action changes.
    BulkAction(Action, u64),
    /// The action on the topic that `rights::pin_schedule` has found.
    Schedule(Action, &'a ScheduleName),
    /// `admin` on the topic, with a token that has no limit on its publish rate. A schedule's
    /// messages would bypass that limit.
    Publishing(&'a str),
    /// Like `Publishing`, for the topic of an existing schedule.
    SchedulePublishing(&'a ScheduleName),
    /// `consume` on the topic of a consumer session.
    Session(SessionId),
    /// The action on all topics.
    Broker(Action),
    /// `admin` on all topics, with neither an expiry nor a publish rate.
    Unlimited,
}

/// The case in which a request links a subscription to its default dead-letter topic.
#[derive(Copy, Clone, Debug)]
pub enum DefaultLink {
    /// If the subscription does not exist yet.
    IfNew,
    /// If the subscription has no dead-letter topic.
    IfUnlinked,
    /// In place of any other dead-letter topic.
    Always,
}

pub trait HasProperties {
    fn properties(&self) -> Properties<'_>;
}

/// Implements [`HasProperties`] from rows of the form `COMMAND(PATTERN) => PROPERTIES;`.
///
/// A row may use the functions of this module, the variants of [`Need`] and [`Action`], and `json!` without an import.
macro_rules! properties {
    ($($name:ident($command:pat) => $properties:expr;)*) => {
        #[allow(unused_imports, reason = "each set of rows uses only some of them")]
        const _: () = {
            use millpond_protocol::call::*;
            use millpond_protocol::scope::Action::*;
            use serde_json::json;
            use $crate::shard::admin::command::*;
            use $crate::shard::admin::properties::{Need::*, *};

            $(impl HasProperties for $name {
                fn properties(&self) -> Properties<'_> {
                    let $command = self;
                    $properties
                }
            })*
        };
    };
}
pub(crate) use properties;

/// Returns the properties of a command that is audited only when it is denied.
pub fn query<'a>(name: &'static str, target: &[&str], need: Need<'a>) -> Properties<'a> {
    Properties {
        need,
        named: None,
        is_action: false,
        has_preview: false,
        reply_bytes: 0,
        name,
        target: target.join("/"),
        detail: None,
    }
}

/// Returns the properties of a command that is always audited.
pub fn action<'a>(name: &'static str, target: &[&str], need: Need<'a>) -> Properties<'a> {
    Properties { is_action: true, ..query(name, target, need) }
}

impl<'a> Properties<'a> {
    pub fn with(mut self, detail: Value) -> Self {
        self.detail = Some(detail);
        self
    }

    pub fn previews(mut self) -> Self {
        self.has_preview = true;
        self
    }

    pub fn lists(mut self) -> Self {
        self.reply_bytes = LISTING_BYTES;
        self
    }

    /// Reserves enough for a message of the maximum size.
    pub fn reads_log(mut self) -> Self {
        self.reply_bytes = FRAME_BYTES_MAX as u64;
        self
    }
}

pub fn path(at: &Target) -> [&str; 2] {
    [&at.topic, &at.subscription]
}

pub fn names<'a>(topic: &'a str, subscription: &'a Option<String>) -> Vec<&'a str> {
    [topic].into_iter().chain(subscription.as_deref()).collect()
}

pub fn dead_letter_listing<'a>(topic: &'a str, name: &'a str) -> Properties<'a> {
    query("dead_letters.list", &[topic, name], DeadLetters(Read, topic, name)).reads_log()
}

pub fn edit<'a>(
    edit: &'a Edit,
    topic: &'a str,
    subscription: &'a Option<String>,
    offsets: &'a [Offset],
) -> Properties<'a> {
    let name = match edit.action {
        EditAction::Cancel if edit.running => "message.cancel_running",
        EditAction::Cancel => "message.cancel",
        EditAction::RunAgain => "message.run_again",
        EditAction::Reschedule => "message.reschedule",
        EditAction::RunNow => "message.run_now",
        EditAction::DeadLetter if edit.running => "message.dead_letter_running",
        EditAction::DeadLetter => "message.dead_letter",
        EditAction::Redrive | EditAction::RedriveToTopic => "dead_letters.redrive",
        EditAction::Purge => "dead_letters.purge",
        _ => "message.edit",
    };
    let need = match subscription {
        Some(name) if edit.action.is_for_dead_letters() => DeadLetters(Admin, topic, name),
        _ => On(Admin, topic),
    };
    let named = NamedEdit { topic, subscription: subscription.as_deref(), edit, offsets };
    Properties {
        named: (!offsets.is_empty()).then_some(named),
        ..action(name, &names(topic, subscription), need)
    }
}

pub fn bulk_edit(bulk_action: &BulkEdit) -> Properties<'_> {
    let mut detail = json!({
        "action": bulk_action.edit.action.as_str(),
        "selection": Conditions::from(&bulk_action.selection),
        "at": bulk_action.edit.at.map(rfc3339),
        "delay_ms": bulk_action.edit.delay_ms,
        "limit": bulk_action.limit,
        "rate_per_s": bulk_action.rate_per_s,
        "rate_per_hour": bulk_action.rate_per_hour,
    });
    if let Some(rate) = bulk_action.rate_per_day {
        detail["rate_per_day"] = rate.into();
    }
    if let Some(ms) = bulk_action.selection.failing_for_ms {
        detail["selection"]["failing_for_ms"] = ms.into();
    }
    for (name, time) in
        [("since", bulk_action.selection.since), ("until", bulk_action.selection.until)]
    {
        if let Some(time) = time {
            detail["selection"][name] = rfc3339(time).into();
        }
    }
    if let Some(counted) = &bulk_action.selection.counted {
        detail["counted"] = counted.messages().into();
    }
    if !bulk_action.selection.offsets.is_empty() {
        detail["selection"]["offsets"] = json!(bulk_action.selection.offsets);
    }
    if let Some(target) = bulk_action.edit.action.redrive_target() {
        // Keep the fields that the audit entry of a plain redrive had in earlier releases.
        detail["target"] = json!(target);
        detail["filter"] = json!(bulk_action.selection.to_dead_filter(bulk_action.limit));
    }
    edit(
        &bulk_action.edit,
        &bulk_action.topic,
        &bulk_action.subscription,
        &bulk_action.selection.offsets,
    )
    .with(detail)
}

/// Returns the settings that a change specifies, in their stored form, for the audit log. For a
/// creation, the result also includes the rest of the configuration.
pub fn settings<S: Settings>(change: &Change<S>, is_creation: bool) -> Value {
    let stored = json!(change.on_defaults());
    let config = stored["config"].as_object().filter(|_| is_creation);
    let mut detail = config.cloned().unwrap_or_default();
    let parts = change.edits().filter(|(setting, _)| setting.storage == Storage::Backoff);
    let parts = parts.count();
    for (setting, edit) in change.edits() {
        let (name, value) = match (setting.storage, edit.value()) {
            // The path or the query of a URL may contain a credential.
            (_, Some(SettingValue::Text(url))) if setting.kind == SettingKind::Url => {
                (setting.field, push::hidden(url).into())
            }
            (Storage::Rule, Some(SettingValue::Text(rate)))
                if setting.kind == SettingKind::Rate =>
            {
                (setting.name, rate.as_str().into())
            }
            (Storage::Rule, _) => (setting.field, stored["rules"][setting.field].clone()),
            // An update may give some of the three parts of an exponential backoff. The others are not known here.
            (Storage::Backoff, part)
                if !is_creation
                    && parts < 3
                    && stored["config"]["backoff"]["exponential"].is_object() =>
            {
                (setting.name, json!(part.map(|part| setting.kind.format(part))))
            }
            _ => (setting.field, stored["config"][setting.field].clone()),
        };
        detail.insert(name.to_owned(), value);
    }
    detail.into()
}

/// Removes the fields that are null.
pub fn given(mut object: Value) -> Value {
    if let Some(fields) = object.as_object_mut() {
        fields.retain(|_, value| !value.is_null());
    }
    object
}
