//! Reads the bodies of a take, within the memory budget.
//!
//! Only the first reservation waits for memory, because a request that waited while it held some could deadlock with
//! another. If more is needed and none is free, the take ends early and the caller gives the other leases back.

use bytes::Bytes;
use millpond_protocol::limits::EXTRA_BYTES_MAX;
use millpond_protocol::{Offset, TopicId, WireError};
use millpond_wal::storage::Storage;

use super::{TAKE_BYTES_MAX, Taken, TakenMessage};
use crate::bodies::{BodyError, Run};
use crate::memory::{Class, Permit};
use crate::service::auth::Caller;
use crate::service::message_id::MessageId;
use crate::service::{Context, dead_letter, receipt};
use crate::shard::io::Input;
use crate::shard::operation::Leased;

/// The bytes read ahead at once. Most takes need one read.
const READ_BYTES: usize = 64 << 10;
/// The fields of a message in a response, other than its own bytes.
const MESSAGE_OVERHEAD_BYTES: usize = 512;
/// A response holds a message once as it is and once as text, which escaping makes longer.
const COPIES: usize = 3;

pub(super) async fn read<S: Storage>(
    context: &Context<S>,
    caller: &Caller,
    store_id: &[u8; 16],
    leased: &Leased,
) -> Result<Taken, WireError> {
    let mut reader = Reader {
        context,
        caller,
        ahead: Vec::new(),
    };
    let (mut taken, mut total) = (Taken::default(), 0);
    for (index, (message, reference)) in leased.messages.iter().enumerate() {
        let offset = message.lease.offset;
        let (topic, at) = reference
            .as_ref()
            .map_or((leased.topic, offset), |body| (body.topic, body.offset));
        let following = leased.messages[index..].iter().zip(offset.0..);
        let following = following.take_while(|((next, reference), at)| {
            next.lease.offset.0 == *at && reference.is_none()
        });
        let count = following
            .take(READ_BYTES / MESSAGE_OVERHEAD_BYTES)
            .count()
            .max(1) as u32;
        let is_first = taken.messages.is_empty();
        let (body, reading) = match reader.read(topic, at, count, is_first).await {
            Ok(Some(read)) => read,
            Ok(None) => break,
            Err(Unread::Body(BodyError::Damaged { .. })) => {
                let (topic, first, next) = (leased.topic, offset, offset.next());
                // If the shard has stopped, the next reader reports the corruption.
                let _ = context
                    .shard
                    .input(Input::Damaged { topic, first, next })
                    .await;
                continue;
            }
            Err(Unread::Body(BodyError::Gone(_))) => continue,
            Err(_) if !is_first => break,
            Err(Unread::Body(error)) => return Err(error.into_wire_error()),
            Err(Unread::Memory(error)) => return Err(error),
        };
        let letter = reference.as_ref().and_then(|body| body.letter.as_ref());
        let bytes =
            body.messages.len() + MESSAGE_OVERHEAD_BYTES + letter.map_or(0, |_| EXTRA_BYTES_MAX);
        total += body.messages.len();
        if total > TAKE_BYTES_MAX && !is_first {
            break;
        }
        // A large message has been read under a permit already, which must serve for the response too.
        let permit = match reading {
            Some(permit) => Some(permit),
            None => reader.reserve(bytes * COPIES, is_first).await?,
        };
        let Some(permit) = permit else { break };
        let extra = match reference {
            Some(reference) => {
                dead_letter::extra_headers(&context.bodies, reference, std::slice::from_ref(&body))
                    .await
            }
            None => Bytes::new(),
        };
        taken.memory.push(permit);
        taken.messages.push(TakenMessage {
            offset,
            delivery: message.lease.delivery,
            attempt: message.attempt,
            receives: message.receives,
            first_received_at: message.first_received_at,
            published_at: body.stamp,
            id: MessageId::new(store_id, topic, at),
            receipt: receipt::encode(store_id, leased.subscription, message.lease),
            // A copy keeps only this message in memory, and not the record that it came in.
            message: Bytes::copy_from_slice(&body.messages),
            extra,
            source: letter.map(|letter| (letter.source_topic.clone(), letter.subscription.clone())),
        });
    }
    Ok(taken)
}

enum Unread {
    Body(BodyError),
    Memory(WireError),
}

/// Reads single messages, keeping what a read returned beyond the one that was asked for.
struct Reader<'a, S: Storage> {
    context: &'a Context<S>,
    caller: &'a Caller,
    ahead: Vec<(TopicId, Run)>,
}

impl<S: Storage> Reader<'_, S> {
    /// Reads the message at `offset`, expecting that `count` consecutive ones are wanted. Returns it with the permit
    /// under which it was read, if it needed one, or `None` if it needs memory that is not free.
    async fn read(
        &mut self,
        topic: TopicId,
        offset: Offset,
        count: u32,
        may_wait: bool,
    ) -> Result<Option<(Run, Option<Permit>)>, Unread> {
        let mut permit = None;
        if self.buffered(topic, offset).is_none() {
            let bodies = &self.context.bodies;
            let mut runs = bodies.read(topic, offset, count, READ_BYTES).await;
            if let Err(BodyError::TooLarge { bytes }) = runs {
                permit = self
                    .reserve(bytes as usize * COPIES, may_wait)
                    .await
                    .map_err(Unread::Memory)?;
                if permit.is_none() {
                    return Ok(None);
                }
                runs = bodies.read(topic, offset, 1, bytes as usize).await;
            }
            self.ahead = runs
                .map_err(Unread::Body)?
                .into_iter()
                .map(|run| (topic, run))
                .collect();
        }
        let body = self
            .buffered(topic, offset)
            .ok_or(Unread::Body(BodyError::Gone(offset)))?;
        Ok(Some((body, permit)))
    }

    fn buffered(&self, topic: TopicId, offset: Offset) -> Option<Run> {
        let holds =
            |(of, run): &&(TopicId, Run)| *of == topic && (run.base..run.end()).contains(&offset);
        self.ahead
            .iter()
            .find(holds)
            .map(|(_, run)| run.part(offset, 1, 0))
    }

    /// Reserves memory, but no more than one request can ever be granted.
    async fn reserve(&self, bytes: usize, may_wait: bool) -> Result<Option<Permit>, WireError> {
        let (memory, share) = (&self.context.memory, &self.caller.share);
        let bytes = bytes.min(millpond_protocol::limits::FRAME_BYTES_MAX) as u64;
        match may_wait {
            true => Ok(Some(memory.acquire(bytes, Class::Outbound, share).await?)),
            false => Ok(memory.try_acquire(bytes, Class::Outbound, share)),
        }
    }
}
