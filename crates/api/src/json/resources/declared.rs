//! The outcome of an application's declaration, and the declared settings of a subscription.

use millpond_protocol::call;
use serde::Serialize;

use crate::json::SubscriptionDetails;
use crate::settings::{Edit, SubscriptionChange, Value};

/// The `max_attempts` that the libraries declare for a queue of tasks, whose workers count the attempts themselves.
const TASK_QUEUE_ATTEMPTS: u64 = 65_535;

/// The response to a declaration.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct DeclarationResult {
    /// Empty if everything already is as declared.
    pub notices: Vec<Notice>,
    /// False if a part has failed for a reason that may pass.
    pub complete: bool,
    /// The wait before the declaration should be sent again.
    pub repeat_ms: u64,
    /// Identifies the broker's data. If it changes, as after a restore, create the topics and subscriptions again, and
    /// declare without `repeat`.
    pub store_id: String,
    /// Stands for this declaration in later requests with the same token. Absent if the broker has no room for it.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schemars(with = "String"))]
    pub digest: Option<String>,
}

/// A change that a declaration has made, or a difference that remains.
#[derive(Debug, Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct Notice {
    pub kind: NoticeKind,
    /// `topic NAME`, `subscription TOPIC/NAME` or `schedule NAME`.
    pub object: String,
    /// Null if it concerns the whole object.
    pub setting: Option<String>,
    /// For a log. It names the object.
    pub message: String,
    /// The command that hands the setting back to the code, or that deletes the schedule.
    pub command: Option<String>,
}

#[derive(Copy, Clone, Debug, PartialEq, Eq, Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum NoticeKind {
    Changed,
    Waiting,
    Overridden,
    Refused,
    Invalid,
    Leftover,
    Ambiguous,
}

/// A subscription, with its demand and the settings that code declares.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct SubscriptionReport<'a> {
    #[serde(flatten)]
    pub details: SubscriptionDetails<'a>,
    pub declared: Vec<DeclaredSetting<'a>>,
    /// The ready messages that could be delivered now if there were enough consumers, under the subscription's order,
    /// limits, rates and circuit breaker.
    pub runnable: Option<u64>,
    /// Runnable and in flight: the figure to scale workers by.
    pub demand: Option<u64>,
}

/// A setting that an application's code states.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct DeclaredSetting<'a> {
    pub name: &'a str,
    /// The code's value, for people.
    pub value: &'a str,
    /// `in_force`, `overridden` by an operator, or `refused` by the broker.
    pub state: &'a str,
}

impl<'a> SubscriptionReport<'a> {
    #[must_use]
    pub fn new(
        details: SubscriptionDetails<'a>,
        declared: &'a [call::DeclaredSetting],
        runnable: Option<u64>,
    ) -> Self {
        let convert = |setting: &'a call::DeclaredSetting| DeclaredSetting {
            name: &setting.name,
            value: &setting.value,
            state: &setting.state,
        };
        let declared = declared.iter().map(convert).collect();
        let demand = runnable.map(|count| count + details.subscription.in_flight);
        Self { details, declared, runnable, demand }
    }
}

/// Returns the warning for a change to the attempts of a queue of tasks, whose workers keep their own limits.
#[must_use]
pub fn attempts_warning(
    declared: &[call::DeclaredSetting],
    change: &SubscriptionChange,
) -> Option<String> {
    let Edit::Set(Value::Number(attempts)) = change.edit("max_attempts")? else {
        return None;
    };
    let stated = declared.iter().find(|it| it.name == "max_attempts")?;
    let has_tasks = stated.value.parse() == Ok(TASK_QUEUE_ATTEMPTS);
    (has_tasks && *attempts < TASK_QUEUE_ATTEMPTS).then(|| {
        format!("in a queue of tasks, this only caps each task's attempts at {attempts}; to raise them, change the code")
    })
}
