//! Converts between the shard's released types and its own.

use std::collections::BTreeMap;

use millpond_protocol::SubscriptionId;
use millpond_protocol::control::LeaseName;
use millpond_queue::Settlement;

use super::io::{Input, Output, ResolvedRequest, StreamId};
use super::operation::{AckAndPublish, Done, Leased, Operation};
use crate::shard::internal;
use crate::shard::requests::exchange::Items;

/// Matches `$value`, and moves each listed variant to the one of the same name in `$to`. The other arms follow `else`.
macro_rules! convert {
    ($value:expr, $from:ident => $to:ident {
        $($variant:ident $(($($item:ident),+))? $({$($field:ident),+})?,)+
    } else { $($arms:tt)+ }) => {
        match $value {
            $($from::$variant $(($($item),+))? $({$($field),+})? => $to::$variant $(($($item),+))? $({$($field),+})?,)+
            $($arms)+
        }
    };
}

/// A released input, by the way in which the shard handles it.
#[expect(clippy::large_enum_variant, reason = "it is matched at once, and never stored")]
pub(super) enum Converted<K> {
    Input(internal::Input<K>),
    /// A request with its ID, which runs as a command.
    Request(StreamId, u64, Box<ResolvedRequest>),
    /// An operation that administers a queue, which runs as a command.
    Administration(StreamId, Box<Operation>),
}

impl<K> From<Input<K>> for Converted<K> {
    fn from(input: Input<K>) -> Self {
        use internal::Input as Own;
        Self::Input(convert!(input, Input => Own {
            OpenProducer { stream, open },
            Publish { stream, handle, topic, producer, epoch, previous, count, behind, messages, keep },
            CloseProducer { producer, epoch },
            OpenConsumer { stream, open, token, start },
            OpenSettlements { stream, session, token },
            Credit { stream, session, credit },
            Renew { session },
            Sent { stream, session, messages, bytes },
            Dropped { stream, session, ranges },
            Settle { stream, session, acks, items, awaited },
            Commit { stream, session, next },
            Detach { session, stream },
            CloseSession { stream, session },
            Authenticate { stream, hash },
            Damaged { topic, first, next },
            Append { stream, topic, count, messages, keep },
            CancelTake { stream },
        } else {
            Input::Request { stream, id, request } => return Self::Request(stream, id, Box::new(request)),
            Input::Operation { stream, operation } => match own_operation(*operation) {
                Ok(operation) => Own::Operation { stream, operation: Box::new(operation) },
                Err(operation) => return Self::Administration(stream, operation),
            },
        }))
    }
}

/// Converts an operation, or returns it if it administers a queue.
fn own_operation(operation: Operation) -> Result<internal::Operation, Box<Operation>> {
    use internal::Operation as Own;
    Ok(convert!(operation, Operation => Own {
        Take(target, options),
        TakeAs(by, target, options),
        AwaitUnsorted,
        Sort(step),
    } else {
        Operation::Settle(target, items) => Own::Settle(target, own_items(items)),
        Operation::SettleAs(by, target, items) => Own::SettleAs(by, target, own_items(items)),
        Operation::AwaitJob => Own::AwaitBulkAction,
        Operation::JobStep { job, offsets, next } => Own::BulkActionStep { bulk_action: job, offsets, next },
        Operation::Step(request) => Own::Step(Box::new((*request).into())),
        other => return Err(Box::new(other)),
    }))
}

fn own_items(items: Vec<(SubscriptionId, LeaseName, Settlement)>) -> Items {
    let items = items.into_iter();
    items.map(|(id, lease, settlement)| (id, lease, settlement.into())).collect()
}

impl From<AckAndPublish> for internal::AckAndPublish {
    fn from(request: AckAndPublish) -> Self {
        Self {
            target: request.target,
            holder: request.holder,
            lease: request.lease,
            topics: request.topics,
            messages: request.messages,
            report: None,
            roles: Vec::new(),
        }
    }
}

/// Converts outputs in one direction. A leader takes the outputs that it holds back out of the caller's outbox, so both
/// directions are needed.
macro_rules! convert_output {
    ($from:ident => $to:ident) => {
        impl From<$from> for $to {
            fn from(output: $from) -> Self {
                convert!(output, $from => $to {
                    ProducerOpened { handle, topic, producer, epoch, last_sequence },
                    Published { handle, rows, messages, bytes },
                    PublishRefused { handle, previous, count, bytes, last_accepted, error },
                    ProducerEnded { handle, error },
                    ConsumerOpened(value),
                    SettlementsOpened,
                    Deliver(value),
                    Notice(value),
                    Settled { count, refused },
                    SessionClosed,
                    Response { id, answer },
                    Authenticated { name },
                    Revoked { token },
                    End(value),
                } else {
                    $from::Done(result) => $to::Done(Box::new((*result).map(Into::into))),
                })
            }
        }
    };
}

type OwnOutput = internal::Output;
convert_output!(OwnOutput => Output);
convert_output!(Output => OwnOutput);

impl From<internal::Done> for Done {
    fn from(done: internal::Done) -> Self {
        use internal::Done as Own;
        convert!(done, Own => Done {
            Nothing, Settled(results), Step(result), Queue(info), Names(names), Moves(moves),
        } else {
            Own::Appended { topic, messages, at, .. } => Self::Appended { topic, messages, at },
            Own::Taken(leased) => Self::Taken(leased.map(Leased::from)),
        })
    }
}

/// The result lacks whatever the released type lacks, so it is good only for converting back.
impl From<Done> for internal::Done {
    fn from(done: Done) -> Self {
        use internal::Done as Own;
        convert!(done, Done => Own {
            Nothing, Settled(results), Step(result), Queue(info), Names(names), Moves(moves),
        } else {
            Done::Appended { topic, messages, at } => Self::Appended { topic, messages, ids: Vec::new(), at },
            Done::Taken(leased) => Self::Taken(leased.map(internal::Leased::from)),
        })
    }
}

impl From<internal::Leased> for Leased {
    fn from(leased: internal::Leased) -> Self {
        Self {
            topic: leased.topic,
            subscription: leased.subscription,
            messages: leased.messages,
            flags: leased.flags,
            lease_ms: leased.lease_ms,
            processing_timeout_ms: leased.processing_timeout_ms,
        }
    }
}

impl From<Leased> for internal::Leased {
    fn from(leased: Leased) -> Self {
        Self {
            topic: leased.topic,
            subscription: leased.subscription,
            messages: leased.messages,
            flags: leased.flags,
            ids: Vec::new(),
            saved: Vec::new(),
            groups: BTreeMap::new(),
            lease_ms: leased.lease_ms,
            processing_timeout_ms: leased.processing_timeout_ms,
        }
    }
}
