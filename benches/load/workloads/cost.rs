//! Measures the broker's CPU time for a message that uses one feature, in units of a plain message.
//!
//! The unit is one plain message, published and consumed. A feature's cost covers all the work that its description
//! names, also what the broker does in the background, so moving work from delivery to publishing gains nothing.
//!
//! Each path runs twice, on fresh brokers: once alone for its CPU time, and once beside a quiet topic, whose latency
//! shows how long the path keeps others waiting.

use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use millpond_client::{Filter, Message, SubscriptionConfig, SubscriptionRules};

use super::fill::fill_with;
use super::outage::bystander::Bystander;
use super::outage::memory::redrive;
use super::outage::{
    Handler, JITTER, MESSAGE_BYTES, POLL_INTERVAL, SUBSCRIPTION, TOPIC, consume,
    create_subscription, message, with_broker,
};
use crate::harness::broker::Bench;
use crate::harness::sample::{Meter, Sample};
use crate::harness::settings::Settings;

/// The features whose cost is measured.
#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Feature {
    Retries,
    Order,
    Fair,
    Priorities,
    Filters,
    Redrive,
    Idempotency,
}

impl Feature {
    pub fn name(self) -> &'static str {
        match self {
            Self::Retries => "cost_retries",
            Self::Order => "cost_order",
            Self::Fair => "cost_fair",
            Self::Priorities => "cost_priorities",
            Self::Filters => "cost_filters",
            Self::Redrive => "cost_redrive",
            Self::Idempotency => "cost_idempotency",
        }
    }

    pub fn description(self) -> &'static str {
        match self {
            Self::Retries => "100 B: a delivery, its nack, the jittered retry and its ack",
            Self::Order => "100 B: published and consumed in key order, over 10,000 keys",
            Self::Fair => "100 B: published and consumed with fair sharing, over 10,000 keys",
            Self::Priorities => "100 B: published and consumed with ten priorities",
            Self::Filters => "100 B: published to 100 filtered subscriptions, of which one matches",
            Self::Redrive => {
                "100 B: a delivery that ends as a dead letter, its redrive and its ack"
            }
            Self::Idempotency => "100 B: published with an idempotency key, and consumed",
        }
    }

    /// Measures this feature's path and the plain one.
    pub async fn measure(self, settings: &Settings) -> Result<Sample> {
        let plain = run(settings, None, Company::None).await?;
        let alone = run(settings, Some(self), Company::None).await?;
        let watched = run(settings, Some(self), Company::QuietTopic).await?;
        let unit = plain.server_cpu_s_per_million();
        let mut sample = alone.with("plain_cpu_us", unit.context("no CPU time was measured")?);
        for name in [BUSY_P99, IDLE_P99] {
            sample = sample.with(name, watched.figures[name]);
        }
        Ok(sample)
    }

    fn rules(self) -> SubscriptionRules {
        let rules = SubscriptionRules::new();
        match self {
            Self::Order => rules.order_by_key(true),
            Self::Fair => rules.fair(true),
            Self::Priorities => rules.priorities(true),
            Self::Retries | Self::Filters | Self::Redrive | Self::Idempotency => rules,
        }
    }

    fn message(self, offset: u64) -> Message {
        let random = BuildHasherDefault::<DefaultHasher>::default().hash_one(offset);
        let message = message(offset);
        match self {
            Self::Order | Self::Fair => message.key((random % KEYS).to_le_bytes()),
            Self::Priorities => message.with_priority((random % 10) as u8),
            Self::Filters => message.header("region", (offset % FILTERS).to_string()),
            Self::Idempotency => message.with_idempotency_key(u128::from(offset).to_be_bytes()),
            Self::Retries | Self::Redrive => message,
        }
    }
}

/// The other load on the broker during a run.
#[derive(Copy, Clone, PartialEq, Eq)]
enum Company {
    None,
    QuietTopic,
}

/// Runs the path of a feature, or the plain path, on a fresh broker.
async fn run(settings: &Settings, feature: Option<Feature>, company: Company) -> Result<Sample> {
    let messages = settings.scale.cost_messages;
    with_broker(settings, messages, async |bench| {
        let mut run = Run::start(bench, company).await?;
        match feature {
            Some(Feature::Retries) => run.retries(messages).await?,
            Some(Feature::Redrive) => run.redrive(messages).await?,
            Some(Feature::Filters) => run.filters(messages).await?,
            _ => run.publish_and_consume(messages, feature).await?,
        }
        run.finish(messages)
    })
    .await
}

/// One run of a path. Only the work that is passed to [`Run::count`] is measured.
struct Run<'a> {
    bench: &'a Bench<'a>,
    company: Company,
    meter: Meter,
    /// The time that the counted work took, without the waits for background work.
    busy: Duration,
    /// The quiet topic's p99 on the idle broker, and its highest p99 during counted work.
    idle_p99_ms: f64,
    busy_p99_ms: f64,
}

impl<'a> Run<'a> {
    async fn start(bench: &'a Bench<'a>, company: Company) -> Result<Self> {
        let mut idle_p99_ms = 0.0;
        if company == Company::QuietTopic {
            let idle = async {
                tokio::time::sleep(bench.settings.timing.measured).await;
                Ok(())
            };
            idle_p99_ms = p99_ms_during(bench, idle).await?;
        }
        let mut meter = Meter::start(bench.server())?;
        meter.pause()?;
        Ok(Self { bench, company, meter, busy: Duration::ZERO, idle_p99_ms, busy_p99_ms: 0.0 })
    }

    async fn publish_and_consume(&mut self, messages: u64, feature: Option<Feature>) -> Result<()> {
        let rules = feature.map_or_else(SubscriptionRules::new, Feature::rules);
        let bench = self.bench;
        let config = SubscriptionConfig::default();
        create_subscription(bench, SUBSCRIPTION, 0, config, rules).await?;
        let make = move |nth| feature.map_or_else(|| message(nth), |feature| feature.message(nth));
        let filling = fill_with(bench, TOPIC, messages, make);
        self.count(async { filling.await.map(drop) }).await?;
        self.settle_all(messages, Handler::Succeeds).await
    }

    /// Fails every message, waits until all retries are due, and acks them.
    async fn retries(&mut self, messages: u64) -> Result<()> {
        // On a slow machine some retries come due early and fail again. None may die of that.
        self.fill(messages, 10_000).await?;
        let until = Instant::now() + NACK_TIME_MAX * u32::try_from(messages)?;
        self.settle_all(messages, Handler::FailsUntil(until)).await?;
        self.meter.resume()?;
        tokio::time::sleep(until.saturating_duration_since(Instant::now()) + JITTER).await;
        self.meter.pause()?;
        self.settle_all(messages, Handler::Succeeds).await
    }

    async fn redrive(&mut self, messages: u64) -> Result<()> {
        self.fill(messages, 1).await?;
        self.settle_all(messages, Handler::Fails).await?;
        self.count(redrive(self.bench, messages)).await?;
        self.settle_all(messages, Handler::Succeeds).await
    }

    async fn filters(&mut self, messages: u64) -> Result<()> {
        let bench = self.bench;
        for nth in 0..FILTERS {
            let rules = SubscriptionRules::new().filter(Filter::new([format!("region={nth}")])?);
            let config = SubscriptionConfig::default();
            create_subscription(bench, &format!("r{nth}"), 0, config, rules).await?;
        }
        self.count(async {
            fill_with(bench, TOPIC, messages, |nth| Feature::Filters.message(nth)).await?;
            wait_until_routed(bench, messages).await
        })
        .await
    }

    /// Publishes plain messages without counting that.
    async fn fill(&self, messages: u64, max_attempts: u32) -> Result<()> {
        let config = SubscriptionConfig { max_attempts, ..SubscriptionConfig::default() };
        let rules = SubscriptionRules::new();
        create_subscription(self.bench, SUBSCRIPTION, messages, config, rules).await?;
        fill_with(self.bench, TOPIC, messages, message).await?;
        self.bench.broker.wait_until_quiet().await
    }

    async fn settle_all(&mut self, messages: u64, handler: Handler) -> Result<()> {
        let settling = consume(self.bench, SUBSCRIPTION, messages, handler, "settled");
        Box::pin(self.count(async { settling.await.map(drop) })).await
    }

    /// Measures `work` and the background work that follows it.
    async fn count(&mut self, work: impl Future<Output = Result<()>>) -> Result<()> {
        self.meter.resume()?;
        let began = Instant::now();
        match self.company {
            Company::None => work.await?,
            Company::QuietTopic => {
                self.busy_p99_ms = self.busy_p99_ms.max(p99_ms_during(self.bench, work).await?);
            }
        }
        self.busy += began.elapsed();
        self.bench.broker.wait_until_quiet().await?;
        self.meter.pause()
    }

    fn finish(mut self, messages: u64) -> Result<Sample> {
        self.meter.count(messages);
        let sample =
            Sample { seconds: self.busy.as_secs_f64(), ..self.meter.stop(MESSAGE_BYTES as u64)? };
        Ok(match self.company {
            Company::None => sample,
            Company::QuietTopic => {
                sample.with(BUSY_P99, self.busy_p99_ms).with(IDLE_P99, self.idle_p99_ms)
            }
        })
    }
}

/// Returns the p99 from publish to delivery on a quiet topic while `work` runs, in milliseconds.
async fn p99_ms_during(bench: &Bench<'_>, work: impl Future<Output = Result<()>>) -> Result<f64> {
    let bystander = Bystander::start(bench).await?;
    work.await?;
    let latency = bystander.stop().await?.percentiles();
    Ok(latency.context("the other topic had no delivery")?.p99_us / 1e3)
}

/// Waits until every filter has tested every message, and checks that each message matched exactly one.
async fn wait_until_routed(bench: &Bench<'_>, messages: u64) -> Result<()> {
    let client = bench.connect("bench-admin").await?;
    let mut matched = 0;
    for nth in 0..FILTERS {
        matched += loop {
            let details = client.subscription_details(TOPIC, &format!("r{nth}")).await?;
            if details.lanes.is_none_or(|lanes| lanes.unsorted == 0) {
                break details.view.backlog;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        };
    }
    client.close().await?;
    ensure!(matched == messages, "the filters matched {matched} of {messages} messages");
    Ok(())
}

const KEYS: u64 = 10_000;
const FILTERS: u64 = 100;
/// The time allowed for one nack. No retry should come due before the last message has failed.
const NACK_TIME_MAX: Duration = Duration::from_micros(10);
const BUSY_P99: &str = "other_topic_p99_ms";
const IDLE_P99: &str = "other_topic_idle_p99_ms";
