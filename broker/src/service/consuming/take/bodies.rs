//! Reads the bodies of a take, within the memory budget.
//!
//! A take waits for memory only before its first message, and holds nothing meanwhile, because a request that waited
//! while it held some could deadlock with another. If more is needed and none is free, the take ends early and the
//! caller gives the other leases back.

use bytes::Bytes;
use millpond_protocol::limits::{EXTRA_BYTES_MAX, FRAME_BYTES_MAX, NAME_BYTES_MAX};
use millpond_protocol::{Offset, TopicId, WireError};
use millpond_queue::LeaseRange;

use super::saved_values::{TakenValues, response_bytes};
use super::{TAKE_BYTES_MAX, Taken, TakenMessage};
use crate::bodies::scattered::Span;
use crate::bodies::{BodyError, Run};
use crate::observe::trace::Sending;
use crate::resources::memory::{Class, Permit};
use crate::service::Context;
use crate::service::access::auth::Caller;
use crate::service::consuming::dead_letter::FailureReader;
use crate::service::consuming::take::receipt;
use crate::shard::io::{Input, Leased};
use crate::status::cluster_state::Serving;

/// The bytes read ahead at once. Most takes need one read.
const READ_BYTES: usize = 64 << 10;
/// The fields of a message in a response, other than its own bytes.
const MESSAGE_OVERHEAD_BYTES: usize = 512;
/// The further fields of a follow-up or a part, with the longest names.
const GROUP_BYTES: usize = 256 + 2 * NAME_BYTES_MAX;
/// The maximum number of messages read ahead at once.
const READ_MESSAGES_MAX: usize = READ_BYTES / MESSAGE_OVERHEAD_BYTES;
/// A response holds a message once as it is and once as text, which escaping makes longer.
const COPIES: usize = 3;
/// The maximum distance between two messages that are kept from one read of a large record.
const SPAN_MAX: u64 = 4_096;

/// Where a message's body is stored.
pub(crate) type Place = (TopicId, Offset);

/// Reads the messages of one subscription. `earlier_bytes` is the size of those that the take has from others.
pub(crate) async fn read(
    context: &Context,
    caller: &Caller,
    serving: &Serving,
    leased: &Leased,
    earlier_bytes: usize,
) -> Result<Taken, WireError> {
    let mut reader =
        Reader { context, caller, ahead: Vec::new(), permits: Vec::new(), spare_bytes: 0 };
    let places: Vec<Place> = places(leased).collect();
    let mut failures = FailureReader::new(&context.bodies);
    let mut taken = Taken::default();
    let mut total = earlier_bytes;
    let expected = places.len().min(READ_MESSAGES_MAX);
    taken.messages.reserve_exact(expected);
    reader.permits.reserve_exact(expected);
    let mut saved = leased.saved.iter().peekable();
    for (index, (message, reference)) in leased.messages.iter().enumerate() {
        let offset = message.lease.offset;
        let (topic, _) = places[index];
        let (id, identity) = leased.ids[index];
        let letter = reference.as_ref().and_then(|body| body.letter.as_ref());
        let group = leased.groups.get(&offset);
        let size = saved.next_if(|(of, _)| *of == offset).map(|(_, size)| *size);
        let saved_bytes = size.map_or(0, response_bytes);
        let extra_bytes =
            letter.map_or(0, |_| EXTRA_BYTES_MAX) + group.map_or(0, |_| GROUP_BYTES) + saved_bytes;
        let is_first = total == 0;
        let body = match reader.read(&places[index..], extra_bytes, is_first).await {
            Ok(Some(read)) => read,
            Ok(None) => break,
            Err(Unread::Body(BodyError::Damaged { .. })) => {
                let topic = leased.topic;
                let first = offset;
                let next = offset.next();
                // If the shard has stopped, the next reader reports the corruption.
                let _ = context.shard.input(Input::Damaged { topic, first, next }).await;
                continue;
            }
            Err(Unread::Body(BodyError::Gone(_))) => continue,
            Err(Unread::Body(BodyError::Unreadable { .. })) => {
                set_aside(context, leased, index).await;
                taken.has_set_aside = true;
                // A later message of the take may have the same ordered key, and must not overtake this one.
                break;
            }
            Err(_) if !is_first => break,
            Err(Unread::Body(error)) => return Err(error.into_wire_error()),
            Err(Unread::Memory(error)) => return Err(error),
        };
        total += body.messages.len() + saved_bytes;
        // A large message must not lose its turn whenever another subscription is read before it.
        if total > TAKE_BYTES_MAX && !taken.messages.is_empty() {
            break;
        }
        let extra = match reference {
            Some(reference) => {
                let following = |nth: usize| leased.messages.get(index + 1 + nth)?.1.as_deref();
                let body = std::slice::from_ref(&body);
                failures.extra_headers(reference, body, following).await
            }
            None => Bytes::new(),
        };
        if let Some(tracer) = &context.tracer {
            let sending = Sending {
                subscription: leased.subscription,
                offset,
                delivery: message.lease.delivery,
                attempt: message.attempt,
            };
            tracer.sending(sending, topic, std::slice::from_ref(&body), 1);
        }
        taken.messages.push(TakenMessage {
            offset,
            delivery: message.lease.delivery,
            attempt: message.attempt,
            receives: message.receives,
            flags: leased.flags[index],
            first_received_at: message.first_received_at,
            published_at: body.stamp,
            id,
            receipt: receipt::encode(serving, leased.subscription, message.lease, identity),
            // A copy keeps only this message in memory, and not the record that it came in.
            message: if body.pinned == body.messages.len() {
                body.messages
            } else {
                Bytes::copy_from_slice(&body.messages)
            },
            extra,
            saved: size.map(|size| {
                Box::new(TakenValues {
                    subscription: leased.subscription,
                    size,
                    values: Vec::new(),
                })
            }),
            source: letter.map(|letter| (letter.source_topic.clone(), letter.subscription.clone())),
            group: group.cloned(),
        });
    }
    if !taken.messages.is_empty() {
        taken.lease_ms = Some(leased.lease_ms);
        taken.processing_timeout_ms = Some(leased.processing_timeout_ms);
        taken.memory = reader.permits;
    }
    Ok(taken)
}

/// Sets aside the message at `index`, and those after it that are known to be unreadable too.
async fn set_aside(context: &Context, leased: &Leased, index: usize) {
    let messages = leased.messages.iter().zip(places(leased)).enumerate().skip(index);
    let ranges = messages.filter_map(|(nth, ((message, _), (topic, offset)))| {
        let is_unreadable = nth == index || context.bodies.failures().check(topic, offset).is_err();
        let lease = message.lease;
        is_unreadable.then_some(LeaseRange {
            offset: lease.offset,
            count: 1,
            delivery: lease.delivery,
        })
    });
    let ranges = ranges.collect();
    let input = Input::SetAside { subscription: leased.subscription, holder: None, ranges };
    // If the shard has stopped, it has no use for this.
    let _ = context.shard.input(input).await;
}

/// Returns where the body of each leased message is stored.
pub(crate) fn places(leased: &Leased) -> impl Iterator<Item = Place> {
    leased.messages.iter().map(|(message, reference)| match reference {
        Some(body) => (body.topic, body.offset),
        None => (leased.topic, message.lease.offset),
    })
}

enum Unread {
    Body(BodyError),
    Memory(WireError),
}

/// Reads single messages, keeping what a read returned beyond the one that was asked for.
struct Reader<'a> {
    context: &'a Context,
    caller: &'a Caller,
    ahead: Vec<(TopicId, Run)>,
    permits: Vec<Permit>,
    /// The part of `permits` that no message has used yet.
    spare_bytes: u64,
}

impl Reader<'_> {
    /// Reads the first of the `wanted` messages and reserves its memory. Returns `None` if that is not free.
    async fn read(
        &mut self,
        wanted: &[Place],
        extra_bytes: usize,
        is_first: bool,
    ) -> Result<Option<Run>, Unread> {
        let mut record_bytes = None;
        loop {
            let needed = match self.fetch(wanted, record_bytes).await {
                Ok(body) => {
                    let needed = cost(body.messages.len() + extra_bytes);
                    if self.try_reserve(needed) {
                        self.spare_bytes -= needed;
                        return Ok(Some(body));
                    }
                    needed
                }
                // The permit under which a large record is read also serves for the messages in it.
                Err(BodyError::TooLarge { bytes }) if record_bytes.is_none() => {
                    record_bytes = Some(bytes as usize);
                    let needed = cost(bytes as usize + extra_bytes);
                    if self.try_reserve(needed) {
                        continue;
                    }
                    needed
                }
                Err(error) => return Err(Unread::Body(error)),
            };
            if !is_first {
                return Ok(None);
            }
            self.ahead.clear();
            self.permits.clear();
            let permit =
                self.context.memory.acquire(needed, Class::Outbound, &self.caller.share).await;
            self.permits.push(permit.map_err(|error| Unread::Memory(error.into()))?);
            self.spare_bytes = needed;
        }
    }

    /// Returns the first of the `wanted` messages. `record_bytes` is the size of its record, if that is reserved.
    async fn fetch(
        &mut self,
        wanted: &[Place],
        record_bytes: Option<usize>,
    ) -> Result<Run, BodyError> {
        let (topic, offset) = wanted[0];
        if let Some(body) = self.buffered(topic, offset) {
            return Ok(body);
        }
        self.ahead.clear();
        let bodies = &self.context.bodies;
        let of_topic = |runs: Vec<Run>| runs.into_iter().map(|run| (topic, run)).collect();
        self.ahead = match record_bytes {
            // The whole record is in memory anyway, so gaps between the wanted messages cost nothing.
            Some(bytes) => {
                let in_topic = wanted.iter().filter(|(of, _)| *of == topic);
                let distances = in_topic.filter_map(|(_, at)| at.0.checked_sub(offset.0));
                let last = distances.filter(|&distance| distance < SPAN_MAX).max();
                let count = last.unwrap_or(0) as u32 + 1;
                of_topic(bodies.read(topic, offset, count, bytes).await?)
            }
            None => {
                let wanted = &wanted[..wanted.len().min(READ_MESSAGES_MAX)];
                let count = consecutive(wanted).next().map_or(1, |span| span.count);
                match bodies.cached(topic, offset, count, READ_BYTES) {
                    Some(runs) => of_topic(runs),
                    None => {
                        let spans = consecutive(wanted).collect();
                        bodies.read_scattered(spans, READ_BYTES).await?
                    }
                }
            }
        };
        self.buffered(topic, offset).ok_or(BodyError::Gone(offset))
    }

    /// Raises the spare memory to `bytes`. Returns false if that is not free.
    fn try_reserve(&mut self, bytes: u64) -> bool {
        if bytes > self.spare_bytes {
            let memory = &self.context.memory;
            let share = &self.caller.share;
            let Some(permit) = memory.try_acquire(bytes - self.spare_bytes, Class::Outbound, share)
            else {
                return false;
            };
            self.permits.push(permit);
            self.spare_bytes = bytes;
        }
        true
    }

    fn buffered(&self, topic: TopicId, offset: Offset) -> Option<Run> {
        let holds =
            |(of, run): &&(TopicId, Run)| *of == topic && (run.base..run.end()).contains(&offset);
        self.ahead.iter().find(holds).map(|(_, run)| run.part(offset, 1, 0))
    }
}

/// Joins the places that follow each other.
fn consecutive(places: &[Place]) -> impl Iterator<Item = Span> {
    let chunks = places.chunk_by(|&(topic, offset), &next| next == (topic, offset.next()));
    chunks.map(|chunk| Span { topic: chunk[0].0, offset: chunk[0].1, count: chunk.len() as u32 })
}

/// Returns the memory for a message of `bytes`, but no more than one request can ever be granted.
pub(super) fn cost(bytes: usize) -> u64 {
    ((bytes + MESSAGE_OVERHEAD_BYTES) * COPIES).min(FRAME_BYTES_MAX) as u64
}
