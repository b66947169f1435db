//! The settings of a subscription.

use millpond_protocol::SubscriptionConfig as Config;
use millpond_protocol::policy::SubscriptionPatch;
use millpond_protocol::push::PUSH_BREAKER_CODES;
use millpond_protocol::rules::rate_fields;

use super::backoff;
use crate::settings::SubscriptionSettings;
use crate::settings::kind::{Kind, Value, Word};
use crate::settings::setting::{Field, Setting, Storage};

type Row = Setting<SubscriptionSettings>;

/// A row comes after those that limit it or move its default. A value that is given then wins over an implied one, and
/// an error names the right setting.
#[rustfmt::skip]
pub const OF_SUBSCRIPTION: &[Row] = &[
    rule!("description", description, Kind::Text).text("Description",
        "Free text for operators, such as the purpose or the owner; at most 1,024 bytes. Empty text removes it."),
    config!("mode", mode, Kind::Choice(MODE)).fixed().text("Mode",
        "How messages are delivered."),
    rule!("expire_after", expire_after_ms, Kind::Duration).text("Delete when idle for",
        "Delete the subscription once it has had no consumer for this long, from 1s to 30d, and drop the messages that \
         only it was waiting for; 0 removes the rule."),
    Row { set: set_attempts, ..config!("max_attempts", max_attempts, Kind::Count) }.for_queues().text("Max attempts",
        "Dead-letter a message after this many failed attempts."),
    config!("max_deliveries", max_deliveries, Kind::Count).for_queues().text("Max deliveries",
        "Dead-letter a message after this many deliveries, whether or not they failed. Unless it is given, a higher \
         number of attempts raises it to that number plus 100."),
    optional!("max_age", max_age_ms, Kind::Duration, Storage::Limit).for_queues().text("Max age",
        "Dead-letter a message that is still unfinished at this age, including its delay."),
    rule!("drop_expired", drop_expired, Kind::Flag).for_queues().text("Drop expired messages",
        "Drop a message that is past its time to live or max age, instead of dead-lettering it."),
    backoff!("backoff_initial", Kind::Duration, backoff::initial, backoff::with_initial).text("First wait",
        "The wait before the first retry."),
    backoff!("backoff_multiplier", Kind::Multiplier, backoff::multiplier, backoff::with_multiplier).text("Multiplier",
        "The factor by which each further wait grows, from 1 to 100."),
    backoff!("backoff_max", Kind::Duration, backoff::max, backoff::with_max).text("Longest wait",
        "The maximum wait between retries."),
    backoff!("backoff_list", Kind::Durations, backoff::list, backoff::with_list).text("Or a list of waits",
        "An explicit list of waits, such as `1s,10s,5m`. The last one repeats."),
    backoff!("backoff_fixed", Kind::Duration, backoff::fixed, backoff::with_fixed).text("Or a fixed wait",
        "The same wait before every retry."),
    config!("jitter", jitter, Kind::Choice(JITTER)).for_queues().text("Jitter",
        "How each wait is randomized."),
    optional!("dead_letter", dead_letter, Kind::Topic, Storage::Config).fallback("TOPIC.NAME.dead").for_queues()
        .text("Dead-letter topic",
        "The dead-letter topic."),
    config!("lease", lease_ms, Kind::Duration).text("Lease",
        "How long a consumer may be unresponsive before it loses its leases."),
    config!("processing_timeout", processing_timeout_ms, Kind::Duration).for_queues().text("Processing timeout",
        "How long a handler may work on one message."),
    config!("hold_max", hold_max_ms, Kind::Duration).for_queues().text("Max hold before starting",
        "How long a consumer may hold a prefetched message without starting on it."),
    config!("max_in_flight", max_in_flight, Kind::Count).for_queues().text("Max in flight",
        "Maximum number of messages leased at once, across all consumers."),
    rule!("max_retrying", max_retrying, Kind::LargeCount).fallback("1000000").for_queues().text("Max waiting retries",
        "Deliver no new message while this many retries are waiting; 0 restores the default."),
    rate!("rate", rate_per_hour, rate_per_day, daily_rate).text("Rate limit",
        "Limit deliveries over all consumers, retries included."),
    rule!("burst", rate_burst, Kind::Count).fallback("one second's worth").for_queues().text("Burst",
        "How many deliveries may go out at once under the rate limit."),
    Row { set: set_push, ..rule!("push", push_url, Kind::Url) }.for_queues().text("Push to URL",
        "Have the broker post each message to this URL, whose origin its configuration must allow. Unless there are \
         breaker codes, it sets them to 1,2,3,502,503. Only tokens with `admin` may set it, or see more than its origin."),
    rule!("push_timeout", push_timeout_ms, Kind::Duration).fallback("30s").for_queues().text("Push timeout",
        "How long the endpoint may take to respond, from 100ms to 15m."),
    rule!("push_concurrency", push_concurrency, Kind::Count).fallback("16").for_queues().text("Push concurrency",
        "Maximum number of requests to the endpoint that are in flight at once, up to 1,000."),
    rule!("push_reject_code", push_reject_codes, Kind::Codes).for_queues().text("Dead-letter at statuses",
        "Dead-letter a message at once if the endpoint responds with one of up to 64 statuses from 300 to 599, such as \
         `400,422`."),
    rule!("breaker_after", breaker_after, Kind::Count).for_queues().text("Open the breaker after failures",
        "Open the circuit breaker when this many different messages, at least 2, fail with no ack between them; 0 \
         turns that off."),
    rule!("breaker_code", breaker_codes, Kind::Codes).for_queues().text("Open the breaker at codes",
        "Open the circuit breaker at a nack with one of up to 16 codes, such as `69,75`. With `receive --exec` they \
         are exit codes."),
    rule!("breaker_probe", breaker_probe_ms, Kind::Duration).fallback("5s").for_queues().text("First probe after",
        "The wait before an open breaker lets a probe through, at least 100ms. It doubles up to 1m."),
    rule!("breaker_max", breaker_max_ms, Kind::Duration).fallback("6h").for_queues().text("Probes are free for",
        "How long a breaker may be open before its failed probes cost attempts again, at least 1s."),
    rule!("order", order_by_key, Kind::Either(ORDER)).fixed().for_queues().text("Order",
        "Whether the messages of each key are delivered one at a time, in order."),
    rule!("on_key_dead", block_key_on_dead, Kind::Either(ON_KEY_DEAD)).fixed().for_queues().text("After a dead letter",
        "What a dead letter does to the later messages of its key, with order by key."),
    rule!("fair", fair, Kind::Flag).for_queues().text("Fair sharing",
        "Share deliveries fairly among keys, so that one key's backlog does not delay the others."),
    rule!("max_in_flight_per_key", max_in_flight_per_key, Kind::Count).limit().for_queues()
        .text("Max in flight per key",
        "Maximum number of messages of one key that are leased at once; implies fair sharing. 0 removes the limit."),
    rate!("rate_per_key", rate_per_key_per_hour, rate_per_key_per_day, daily_rate_per_key).text("Rate limit per key",
        "Limit the deliveries of each key, retries included; implies fair sharing unless there is order by key. Messages \
         without a key are not limited."),
    rule!("burst_per_key", burst_per_key, Kind::Count).fallback("one second's worth").for_queues().text("Burst per key",
        "How many deliveries a key may get at once under its rate limit."),
    rule!("task_order", task_order, Kind::Choice(TASK_ORDER)).fallback("auto").for_queues().text("Order of tasks",
        "Which task's job is delivered next. With order by key or fair sharing, the keys take turns instead."),
    rule!("priorities", priorities, Kind::Flag).for_queues().text("Priorities",
        "Deliver messages of a higher priority first."),
    rule!("filter", filter, Kind::Filter).for_queues().text("Filter",
        "Deliver only messages whose header, or `@key`, matches: `NAME=A,B`, `NAME!=A,B`, `NAME^=PREFIX`, `NAME` \
         (present) or `!NAME`. There can be up to 16 conditions, and all must hold. An update replaces the whole filter."),
];

const MODE: &[Word] = &[
    ("queue", "Each message goes to one consumer and is acknowledged individually"),
    ("stream", "One consumer reads in order and commits its offset"),
];

const JITTER: &[Word] = &[
    ("equal", "Between half the wait and the whole wait"),
    ("full", "Between zero and the whole wait"),
    ("none", "Exactly the wait"),
];

const ORDER: &[Word; 2] = &[
    ("none", "Messages do not wait for each other"),
    ("key", "A message waits until the earlier ones with its key are finished"),
];

const TASK_ORDER: &[Word] = &[
    ("auto", "Fair, unless the queue is older than version 0.4.0 or runs one job at a time"),
    ("fair", "The task with the fewest running jobs goes next"),
    ("sent", "Jobs start in the order of their sends"),
];

const ON_KEY_DEAD: &[Word; 2] = &[
    ("continue", "The key goes on with its next message"),
    ("block", "The key stops until the dead letter is redriven or purged"),
];

/// Also raises the deliveries if they would cut the attempts short.
fn set_attempts(settings: &mut SubscriptionSettings, value: Option<Value>) {
    let attempts = value.map_or_else(|| Config::default().max_attempts, Field::from_value);
    let patch = SubscriptionPatch { max_attempts: Some(attempts), ..SubscriptionPatch::default() };
    let config = &mut settings.config;
    *config = config.patched(&patch.with_room_for_attempts(config));
}

/// Also adds the breaker codes for pushes with a first URL, and removes them with the URL. To another consumer, the same
/// codes mean something else.
fn set_push(settings: &mut SubscriptionSettings, value: Option<Value>) {
    let rules = &mut settings.rules;
    let was_push = rules.is_push();
    rules.push_url = Some(value.map(Field::from_value).unwrap_or_default());
    match (was_push, rules.is_push(), rules.breaker_codes.as_deref()) {
        (false, true, None) => rules.breaker_codes = Some(PUSH_BREAKER_CODES.into()),
        (true, false, Some(codes)) if codes == PUSH_BREAKER_CODES => rules.breaker_codes = None,
        _ => {}
    }
}
