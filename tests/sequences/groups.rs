//! Sequences in which an operator repairs one group at random, while the broker is killed twice.
//!
//! However its jobs return, the follow-up starts only after its parts, reads their latest results, and runs in the end.

use std::collections::BTreeMap;

use anyhow::{Context, Result, ensure};
use futures_util::future::{join, join_all};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::broker::Variant;
use crate::dice::Dice;
use crate::jobs;
use crate::world::{Api, Stop, World};

const PARTS: [&str; 3] = ["a", "b", "c"];
const FOLLOW_UP: &str = "follow-up";
const STEPS: u64 = 30;

struct Operator {
    api: Api,
    dice: Dice,
    /// The route of the subscription.
    path: String,
    /// The result of each part's latest success.
    results: BTreeMap<String, Value>,
    /// No part has been unfinished at some time since the follow-up last returned.
    may_start: bool,
    has_run: bool,
}

#[tokio::test]
async fn a_group_survives_random_repairs() {
    let variant = Variant { has_small_steps: true };
    let mut world = World::start(variant).await.unwrap();
    let first = crate::number("MILLPOND_SEQUENCES_SEED", 0) as u64;
    let sequences = Vec::from_iter((first..first + 12).map(|seed| {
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
    results.into_iter().for_each(Result::unwrap);
}

async fn run(api: Api, seed: u64) -> Result<()> {
    let topic = format!("g{seed}");
    let mut operator = Operator {
        api,
        dice: Dice::new(seed, "groups"),
        path: format!("/v1/topics/{topic}/subscriptions/run"),
        results: BTreeMap::new(),
        may_start: false,
        has_run: false,
    };
    let api = &operator.api;
    let settings = json!({"retention": "7d"});
    api.change("PUT", &format!("/v1/topics/{topic}"), &settings).await?;
    api.change("PUT", &operator.path, &json!({})).await?;
    let job = |name| json!({"topic": topic, "payload": name});
    let mut group = job(FOLLOW_UP);
    group["after"] = json!({"parts": PARTS.map(job)});
    api.change("POST", "/v1/groups", &group).await?;
    for step in 1..=STEPS {
        operator.repair().await?;
        if step.is_multiple_of(12) {
            operator.api.restart(Stop::Kill, None).await?;
        }
        operator.observe().await?;
    }

    operator.has_run = false;
    operator.replay().await?;
    operator.redrive("topic").await?;
    for _ in 0..3 {
        operator.observe().await?;
        operator.work(&["ack"]).await?;
    }
    ensure!(operator.has_run, "the follow-up does not run after a replay and a redrive");
    Ok(())
}

impl Operator {
    async fn repair(&mut self) -> Result<()> {
        let target = self.dice.pick(["subscription", "topic"]);
        match self.dice.below(12) {
            0 => self.change("/seek", &json!({"to": "latest"})).await,
            1 | 2 => self.replay().await,
            3 => self.redrive(target).await,
            4 | 5 => self.resend(target).await,
            6 => {
                self.api.change("DELETE", &self.path, &Value::Null).await?;
                self.api.sleep(1).await?;
                self.api.change("PUT", &self.path, &json!({"from": "earliest"})).await
            }
            _ => self.work(&["ack", "ack", "reject", "release"]).await,
        }
    }

    async fn replay(&self) -> Result<()> {
        self.change("/replay", &json!({"from": "earliest"})).await
    }

    /// The dead letters of a deleted subscription can only go to the topic, so a refusal is allowed.
    async fn redrive(&self, target: &str) -> Result<()> {
        let path = format!("{}/dead/redrive", self.path);
        let request = json!({"target": target});
        match jobs::finish(&self.api, &path, &request).await {
            Err(error) if target != "topic" && error.to_string().contains("was deleted") => Ok(()),
            result => result.map(drop),
        }
    }

    async fn resend(&mut self, target: &str) -> Result<()> {
        let letters: Vec<Value> = self.get("/dead").await?;
        let Some(letter) = self.dice.pick_any(letters) else {
            return Ok(());
        };
        let path = format!("{}/dead/{}/resend", self.path, letter["offset"]);
        let edit = json!({"key": "corrected", "target": target});
        let response = self.api.request("POST", &path, &edit).await?;
        // A follow-up may have a second dead letter, whose copy would not wait for the parts.
        let is_second = letter["payload"] == FOLLOW_UP && response.body.contains("lost its place");
        if is_second || response.body.contains("was deleted") {
            Ok(())
        } else {
            response.expect_success()
        }
    }

    /// Lets a second pass, and notes whether the follow-up has parts to wait for.
    async fn observe(&mut self) -> Result<()> {
        self.api.sleep(1).await?;
        let mut has_part = false;
        let mut has_follow_up = false;
        let page: Value = self.get("/messages").await?;
        for message in page["messages"].as_array().into_iter().flatten() {
            let path = format!("{}/messages/{}/explain", self.path, message["offset"]);
            let found: Value = self.api.get(&path).await?;
            has_part |= !found["part_of"].is_null();
            has_follow_up |= !found["parts"].is_null();
        }
        self.may_start = has_follow_up && (self.may_start || !has_part);
        Ok(())
    }

    /// Settles every job that is ready. A new subscription also gets the originals of copies, which have no roles.
    async fn work(&mut self, outcomes: &[&str]) -> Result<()> {
        let taken: Value =
            self.api.post(&format!("{}/take", self.path), &json!({"count": 100})).await?;
        for job in taken["messages"].as_array().into_iter().flatten() {
            let outcome = self.dice.pick(outcomes.iter().copied());
            let mut settlement = json!({"receipt": job["receipt"], "outcome": outcome});
            if !job["parts"].is_null() {
                self.check_follow_up(job).await?;
            } else if !job["part_of"].is_null() && outcome == "ack" {
                settlement["result"] = self.api.now_s.into();
                let name = job["payload"].as_str().context("a job has no payload")?;
                self.results.insert(name.to_owned(), settlement["result"].clone());
            }
            self.change("/settle", &json!([settlement])).await?;
        }
        Ok(())
    }

    async fn check_follow_up(&mut self, job: &Value) -> Result<()> {
        ensure!(self.may_start, "the follow-up starts before its parts: {job}");
        let id = job["id"].as_str().context("a job has no ID")?;
        let page: Value = self.api.get(&format!("/v1/messages/parts?id={id}&results=true")).await?;
        for (index, name) in PARTS.into_iter().enumerate() {
            ensure!(
                self.results.get(name) == Some(&page["parts"][index]["result"]),
                "the follow-up does not read the latest results: {page}, not {:?}",
                self.results
            );
        }
        self.has_run = true;
        Ok(())
    }

    async fn get<T: DeserializeOwned>(&self, route: &str) -> Result<T> {
        self.api.get(&format!("{}{route}", self.path)).await
    }

    async fn change(&self, route: &str, request: &Value) -> Result<()> {
        self.api.change("POST", &format!("{}{route}", self.path), request).await
    }
}
