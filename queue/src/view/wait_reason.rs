//! Builds the reasons why a message waits, and the commands that remove them.

use millpond_protocol::call::WaitReason;

use crate::state::subscription::Subscription;
use crate::state::topic::Topic;

pub(super) fn reason(code: &str, text: impl Into<String>, command: Option<String>) -> WaitReason {
    let mut reason = WaitReason::default();
    (reason.code, reason.text, reason.command) = (code.to_owned(), text.into(), command);
    reason
}

pub(super) fn update_command(sub: &Subscription, topic: &Topic, option: &str) -> Option<String> {
    let (topic, name) = (&topic.name, &sub.name);
    Some(format!("millpond subscription update {topic} {name} {option}"))
}
