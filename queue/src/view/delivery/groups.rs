//! Read-only queries about groups: the counts of a follow-up, the follow-up of a part, and pages of parts.

use millpond_protocol::call::{self, ListParts, PartCounts, PartOf, PartPage, TokenLimits};
use millpond_protocol::scope::Action;
use millpond_protocol::{ErrorCode, Offset, SubscriptionId, TopicId, WireError};

use crate::limits::{PART_PAGE_BYTES_MAX, PART_PAGE_ROWS_MAX, STEP_ROWS_MAX};
use crate::queue::Queue;
use crate::record::{Change, Collection};
use crate::state::groups::{CascadeKind, Group, Part, PartId, PartState, parts_from};

/// An estimate of the bytes that a listed part takes besides its texts.
const PART_FIXED_BYTES: usize = 192;

impl Queue {
    /// Returns the counts of a follow-up's parts. The message may also be its dead letter in a dead-letter topic.
    #[must_use]
    pub fn part_counts(&self, id: SubscriptionId, offset: Offset) -> Option<PartCounts> {
        if self.groups.is_empty() {
            return None;
        }
        let follow_up = match self.link_of(id, offset.0) {
            Some((topic, link)) => link.is_follow_up.then_some((topic, offset))?,
            None => {
                let topic = self.subscriptions.get(&id)?.topic;
                self.dead_letter_at(topic, offset)?.body
            }
        };
        let follow_up = self.groups.id_at(follow_up);
        let group = self.groups.get(follow_up)?;
        self.is_kept(follow_up, &group).then(|| counts_of(&group))
    }

    /// Returns how many parts a change of these messages would retry or cancel with them, without those of nested groups.
    #[must_use]
    pub fn parts_reached(
        &self,
        collection: &Collection,
        change: &Change,
        offsets: &[Offset],
    ) -> u64 {
        let reached = |offset: &Offset| {
            let (id, kind) = self.cascade_from(collection, change, offset.0)?;
            let group = self.groups.get(id).filter(|group| self.is_kept(id, group))?;
            let counts = counts_of(&group);
            Some(match kind {
                CascadeKind::Cancel => counts.unfinished,
                CascadeKind::Redrive => counts.dead,
            })
        };
        offsets.iter().filter_map(reached).sum()
    }

    /// Returns the follow-up of a part, unless their group is forgotten.
    #[must_use]
    pub fn part_of(&self, id: SubscriptionId, offset: Offset) -> Option<PartOf> {
        let follow_up = self.link_of(id, offset.0)?.1.part?.group;
        let group = self.groups.get(follow_up);
        let group = group.filter(|group| self.is_kept(follow_up, group))?;
        let mut part_of = PartOf::default();
        part_of.id = self.message_id(group.body(follow_up)).to_string();
        part_of.topic = group.home.topic.to_string();
        part_of.subscription = group.home.subscription.to_string();
        Some(part_of)
    }

    /// Returns a page of the parts of the follow-up that was published at `id`. It ignores the call's own ID.
    ///
    /// # Errors
    /// Fails if the limit is invalid, if there is no such group, or if the caller may not read one of its topics.
    pub fn list_parts(
        &self,
        id: (TopicId, Offset),
        call: &ListParts,
        limits: &TokenLimits,
    ) -> Result<PartPage, WireError> {
        if !(1..=PART_PAGE_ROWS_MAX).contains(&call.limit) {
            let limit = call.limit;
            let text = format!("the limit is {limit}, but must be from 1 to {PART_PAGE_ROWS_MAX}");
            return Err(WireError::new(ErrorCode::Malformed, text));
        }
        let id = self.groups.id_at(id);
        let Some(group) = self.groups.get(id).filter(|it| self.is_kept(id, it)) else {
            let text = "this job has no parts to list: it does not run after others, or it has ended and its history is over";
            return Err(WireError::new(ErrorCode::OffsetOutOfRange, text));
        };
        check_readable(&group, limits)?;
        let mut page = PartPage::default();
        page.counts = counts_of(&group);
        let from = u32::try_from(call.from).unwrap_or(u32::MAX);
        let mut ids = self.id_maker();
        let mut bytes = 0;
        for (nth, (key, part)) in self.groups.parts.range(parts_from(id, from)).enumerate() {
            if nth == STEP_ROWS_MAX
                || bytes >= PART_PAGE_BYTES_MAX
                || page.parts.len() == call.limit as usize
            {
                page.next = Some(key.index.into());
                break;
            }
            if part.state == PartState::LeftOut
                || call.state.is_some_and(|it| !it.matches(shown(part.state)))
            {
                continue;
            }
            let mut listed = self.listed_part(key, &part, call);
            if let Some(queue) = group.queue(part.subscription) {
                listed.id = ids.id((queue.topic_id, part.body())).to_string();
                listed.topic = queue.topic.to_string();
                listed.subscription = queue.subscription.to_string();
            }
            bytes += bytes_of(&listed);
            page.parts.push(listed);
        }
        Ok(page)
    }

    /// Describes a part, except for its ID and its queue.
    fn listed_part(&self, key: PartId, part: &Part, call: &ListParts) -> call::Part {
        let mut listed = call::Part::default();
        listed.index = key.index.into();
        listed.state = shown(part.state);
        listed.task = (!part.task.is_empty()).then(|| part.task.to_string());
        let sub = self.runner(part.subscription);
        match part.state {
            PartState::Unfinished => {
                let retry = sub.and_then(|sub| sub.retries.get(part.offset));
                listed.error = retry.and_then(|it| Some(it.last_error()?.1.to_string()));
            }
            PartState::Dead => {
                let letter = sub.and_then(|sub| self.dead_letter_of(sub, part.offset));
                listed.error = letter.map(|letter| {
                    let error = letter.last_error().filter(|(_, text)| !text.is_empty());
                    error.map_or_else(|| letter.reason.as_str().to_owned(), |it| it.1.to_string())
                });
            }
            PartState::Succeeded | PartState::Repeating if call.results => {
                match self.groups.results.get(key).map(|it| it.into_owned().value) {
                    Some(Ok(json)) => listed.result = Some(json.into()),
                    Some(Err(reason)) => listed.result_error = Some(reason.into()),
                    None => {}
                }
            }
            _ => {}
        }
        listed.error.take_if(|text| text.is_empty());
        listed
    }
}

fn check_readable(group: &Group, limits: &TokenLimits) -> Result<(), WireError> {
    let of_parts = group.queues.iter().filter(|queue| queue.is_direct);
    let mut all = std::iter::once(&group.home).chain(of_parts.map(|queue| &queue.name));
    let Some(queue) = all.find(|it| !limits.allows(Action::Read, Some(&it.topic))) else {
        return Ok(());
    };
    let text = format!(
        "listing these parts needs the right to read topic {:?}; use a token that has read:{0}",
        queue.topic
    );
    Err(WireError::new(ErrorCode::Unauthorized, text))
}

fn counts_of(group: &Group) -> PartCounts {
    let counts = group.counts;
    let mut shown = PartCounts::default();
    shown.total = (counts.total() - counts.left_out).into();
    shown.succeeded = (counts.succeeded + counts.repeating).into();
    shown.unfinished = counts.unfinished.into();
    shown.dead = counts.dead.into();
    shown.removed = counts.removed.into();
    shown.deadline = group.deadline;
    shown.partial = group.wait.is_partial;
    shown
}

fn shown(state: PartState) -> call::PartState {
    match state {
        PartState::Unfinished => call::PartState::Unfinished,
        PartState::Succeeded | PartState::Repeating => call::PartState::Succeeded,
        PartState::Dead => call::PartState::Dead,
        PartState::Removed | PartState::LeftOut => call::PartState::Removed,
    }
}

fn bytes_of(part: &call::Part) -> usize {
    let texts = [&part.task, &part.result, &part.result_error, &part.error];
    let texts: usize = texts.into_iter().flatten().map(String::len).sum();
    PART_FIXED_BYTES + part.topic.len() + part.subscription.len() + texts
}
