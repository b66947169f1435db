//! The features that sequences combine, and the settings and messages by which a user switches each one on.
//!
//! A feature with several spellings picks one by the seed.

use anyhow::{Context, Result};
use serde_json::{Value, json};

use crate::dice::Dice;

/// The limit on a topic's unfinished messages.
pub const LIMIT: u64 = 8;
/// The limit on a dead-letter topic's bytes. All small dead letters together fit.
pub const DEAD_BYTES_MAX: usize = 16 << 10;
pub const KEYS: [&str; 4] = ["a", "b", "c", "d"];
pub const BACKOFF_S: u64 = 16;
pub const BREAKER_AFTER: usize = 2;
/// The code of an ordinary nack, which is also the status of a failed push.
pub const OUTAGE_CODE: u32 = 500;
pub const TASK_HEADER: &str = "millpond-task";
pub const TASKS: [&str; 3] = ["mail", "export", "sync"];
/// The code with which a worker reports that the service behind a task is down.
pub const TASK_OUTAGE_CODE: u32 = 69;
/// The status with which the receiver rejects a push.
pub const REJECT_CODE: u32 = 422;
/// A schedule's interval. Its first 20 slots avoid whole seconds.
pub const SLOT_MS: u64 = 7_370;
/// The longest delay, and one that would end within 5 s if it were cut to 32 bits. The drain ends both early.
const LONG_DELAYS_MS: [u64; 2] = [366 * DAY_MS, 4_294_972_000];

named_enum! {
    pub enum Feature {
        Filter,
        Order,
        Blocking,
        Fairness,
        Priorities,
        Delay,
        Ttl,
        LimitRefuse,
        LimitDeadLetter,
        LimitDrop,
        DeadLetterLimit,
        Retention,
        UniqueKeys,
        Breaker,
        Rate,
        RatePerKey,
        Schedule,
        SecondSubscription,
        DeadLetterReader,
        Sqs,
        Push,
        History,
        Declared,
        Coalesce,
        Results,
        Tasks,
    }
}

/// The objects that a sequence creates. Settings are the bodies of HTTP requests.
pub struct Plan {
    features: Vec<Feature>,
    pub topic: Value,
    pub subscription: Value,
    pub dead_letter_topic: Value,
    pub second_subscription: Option<Value>,
    /// The subscription of the dead-letter topic.
    pub reader: Option<Value>,
    pub schedule: Option<Value>,
}

impl Feature {
    pub fn named(name: &str) -> Result<Self> {
        let found = Self::ALL.iter().find(|it| format!("{it:?}") == name);
        found.copied().with_context(|| format!("`{name}` is not one of {:?}", Self::ALL))
    }

    /// Returns the features that a sequence draws. `Tasks` touches all of them, so it joins many sequences on top of those.
    pub fn drawn() -> impl Iterator<Item = Self> {
        Self::ALL.iter().copied().filter(|it| *it != Self::Tasks)
    }

    pub fn pairs() -> Vec<[Self; 2]> {
        let all = Self::drawn().flat_map(|a| Self::drawn().map(move |b| [a, b]));
        all.filter(|[a, b]| a < b && a.combines_with(*b)).collect()
    }

    /// Returns whether one topic and subscription can have both features.
    pub fn combines_with(self, other: Self) -> bool {
        use Feature::*;
        let excludes = |a, b| match a {
            Order | Blocking => matches!(b, Fairness | Priorities),
            LimitRefuse | LimitDeadLetter => matches!(b, LimitDeadLetter | LimitDrop),
            _ => false,
        };
        !excludes(self, other) && !excludes(other, self)
    }

    fn configure(self, plan: &mut Plan, dice: &mut Dice) {
        let limit = |on_limit| json!({"max_messages": LIMIT, "on_limit": on_limit});
        match self {
            Self::Filter => merge(&mut plan.subscription, json!({"filter": ["region=eu"]})),
            Self::Order => merge(&mut plan.subscription, json!({"order_by_key": true})),
            Self::Blocking => merge(
                &mut plan.subscription,
                json!({"order_by_key": true, "block_key_on_dead": true}),
            ),
            Self::Fairness => merge(
                &mut plan.subscription,
                dice.pick([json!({"fair": true}), json!({"max_in_flight_per_key": 2})]),
            ),
            Self::Priorities => merge(&mut plan.subscription, json!({"priorities": true})),
            Self::Ttl => {
                if dice.coin() {
                    merge(&mut plan.topic, json!({"ttl_ms": 46_000}))
                } else {
                    merge(&mut plan.subscription, json!({"max_age_ms": 46_000}))
                }
                merge(&mut plan.subscription, json!({"drop_expired": dice.coin()}));
            }
            Self::LimitRefuse => merge(&mut plan.topic, limit("refuse_publish")),
            Self::LimitDeadLetter => merge(&mut plan.topic, limit("dead_letter")),
            Self::LimitDrop => merge(&mut plan.topic, limit("drop")),
            Self::DeadLetterLimit => {
                let on_limit = dice.pick(["drop", "dead_letter", "refuse_publish"]);
                merge(
                    &mut plan.dead_letter_topic,
                    json!({"max_bytes": DEAD_BYTES_MAX, "on_limit": on_limit}),
                );
            }
            Self::Retention => {
                merge(&mut plan.topic, json!({"retention_ms": DAY_MS}));
                merge(&mut plan.dead_letter_topic, json!({"retention_ms": DAY_MS}));
            }
            Self::History | Self::Results => merge(&mut plan.topic, json!({"history_ms": DAY_MS})),
            Self::UniqueKeys => merge(
                &mut plan.topic,
                json!({"unique_max_ms": DAY_MS, "idempotency_window_ms": DAY_MS}),
            ),
            Self::Breaker => {
                let opens = [
                    json!({"breaker_after": BREAKER_AFTER}),
                    json!({"breaker_codes": [OUTAGE_CODE]}),
                ];
                merge(&mut plan.subscription, dice.pick(opens));
                merge(
                    &mut plan.subscription,
                    json!({"breaker_probe_ms": 3_300, "breaker_max_ms": DAY_MS}),
                );
            }
            Self::Rate => {
                merge(&mut plan.subscription, json!({"rate_per_hour": 1_700, "rate_burst": 4}));
                let has_lanes = [Self::Order, Self::Blocking, Self::Fairness, Self::RatePerKey]
                    .iter()
                    .any(|it| plan.has(*it));
                if dice.coin() || has_lanes {
                    merge(&mut plan.subscription, json!({"max_in_flight": 3}))
                } else {
                    merge(&mut plan.subscription, json!({"max_retrying": 1}))
                }
            }
            Self::RatePerKey => merge(
                &mut plan.subscription,
                json!({"rate_per_key_per_hour": 1_100, "burst_per_key": 3}),
            ),
            Self::Schedule => {
                let overlap = dice.pick(["skip", "allow"]);
                plan.schedule = Some(json!({
                    "every_ms": SLOT_MS, "overlap": overlap, "payload": "slot", "key": "s", "headers": {"region": "eu"},
                }));
            }
            Self::SecondSubscription => {
                let same = plan.subscription.clone();
                plan.second_subscription = Some(dice.pick([plain_subscription(), same]));
            }
            Self::DeadLetterReader => {
                let mut reader = json!({});
                if plan.has(Self::Filter) {
                    reader["filter"] = json!([dice.pick(["@key=a,b", "mp-dead-reason=rejected"])]);
                }
                if dice.coin() {
                    merge(&mut plan.dead_letter_topic, json!({"retention_ms": DAY_MS}));
                }
                plan.reader = Some(reader);
            }
            // `push::set_up` adds the URL. The timeout is in real time, so no stall may reach it.
            Self::Push => merge(
                &mut plan.subscription,
                json!({
                    "push_concurrency": dice.pick([1, 3]), "push_reject_codes": [REJECT_CODE], "push_timeout_ms": 900_000,
                }),
            ),
            // Without an order, it becomes a queue of tasks only with a worker or a control, which may come late.
            Self::Tasks => {
                plan.subscription["max_attempts"] = dice.pick([2, 3, 65_535]).into();
                if let Some(order) = dice.pick([None, None, None, Some("fair"), Some("sent")]) {
                    plan.subscription["task_order"] = order.into();
                }
            }
            // The operation `Deploy` declares its own settings.
            Self::Declared => {}
            // These have no settings: see `Plan::decorate`, and `User::set_up` for the queue.
            Self::Coalesce | Self::Delay | Self::Sqs => {}
        }
    }
}

impl Plan {
    pub fn new(features: &[Feature], seed: u64) -> Self {
        let mut plan = Self {
            features: features.to_vec(),
            topic: json!({}),
            subscription: plain_subscription(),
            dead_letter_topic: json!({}),
            second_subscription: None,
            reader: None,
            schedule: None,
        };
        for feature in features {
            feature.configure(&mut plan, &mut Dice::new(seed, &format!("{feature:?}")));
        }
        plan
    }

    pub fn has(&self, feature: Feature) -> bool {
        self.features.contains(&feature)
    }

    /// Lets most messages name a task, if the plan has tasks.
    pub fn name_task(&self, message: &mut Value, dice: &mut Dice) {
        if self.has(Feature::Tasks) && dice.pick(0..8) > 0 {
            message["headers"][TASK_HEADER] = dice.pick(TASKS).into();
        }
    }

    /// Gives a message the options that the features call for. Only some messages get a delay or a time to live.
    pub fn decorate(&self, message: &mut Value, dice: &mut Dice) {
        if self.has(Feature::Priorities) {
            message["priority"] = json!(dice.pick([0, 4, 4, 9]));
        }
        if self.has(Feature::Tasks) {
            match dice.pick(0..8) {
                0 => message["max_attempts"] = dice.pick([1, 3]).into(),
                1 => message["backoff_initial_ms"] = 4_000.into(),
                _ => {}
            }
        }
        if self.has(Feature::UniqueKeys) {
            message["idempotency_key"] =
                message["payload"].as_str().unwrap().trim_end_matches('#').into();
            message["unique"] = true.into();
        }
        if self.has(Feature::Delay) && dice.pick([true, false, false]) {
            // An SQS queue has a max age of 4 days, which the book does not know.
            let long_ms = if self.has(Feature::Sqs) { 36_000 } else { dice.pick(LONG_DELAYS_MS) };
            message["delay_ms"] = json!(dice.pick([4_000, 36_000, 36_000, long_ms]));
        } else if self.has(Feature::Ttl) && dice.pick([true, false, false]) {
            message["ttl_ms"] = json!(dice.pick([6_000, 26_000]));
        }
    }
}

/// Returns the settings that every subscription has, so that the due time of each retry is known.
pub fn plain_subscription() -> Value {
    json!({"backoff": {"fixed": {"wait_ms": BACKOFF_S * 1_000}}, "jitter": "none", "max_attempts": 2})
}

/// Sets the fields of `changes` in the object `settings`.
pub fn merge(settings: &mut Value, changes: Value) {
    let Value::Object(changes) = changes else {
        panic!("settings are objects: {changes}");
    };
    settings.as_object_mut().unwrap().extend(changes);
}

const DAY_MS: u64 = 24 * 3_600_000;
