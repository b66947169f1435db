//! The messages of a request that starts or grows groups: as the trees that a sender builds, and as the flat list that
//! travels.
//!
//! The list is that of any ack-and-publish request, with a [`GroupRole`] for each message that belongs to a group.

use bytes::Bytes;

use crate::basics::limits::{GROUP_DEPTH_MAX, GROUP_TIMEOUT_MS_DEFAULT, GROUP_TIMEOUT_MS_MAX};
use crate::basics::limits::{GROUP_TIMEOUT_MS_MIN, PART_KEY_BYTES_MAX};
use crate::basics::name::check_subscription;
use crate::call::{GroupRole, OutputTopic};
use crate::wire::ack_and_publish::Outputs;
use crate::{ErrorCode, Message, WireError};

/// The subscription that runs a follow-up or a part which names none.
pub const DEFAULT_SUBSCRIPTION: &str = "run";

/// A message with its topic. It may be a follow-up, join a group, or be an ordinary output of an ack.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct GroupMessage {
    pub topic: String,
    pub message: Message,
    /// The subscription that runs a follow-up or a part. Default: [`DEFAULT_SUBSCRIPTION`].
    pub subscription: Option<String>,
    /// Makes it a follow-up.
    pub after: Option<After>,
    /// Adds it to the group of which the acknowledged job is a part.
    pub join: bool,
    /// A second part with this key in the group is not stored, and neither are its own parts.
    pub part_key: Option<Bytes>,
}

impl GroupMessage {
    /// Returns a message that is in no group yet.
    #[must_use]
    pub fn new(topic: impl Into<String>, message: Message) -> Self {
        Self {
            topic: topic.into(),
            message,
            subscription: None,
            after: None,
            join: false,
            part_key: None,
        }
    }
}

/// The parts that a follow-up waits for, and the options of that wait.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct After {
    /// It may be empty.
    pub parts: Vec<GroupMessage>,
    /// How long the follow-up waits at most.
    pub timeout_ms: u64,
    /// The follow-up runs even if parts have failed, or are unfinished at the deadline.
    pub partial: bool,
}

impl After {
    /// Returns a wait of at most seven days, in which all of these parts must succeed.
    #[must_use]
    pub const fn new(parts: Vec<GroupMessage>) -> Self {
        Self { parts, timeout_ms: GROUP_TIMEOUT_MS_DEFAULT, partial: false }
    }
}

/// Messages in the order in which a sender wrote them, each follow-up before its parts.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Flattened {
    pub messages: Vec<(String, Message)>,
    /// Each `output` is an index of `messages`.
    roles: Vec<GroupRole>,
    /// The indexes of the messages that were given at the top level.
    tops: Vec<usize>,
}

impl Flattened {
    /// Flattens trees of messages.
    #[must_use]
    pub fn new(trees: impl IntoIterator<Item = GroupMessage>) -> Self {
        let mut flat = Self::default();
        for tree in trees {
            flat.tops.push(flat.messages.len());
            let mut pending = vec![(tree, None)];
            while let Some((next, part_of)) = pending.pop() {
                let position = position(flat.roles.len());
                let parts = flat.push(next, part_of).into_iter().rev();
                pending.extend(parts.map(|part| (part, Some(position))));
            }
        }
        flat
    }

    /// Adds one message, and returns its parts.
    fn push(&mut self, given: GroupMessage, part_of: Option<u32>) -> Vec<GroupMessage> {
        let after = given.after.as_ref();
        let role = GroupRole {
            output: 0,
            subscription: given.subscription,
            part_of,
            join: given.join,
            part_key: given.part_key,
            timeout_ms: after.map(|after| after.timeout_ms),
            partial: after.is_some_and(|after| after.partial),
        };
        if role != GroupRole::default() {
            let output = position(self.messages.len());
            self.roles.push(GroupRole { output, ..role });
        }
        self.messages.push((given.topic, given.message));
        given.after.map_or_else(Vec::new, |after| after.parts)
    }

    /// Returns the number of messages that belong to groups.
    #[must_use]
    pub const fn role_count(&self) -> usize {
        self.roles.len()
    }

    /// Encodes messages that have passed [`Message::check`], and checks their number, size and roles.
    pub fn encode(self) -> Result<GroupOutputs, WireError> {
        let outputs = Outputs::encode(&self.messages)?;
        let mut roles = self.roles;
        if !roles.is_empty() {
            let places = outputs.places();
            for role in &mut roles {
                role.output = places[role.output as usize];
            }
            check_roles(&roles, position(places.len()))?;
        }
        Ok(GroupOutputs { outputs, roles, tops: self.tops })
    }
}

/// The encoded messages of a request, and their roles in groups.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct GroupOutputs {
    pub outputs: Outputs,
    /// Empty if no message belongs to a group.
    pub roles: Vec<GroupRole>,
    /// For each message that was given at the top level, its index in [`Outputs::results`].
    pub tops: Vec<usize>,
}

impl GroupOutputs {
    /// Encodes trees of messages that have passed [`Message::check`].
    pub fn encode(trees: impl IntoIterator<Item = GroupMessage>) -> Result<Self, WireError> {
        Flattened::new(trees).encode()
    }

    /// Returns the topics as a call lists them.
    #[must_use]
    pub fn topics(&self) -> Vec<OutputTopic> {
        let topics = self.outputs.topics.iter().cloned();
        Vec::from_iter(topics.map(|(name, count)| OutputTopic { name, count }))
    }
}

/// Checks that roles form trees over a request's `outputs` messages, within the limits.
pub fn check_roles(roles: &[GroupRole], outputs: u32) -> Result<(), WireError> {
    let mut has_role = vec![false; outputs as usize];
    // For each role, the number of follow-ups among itself and those above it.
    let mut depths = Vec::with_capacity(roles.len());
    for role in roles {
        match has_role.get_mut(role.output as usize) {
            Some(seen) if !*seen => *seen = true,
            _ => return Err(malformed("each role must name a message of its own")),
        }
        let above = match role.part_of.map(|position| position as usize) {
            None => 0,
            Some(at) if at < depths.len() && roles[at].timeout_ms.is_some() => depths[at],
            Some(_) => return Err(malformed("a part must be listed after its follow-up")),
        };
        let depth = above + usize::from(role.timeout_ms.is_some());
        if depth > GROUP_DEPTH_MAX {
            return Err(too_deep());
        }
        depths.push(depth);
        check_role(role)?;
    }
    Ok(())
}

/// Returns the error for follow-ups that are nested too deeply.
#[must_use]
pub fn too_deep() -> WireError {
    malformed(format!(
        "\"after\" is nested more than {GROUP_DEPTH_MAX} levels deep; let a part add the deeper levels with its ack"
    ))
}

fn check_role(role: &GroupRole) -> Result<(), WireError> {
    let is_part = role.part_of.is_some() || role.join;
    if role.part_of.is_some() && role.join {
        return Err(malformed(
            "a part inside \"after\" cannot have \"join\", because it is in a group already",
        ));
    }
    if let Some(key) = &role.part_key {
        if !is_part {
            return Err(malformed(
                "\"part_key\" is only for a part, or for a message with \"join\"",
            ));
        }
        if !(1..=PART_KEY_BYTES_MAX).contains(&key.len()) {
            return Err(malformed(format!(
                "a \"part_key\" has {} bytes, but must have 1 to {PART_KEY_BYTES_MAX}",
                key.len()
            )));
        }
    }
    match role.timeout_ms {
        Some(ms) if !(GROUP_TIMEOUT_MS_MIN..=GROUP_TIMEOUT_MS_MAX).contains(&ms) => {
            return Err(malformed(format!(
                "a follow-up has a timeout of {ms} ms, but it must be from {GROUP_TIMEOUT_MS_MIN} ms to 366 days"
            )));
        }
        None if !is_part || role.partial => {
            return Err(malformed(
                "\"subscription\" is only for a follow-up or a part, and \"partial\" only for a follow-up",
            ));
        }
        _ => {}
    }
    let checked = role.subscription.as_deref().map(check_subscription);
    match checked {
        Some(Err(error)) => Err(WireError::new(ErrorCode::InvalidName, error.to_string())),
        _ => Ok(()),
    }
}

fn malformed(text: impl Into<String>) -> WireError {
    WireError::new(ErrorCode::Malformed, text.into())
}

/// Converts an index. A list that is too long for it is refused when it is encoded.
fn position(index: usize) -> u32 {
    u32::try_from(index).unwrap_or(u32::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn job(topic: &str) -> GroupMessage {
        GroupMessage::new(topic, Message::new("x"))
    }

    fn follow_up(topic: &str, parts: Vec<GroupMessage>) -> GroupMessage {
        GroupMessage { after: Some(After::new(parts)), ..job(topic) }
    }

    #[test]
    fn roles_keep_the_order_of_the_parts_although_messages_are_sorted_by_topic() {
        let nested = follow_up("b", vec![job("a")]);
        let trees = [job("d"), follow_up("c", vec![job("b"), nested, job("a")])];
        let encoded = GroupOutputs::encode(trees).unwrap();
        let links = Vec::from_iter(encoded.roles.iter().map(|it| (it.output, it.part_of)));
        let expected = [(4, None), (2, Some(0)), (3, Some(0)), (0, Some(2)), (1, Some(0))];
        assert_eq!(links, expected);
        assert_eq!(encoded.tops, [0, 1]);
    }

    #[test]
    fn follow_ups_nest_to_four_levels() {
        let nested = |levels| (0..levels).fold(job("t"), |part, _| follow_up("t", vec![part]));
        assert!(GroupOutputs::encode([nested(4)]).is_ok());
        assert_eq!(GroupOutputs::encode([nested(5)]).unwrap_err(), too_deep());
    }

    #[test]
    fn roles_that_form_no_trees_are_refused() {
        let role = |output, part_of, timeout_ms| GroupRole {
            output,
            part_of,
            timeout_ms,
            ..GroupRole::default()
        };
        let top = || role(0, None, Some(1_000));
        assert_eq!(check_roles(&[top(), role(1, Some(0), None)], 2), Ok(()));
        for roles in [
            vec![top(), role(2, Some(0), None), role(2, Some(0), None)],
            vec![top(), role(3, Some(0), None)],
            vec![role(0, Some(0), Some(1_000))],
            vec![role(1, Some(1), None), top()],
            vec![top(), role(1, Some(0), None), role(2, Some(1), None)],
            vec![role(0, None, None)],
            vec![role(0, None, Some(0))],
        ] {
            assert!(check_roles(&roles, 3).is_err(), "{roles:?}");
        }
    }
}
