//! The requests that publish, take and settle messages.

use std::marker::PhantomData;

use bytes::Bytes;
use millpond_protocol::control::RejectKind;
use millpond_protocol::{WireError, limits};
use serde_json::Value;

use crate::json::request::kinds::*;
use crate::json::request::{CoalesceOptions, Fields, Request, ResultFields, request};

/// The maximum number of messages or settlements in one request.
pub const BATCH_MAX: u32 = 1_000;
/// The longest wait of one take.
pub(crate) const WAIT_MS_MAX: u64 = 60_000;

request! {
    /// Everything about a new message but its payload and its headers.
    pub struct MessageOptions {
        /// At most 1 KiB.
        key: Option<Bytes> = Scalar(Data);
        /// The time until the first delivery, at most 366 days.
        delay_ms: Option<u64> = Quotable(Duration(limits::LONG_DELAY_MS_MAX));
        /// The time to live, including the delay, from 1 ms to 30 days.
        ttl_ms: Option<u64> = Quotable(Duration(limits::TTL_MS_MAX));
        /// Subscriptions with priorities deliver higher ones first. Default: 4.
        priority: Option<u32> = Quotable(Count(0, limits::PRIORITY_MAX.into()));
        /// The number of failures after which the message is dead-lettered. Default: the subscription's.
        max_attempts: Option<u32> = Quotable(Count(1, u16::MAX.into()));
        /// The backoff after the first failure, at most 30 days. Ignored if the subscription's backoff is a list.
        backoff_initial_ms: Option<u64> = Quotable(Duration(limits::DELAY_MS_MAX));
        /// Within the topic's idempotency window, only the first message with this key is stored.
        idempotency_key: Option<String> = Scalar(Text), where {"minLength": 1, "maxLength": limits::IDEMPOTENCY_KEY_BYTES_MAX};
        /// Makes the idempotency key a unique key, whose claim ends when the message is finished.
        unique: bool = Flag;
    }

    /// Needs `payload` or `payload_base64`.
    pub struct NewMessage where {"examples": [{"payload": "hello", "key": "customer-7"}]} {
        options: MessageOptions = inline();
        /// A string is stored as its text, and any other JSON value as it is written.
        payload: Option<Bytes> = Data, where {"type": null};
        /// At most 64 KiB.
        headers: Option<Vec<(String, Bytes)>> = Headers(limits::HEADERS_MAX);
        coalesce: CoalesceOptions = inline();
    }

    /// Needs `value` or `value_base64`.
    pub struct NewHeader {
        name: String = Required(Text);
        value: Option<Bytes> = Scalar(Data);
    }

    pub struct AckAndPublish {
        receipt: String = Required(Text);
        /// At most 1,000 with their parts, of 16 MiB, to at most 16 topics.
        messages: Vec<Value> = Items(limits::ACK_OUTPUTS_MAX, PhantomData::<super::groups::Output>);
        result: ResultFields = inline();
    }

    pub struct Take {
        /// The maximum number of messages.
        count: u32 = Or(Count(1, BATCH_MAX), 1);
        /// How long to wait for the first message.
        wait_ms: u64 = Or(Duration(WAIT_MS_MAX), 0);
        /// Default: the subscription's.
        lease_ms: Option<u64> = Lease;
        /// Names the worker in failure histories and among the subscription's consumers. Default: the token's name.
        consumer: Option<String> = ConsumerName;
    }

    /// The cause of a failure.
    pub struct Failure {
        /// The application's error code.
        code: u32 = Or(Count(0, u32::MAX), 0);
        /// A text, or any other JSON value. Cut to 1,024 bytes.
        reason: Option<String> = Text, where {"type": null};
    }

    /// Processing failed. The message is retried after the backoff, or dead-lettered after its last attempt.
    pub struct Nack {
        /// Replaces the backoff.
        delay_ms: Option<u64> = Duration(limits::DELAY_MS_MAX);
        failure: Failure = inline();
    }

    /// The message is dead-lettered at once.
    pub struct Reject {
        /// Default: `rejected`.
        kind: Option<RejectKind> = word();
        failure: Failure = inline();
    }

    /// The message returns without a failed attempt.
    pub struct Release {
        /// The time until it is ready again.
        delay_ms: Option<u64> = Duration(limits::DELAY_MS_MAX);
    }

    /// The lease starts again, up to 12 h after the take.
    pub struct Extend {
        /// Default: the length that the take asked for. Without it, the lease never gets shorter.
        lease_ms: Option<u64> = Lease;
    }
}

/// The outcome of one delivery.
pub struct Settlement {
    pub receipt: String,
    pub consumer: Option<String>,
    pub outcome: Outcome,
}

/// The field `outcome` of a settlement, with the fields that go with it.
pub enum Outcome {
    Ack,
    Nack(Nack),
    Reject(Reject),
    Release(Release),
    Extend(Extend),
    GiveBack,
}

impl Request for Settlement {
    fn read(fields: &mut Fields) -> Result<Self, WireError> {
        let receipt = Required(Text).read(fields, "receipt")?;
        let consumer = ConsumerName.read(fields, "consumer")?;
        let outcome = match fields.text_bytes("outcome")?.as_deref() {
            Some(b"ack") => Outcome::Ack,
            Some(b"nack") => Outcome::Nack(Nack::read(fields)?),
            Some(b"reject") => Outcome::Reject(Reject::read(fields)?),
            Some(b"release") => Outcome::Release(Release::read(fields)?),
            Some(b"extend") => Outcome::Extend(Extend::read(fields)?),
            Some(b"give_back") => Outcome::GiveBack,
            _ => {
                return Err(fields.invalid(
                    "outcome",
                    "must be ack, nack, reject, release, extend or give_back",
                ));
            }
        };
        Ok(Self { receipt, consumer, outcome })
    }
}
