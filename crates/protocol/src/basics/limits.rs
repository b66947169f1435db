//! Size and count limits that the client and the broker both enforce.

use std::time::Duration;

/// Maximum payload size of one message, in bytes (16 MiB).
pub const PAYLOAD_BYTES_MAX: usize = 16 << 20;
/// Maximum key size, in bytes.
pub const KEY_BYTES_MAX: usize = 1024;
/// Maximum size of a message's header block, in bytes (1,088 KiB). Counts names, values and their length prefixes. The
/// attributes of an SQS message may take 1 MiB of it.
pub const HEADERS_BYTES_MAX: usize = (1 << 20) + HEADERS_BYTES_ASSURED;
/// Size of the header block that fits beside any key and payload, in bytes (64 KiB).
pub const HEADERS_BYTES_ASSURED: usize = 64 << 10;
/// Maximum number of headers on one message.
pub const HEADERS_MAX: usize = 256;
/// Size of the fixed part of an encoded message, in bytes.
pub(crate) const MESSAGE_FIXED_BYTES: usize = 40;
/// Maximum size of an encoded message, in bytes: fixed part, key, headers and payload.
pub const MESSAGE_BYTES_MAX: usize =
    MESSAGE_FIXED_BYTES + KEY_BYTES_MAX + HEADERS_BYTES_ASSURED + PAYLOAD_BYTES_MAX;
/// Maximum size of the headers that the broker adds to a delivery, in bytes (8 KiB).
pub const EXTRA_BYTES_MAX: usize = 8 << 10;
/// Maximum body size of a publish frame, in bytes. Fits the largest message plus the frame's fixed fields.
pub const PUBLISH_BYTES_MAX: usize = MESSAGE_BYTES_MAX + 4096;
/// Maximum body size of a deliver frame, in bytes. Fits the largest message plus the broker's headers and the frame's
/// fixed fields. The log record for any one publish frame must also fit in this size.
pub const FRAME_BYTES_MAX: usize = MESSAGE_BYTES_MAX + EXTRA_BYTES_MAX + 4096;
/// Maximum body size of a control frame, in bytes (4 MiB). Larger listings are paged.
pub const CONTROL_BYTES_MAX: usize = 4 << 20;
/// Maximum size of the body of a call, in bytes. Selecting 1,000 offsets takes about 10 KiB.
pub const CALL_BYTES_MAX: usize = 64 << 10;
/// Maximum size of the key, headers and payload that replace those of a dead letter, in bytes. The call that carries
/// them may exceed [`CALL_BYTES_MAX`] by this much.
pub const REPLACEMENT_BYTES_MAX: usize = 1 << 20;
/// Maximum number of schedules, over all topics.
pub const SCHEDULES_MAX: usize = 10_000;
/// Maximum size of a schedule's message, in bytes: its payload, its key, and the names and values of its headers.
pub const SCHEDULE_MESSAGE_BYTES_MAX: usize = 64 << 10;
/// Maximum number of headers in a schedule's message. It leaves room for those that the broker adds.
pub const SCHEDULE_HEADERS_MAX: usize = 64;
/// Maximum size of their names and values, in bytes.
pub const SCHEDULE_HEADERS_BYTES_MAX: usize = 16 << 10;
/// Maximum size of the body of a call that creates or updates a schedule, in bytes.
pub const SCHEDULE_CALL_BYTES_MAX: usize = CALL_BYTES_MAX + SCHEDULE_MESSAGE_BYTES_MAX;
/// Minimum interval of a schedule, in milliseconds.
pub const SCHEDULE_EVERY_MS_MIN: u64 = 1_000;
/// Maximum interval of a schedule, in milliseconds: 3,650 days.
pub const SCHEDULE_EVERY_MS_MAX: u64 = 3_650 * 24 * 3_600 * 1_000;
/// Maximum length of a cron expression, in bytes.
pub const CRON_BYTES_MAX: usize = 256;
/// Maximum number of offsets in one edit.
pub const EDIT_OFFSETS_MAX: usize = 1_000;
/// Maximum length of a text in a selection, in bytes.
pub const SEARCH_TEXT_BYTES_MAX: usize = 1_024;
/// A search covers this many bytes at the start of a payload.
pub const SEARCHED_PAYLOAD_BYTES_MAX: usize = 256 << 10;
/// Error texts are matched and grouped by this many bytes at their start.
pub const ERROR_BYTES_COMPARED: usize = 256;
/// Maximum number of subscriptions in which a search explains each match.
pub const FATES_MAX: usize = 50;
/// Maximum body size of a response, in bytes. A page must fit the largest message plus its metadata.
pub const RESPONSE_BYTES_MAX: usize = MESSAGE_BYTES_MAX + (64 << 10);
/// Maximum number of producers open on one publish stream. A client that needs more opens another stream. Each producer
/// costs the broker about 400 bytes.
pub const STREAM_PRODUCERS_MAX: usize = 4096;
/// The UDP payload size that both peers always accept, in bytes: that of an Ethernet frame. A peer with a higher MTU
/// setting accepts more. The other peer never sends more than is accepted.
pub const UDP_PAYLOAD_MIN: u16 = 1_472;
/// Default upper bound for path MTU discovery, in bytes of UDP payload.
pub const MTU_DEFAULT: u16 = 1_452;
/// Minimum MTU setting, in bytes: the smallest UDP payload that QUIC allows.
pub const MTU_MIN: u16 = 1_200;
/// Maximum MTU setting, in bytes. UDP segmentation offload stops working above it.
pub const MTU_MAX: u16 = 6_400;
/// The peer is asked to send a QUIC ack after this many packets, instead of after every second packet.
pub const ACK_EVERY_PACKETS: u32 = 10;
/// The maximum QUIC ack delay requested from the peer.
pub const ACK_DELAY_MAX: Duration = Duration::from_millis(5);
/// Maximum number of messages in one publish frame.
pub const BATCH_MESSAGES_MAX: u32 = 4096;
/// Size at which a client closes a publish batch, in bytes (256 KiB). A larger message forms its own batch.
pub const BATCH_BYTES_TARGET: usize = 256 << 10;
/// A producer marks a batch with [`Behind::Much`](crate::hot::Behind::Much) if at least this many bytes of messages are
/// ready to follow it.
pub const BEHIND_BYTES_MUCH: usize = 2 * BATCH_BYTES_TARGET;
/// Maximum number of messages in one deliver frame.
pub const DELIVER_MESSAGES_MAX: u32 = 4096;
/// Maximum number of ack runs in one acks frame.
pub const SETTLE_ROWS_MAX: u32 = 8192;
/// Maximum number of items in one settle frame. The log stores each item with its message's failure history.
pub const SETTLE_ITEMS_MAX: usize = 2_048;
/// Maximum number of offsets in a dead-letter filter.
pub const DEAD_OFFSETS_MAX: usize = 1_000;
/// Maximum number of offsets covered by all runs of one acks frame.
pub const SETTLE_OFFSETS_MAX: u64 = 65_536;
/// Maximum length of a topic or subscription name, in bytes.
pub const NAME_BYTES_MAX: usize = 200;
/// Maximum length of a producer ID, in bytes.
pub const PRODUCER_ID_BYTES_MAX: usize = 200;
/// Maximum length of a consumer name, in bytes.
pub const CONSUMER_NAME_BYTES_MAX: usize = 200;
/// Upper bound for a subscription's `max_in_flight`.
pub const MAX_IN_FLIGHT_MAX: u32 = 1_000_000;
/// Maximum body size of a frame that lists a consumer's leases, in bytes. Each lease takes at most 15 bytes.
pub const LEASES_BYTES_MAX: usize = 15 * MAX_IN_FLIGHT_MAX as usize + (64 << 10);
/// Maximum length of a nack or reject reason, in bytes. The client truncates longer reasons at a character boundary.
pub const REASON_BYTES_MAX: usize = 1024;
/// Maximum size of the JSON text of a job's result, in bytes.
pub const RESULT_BYTES_MAX: usize = 64 << 10;
/// Maximum size of the JSON text of a job's progress, in bytes.
pub const PROGRESS_BYTES_MAX: usize = 1024;
/// Maximum length of a failure's stack trace, in bytes. A longer one loses its middle.
pub const STACK_BYTES_MAX: usize = 16 << 10;
/// Maximum length of a saved value's name, in bytes.
pub const SAVED_NAME_BYTES_MAX: usize = 200;
/// Maximum size of the JSON text of one saved value, in bytes.
pub const SAVED_VALUE_BYTES_MAX: usize = 64 << 10;
/// Maximum number of one job's saved values.
pub const SAVED_VALUES_MAX: usize = 1_000;
/// Maximum size of the JSON texts of all of one job's saved values, in bytes. Their names do not count.
pub const SAVED_BYTES_MAX: usize = 1 << 20;
/// A message's state shows a saved value whose JSON text has at most this many bytes.
pub const SAVED_VALUE_SHOWN_BYTES_MAX: usize = 1024;
/// Maximum delay of a nack or a release, in milliseconds (30 days).
pub const DELAY_MS_MAX: u64 = 30 * 24 * 3_600 * 1_000;
/// Maximum delay of a publish or a reschedule, in milliseconds (366 days).
pub const LONG_DELAY_MS_MAX: u64 = 366 * 24 * 3_600 * 1_000;
/// Maximum per-message time to live, in milliseconds (30 days). A topic's TTL may be longer.
pub const TTL_MS_MAX: u64 = DELAY_MS_MAX;
/// The highest priority of a message. The lowest is 0.
pub const PRIORITY_MAX: u8 = 9;
/// Maximum length of an idempotency key or a unique key, in bytes.
pub const IDEMPOTENCY_KEY_BYTES_MAX: usize = 200;
/// Maximum number of messages that are published in one step with an ack.
pub const ACK_OUTPUTS_MAX: u32 = 1_000;
/// Maximum size of those messages once they are encoded, in bytes (16 MiB).
pub const ACK_OUTPUT_BYTES_MAX: usize = 16 << 20;
/// Maximum number of topics that they go to.
pub const ACK_OUTPUT_TOPICS_MAX: usize = 16;
/// Maximum number of levels of follow-ups in one request.
pub const GROUP_DEPTH_MAX: usize = 4;
/// How long a follow-up waits for its parts by default, in milliseconds (7 days).
pub const GROUP_TIMEOUT_MS_DEFAULT: u64 = 7 * 24 * 3_600 * 1_000;
/// Minimum timeout of a follow-up, in milliseconds.
pub const GROUP_TIMEOUT_MS_MIN: u64 = 1;
/// Maximum timeout of a follow-up, in milliseconds (366 days).
pub const GROUP_TIMEOUT_MS_MAX: u64 = LONG_DELAY_MS_MAX;
/// Maximum length of the key that deduplicates a part within its group, in bytes.
pub const PART_KEY_BYTES_MAX: usize = 1_024;
/// Maximum number of failures in a dead letter's history.
pub const HISTORY_MAX: usize = 10;
/// Number of recent batches per producer for which the broker can report a duplicate's original offset.
pub const DEDUP_BATCHES_MAX: usize = 1024;
/// Maximum number of rows in one page of a listing.
pub const PAGE_ROWS_MAX: u32 = 1000;
/// Maximum number of entries in a backoff list.
pub const BACKOFF_LIST_MAX: usize = 64;
/// Size of an API token before it is encoded as text, in bytes.
pub const TOKEN_BYTES: usize = 32;
/// Maximum number of scopes of one API token.
pub const TOKEN_SCOPES_MAX: usize = 32;
/// Maximum lifetime of an API token that expires, in milliseconds: 3,650 days.
pub const TOKEN_LIFETIME_MS_MAX: u64 = 3_650 * 24 * 3_600 * 1_000;

const _: () = assert!(CONTROL_BYTES_MAX <= FRAME_BYTES_MAX);
const _: () = assert!(CONTROL_BYTES_MAX <= RESPONSE_BYTES_MAX);
const _: () = assert!(BATCH_BYTES_TARGET <= PUBLISH_BYTES_MAX);
const _: () = assert!(FRAME_BYTES_MAX < u32::MAX as usize);
const _: () = assert!(MTU_MIN <= MTU_DEFAULT && MTU_DEFAULT <= MTU_MAX);
const _: () = assert!(DELAY_MS_MAX <= u32::MAX as u64 && TTL_MS_MAX <= u32::MAX as u64);
