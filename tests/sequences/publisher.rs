//! The requests that store messages, and the reasons for which the manual lets the broker refuse them.

use anyhow::{Context, Result, ensure};
use serde::Deserialize;
use serde_json::{Value, json};

use crate::book::{Cause, Lease, matches};
use crate::http::Response;
use crate::listing::DeadLetter;
use crate::operations::coalesce;
use crate::user::{Messages, User};
use crate::world::Request;

/// The number of refused batches that are kept to be sent again.
const POSTPONED_MAX: usize = 3;

/// A request that stores messages. `of` names a subscription.
#[derive(Debug)]
pub enum Write {
    Batch(Vec<Value>),
    SqsSend(Value),
    AckAndPublish { of: String, lease: Lease, successor: Value },
    Resend { of: String, letter: DeadLetter, payload: String, target: &'static str },
}

#[derive(Deserialize)]
struct Published {
    offset: u64,
    duplicate: bool,
}

impl User {
    /// Sends a write and returns whether it succeeded. A write that is told to try later is kept in `postponed`.
    pub async fn write(&mut self, write: Write) -> Result<bool> {
        if self.book.limit().is_some() {
            self.refresh().await?;
        }
        if !self.select_source(&write) {
            return Ok(false);
        }
        let response = match &write {
            Write::Batch(messages) => self.api.send(&self.batch_request(messages)).await?,
            Write::SqsSend(message) => {
                let request = self.queue.as_ref().context("no queue")?.send_request(message);
                self.api.sqs("SendMessage", &request).await?
            }
            Write::AckAndPublish { lease, successor, .. } => {
                let mut body = json!({"receipt": lease.receipt, "messages": [successor]});
                body["messages"][0]["topic"] = self.topic_name.as_str().into();
                self.api.request("POST", &self.route("/ack-and-publish"), &body).await?
            }
            Write::Resend { letter, payload, target, .. } => {
                let path = self.route(&format!("/dead/{}/resend", letter.offset));
                self.api
                    .request("POST", &path, &json!({"payload": payload, "target": target}))
                    .await?
            }
        };
        if response.says_try_later() {
            let count = if let Write::Batch(all) = &write { all.len() } else { 1 };
            ensure!(
                self.lacks_room(&write, count),
                "a publish is refused within the limit: {}",
                response.body
            );
            if self.postponed.len() < POSTPONED_MAX || !matches!(write, Write::Batch(_)) {
                self.postponed.push(write);
            }
            return Ok(false);
        }
        if (400..500).contains(&response.status) && self.may_refuse(&write) {
            return Ok(false);
        }
        self.record_write(write, &response)?;
        self.api.settle_down().await?;
        Ok(true)
    }

    pub fn batch_request(&self, messages: &[Value]) -> Request {
        Request::post(format!("{}/messages/batch", self.topic), json!(messages))
    }

    pub fn record_write(&mut self, write: Write, response: &Response) -> Result<()> {
        self.is_stale = true;
        match write {
            Write::Batch(messages) => self.record_batch(messages, response),
            Write::SqsSend(message) => {
                self.book.accept(message, self.api.now_s);
                response.expect_success()
            }
            Write::AckAndPublish { lease, successor, .. } => {
                let results = response.json::<Messages<Published>>()?.messages;
                ensure!(
                    results.iter().all(|result| result.offset != lease.offset),
                    "the successor of a job is discarded as a repeat: of {}",
                    lease.offset
                );
                self.book.finish(self.at, lease.offset, Cause::Acked)?;
                self.record_batch(vec![successor], response)
            }
            Write::Resend { letter, payload, target, .. } => {
                let told = response.json::<Value>()?["offset"].clone();
                let mut copy = self.book.copy_of(letter.source_offset);
                copy["payload"] = payload.into();
                self.account_mut().debts.remove(&letter.source_offset);
                let is_addressed = |index| index == self.at || target == "topic";
                let offset = self.book.accept_for(copy, self.api.now_s, is_addressed);
                ensure!(told == offset, "a resend reports a wrong offset: {told}, not {offset}");
                Ok(())
            }
        }
    }

    fn record_batch(&mut self, messages: Vec<Value>, response: &Response) -> Result<()> {
        let results = response.json::<Messages<Published>>()?.messages;
        ensure!(results.len() == messages.len(), "a batch lacks results: {}", response.body);
        for (message, result) in messages.into_iter().zip(results) {
            // Another duplicate is the repeat of a request whose response was lost, so the book does not have it yet.
            if result.duplicate && message["unique"] == true {
                self.book.check_repeat(&message, result.offset)?;
            } else if result.duplicate && message["coalesce_key"].is_string() {
                coalesce::check_repeat(&self.book, &message, result.offset, self.api.now_s)?;
            } else {
                let offset = self.book.accept(message, self.api.now_s);
                ensure!(
                    result.offset == offset,
                    "a publish gets a wrong offset: {}, not {offset}",
                    result.offset
                );
            }
        }
        Ok(())
    }

    /// Makes the subscription of a write the current one. Returns false if its lease or its dead letter is gone by now.
    fn select_source(&mut self, write: &Write) -> bool {
        let mut accounts = self.book.accounts.iter();
        let found = match write {
            Write::Batch(_) | Write::SqsSend(_) => return true,
            Write::AckAndPublish { of, lease, .. } => {
                accounts.position(|it| it.name == *of && it.held.contains(lease))
            }
            Write::Resend { of, letter, .. } => accounts.position(|it| {
                it.name == *of && it.listing.dead.get(&letter.source_offset) == Some(letter)
            }),
        };
        self.at = found.unwrap_or(self.at);
        found.is_some()
    }

    /// Returns whether a write of `count` messages may find the topic full. An ack may take it to twice its limit.
    fn lacks_room(&self, write: &Write, count: usize) -> bool {
        let factor = match write {
            Write::AckAndPublish { .. } => 2,
            _ => 1,
        };
        let limit = self.book.limit();
        limit.is_some_and(|limit| self.book.size() + count > factor * limit)
    }

    /// Returns whether the manual gives a reason to refuse this write for good.
    fn may_refuse(&self, write: &Write) -> bool {
        let book = &self.book;
        match write {
            Write::Batch(messages) => {
                let delay_ms = messages
                    .iter()
                    .filter_map(|it| it["delay_ms"].as_u64().or(it["debounce_ms"].as_u64()))
                    .max();
                let ends_first = |life_ms: &Value| life_ms.is_u64() && life_ms.as_u64() <= delay_ms;
                let is_oversized =
                    !book.evicts() && book.limit().is_some_and(|limit| messages.len() > limit);
                let is_too_old =
                    book.accounts.iter().all(|it| ends_first(&it.settings["max_age_ms"]));
                is_oversized
                    || ends_first(&book.topic["ttl_ms"])
                    || (is_too_old && !book.accounts.is_empty())
            }
            Write::Resend { letter, target, .. } => {
                let account = self.account();
                let source = letter.source_offset;
                let mut recipients =
                    book.accounts.iter().filter(|it| it.name == account.name || *target == "topic");
                account.settings["block_key_on_dead"] == true
                    || account.debts[&source].is_read
                    || recipients
                        .all(|it| !matches(&it.settings["filter"], book.message(source), ""))
            }
            Write::AckAndPublish { .. } => !book.evicts() && self.lacks_room(write, 1),
            Write::SqsSend(_) => false,
        }
    }
}
