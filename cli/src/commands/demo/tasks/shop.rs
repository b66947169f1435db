//! The shop's tasks. A job's fate depends only on its number and on the bank, so every run looks alike.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};

use millpond_client::Message;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::sync::RwLock;

use crate::commands::demo::workload::{labelled, order_id};

/// The queue that the libraries use by default.
pub const TOPIC: &str = "tasks";
pub const SUBSCRIPTION: &str = "run";
/// The task that needs the bank.
pub const CHARGE: &str = "charge";
const CALL_WEBHOOK: &str = "call_webhook";
const SYNC_CONTACT: &str = "sync_contact";
const TASK_HEADER: &str = "millpond-task";
/// The code that the libraries give to the errors in `outage_for`.
const OUTAGE: u32 = 69;

#[rustfmt::skip]
pub static TASKS: [Task; 8] = [
    Task { name: CHARGE,           every_ms: 700,   run_ms: 120 },
    Task { name: CALL_WEBHOOK,     every_ms: 1_500, run_ms: 200 },
    Task { name: SYNC_CONTACT,     every_ms: 2_000, run_ms: 150 },
    Task { name: "update_stock",   every_ms: 1_000, run_ms: 20 },
    Task { name: "send_email",     every_ms: 1_000, run_ms: 60 },
    Task { name: "check_address",  every_ms: 2_000, run_ms: 90 },
    Task { name: "print_label",    every_ms: 3_000, run_ms: 400 },
    Task { name: "render_invoice", every_ms: 3_000, run_ms: 1_800 },
];

pub struct Task {
    pub name: &'static str,
    /// The average time between two of its jobs.
    pub every_ms: u64,
    pub run_ms: u64,
}

impl Task {
    /// Returns its job for the order with this number.
    pub fn job(&self, number: u64) -> Message {
        let arguments = json!({"number": number, "order": order_id(number)});
        labelled(arguments.to_string(), order_id(number)).header(TASK_HEADER, self.name)
    }

    /// Returns its settings, as a worker states them.
    pub fn policy(&self) -> Value {
        json!({"task": self.name, "max_attempts": 3, "backoff_initial": "1s", "breaker_codes": [OUTAGE]})
    }
}

/// The state that the tasks share.
#[derive(Default)]
pub struct Shop {
    /// A worker holds this until it has reported an outcome, so that no failure arrives after the outage has ended.
    pub is_bank_down: RwLock<bool>,
    /// The attempts that successful charges had used up before, by the broker's count.
    pub attempts_spent: AtomicU64,
    /// The last order whose `sync_contact` has died. Up to this one, the bug counts as fixed.
    fixed_up_to: AtomicU64,
}

/// A job, as a take returns it.
#[derive(Deserialize)]
pub struct TakenJob {
    pub receipt: String,
    attempt: u64,
    last_attempt: bool,
    headers: Option<BTreeMap<String, String>>,
    payload: Option<String>,
}

/// The result of a run, as the fields of a settlement.
#[derive(Serialize)]
#[serde(tag = "outcome", rename_all = "snake_case")]
pub enum Outcome {
    Ack,
    Nack { code: u32, reason: &'static str },
}

impl TakenJob {
    /// Returns its task. A visitor's own message may name none.
    pub fn task(&self) -> Option<&'static Task> {
        let name = self.headers.as_ref()?.get(TASK_HEADER)?;
        TASKS.iter().find(|task| task.name == name)
    }

    /// Decides the job's outcome, and passes it to `settle`.
    pub async fn finish<F: Future>(
        &self,
        shop: &Shop,
        settle: impl FnOnce(Outcome) -> F,
    ) -> F::Output {
        let is_bank_down = shop.is_bank_down.read().await;
        let failure = |code, reason| Outcome::Nack { code, reason };
        let number = self.number();
        let is_fixed = number <= shop.fixed_up_to.load(Ordering::Relaxed);
        let outcome = match self.task().map(|task| task.name) {
            Some(CHARGE) if *is_bank_down => failure(OUTAGE, "ConnectionError: the bank is down"),
            Some(CHARGE) => {
                shop.attempts_spent.fetch_add(self.attempt - 1, Ordering::Relaxed);
                Outcome::Ack
            }
            Some(CALL_WEBHOOK) if number % 17 == 5 && self.attempt < 3 => {
                failure(0, "HTTPError: 502 Bad Gateway")
            }
            Some(SYNC_CONTACT) if number % 23 == 3 && !is_fixed => {
                if self.last_attempt {
                    shop.fixed_up_to.fetch_max(number, Ordering::Relaxed);
                }
                failure(0, "KeyError: 'email'")
            }
            _ => Outcome::Ack,
        };
        settle(outcome).await
    }

    /// Returns the number in its arguments. A visitor's own job counts as number 0, which has no fault.
    fn number(&self) -> u64 {
        let payload = self.payload.as_deref().unwrap_or_default();
        let arguments: Value = serde_json::from_str(payload).unwrap_or_default();
        arguments["number"].as_u64().unwrap_or(0)
    }
}
