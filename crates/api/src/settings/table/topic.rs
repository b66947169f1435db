//! The settings of a topic.

use millpond_protocol::TopicConfig as Config;

use crate::settings::TopicSettings;
use crate::settings::kind::{Kind, Word};
use crate::settings::setting::{Field, Setting, Storage};

type Row = Setting<TopicSettings>;

#[rustfmt::skip]
pub const OF_TOPIC: &[Row] = &[
    rule!("description", description, Kind::Text).text("Description",
        "Free text for operators, such as the purpose or the owner; at most 1,024 bytes. Empty text removes it."),
    config!("retention", retention_ms, Kind::Duration).text("Keep finished messages for",
        "How long finished messages are kept for replay; 0 keeps none."),
    rule!("history", history_ms, Kind::Duration).text("Keep history for",
        "How long finished messages can be found, explained and run again, space permitting; 0 removes the rule."),
    optional!("max_bytes", max_bytes, Kind::Size, Storage::Limit).text("Max bytes",
        "Maximum total size of stored messages."),
    optional!("max_messages", max_messages, Kind::LargeCount, Storage::Limit).text("Max messages",
        "Maximum number of stored messages."),
    config!("on_limit", on_limit, Kind::Choice(ON_LIMIT)).text("At a limit",
        "The action when the topic reaches a limit."),
    optional!("ttl", ttl_ms, Kind::Duration, Storage::Limit).text("Time to live",
        "The time to live of messages without their own TTL, including any delay."),
    rule!("drop_unsubscribed", drop_unsubscribed, Kind::Flag).text("Drop while unsubscribed",
        "Drop messages while the topic has no subscription, instead of keeping them for the next one. A dead-letter \
         topic keeps them anyway."),
    rule!("idempotency_window", idempotency_window_ms, Kind::Duration).fallback("1h").text("Idempotency window",
        "How long new idempotency keys stay claimed, from 1s to 30d; 0 restores the default."),
    rule!("unique_max", unique_max_ms, Kind::Duration).fallback("24h").text("Longest unique claim",
        "The longest time for which new unique keys stay claimed after their message is due, from 1s to 30d; 0 \
         restores the default."),
];

const ON_LIMIT: &[Word] = &[
    ("refuse-publish", "Refuse new messages until consumers catch up"),
    ("dead-letter", "Dead-letter the oldest unfinished messages"),
    ("drop", "Drop the oldest messages, whether or not they are finished"),
];
