//! Builds the reasons why a message waits, and the commands that remove them.

use millpond_protocol::call::WaitReason;

use crate::state::subscription::Subscription;
use crate::state::topic::Topic;

pub(super) fn reason(code: &str, text: impl Into<String>, command: Option<String>) -> WaitReason {
    let mut reason = WaitReason::default();
    reason.code = code.to_owned();
    reason.text = text.into();
    reason.command = command;
    reason
}

pub(super) fn update_command(sub: &Subscription, topic: &Topic, option: &str) -> Option<String> {
    let topic = &topic.name;
    let name = &sub.name;
    Some(format!("millpond subscription update {topic} {name} {option}"))
}
