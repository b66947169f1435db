//! The listings of one subscription: its unfinished messages and its dead letters.

use std::collections::BTreeMap;

use anyhow::{Result, ensure};
use jiff::Timestamp;
use serde::Deserialize;
use serde_json::Value;

use crate::world::Api;

/// Both maps are keyed by the offset in the source topic.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Listing {
    pub unfinished: BTreeMap<u64, Unfinished>,
    pub dead: BTreeMap<u64, DeadLetter>,
    pub counts: Counts,
    /// Whether the user has changed the unfinished messages since, in a way that the counts may not show.
    pub is_outdated: bool,
    /// Whether the dead letters need not be read again while their counts stay the same.
    is_dead_known: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
pub struct Counts {
    backlog: u64,
    pub ready: u64,
    pub in_flight: u64,
    pub scheduled: u64,
    dead: u64,
    next_due: Option<String>,
    pub ledger: Value,
}

#[derive(Clone, Debug, PartialEq, Deserialize)]
pub struct Unfinished {
    pub offset: u64,
    pub payload: String,
    pub state: String,
    pub due: Option<Timestamp>,
    /// The second of `due`, or 0.
    #[serde(skip)]
    pub due_s: u64,
    pub failures: u32,
    pub outage_failures: Option<Value>,
    pub task: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Deserialize)]
pub struct DeadLetter {
    /// The offset in the dead-letter topic.
    pub offset: u64,
    pub source_offset: u64,
    pub payload: String,
    pub reason: String,
    pub deliveries: u32,
    pub task: Option<String>,
}

#[derive(Deserialize)]
struct Page {
    messages: Vec<Unfinished>,
    next: Option<u64>,
}

impl Listing {
    /// Reads the counts of the subscription at `path`, and the listings that may have changed. The broker must be at rest.
    pub async fn read_again(&self, api: &Api, path: &str) -> Result<Self> {
        let counts: Counts = api.get(path).await?;
        let unfinished = if self.is_outdated || counts != self.counts {
            read_unfinished(api, path, "").await?
        } else {
            self.unfinished.clone()
        };
        let deaths = |counts: &Counts| (counts.dead, counts.ledger["dead_lettered"].as_u64());
        let dead = if self.is_dead_known && deaths(&counts) == deaths(&self.counts) {
            self.dead.clone()
        } else {
            read_dead(api, path).await?
        };
        let both = dead.keys().find(|offset| unfinished.contains_key(offset));
        ensure!(both.is_none(), "a message is listed as both unfinished and dead: {both:?}");
        let listing = Self { unfinished, dead, counts, is_outdated: false, is_dead_known: true };
        listing.check_counts().map(|()| listing)
    }

    /// Makes the next audit read everything.
    pub fn forget(&mut self) {
        self.is_outdated = true;
        self.is_dead_known = false;
    }

    pub fn has(&self, offset: u64) -> bool {
        self.unfinished.contains_key(&offset) || self.dead.contains_key(&offset)
    }

    pub fn is_leased(&self, offset: u64) -> bool {
        self.unfinished.get(&offset).is_some_and(|message| message.state == "leased")
    }

    /// Returns the unfinished messages that no consumer holds.
    pub fn waiting(&self) -> impl Iterator<Item = u64> {
        self.unfinished.keys().copied().filter(|offset| !self.is_leased(*offset))
    }

    fn check_counts(&self) -> Result<()> {
        let with = |state| self.unfinished.values().filter(|it| it.state == state).count();
        let listed = [self.unfinished.len(), with("ready"), with("leased"), self.dead.len()];
        let counts = &self.counts;
        ensure!(
            listed.map(|count| count as u64)
                == [counts.backlog, counts.ready, counts.in_flight, counts.dead]
                && counts.ledger["unfinished"] == counts.backlog,
            "the counts differ from the listings: {listed:?} are unfinished, ready, leased and dead, but {counts:?}"
        );
        Ok(())
    }
}

/// Lists the unfinished messages that match `conditions`, a part of a query string such as `&state=leased`.
pub async fn read_unfinished(
    api: &Api,
    path: &str,
    conditions: &str,
) -> Result<BTreeMap<u64, Unfinished>> {
    let mut messages = BTreeMap::new();
    let mut next = Some(0);
    while let Some(from) = next {
        let page: Page = api.get(&format!("{path}/messages?from={from}{conditions}")).await?;
        for mut message in page.messages {
            message.due_s = message.due.map_or(0, |due| api.second_of(due));
            messages.insert(message.offset, message);
        }
        next = page.next;
    }
    Ok(messages)
}

pub async fn read_dead(api: &Api, path: &str) -> Result<BTreeMap<u64, DeadLetter>> {
    let mut letters = BTreeMap::new();
    let mut next = Some(format!("{path}/dead"));
    while let Some(page) = next {
        let response = api.request("GET", &page, &Value::Null).await?;
        for letter in response.json::<Vec<DeadLetter>>()? {
            let twin = letters.insert(letter.source_offset, letter);
            ensure!(twin.is_none(), "a message has two dead letters: {twin:?}");
        }
        next = response.next_page.map(|query| format!("{path}/dead{query}"));
    }
    Ok(letters)
}
