//! The routes that a dashboard polls. Their responses stay small, however many topics the broker has.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use millpond_protocol::control::{SubscriptionView, TopicView};
use millpond_queue::{ConsumerInfo, SubscriptionCounters};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::request::ApiRequest;
use super::response::{Handled, ok};
use crate::http::refusal::Refusal;
use crate::service::overview::{self, Overview, Row};
use crate::views::{self, timestamp::rfc3339};

/// The maximum number of subscriptions listed as needing attention.
const ATTENTION_MAX: usize = 20;
const ROWS_DEFAULT: u32 = 25;
const ROWS_MAX: u32 = 200;

/// The part of a list that a request asks for.
struct Window {
    /// In lower case.
    search: String,
    skip: usize,
    limit: usize,
}

#[derive(Copy, Clone, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Sort {
    #[default]
    Name,
    Backlog,
    Dead,
    Oldest,
}

pub(super) async fn show(mut request: ApiRequest) -> Handled {
    let window = Window::read(&mut request)?;
    let sort: Sort = request.url.decode("sort")?.unwrap_or_default();
    let with_dead = request.url.flag("with_dead")?;
    let mut reply = Box::pin(overview::overview(&request.context, &request.caller)).await?;
    let Overview { status, rows } = &mut reply.value;
    let topics = std::mem::take(&mut status.topics);

    let mut attention: Vec<_> = rows.iter().filter(|row| !row.problems.is_empty()).collect();
    attention.sort_by_key(|row| (row.problems[0], Reverse(row.view.backlog + row.view.dead)));
    let is_match = |Row { view, .. }: &&Row| {
        (view.dead > 0 || !with_dead) && window.matches(&format!("{}/{}", view.topic, view.name))
    };
    let mut matches: Vec<_> = rows.iter().filter(is_match).collect();
    matches.sort_by_key(|row| Reverse(sort.key(&row.view)));

    let mut body = views::status(status);
    body.as_object_mut().map(|fields| fields.remove("topics"));
    body["totals"] = totals(&topics, rows);
    body["attention_total"] = json!(attention.len());
    body["attention"] = attention.into_iter().take(ATTENTION_MAX).map(row).collect();
    body["matches"] = json!(matches.len());
    body["subscriptions"] = window.of(matches).map(row).collect();
    ok(&body)
}

pub(super) async fn topics(mut request: ApiRequest) -> Handled {
    let window = Window::read(&mut request)?;
    let with_dead = request.url.flag("dead_letter_topics")?;
    let reply = Box::pin(overview::overview(&request.context, &request.caller)).await?;
    let mut sums = BTreeMap::<&str, (u64, u64)>::new();
    for Row { view, .. } in &reply.rows {
        let (backlog, dead) = sums.entry(&view.topic).or_default();
        *backlog += view.backlog;
        *dead += view.dead;
    }
    let is_match = |topic: &&TopicView| {
        (with_dead || topic.dead_letters.is_none()) && window.matches(&topic.name)
    };
    let matches: Vec<_> = reply.status.topics.iter().filter(is_match).collect();
    let topic = |view: &TopicView| {
        let (backlog, dead) = sums.get(view.name.as_str()).copied().unwrap_or_default();
        let mut object = views::topic(view);
        (object["backlog"], object["dead"]) = (json!(backlog), json!(dead));
        object
    };
    let count = matches.len();
    ok(&json!({"matches": count, "topics": window.of(matches).map(topic).collect::<Value>()}))
}

pub(super) async fn activity(request: ApiRequest) -> Handled {
    let details = overview::details(&request.context, &request.caller, request.names());
    let details = Box::pin(details).await?;
    let mut body = row(&details.row);
    body["now"] = json!(rfc3339(details.now));
    body["sessions"] = details.consumers.iter().map(consumer).collect();
    body["ledger"] = details.ledger.as_ref().map(views::ledger).into();
    if let Some(lanes) = &details.lanes {
        body["lanes"] = views::lanes(lanes);
    }
    ok(&body)
}

impl Window {
    fn read(request: &mut ApiRequest) -> Result<Self, Refusal> {
        let url = &mut request.url;
        Ok(Self {
            search: url.text("search")?.unwrap_or_default().to_ascii_lowercase(),
            skip: url.count("skip", 0, u32::MAX)?.unwrap_or(0) as usize,
            limit: url.count("limit", 0, ROWS_MAX)?.unwrap_or(ROWS_DEFAULT) as usize,
        })
    }

    fn matches(&self, name: &str) -> bool {
        name.to_ascii_lowercase().contains(&self.search)
    }

    fn of<T>(&self, all: Vec<T>) -> impl Iterator<Item = T> {
        all.into_iter().skip(self.skip).take(self.limit)
    }
}

impl Sort {
    /// Returns the figure to sort by, greatest first. The sort is stable, and the rows start in name order.
    fn key(self, view: &SubscriptionView) -> u64 {
        match self {
            Self::Name => 0,
            Self::Backlog => view.backlog,
            Self::Dead => view.dead,
            Self::Oldest => view.oldest_ready_ms.unwrap_or(0),
        }
    }
}

fn totals(topics: &[TopicView], rows: &[Row]) -> Value {
    let ordinary = || topics.iter().filter(|topic| topic.dead_letters.is_none());
    let sum = |of: fn(&Row) -> u64| rows.iter().map(of).fold(0, u64::saturating_add);
    let mut all = SubscriptionCounters::default();
    all.delivered = sum(|row| row.activity.counters.delivered);
    all.acked = sum(|row| row.activity.counters.acked);
    all.failed = sum(|row| row.activity.counters.failed);
    all.dead = sum(|row| row.activity.counters.dead);
    json!({
        "topics": ordinary().count(),
        "subscriptions": rows.len(),
        "published": ordinary().map(|topic| topic.next.0).fold(0, u64::saturating_add),
        "backlog": sum(|row| row.view.backlog),
        "ready": sum(|row| row.view.ready),
        "in_flight": sum(|row| row.view.in_flight),
        "scheduled": sum(|row| row.view.scheduled),
        "dead": sum(|row| row.view.dead),
        "oldest_ready_ms": rows.iter().filter_map(|row| row.view.oldest_ready_ms).max(),
        "counters": counters(&all),
    })
}

fn row(row: &Row) -> Value {
    let activity = &row.activity;
    let mut object = views::subscription(&row.view);
    object["problems"] = json!(row.problems);
    object["counters"] = counters(&activity.counters);
    object["last_dead_at"] = json!(activity.last_dead_at.map(rfc3339));
    object["last_take_at"] = json!(activity.last_take_at.map(rfc3339));
    if let Some(breaker) = &activity.breaker {
        object["breaker"] = views::breaker(breaker);
    }
    object
}

fn counters(counters: &SubscriptionCounters) -> Value {
    json!({
        "delivered": counters.delivered,
        "acked": counters.acked,
        "failed": counters.failed,
        "dead": counters.dead,
    })
}

fn consumer(consumer: &ConsumerInfo) -> Value {
    json!({
        "name": consumer.name,
        "opened_at": rfc3339(consumer.opened_at),
        "in_flight": consumer.leases,
        "connected": consumer.is_connected,
    })
}
