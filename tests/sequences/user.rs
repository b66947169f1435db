//! A user of one topic, who writes every response into the book. `publisher` and `consumer` have the user's programs.

use anyhow::{Context, Result};
use serde::Deserialize;
use serde_json::{Value, json};

use crate::book::{Account, Book, Effect};
use crate::dice::Dice;
use crate::features::{Feature, Plan};
use crate::jobs::count;
use crate::listing::Listing;
use crate::operations::lifecycle;
use crate::publisher::Write;
use crate::push::{self, Webhook};
use crate::reader::Reader;
use crate::sqs::Queue;
use crate::task_views;
use crate::worker::{self, Worker};
use crate::world::Api;

pub struct User {
    pub api: Api,
    pub dice: Dice,
    pub plan: Plan,
    pub book: Book,
    /// The index of the subscription on which the current operation acts.
    pub at: usize,
    /// Whether the broker may have changed messages by itself since the last audit.
    pub is_stale: bool,
    pub topic_name: String,
    /// The route of the topic.
    pub topic: String,
    /// The name of the subscription that was there before any message, if any.
    pub first_subscription: String,
    /// The subscriptions that were deleted. Their dead letters must stay.
    pub deleted: Vec<Account>,
    /// These three belong to the main subscription.
    pub queue: Option<Queue>,
    pub webhook: Option<Webhook>,
    pub reader: Option<Reader>,
    /// The route of the schedule, while it runs.
    pub schedule: Option<String>,
    pub slots_fired: u64,
    /// The task whose jobs all fail for now.
    pub task_down: Option<&'static str>,
    pub names_made: u64,
    /// The requests that were refused with "try later".
    pub postponed: Vec<Write>,
    /// The reasons of `explain` whose remedy was followed.
    pub remedies: Vec<String>,
}

#[derive(Deserialize)]
pub struct Messages<T> {
    pub messages: Vec<T>,
}

impl User {
    /// Creates the topic, the subscriptions and the schedule of the plan.
    pub async fn set_up(api: Api, mut dice: Dice, plan: Plan, name: &str) -> Result<Self> {
        let queue = if plan.has(Feature::Sqs) {
            Some(Queue::create(&api, &plan, name, &mut dice).await?)
        } else {
            None
        };
        let topic_name = queue.as_ref().map_or(name, |queue| &queue.name).to_owned();
        let mut user = Self {
            api,
            dice,
            book: Book::new(plan.topic.clone()),
            plan,
            at: 0,
            is_stale: true,
            topic: format!("/v1/topics/{topic_name}"),
            topic_name,
            first_subscription: String::new(),
            deleted: Vec::new(),
            queue,
            webhook: None,
            reader: None,
            schedule: None,
            slots_fired: 0,
            task_down: None,
            names_made: 0,
            postponed: Vec::new(),
            remedies: Vec::new(),
        };
        lifecycle::set_up(&mut user).await?;
        if user.plan.has(Feature::Push) {
            push::set_up(&mut user).await?;
        }
        user.reader = Reader::subscribe(&user, "earliest").await?;
        if user.plan.has(Feature::Tasks) && !user.book.accounts.is_empty() && user.dice.coin() {
            let worker = Worker::random(&mut user);
            worker::replace(&mut user, worker).await?;
        }
        if let Some(mut settings) = user.plan.schedule.clone() {
            settings["topic"] = user.topic_name.as_str().into();
            let path = user.schedule.insert(format!("/v1/schedules/{name}"));
            user.api.change("PUT", path, &settings).await?;
        }
        Ok(user)
    }

    /// Lets time pass, and records what the schedule has published meanwhile.
    pub async fn sleep(&mut self, seconds: u64) -> Result<()> {
        self.api.sleep(seconds).await?;
        self.is_stale = true;
        self.record_slots(seconds).await
    }

    /// Records the slots that have fired within the last `seconds`.
    pub async fn record_slots(&mut self, seconds: u64) -> Result<()> {
        let Some(path) = &self.schedule else {
            return Ok(());
        };
        let fired = count(&self.api.get(path).await?, "fired")?;
        for _ in std::mem::replace(&mut self.slots_fired, fired)..fired {
            let offset = self.book.accept(slot(), self.api.now_s - seconds);
            self.book.messages[offset as usize].at_most_later_s = seconds;
        }
        Ok(())
    }

    /// Lists every subscription and audits the listings against the book.
    pub async fn audit(&mut self) -> Result<Effect> {
        self.api.settle_down().await?;
        worker::stop_handlers(self).await?;
        let mut listings = Vec::new();
        let mut changed = Vec::new();
        for account in &self.book.accounts {
            let listing = account.listing.read_again(&self.api, &account.path).await?;
            changed.push(listing != account.listing);
            listings.push(listing);
        }
        let topic: Option<Value> = if self.book.unclaimed().is_empty() {
            None
        } else {
            Some(self.api.get(&self.topic).await?)
        };
        self.is_stale = false;
        let effect = self.book.audit(listings, topic.as_ref(), self.api.now_s)?;
        for (account, has_changed) in self.book.accounts.iter().zip(changed) {
            if account.tasks.are_known && has_changed {
                let checked = task_views::check(self, account).await;
                checked.with_context(|| format!("in `{}`", account.name))?;
            }
        }
        // Only the audit has shown which jobs were evicted.
        worker::stop_handlers(self).await?;
        Ok(effect)
    }

    /// Audits, unless the listings are current.
    pub async fn refresh(&mut self) -> Result<()> {
        if self.is_stale {
            self.audit().await?;
        }
        Ok(())
    }

    /// Reads the topic's first offset, and audits its figures. The listings must be current.
    pub async fn read_topic(&mut self) -> Result<Value> {
        let topic = self.api.get(&self.topic).await?;
        self.book.audit_topic(&topic, self.api.now_s, &mut Effect::default())?;
        Ok(topic)
    }

    pub fn new_name(&mut self, prefix: &str) -> String {
        self.names_made += 1;
        format!("{prefix}{}", self.names_made)
    }

    /// Returns a message with a payload of its own, which the filter of the feature `Filter` lets through.
    pub fn new_message(&mut self, key: &str) -> Value {
        json!({"payload": self.new_name("m"), "key": key, "headers": {"region": "eu"}})
    }

    /// Returns the current subscription for a change, after which the next audit reads its listing in any case.
    pub fn account_mut(&mut self) -> &mut Account {
        let account = &mut self.book.accounts[self.at];
        account.listing.is_outdated = true;
        account
    }

    pub fn account(&self) -> &Account {
        &self.book.accounts[self.at]
    }

    /// Returns the listing of the current subscription at the last audit.
    pub fn listing(&self) -> &Listing {
        &self.account().listing
    }

    /// Returns a route below the current subscription.
    pub fn route(&self, rest: &str) -> String {
        format!("{}{rest}", self.account().path)
    }

    /// Returns the SQS queue if it is the current subscription.
    pub fn current_queue(&self) -> Option<&Queue> {
        self.queue.as_ref().filter(|_| self.at == 0)
    }

    /// Returns whether the broker pushes the messages of the current subscription.
    pub fn is_pushed(&self) -> bool {
        self.webhook.is_some() && self.at == 0
    }

    /// Returns the route of the main subscription's dead-letter topic.
    pub fn dead_letter_topic(&self) -> String {
        match &self.queue {
            Some(queue) => format!("/v1/topics/{}", queue.dead_letter_name),
            None => format!("{}.{}.dead", self.topic, self.book.accounts[0].name),
        }
    }
}

/// Returns the message that the schedule publishes.
pub fn slot() -> Value {
    json!({"payload": "slot", "key": "s", "headers": {"region": "eu"}})
}
