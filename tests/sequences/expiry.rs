//! Sequences in which instances subscribe, work and vanish, while the broker is killed twice.
//!
//! Each subscription expires in the second that the manual names. A message leaves the topic's ledger only by an ack, or
//! because nothing is left to await it.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context, Result, ensure};
use futures_util::future::{join, join_all};
use serde_json::{Value, json};

use crate::broker::Variant;
use crate::dice::Dice;
use crate::jobs::count;
use crate::world::{Api, Stop, World};

const STEPS: u64 = 64;
/// A subscription expires after 2.5 s, which is within its third idle second.
const EXPIRE_AFTER_MS: u64 = 2_500;
const IDLE_S: u64 = 3;
const RESTART_GRACE_S: u64 = 10;
const REGIONS: [&str; 2] = ["eu", "us"];

struct Fleet {
    api: Api,
    dice: Dice,
    /// The route of the topic.
    topic: String,
    drops_unsubscribed: bool,
    instances: BTreeMap<String, Instance>,
    published: u64,
    unhandled: BTreeSet<u64>,
    expiries: u64,
}

struct Instance {
    region: Option<&'static str>,
    expires_at_s: u64,
    is_paused: bool,
    unfinished: BTreeSet<u64>,
}

#[tokio::test]
async fn idle_subscriptions_expire_on_time_and_cost_only_their_own_messages() {
    let variant = Variant { has_small_steps: true };
    let mut world = World::start(variant).await.unwrap();
    let first = crate::number("MILLPOND_SEQUENCES_SEED", 0) as u64;
    let sequences = Vec::from_iter((first..first + 4).map(|seed| {
        let api = world.join();
        async move {
            let transcript = api.transcript.clone();
            let result = Box::pin(run(api, seed)).await;
            result
                .with_context(|| format!("{}\nseed {seed}", transcript.lock().unwrap().join("\n")))
        }
    }));
    let (results, ending) = join(join_all(sequences), Box::pin(world.run())).await;
    ending.unwrap();
    let expiries: u64 = results.into_iter().map(Result::unwrap).sum();
    assert!(expiries > 0, "no subscription has expired");
}

/// Returns the number of subscriptions that have expired.
async fn run(api: Api, seed: u64) -> Result<u64> {
    let mut fleet = Fleet {
        api,
        dice: Dice::new(seed, "expiry"),
        topic: format!("/v1/topics/e{seed}"),
        drops_unsubscribed: seed.is_multiple_of(2),
        instances: BTreeMap::new(),
        published: 0,
        unhandled: BTreeSet::new(),
        expiries: 0,
    };
    let history = fleet.dice.pick(["0", "1d"]);
    let settings = json!({"drop_unsubscribed": fleet.drops_unsubscribed, "history": history});
    fleet.api.change("PUT", &fleet.topic, &settings).await?;
    for step in 1..=STEPS {
        fleet.act(step).await?;
        fleet.act(STEPS + step).await?;
        if step.is_multiple_of(25) {
            fleet.api.restart(Stop::Kill, None).await?;
            for instance in fleet.instances.values_mut() {
                instance.expires_at_s = fleet.api.now_s + RESTART_GRACE_S + IDLE_S;
            }
        }
        fleet.api.sleep(1).await?;
        fleet.audit().await?;
    }
    Ok(fleet.expiries)
}

impl Fleet {
    async fn act(&mut self, number: u64) -> Result<()> {
        let name = self.dice.pick_any(self.instances.keys().cloned());
        match (self.dice.below(10), name) {
            (0 | 1, _) if self.instances.len() < 3 => self.subscribe(format!("i{number}")).await,
            (2 | 3, Some(name)) => self.work(&name).await,
            (4, Some(name)) => self.pause_or_resume(&name).await,
            _ => self.publish().await,
        }
    }

    async fn subscribe(&mut self, name: String) -> Result<()> {
        let region = self.dice.pick([None, None, Some(REGIONS[0])]);
        let mut settings = json!({"from": "latest", "expire_after_ms": EXPIRE_AFTER_MS});
        if let Some(region) = region {
            settings["filter"] = json!([format!("region={region}")]);
        }
        self.api.change("PUT", &self.route(&name), &settings).await?;
        let expires_at_s = self.api.now_s + IDLE_S;
        let instance =
            Instance { region, expires_at_s, is_paused: false, unfinished: BTreeSet::new() };
        self.instances.insert(name, instance);
        self.api.settle_down().await
    }

    /// Publishes three messages. Their TTLs give them rows, so that a deletion takes steps.
    async fn publish(&mut self) -> Result<()> {
        let region = self.dice.pick(REGIONS);
        let message = json!({"payload": "x", "headers": {"region": region}, "ttl_ms": 3_600_000});
        self.api
            .change("POST", &format!("{}/messages/batch", self.topic), &json!(vec![message; 3]))
            .await?;
        let offsets = self.published..self.published + 3;
        self.published = offsets.end;
        let mut is_kept = self.instances.is_empty() && !self.drops_unsubscribed;
        for instance in self.instances.values_mut() {
            if instance.region.is_none_or(|own| own == region) {
                instance.unfinished.extend(offsets.clone());
                is_kept = true;
            }
        }
        self.unhandled.extend(offsets.filter(|_| is_kept));
        Ok(())
    }

    async fn work(&mut self, name: &str) -> Result<()> {
        let route = self.route(name);
        let taken: Value = self.api.post(&format!("{route}/take"), &json!({"count": 4})).await?;
        let instance = self.instances.get_mut(name).context("it has expired")?;
        instance.expires_at_s = self.api.now_s + IDLE_S;
        for message in taken["messages"].as_array().into_iter().flatten() {
            let ack = json!([{"receipt": message["receipt"], "outcome": "ack"}]);
            self.api.change("POST", &format!("{route}/settle"), &ack).await?;
            let offset = count(message, "offset")?;
            ensure!(
                instance.unfinished.remove(&offset),
                "{name} gets a message that it does not await"
            );
            self.unhandled.remove(&offset);
        }
        Ok(())
    }

    async fn pause_or_resume(&mut self, name: &str) -> Result<()> {
        let route = self.route(name);
        let instance = self.instances.get_mut(name).context("it has expired")?;
        instance.is_paused = !instance.is_paused;
        instance.expires_at_s = self.api.now_s + IDLE_S;
        let verb = if instance.is_paused { "pause" } else { "resume" };
        self.api.change("POST", &format!("{route}/{verb}"), &Value::Null).await
    }

    async fn audit(&mut self) -> Result<()> {
        for name in Vec::from_iter(self.instances.keys().cloned()) {
            let instance = &self.instances[&name];
            let response = self.api.request("GET", &self.route(&name), &Value::Null).await?;
            if instance.is_paused || self.api.now_s < instance.expires_at_s {
                let backlog = count(&response.json::<Value>()?, "backlog")?;
                ensure!(backlog == instance.unfinished.len() as u64, "{name} has a wrong backlog");
                continue;
            }
            ensure!(response.status == 404, "{name} has not expired");
            self.expiries += 1;
            for offset in self.instances.remove(&name).into_iter().flat_map(|it| it.unfinished) {
                if !self.instances.values().any(|other| other.unfinished.contains(&offset)) {
                    self.unhandled.remove(&offset);
                }
            }
        }
        let topic: Value = self.api.get(&self.topic).await?;
        let unfinished = count(&topic["ledger"], "unfinished")?;
        ensure!(
            unfinished == self.unhandled.len() as u64,
            "the topic must keep {:?}",
            self.unhandled
        );
        Ok(())
    }

    fn route(&self, name: &str) -> String {
        format!("{}/subscriptions/{name}", self.topic)
    }
}
