//! The messages that one subscription owes to its consumers, and how the others have left it.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Result, ensure};
use serde::Deserialize;
use serde_json::Value;

use super::matches;
use super::tasks::Tasks;
use crate::listing::Listing;
use crate::worker::Worker;

#[derive(Default)]
pub struct Account {
    pub name: String,
    /// The subscription's route.
    pub path: String,
    /// Its settings, as the user gave them.
    pub settings: Value,
    /// Whether it is the subscription that has the sequence's features. That one comes first.
    pub is_main: bool,
    pub is_paused: bool,
    pub debts: BTreeMap<u64, Debt>,
    /// The messages that consumers are working on.
    pub held: Vec<Lease>,
    /// The jobs that were removed while its worker ran them, and whose handlers have yet to stop.
    pub revoked: Vec<Lease>,
    /// The copies that were meant for other subscriptions.
    pub not_addressed: BTreeSet<u64>,
    /// The messages that the topic may have been done with when the subscription was created, and that it never got.
    pub(super) spent: BTreeSet<u64>,
    /// The listing at the last audit.
    pub listing: Listing,
    pub exits: Vec<Exit>,
    /// The number of exits that the ledger had at the last audit.
    pub(super) exits_audited: usize,
    /// The offset and the error of each nack and reject, in order.
    pub errors: Vec<(u64, String)>,
    /// For each message whose history was removed on request, the lengths of `exits` and `errors` at that time.
    pub erased: BTreeMap<u64, (usize, usize)>,
    /// Under a rate per key, the times of each key's deliveries.
    pub deliveries: BTreeMap<String, Vec<u64>>,
    /// The result of each ack that had one, by the index of its exit.
    pub results: BTreeMap<usize, Value>,
    pub tasks: Tasks,
    /// The one worker that has registered and not stopped.
    pub worker: Option<Worker>,
}

#[derive(Default)]
pub struct Debt {
    /// The filter that was in force when the message entered excludes it.
    pub is_excluded: bool,
    /// The topic may have reclaimed it before it was replayed. The next audit tells.
    pub(super) is_optional: bool,
    /// A seek has replayed an earlier message of its ordered key since its last delivery.
    pub(super) is_overtaken: bool,
    /// It has a coalesce key, and since its last delivery a seek may have replayed an earlier message, or surely has.
    pub(super) may_rerun: bool,
    pub(super) must_rerun: bool,
    pub(super) was_delivered: bool,
    /// Since its delivery, a newer message with its coalesce key has succeeded.
    pub(super) is_outdated: bool,
    /// It may hold its key: it was delivered, or leased for a push that a pause then called off.
    pub(super) may_hold_key: bool,
    pub is_dead: bool,
    /// Its consumer has released it since its last failure.
    pub is_released: bool,
    /// A reader of the dead letters has acknowledged its dead letter.
    pub is_read: bool,
    /// These two are `None` if the manual leaves them open. They are then taken from the next listing.
    pub due_s: Option<u64>,
    pub failures: Option<u32>,

    pub returned: Option<Return>,
    /// A command since the last audit was free to remove it, for this cause.
    pub may_leave: Option<Cause>,
}

/// The moment of a redrive or of a `run-again`.
#[derive(Copy, Clone)]
pub struct Return {
    pub at_s: u64,
    /// The topic's next offset.
    pub position: u64,
}

#[derive(Debug)]
pub struct Exit {
    pub offset: u64,
    /// Every cause that could explain it.
    pub causes: Vec<Cause>,
    /// False if the message may never have entered.
    pub is_certain: bool,
}

#[derive(Clone, Debug, PartialEq, Deserialize)]
pub struct Lease {
    pub offset: u64,
    pub payload: String,
    /// Empty for a push.
    pub receipt: String,
    #[serde(default)]
    pub is_sqs: bool,
    /// `None` for a push, and over SQS.
    pub last_attempt: Option<bool>,
}

#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum Cause {
    Acked,
    DeadLettered,
    Cancelled,
    Filtered,
    Expired,
    Limit,
    Purged,
    Skipped,
    Replaced,
}

impl Account {
    /// Notes a delivery of a key, and checks that no period has had more than the burst plus the rate allow.
    pub(super) fn count_for_rate(&mut self, key: &str, now_s: u64) -> Result<()> {
        let rate = self.settings["rate_per_key_per_hour"].as_u64();
        let Some((per_hour, burst)) = rate.zip(self.settings["burst_per_key"].as_u64()) else {
            return Ok(());
        };
        let times = self.deliveries.entry(key.to_owned()).or_default();
        times.push(now_s);
        ensure!(
            is_within_rate(times, per_hour, burst),
            "a key exceeds its rate: {key} was delivered at {times:?} s"
        );
        Ok(())
    }

    pub fn new(topic: &str, name: &str, settings: Value) -> Self {
        let path = format!("{topic}/subscriptions/{name}");
        let tasks = Tasks { are_known: settings["task_order"].is_string(), ..Tasks::default() };
        Self { name: name.to_owned(), path, settings, tasks, ..Self::default() }
    }

    pub(super) fn owe(&mut self, offset: u64, message: &Value, due_s: u64) -> &mut Debt {
        self.debts.entry(offset).or_insert(Debt {
            is_excluded: !matches(&self.settings["filter"], message, ""),
            due_s: Some(due_s),
            failures: Some(0),
            ..Debt::default()
        })
    }

    /// Records a redrive or a `run-again`, when the topic's next offset is `position`.
    pub fn take_back(&mut self, offset: u64, position: u64, at_s: u64) {
        let debt = Debt {
            due_s: Some(at_s),
            failures: Some(0),
            returned: Some(Return { at_s, position }),
            ..Debt::default()
        };
        self.not_addressed.remove(&offset);
        self.debts.insert(offset, debt);
    }

    /// Notes that a seek which overlapped with other requests may have had the filter test an excluded message once more.
    pub fn allow_second_test(&mut self) {
        let excluded = self.debts.iter().filter(|(_, debt)| debt.is_excluded);
        for offset in Vec::from_iter(excluded.map(|(offset, _)| *offset)) {
            self.note_exit(offset, vec![Cause::Filtered], false);
        }
    }

    pub fn reschedule(&mut self, offset: u64, due_s: u64) {
        self.debt(offset).due_s = Some(due_s);
    }

    pub fn erase_history(&mut self, offset: u64) {
        let lengths = (self.exits.len(), self.errors.len());
        self.erased.insert(offset, lengths);
    }

    pub fn note_death(&mut self, offset: u64) {
        if !std::mem::replace(&mut self.debt(offset).is_dead, true) {
            self.note_exit(offset, vec![Cause::DeadLettered], true);
        }
    }

    pub(super) fn note_exit(&mut self, offset: u64, causes: Vec<Cause>, is_certain: bool) {
        let is_revoked = self.worker.is_some() && causes != [Cause::Acked];
        let ended = self.held.extract_if(.., |lease| lease.offset == offset);
        self.revoked.extend(ended.filter(|lease| is_revoked && lease.last_attempt.is_some()));
        self.exits.push(Exit { offset, causes, is_certain });
    }

    pub fn debt(&mut self, offset: u64) -> &mut Debt {
        self.debts.get_mut(&offset).expect("the message is unfinished or dead")
    }

    pub fn unfinished(&self) -> impl Iterator<Item = u64> {
        let open = self.debts.iter().filter(|(_, debt)| !debt.is_dead && !debt.is_excluded);
        open.map(|(offset, _)| *offset)
    }

    /// Returns each time that a message has left, oldest first.
    pub fn exits_of(&self, offset: u64) -> impl Iterator<Item = &Exit> {
        self.exits.iter().filter(move |exit| exit.offset == offset)
    }

    /// Returns a message's exits and errors since its history was last removed, oldest first.
    pub fn history_of(&self, offset: u64) -> (Vec<&Exit>, Vec<&String>) {
        let (exits, errors) = self.erased.get(&offset).copied().unwrap_or_default();
        let exits = self.exits[exits..].iter().filter(|it| it.offset == offset);
        let errors = self.errors[errors..].iter().filter(|it| it.0 == offset);
        (exits.collect(), errors.map(|(_, error)| error).collect())
    }

    /// Returns whether it owes a message that no consumer has had since it entered.
    pub fn is_unstarted(&self, offset: u64) -> bool {
        let debt = self.debts.get(&offset);
        debt.is_some_and(|debt| !debt.is_dead && !debt.is_excluded && !debt.was_delivered)
    }

    pub fn holds(&self, offset: u64) -> bool {
        self.held.iter().any(|lease| lease.offset == offset)
    }

    pub fn is_ordered(&self) -> bool {
        self.settings["order_by_key"] == true
    }

    pub fn has_breaker(&self) -> bool {
        self.settings["breaker_probe_ms"].is_u64()
    }

    pub fn has_key_rules(&self) -> bool {
        let rules = ["order_by_key", "fair", "max_in_flight_per_key", "rate_per_key_per_hour"];
        rules.iter().any(|rule| !self.settings[rule].is_null())
    }
}

/// Returns whether no period that ends with the last of these deliveries has had more than the burst plus the rate allow.
pub(super) fn is_within_rate(times_s: &[u64], per_hour: u64, burst: u64) -> bool {
    (1..).zip(times_s.iter().rev()).all(|(count, since_s)| {
        // Each record moves the clock by a microsecond, which no second of the book shows.
        let period_ms = (times_s[times_s.len() - 1] - since_s) * 1_000 + 50;
        count <= burst + per_hour * period_ms / 3_600_000
    })
}
