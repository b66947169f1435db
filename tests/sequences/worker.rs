//! A worker that registers its tasks with one subscription, as the libraries do, and takes jobs under that registration.

use anyhow::{Result, ensure};
use serde::Deserialize;
use serde_json::{Value, json};

use crate::book::{Lease, Task};
use crate::consumer::CONSUMER;
use crate::features::{TASK_OUTAGE_CODE, TASKS, merge};
use crate::http::Response;
use crate::user::{Messages, User};
use crate::world::Request;

/// How long a worker counts as alive after its last request.
const ALIVE_S: u64 = 10;
const HEARTBEAT_S: u64 = 3;
/// Workers that start within one second of the book claim starts this far apart, all within the last hour.
const START_GAP_MS: u64 = 1_000;
const HOUR_MS: u64 = 3_600_000;

#[derive(Clone)]
pub struct Worker {
    pub id: String,
    /// Its item in a registration.
    pub code: Value,
    started_ms: u64,
    /// The time of its last registration or heartbeat, unless the broker has restarted since.
    pub seen_s: Option<u64>,
}

#[derive(Deserialize)]
struct Taken {
    subscriptions: Vec<Value>,
    #[serde(default)]
    unregistered: bool,
}

impl Worker {
    /// Returns a worker of the current subscription that has started after all earlier ones.
    pub fn new(user: &mut User, mut code: Value) -> Self {
        let place = json!({"topic": user.topic_name, "subscription": user.account().name});
        merge(&mut code, place);
        Self {
            id: format!("{}-{}", user.topic_name.clone(), user.new_name("w")),
            code,
            started_ms: user.api.now_s * 1_000 + user.names_made * START_GAP_MS,
            seen_s: None,
        }
    }

    /// Returns a worker that has most of the tasks, each with a random policy.
    pub fn random(user: &mut User) -> Self {
        let dice = &mut user.dice;
        let mut tasks = Vec::new();
        let missing = dice.pick(0..2 * TASKS.len());
        for (_, name) in TASKS.iter().enumerate().filter(|it| it.0 != missing) {
            let mut policy = json!({"task": name});
            let backoff_ms = dice.pick([6_000, 25_000]);
            let parts = [
                (2, json!({"max_attempts": dice.pick([1, 1, 2, 5])})),
                (2, json!({"backoff_initial_ms": backoff_ms, "backoff_max_ms": backoff_ms})),
                (2, json!({"breaker_codes": [TASK_OUTAGE_CODE]})),
                (8, json!({"rate": "17/min", "burst": 2})),
                (8, json!({"max_in_flight": 2})),
            ];
            for (one_in, part) in parts {
                if dice.below(one_in) == 0 {
                    merge(&mut policy, part);
                }
            }
            tasks.push(policy);
        }
        let slots = dice.pick([1, 8, 8]);
        let attempts = dice.pick([1, 2, 2, 3]);
        let code = json!({"slots": slots, "max_attempts": attempts, "tasks": tasks});
        Self::new(user, code)
    }

    /// Returns a worker that has every task, with no limits, and with these settings for each.
    pub fn complete(user: &mut User, settings: &Value) -> Self {
        let tasks = TASKS.map(|name| {
            let mut policy = settings.clone();
            policy["task"] = name.into();
            policy
        });
        let slots = user.dice.pick([1, 8, 8]);
        Self::new(user, json!({"slots": slots, "max_attempts": 2, "tasks": tasks}))
    }

    /// Returns the worker that has just sent this registration.
    pub fn of_registration(user: &User, body: &Value) -> Self {
        Self {
            id: body["worker"].as_str().unwrap().to_owned(),
            code: body["subscriptions"][0].clone(),
            started_ms: now_ms(user) - body["uptime_ms"].as_u64().unwrap(),
            seen_s: None,
        }
    }

    /// Sends its tasks. The caller books them if they are to decide.
    pub async fn register(&mut self, user: &User) -> Result<()> {
        let response = user.api.send(&self.registration(user)).await?;
        self.record_registration(user, &response)
    }

    pub fn record_registration(&mut self, user: &User, response: &Response) -> Result<()> {
        let told: Value = response.json()?;
        ensure!(
            told["subscriptions"][0]["registered"] == true,
            "a valid registration is refused: {told}"
        );
        self.seen_s = Some(user.api.now_s);
        Ok(())
    }

    /// Sends a heartbeat, and the tasks again if the broker asks for them.
    pub async fn beat(&mut self, user: &User) -> Result<()> {
        let mut request = self.registration(user);
        let item = request.body["subscriptions"][0].as_object_mut().unwrap();
        item.retain(|field, _| matches!(field.as_str(), "topic" | "subscription"));
        let told: Value = user.api.send(&request).await?.json()?;
        if told["subscriptions"][0]["registered"] == true {
            self.seen_s = Some(user.api.now_s);
            return Ok(());
        }
        self.register_again(user).await
    }

    pub async fn stop(self, user: &User) -> Result<()> {
        let mut request = self.registration(user);
        request.body["stopping"] = true.into();
        user.api.send(&request).await?.expect_success()
    }

    pub fn registration(&self, user: &User) -> Request {
        let uptime_ms = now_ms(user) - self.started_ms;
        let body = json!({
            "worker": self.id, "consumer": CONSUMER, "version": self.id, "library": "test", "uptime_ms": uptime_ms,
            "subscriptions": [self.code],
        });
        Request::post("/v1/workers", body)
    }

    /// Returns whether it may get the jobs of a task. Any worker gets those that have none.
    pub fn has(&self, task: &str) -> bool {
        let mut policies = self.code["tasks"].as_array().into_iter().flatten();
        task.is_empty() || policies.any(|policy| policy["task"] == task)
    }

    async fn register_again(&mut self, user: &User) -> Result<()> {
        ensure!(
            self.is_silent_for(ALIVE_S, user),
            "the broker forgets a live worker: it was seen at {:?} s",
            self.seen_s
        );
        self.register(user).await
    }

    fn is_silent_for(&self, seconds: u64, user: &User) -> bool {
        self.seen_s.is_none_or(|at| at + seconds <= user.api.now_s)
    }
}

/// Makes a worker that has just registered the only one of the current subscription, and returns the one before it.
pub fn adopt(user: &mut User, worker: Worker) -> Option<Worker> {
    user.is_stale = true;
    let account = user.account_mut();
    account.tasks.register(&worker.code);
    account.worker.replace(worker)
}

/// Starts a worker, and stops the one before it.
pub async fn replace(user: &mut User, mut worker: Worker) -> Result<()> {
    worker.register(user).await?;
    if let Some(old) = adopt(user, worker) {
        old.stop(user).await?;
    }
    user.audit().await.map(drop)
}

/// Takes up to `count` jobs as the current subscription's worker, but none of the tasks in `except`.
pub async fn take(user: &mut User, count: usize, except: &[&str]) -> Result<Vec<Lease>> {
    let mut worker = user.account().worker.clone().expect("it has a worker");
    // Now and then the take comes first, and so finds that the broker has forgotten the worker.
    if worker.is_silent_for(HEARTBEAT_S, user) && user.dice.pick(0..4) > 0 {
        worker.beat(user).await?;
    }
    let item = json!({
        "topic": user.topic_name, "subscription": user.account().name, "lease": "1h", "except_tasks": except,
    });
    let request = json!({"count": count, "consumer": CONSUMER, "registered_as": worker.id, "subscriptions": [item]});
    let mut taken: Taken = user.api.post("/v1/take", &request).await?;
    let leases = match taken.subscriptions.pop() {
        Some(part) => {
            ensure!(part["error"].is_null(), "a valid take is refused: {part}");
            serde_json::from_value::<Messages<Lease>>(part)?.messages
        }
        None => Vec::new(),
    };
    let account = user.account();
    let keeps_order = account.has_key_rules() || account.settings["task_order"] == "sent";
    for lease in &leases {
        let offset = lease.offset;
        let task = user.book.task_of(lease.offset);
        ensure!(
            worker.has(task) || taken.unregistered,
            "a worker gets a job of a task that it has not stated: {offset} of `{task}`"
        );
        ensure!(
            !except.contains(&task) || keeps_order,
            "a take returns a job of a task that it has excepted: {offset} of `{task}`"
        );
    }
    if leases.is_empty() {
        check_idle(user, |task| worker.has(task) && !except.contains(&task))?;
    }
    if taken.unregistered {
        worker.register_again(user).await?;
    }
    user.book.accounts[user.at].worker = Some(worker);
    user.record_deliveries(leases)
}

/// Reports that the handlers of removed jobs have stopped, as a library's worker does. Their keys and places wait for that.
pub async fn stop_handlers(user: &mut User) -> Result<()> {
    for account in &mut user.book.accounts {
        let path = format!("{}/settle", account.path);
        for lease in std::mem::take(&mut account.revoked) {
            // The refused extension is how a worker learns of the removal. Giving back needs no lease.
            for (outcome, settled) in [("extend", 0), ("give_back", 1)] {
                let request = json!([{"receipt": lease.receipt, "outcome": outcome}]);
                let response: Value = user.api.post(&path, &request).await?;
                ensure!(
                    response["settled"] == settled,
                    "`{outcome}` has the wrong result for a removed job: {response}"
                );
            }
            user.is_stale = true;
        }
    }
    Ok(())
}

/// Returns the time on the workers' clock, which begins an hour before the sequence.
fn now_ms(user: &User) -> u64 {
    HOUR_MS + user.api.now_s * 1_000
}

/// Checks that a take has returned nothing only because nothing that it wanted could run.
fn check_idle(user: &User, is_wanted: impl Fn(&str) -> bool) -> Result<()> {
    let book = &user.book;
    let account = user.account();
    let has_rate = account.settings["rate_per_hour"].is_u64();
    if user.is_stale
        || has_rate
        || account.is_paused
        || account.has_breaker()
        || account.has_key_rules()
    {
        return Ok(());
    }
    for job in account.listing.unfinished.values() {
        let offset = job.offset;
        let task = book.task_of(job.offset);
        ensure!(
            job.state != "ready"
                || !is_wanted(task)
                || account.tasks.is(task, Task::may_be_held)
                || book.siblings_and_copies(offset).any(|other| account.holds(other))
                || book.may_expire_by(user.at, offset, user.api.now_s),
            "a job waits although nothing holds its task back: {offset} of `{task}`"
        );
    }
    Ok(())
}
