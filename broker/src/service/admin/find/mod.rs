//! Searches the stored messages of many topics, newest first, and explains each match in its subscriptions.
//!
//! The shard names the messages of a topic in slices, from the newest down, and their bodies decide here. A search
//! by key or task reads only the bodies that its index does not rule out. All messages are ordered by their [`Position`]. A
//! topic waits under the highest position that its next slice can have, and a match is reported once no topic waits
//! above it.
//!
//! An ID names its topic and offset, so a query with one reads only that message.
//!
//! The position at which a page ends is its cursor: everything above it has been reported, and nothing at or below it.
//! The broker therefore keeps nothing between pages, and a client stops a search by not asking again.

mod describe;

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;
use std::time::{Duration, Instant};

use millpond_protocol::call::{FindMessages, FoundPage, MessageQuery, tasks_of_filter};
use millpond_protocol::limits::PAGE_ROWS_MAX;
use millpond_protocol::scope::Action;
use millpond_protocol::{ErrorCode, MessageView, Offset, Timestamp, TopicId, WireError};
use millpond_queue::{STORED_SLICE_MAX, StoredSlice, Unsearched};

use self::describe::{BATCH_MAX, Match, describe, size};
use super::messages::scan::SCAN_TIME;
use super::tasks::Handler;
use super::{PAGE_BYTES, query};
use crate::bodies::BodyError;
use crate::bodies::keys::{Fingerprints, MessageKeys};
use crate::service::Context;
use crate::service::access::auth::Caller;
use crate::service::consuming::body_reader::BodyReader;
use crate::service::message_id::MessageId;
use crate::shard::admin::properties::properties;
use crate::shard::admin::topics;

properties! {
    // Without a topic, it searches those that the caller may read.
    FindMessages(c) => {
        let topic = c.query.topic.as_deref();
        query("message.find", topic.as_slice(), topic.map_or(ReadAny, |topic| On(Read, topic))).reads_log()
    };
}

/// The length of a topic's first slice in each page. The next page reads again what this one has read below its cursor,
/// so slices start short and then double.
const FIRST_SLICE: usize = 16;
/// Slices stop doubling at about this size.
const SLICE_BYTES_TARGET: usize = 8 << 20;
/// A page lasts this much longer for each topic that it has begun, because the next page must begin it again.
const TIME_PER_TOPIC: Duration = Duration::from_millis(2);
const PAGE_TIME_MAX: Duration = Duration::from_secs(5);

/// The place of a message in the order of a search. Within a topic it rises with the offset.
///
/// The time is that of the publish. For a message that refers to another's body it is the closest known bound on its arrival.
#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Position {
    time: Timestamp,
    topic: TopicId,
    offset: Offset,
}

/// The unsearched rest of a topic.
struct Rest {
    count: u64,
    /// Half the number of bodies that its next slice may read, or 0 if it has had none in this page.
    previous_slice: usize,
}

/// The work on one page.
struct Search<'a> {
    context: &'a Context,
    query: MessageQuery,
    from: Position,
    limit: usize,
    topics: BTreeMap<Position, Rest>,
    /// The number of `topics` that have had a slice.
    begun: u32,
    /// The highest matches that are not reported yet. One more than fits the page marks its end.
    matches: BTreeMap<Position, Match>,
    bodies: BodyReader<'a>,
    /// The number of bodies that have been tested.
    bodies_read: u64,
}

impl Handler for FindMessages {
    async fn run(self, context: &Context, caller: &Caller) -> Result<FoundPage, WireError> {
        let mut search = Search::start(context, caller, self).await?;
        let mut page = search.fill_page().await?;
        // A lookup by ID has no slices that would count its message.
        page.examined += u64::from(search.query.id.is_some());
        tracing::debug!(page.examined, search.bodies_read, "searched messages");
        Ok(page)
    }
}

impl<'a> Search<'a> {
    async fn start(
        context: &'a Context,
        caller: &Caller,
        call: FindMessages,
    ) -> Result<Self, WireError> {
        call.query.check()?;
        let from = call.from.as_deref().map_or(Ok(Position::TOP), str::parse)?;
        let mut search = Search {
            context,
            query: call.query,
            from,
            limit: call.limit.clamp(1, PAGE_ROWS_MAX) as usize,
            topics: BTreeMap::new(),
            begun: 0,
            matches: BTreeMap::new(),
            bodies: BodyReader::new(&context.bodies),
            bodies_read: 0,
        };
        if let Some(id) = &search.query.id {
            let id = id.parse()?;
            search.look_up(caller, id).await?;
        } else {
            for part in search.parts(caller).await? {
                search.resume(part).await?;
            }
        }
        Ok(search)
    }

    /// Adds the message with this ID as a match, if it is stored, the caller may read it, and the other conditions hold.
    async fn look_up(&mut self, caller: &Caller, id: MessageId) -> Result<(), WireError> {
        let place = query(self.context, move |queue, _| Ok(queue.place_of(id)));
        let Some(place @ (topic, offset)) = place.await? else {
            return Ok(());
        };
        let limits = caller.limits().cloned().unwrap_or_default();
        let wanted = self.query.topic.clone();
        let is_stored = query(self.context, move |queue, _| {
            let wanted = wanted.map(|name| topics::id(queue, &name)).transpose()?;
            let name = queue.entered_by(topic, offset).map(|(name, _)| name);
            let may_read = name.is_some_and(|name| limits.allows(Action::Read, Some(name)));
            let last = queue.stored_slice(topic, offset, 1).messages.pop();
            let is_there = last.is_some_and(|it| it.offset == offset && it.body == place);
            Ok(is_there && may_read && wanted.is_none_or(|id| id == topic))
        });
        if is_stored.await?
            && let Some(run) = self.bodies.read(place, std::iter::empty()).await?
            && MessageView::split(&run.messages).is_ok_and(|(view, _)| self.query.matches(&view))
        {
            let time = run.stamp;
            let at = Position { time, topic, offset };
            self.matches.extend(
                (at <= self.from).then_some((at, Match { body: place, bytes: run.messages.len() })),
            );
        }
        Ok(())
    }

    /// Returns the parts of the topics that can have messages at or below the cursor.
    async fn parts(&self, caller: &Caller) -> Result<Vec<Unsearched>, WireError> {
        let time = self.from.time;
        if let Some(name) = self.query.topic.clone() {
            let part = query(self.context, move |queue, _| {
                Ok(queue.stored_by(topics::id(queue, &name)?, time))
            });
            return Ok(Vec::from_iter(part.await?));
        }
        let mut parts = Vec::new();
        let mut next = Some(TopicId(0));
        while let Some(from) = next {
            let limits = caller.limits().cloned().unwrap_or_default();
            let listed = query(self.context, move |queue, _| {
                let may_read = |name: &str| limits.allows(Action::Read, Some(name));
                Ok(queue.all_stored_by(from, time, may_read))
            });
            let (some, following) = listed.await?;
            parts.extend(some);
            next = following;
        }
        Ok(parts)
    }

    /// Adds a topic, without the messages that are known to be above the cursor.
    async fn resume(&mut self, part: Unsearched) -> Result<(), WireError> {
        let mut top = Position::of(&part);
        if part.topic == self.from.topic {
            top.time = top.time.min(self.from.time);
            top.offset = top.offset.min(self.from.offset);
        } else if top.time > self.from.time {
            let bodies = &self.context.bodies;
            let later = bodies.offset_at(part.topic, self.from.time.next()).await;
            match later.map_err(BodyError::into_wire_error)? {
                Some(Offset(0)) => return Ok(()),
                Some(later) => top.offset = top.offset.min(Offset(later.0 - 1)),
                None => {}
            }
        }
        let rest = Rest { count: part.count, previous_slice: 0 };
        self.topics.insert(top, rest);
        Ok(())
    }

    async fn fill_page(&mut self) -> Result<FoundPage, WireError> {
        let mut page = FoundPage::default();
        let mut bytes = 0;
        let mut taken = 0;
        let started = Instant::now();
        'page: while let Some(top) = self.top() {
            // A page that has not passed its cursor would be asked for again and again.
            let has_advanced = top < self.from;
            let time_max = PAGE_TIME_MAX.min(SCAN_TIME + TIME_PER_TOPIC * self.begun);
            if taken == self.limit || (has_advanced && started.elapsed() >= time_max) {
                break;
            }
            if let Some(rest) = self.topics.remove(&top) {
                page.examined += self.search_slice(top, &rest).await?;
                continue;
            }
            let batch = self.next_batch(self.limit - taken);
            for (at, found) in describe(self.context, &mut self.bodies, &batch).await? {
                bytes += found.as_ref().map_or(0, size);
                if bytes > PAGE_BYTES && !page.messages.is_empty() {
                    break 'page;
                }
                self.matches.remove(&at);
                page.messages.extend(found);
                taken += 1;
            }
        }
        let unsearched: u64 = self.topics.values().map(|rest| rest.count).sum();
        page.remaining = unsearched + self.matches.len() as u64;
        page.next = self.top().map(|top| top.to_string());
        Ok(page)
    }

    /// Returns the highest position that is neither reported nor ruled out.
    fn top(&self) -> Option<Position> {
        let topic = self.topics.keys().next_back();
        let found = self.matches.keys().next_back();
        topic.max(found).copied()
    }

    /// Tests the next slice of the topic that waited at `top`, and returns the number of its messages.
    async fn search_slice(&mut self, top: Position, rest: &Rest) -> Result<u64, WireError> {
        let max = (2 * rest.previous_slice).clamp(FIRST_SLICE, STORED_SLICE_MAX);
        self.begun -= u32::from(rest.previous_slice > 0);
        let wanted = Fingerprints::wanted_by(&self.query);
        let listed_max =
            if wanted.is_any() || rest.previous_slice == 0 { max } else { STORED_SLICE_MAX };
        let tasks = tasks_of_filter(&self.query.selection.filter).map(<[_]>::to_vec);
        let slice = query(self.context, move |queue, _| {
            Ok(match tasks {
                Some(tasks) => queue.stored_jobs(top.topic, top.offset, listed_max, &tasks),
                None => queue.stored_slice(top.topic, top.offset, listed_max),
            })
        });
        let StoredSlice { mut messages, mut rest } = slice.await?;
        let cache = self.context.bodies.cache();
        let bodies = messages.iter().map(|message| message.body);
        let mut may_match = cache.keys().may_match(bodies, wanted);
        // If the index leaves more than `max` bodies to read, the older messages wait for the next slice.
        let mut candidates = (0..messages.len()).rev().filter(|nth| may_match[*nth]);
        if let Some(last) = candidates.nth(max) {
            rest = Some(Unsearched {
                topic: top.topic,
                last: messages[last].offset,
                arrived_by: messages[last].arrived_by,
                count: rest.map_or(0, |rest| rest.count) + last as u64 + 1,
            });
            messages.drain(..=last);
            may_match.drain(..=last);
        }

        // Step 1: read the bodies, which the log serves best by rising offset.
        let mut tested = Vec::with_capacity(messages.len());
        let mut keys = Vec::new();
        let mut bytes = 0;
        for (nth, message) in messages.iter().enumerate() {
            let following = messages[nth + 1..].iter().zip(&may_match[nth + 1..]);
            let following = following.map_while(|(next, may)| may.then_some(next.body));
            let run = if may_match[nth] {
                self.bodies.read(message.body, following).await?
            } else {
                None
            };
            let found = Match {
                body: message.body,
                bytes: run.as_ref().map_or(0, |run| run.messages.len()),
            };
            let mut time = message.arrived_by;
            let mut is_match = false;
            if let Some(run) = run
                && let Ok((view, _)) = MessageView::split(&run.messages)
            {
                bytes += run.messages.len();
                keys.push(MessageKeys::of(message.body, run.stamp, &view));
                is_match = self.query.matches(&view);
                // A position must be the same in every page, so it cannot depend on a body that the index may rule out.
                if message.body == (top.topic, message.offset) && (is_match || wanted.is_any()) {
                    time = run.stamp;
                }
            }
            tested.push((message, time, is_match.then_some(found)));
        }
        let read = keys.len();
        self.bodies_read += read as u64;
        cache.index_keys(keys.into_iter());

        // Step 2: go back down. Each time also bounds those of all earlier messages.
        let mut at = top;
        for (message, time, found) in tested.into_iter().rev() {
            at.time = at.time.min(time);
            at.offset = message.offset;
            if let Some(found) = found.filter(|_| at <= self.from) {
                self.matches.insert(at, found);
            }
        }
        while self.matches.len() > self.limit + 1 {
            self.matches.pop_first();
        }

        if let Some(part) = rest {
            at.time = at.time.min(part.arrived_by);
            at.offset = part.last;
            let rest = Rest {
                count: part.count,
                previous_slice: if bytes < SLICE_BYTES_TARGET {
                    read.max(1)
                } else {
                    read.div_ceil(2)
                },
            };
            self.topics.insert(at, rest);
            self.begun += 1;
        }
        Ok(messages.len() as u64)
    }

    /// Returns the highest matches above every waiting topic: the first, and as many more as may fit into a page.
    fn next_batch(&self, max: usize) -> Vec<(Position, Match)> {
        let waiting = self.topics.keys().next_back();
        let mut batch = Vec::new();
        let mut bytes = 0;
        for (at, found) in self.matches.iter().rev().take(max.min(BATCH_MAX)) {
            bytes += found.bytes;
            if !batch.is_empty() && (bytes > PAGE_BYTES || Some(at) <= waiting) {
                break;
            }
            batch.push((*at, *found));
        }
        batch
    }
}

impl Position {
    const TOP: Self =
        Self { time: Timestamp(u64::MAX), topic: TopicId(u32::MAX), offset: Offset(u64::MAX) };

    fn of(part: &Unsearched) -> Self {
        Self { time: part.arrived_by, topic: part.topic, offset: part.last }
    }
}

impl fmt::Display for Position {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}-{}", self.time.0, self.topic.0, self.offset.0)
    }
}

impl FromStr for Position {
    type Err = WireError;

    fn from_str(text: &str) -> Result<Self, WireError> {
        let parse = || {
            let (time, rest) = text.split_once('-')?;
            let (topic, offset) = rest.split_once('-')?;
            Some(Self {
                time: Timestamp(time.parse().ok()?),
                topic: TopicId(topic.parse().ok()?),
                offset: Offset(offset.parse().ok()?),
            })
        };
        parse().ok_or_else(|| {
            let text = "the position to search from is invalid; pass the `next` of the previous page unchanged";
            WireError::new(ErrorCode::Malformed, text)
        })
    }
}

#[cfg(test)]
mod tests;
