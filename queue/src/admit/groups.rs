//! Admits a request that starts groups or adds parts to one.

use std::collections::BTreeSet;

use millpond_protocol::call::GroupRole;
use millpond_protocol::group::{DEFAULT_SUBSCRIPTION, check_roles};
use millpond_protocol::limits::FRAME_BYTES_MAX;
use millpond_protocol::{
    ErrorCode, MessageView, Offset, SubscriptionId, Timestamp, TopicId, WireError,
};

use crate::limits::{GROUP_NESTING_MAX, GROUP_PARTS_MAX, GROUP_QUEUES_MAX};
use crate::queue::Queue;
use crate::record::{
    GroupId, GroupRecord, Member, PUBLISH_FIXED_BYTES, Parent, PublishingAck, Record, Wait,
};
use crate::rules::jobs::duplicates::listed_messages;
use crate::state::groups::key_digest;
use crate::state::subscription::Subscription;

impl Queue {
    /// Like [`admit_ack_and_publish`](Self::admit_ack_and_publish), for a request in which some messages have roles in
    /// groups. Without an ack, it may be called at any time.
    ///
    /// # Errors
    /// Also fails if a role is invalid, or does not suit its message or its subscription.
    pub fn admit_group<'a>(
        &mut self,
        ack: Option<PublishingAck>,
        topics: &[(TopicId, u32)],
        messages: &'a [u8],
        roles: &[GroupRole],
        finishing: &BTreeSet<(SubscriptionId, Offset)>,
        now: Timestamp,
    ) -> Result<Record<'a>, WireError> {
        let (outputs, messages) = self.find_outputs(ack, topics, messages, finishing, now)?;
        let mut record = GroupRecord { ack, outputs, members: Vec::new(), messages };
        let listed = listed_messages(&record);
        if listed.len() != record.count() as usize {
            return Err(malformed("the request has fewer messages than it states"));
        }
        check_roles(roles, record.count())?;
        let joined = roles.iter().any(|role| role.join);
        let joined = joined.then(|| self.group_to_join(ack)).transpose()?;
        for role in roles {
            let (topic, message) = listed[role.output as usize];
            let member = self.resolve_role(role, topic, message, joined)?;
            record.members.push(member);
        }
        self.check_group_limits(&record.members, joined)?;

        // The record names the duplicates, so that it gives the same offsets in a replay after lost entries.
        let mut duplicates = self.find_duplicates(&record, &listed).into_iter();
        for output in &mut record.outputs {
            let own = (0..output.count).zip(duplicates.by_ref());
            let repeats = own.filter_map(|(index, it)| Some((index, it?.offset())));
            output.check.repeats = repeats.collect();
        }
        check_size(&record)?;
        let has_follow_ups = record.members.iter().any(|it| it.wait.is_some());
        self.reserve_outputs(ack, &record.outputs, messages, has_follow_ups, now)?;
        Ok(Record::Group(Box::new(record)))
    }

    /// Returns the group of which the acknowledged job is a part.
    fn group_to_join(&self, ack: Option<PublishingAck>) -> Result<GroupId, WireError> {
        let link = ack.and_then(|it| self.link_of(it.subscription, it.lease.offset.0));
        let id = link.and_then(|(_, link)| link.part).map(|part| part.group);
        let id = id.filter(|id| self.groups.get(*id).is_some_and(|it| !it.is_forgotten()));
        id.ok_or_else(|| {
            malformed(
                "only a part of a group can send messages with \"join\", and only with its ack; \
                 start a group with \"after\"",
            )
        })
    }

    fn resolve_role(
        &self,
        role: &GroupRole,
        topic: TopicId,
        message: MessageView<'_>,
        joined: Option<GroupId>,
    ) -> Result<Member, WireError> {
        let name = role.subscription.as_deref().unwrap_or(DEFAULT_SUBSCRIPTION);
        let topic = &self.topics[&topic];
        let sub = topic.subscriptions.get(name);
        let Some(sub) = sub.and_then(|id| self.subscriptions.get(id)) else {
            let text = format!(
                "topic {:?} has no subscription {name:?} to run the jobs of a group; create it, or name another",
                topic.name
            );
            return Err(WireError::new(ErrorCode::UnknownSubscription, text));
        };
        let joined = joined.filter(|_| role.join).map(Parent::Joined);
        let member = Member {
            output: role.output,
            subscription: sub.id,
            parent: role.part_of.map(Parent::Listed).or(joined),
            key: role.part_key.as_deref().map(key_digest),
            wait: role.timeout_ms.map(|timeout_ms| Wait { timeout_ms, is_partial: role.partial }),
        };
        match unsuitable(&member, &message, sub) {
            None => Ok(member),
            Some(problem) => Err(malformed(format!(
                "cannot send to subscription {name:?} of {:?}: {problem}",
                topic.name
            ))),
        }
    }

    /// Checks the number of subscriptions and of parts, and the depth of nesting.
    fn check_group_limits(
        &self,
        members: &[Member],
        joined: Option<GroupId>,
    ) -> Result<(), WireError> {
        let known_as = |part: &Member| self.subscriptions[&part.subscription].groups.known_as;
        let parts = members.iter().filter(|member| member.parent.is_some());
        let mut queues = BTreeSet::from_iter(parts.map(known_as));
        let group = joined.and_then(|id| self.groups.get(id));
        // The outermost group lists the subscriptions of all that it encloses.
        let enclosing = std::iter::successors(group.clone(), |it| self.groups.get(it.outer?));
        if let Some(outermost) = enclosing.last() {
            queues.extend(outermost.queues.iter().map(|it| it.name.id));
        }
        let (depth, total) = group.map_or((0, 0), |it| (it.depth, it.counts.total()));
        // The number of groups that enclose each member.
        let mut depths: Vec<u32> = Vec::with_capacity(members.len());
        for member in members {
            depths.push(match member.parent {
                None => 0,
                Some(Parent::Listed(at)) => depths[at as usize] + 1,
                Some(Parent::Joined(_)) => depth + 1,
            });
        }
        let mut levels = members.iter().zip(depths);
        let text = if queues.len() > GROUP_QUEUES_MAX {
            format!(
                "the parts of a group would be in {} subscriptions, but the limit is {GROUP_QUEUES_MAX}; use fewer queues",
                queues.len()
            )
        } else if levels.any(|(member, depth)| member.wait.is_some() && depth >= GROUP_NESTING_MAX)
        {
            format!(
                "groups would be nested more than {GROUP_NESTING_MAX} levels deep; let the parts join an outer group"
            )
        } else if total >= GROUP_PARTS_MAX {
            format!("the group has reached its limit of {GROUP_PARTS_MAX} parts; start another")
        } else {
            return Ok(());
        };
        Err(malformed(text))
    }
}

/// Returns why a message cannot have its role in a subscription.
fn unsuitable(
    member: &Member,
    message: &MessageView<'_>,
    sub: &Subscription,
) -> Option<&'static str> {
    let is_part = member.parent.is_some();
    let is_follow_up = member.wait.is_some();
    Some(if !sub.is_queue() {
        "it is in stream mode, and only a queue runs the jobs of a group"
    } else if !sub.wants(message) {
        "its filter excludes the message, which would never run"
    } else if is_part && message.idempotency_key().is_some() {
        "a part cannot have an idempotency key or a unique key, because another job could take its place; \
         put the key on the follow-up, or use \"part_key\""
    } else if message.coalescing().is_some() {
        "a part or a follow-up cannot have a coalesce key, because another job could take its place"
    } else if !is_follow_up {
        return None;
    } else if message.delay_ms() > 0 {
        "a follow-up cannot have a delay, because its parts decide when it runs; delay a part instead"
    } else if sub.is_ordered() && !message.key().is_empty() {
        "a follow-up cannot have a key where jobs are ordered by key, because it would hold up the key while it waits"
    } else if sub.dead_topic.is_none() {
        "it has no dead-letter topic, which a follow-up needs if its parts fail"
    } else {
        return None;
    })
}

fn check_size(record: &GroupRecord<'_>) -> Result<(), WireError> {
    let mut trailer = Vec::new();
    record.frame(&mut trailer);
    let bytes = PUBLISH_FIXED_BYTES + record.messages.len() + trailer.len();
    if bytes <= FRAME_BYTES_MAX {
        return Ok(());
    }
    let text = format!(
        "the group takes {bytes} bytes, but the limit for one request is {FRAME_BYTES_MAX}; let a part add the rest with its ack"
    );
    Err(WireError::new(ErrorCode::TooLarge, text))
}

fn malformed(text: impl Into<String>) -> WireError {
    WireError::new(ErrorCode::Malformed, text.into())
}
