//! The routes that a dashboard polls. Their responses stay small, however many topics the broker has.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use millpond_api::json::request::query::{self, Sort};
use millpond_api::json::{
    self, Breaker, Counters, Failing, Lanes, Session, SubscriptionActivity, SubscriptionRow, Time,
    TopicOverview, TopicRow, Totals,
};
use millpond_protocol::call::{ShowStats, StatsSpan, TaskProblemKind};
use millpond_protocol::control::{SubscriptionView, TopicView};
use millpond_queue::{ConsumerInfo, Orphans, TakerInfo};

use crate::health::problems::{self, Code, Problem, Row, Waits};
use crate::http::native::io::request::ApiRequest;
use crate::http::native::io::response::{Handled, ok};
use crate::service::monitoring::overview::{self, Overview};
use crate::service::monitoring::stats::Flows;

/// The maximum number of subscriptions listed as needing attention.
const ATTENTION_MAX: usize = 20;
/// The maximum number of a subscription's waiting tasks, and of its tasks' problems.
const TASKS_LISTED_MAX: usize = 100;

/// The part of a list that a request asks for.
struct Window {
    /// In lower case.
    search: String,
    skip: usize,
    limit: usize,
}

pub(crate) async fn show(mut request: ApiRequest) -> Handled {
    let query::Overview { window, with_dead, sort } = request.query()?;
    let window = Window::new(window);
    let sort = sort.unwrap_or_default();
    let reply = Box::pin(overview::overview(&request.context, &request.caller)).await?;
    let Overview { status, rows, topic_problems, flows, orphans } = &reply.value;
    let topic_problems = problems::list(&[], topic_problems);

    let mut attention: Vec<_> = rows.iter().filter(|row| !row.problems.is_empty()).collect();
    attention.sort_by_key(|row| (row.problems[0], Reverse(row.view.backlog + row.view.dead)));
    let is_match = |Row { view, .. }: &&Row| {
        (view.dead > 0 || !with_dead) && window.matches(&format!("{}/{}", view.topic, view.name))
    };
    let mut matches: Vec<_> = rows.iter().filter(is_match).collect();
    matches.sort_by_key(|row| Reverse(sort_key(sort, &row.view)));

    ok(&json::Overview {
        broker: status.into(),
        totals: totals(&status.topics, rows),
        attention_total: attention.len(),
        attention: attention.into_iter().take(ATTENTION_MAX).map(|it| row(it, flows)).collect(),
        topic_problems: topic_problems.problems.iter().map(Into::into).collect(),
        matches: matches.len(),
        subscriptions: window.of(matches).map(|it| row(it, flows)).collect(),
        deleted_with_dead: orphans.iter().map(deleted).collect(),
    })
}

pub(crate) async fn topics(mut request: ApiRequest) -> Handled {
    let query::TopicOverview { window, dead_letter_topics } = request.query()?;
    let window = Window::new(window);
    let reply = Box::pin(overview::overview(&request.context, &request.caller)).await?;
    let mut sums = BTreeMap::<&str, (u64, u64)>::new();
    for Row { view, .. } in &reply.rows {
        let (backlog, dead) = sums.entry(&view.topic).or_default();
        *backlog += view.backlog;
        *dead += view.dead;
    }
    let is_match = |topic: &&TopicView| {
        (dead_letter_topics || topic.dead_letters.is_none()) && window.matches(&topic.name)
    };
    let matches: Vec<_> = reply.status.topics.iter().filter(is_match).collect();
    let count = matches.len();
    let topics = window.of(matches).map(|view| {
        let (backlog, dead) = sums.get(view.name.as_str()).copied().unwrap_or_default();
        TopicRow { topic: view.into(), backlog, dead }
    });
    ok(&TopicOverview { matches: count, topics: topics.collect() })
}

pub(crate) async fn activity(request: ApiRequest) -> Handled {
    let (topic, subscription) = request.names();
    let details = overview::details(&request.context, &request.caller, topic, subscription);
    let details = Box::pin(details).await?;
    ok(&SubscriptionActivity {
        row: row(&details.row, &details.flows),
        now: Time(details.now),
        sessions: details.consumers.iter().map(session).collect(),
        takers: details.takers.iter().map(taker).collect(),
        ledger: details.ledger.as_ref().map(json::Ledger::from),
        lanes: details.lanes.as_ref().map(Lanes::from),
    })
}

pub(crate) async fn stats(mut request: ApiRequest) -> Handled {
    let query::Stats { topic, subscription, span } = request.query()?;
    let call = ShowStats { topic, subscription, span: span.unwrap_or(StatsSpan::Hour) };
    ok(&json::Stats::from(&*request.run(call).await?))
}

impl Window {
    fn new(query::Window { search, skip, limit }: query::Window) -> Self {
        Self {
            search: search.unwrap_or_default().to_ascii_lowercase(),
            skip: skip as usize,
            limit: limit as usize,
        }
    }

    fn matches(&self, name: &str) -> bool {
        name.to_ascii_lowercase().contains(&self.search)
    }

    fn of<T>(&self, all: Vec<T>) -> impl Iterator<Item = T> {
        all.into_iter().skip(self.skip).take(self.limit)
    }
}

/// Returns the figure to sort by, greatest first. The sort is stable, and the rows start in name order.
fn sort_key(sort: Sort, view: &SubscriptionView) -> u64 {
    match sort {
        Sort::Name => 0,
        Sort::Backlog => view.backlog,
        Sort::Dead => view.dead,
        Sort::Oldest => view.oldest_ready_ms.unwrap_or(0),
    }
}

fn totals(topics: &[TopicView], rows: &[Row]) -> Totals {
    let ordinary = || topics.iter().filter(|topic| topic.dead_letters.is_none());
    let sum = |of: fn(&Row) -> u64| rows.iter().map(of).fold(0, u64::saturating_add);
    Totals {
        topics: ordinary().count(),
        subscriptions: rows.len(),
        published: ordinary().map(|topic| topic.next.0).fold(0, u64::saturating_add),
        backlog: sum(|row| row.view.backlog),
        ready: sum(|row| row.view.ready),
        in_flight: sum(|row| row.view.in_flight),
        scheduled: sum(|row| row.view.scheduled),
        dead: sum(|row| row.view.dead),
        oldest_ready_ms: rows.iter().filter_map(|row| row.view.oldest_ready_ms).max(),
        counters: Counters {
            delivered: sum(|row| row.activity.counters.delivered),
            acked: sum(|row| row.activity.counters.acked),
            failed: sum(|row| row.activity.counters.failed),
            dead: sum(|row| row.activity.counters.dead),
        },
    }
}

fn deleted(orphans: &Orphans) -> json::DeletedSubscription<'_> {
    json::DeletedSubscription {
        topic: &orphans.topic,
        name: &orphans.subscription,
        dead: orphans.count,
    }
}

fn row<'a>(
    Row {
        view,
        activity,
        failing,
        mostly_failing,
        waits,
        problems,
        own_problems,
        task_problems,
        ..
    }: &'a Row,
    flows: &Flows,
) -> SubscriptionRow<'a> {
    let counters = &activity.counters;
    let of_rate = mostly_failing.map(|rate| Failing {
        attempts: rate.failed,
        succeeded: rate.attempts - rate.failed,
        since: Time(rate.since),
    });
    let of_streak = failing.map(|streak| Failing {
        attempts: streak.failures,
        succeeded: 0,
        since: Time(streak.first_at),
    });
    let listed = task_problems.iter().take(TASKS_LISTED_MAX);
    SubscriptionRow {
        subscription: view.into(),
        problems,
        own_problems: own_problems.iter().filter_map(own_problem).collect(),
        counters: Counters {
            delivered: counters.delivered,
            acked: counters.acked,
            failed: counters.failed,
            dead: counters.dead,
        },
        rates: flows
            .rates(view.id)
            .map(|it| json::Rates { in_per_s: it.in_per_s, out_per_s: it.out_per_s }),
        last_dead_at: activity.last_dead_at.map(Time),
        consumed: activity.is_consumed,
        last_take_at: activity.last_take_at.map(Time),
        breaker: activity.breaker.as_ref().map(Breaker::from),
        breaks_by_task: activity.breaks_by_task,
        failing: of_rate.or(of_streak),
        waiting_tasks: waiting_tasks(waits, task_problems),
        task_problems: listed.filter_map(task_problem).collect(),
    }
}

fn own_problem(problem: &Problem) -> Option<json::OwnProblem<'_>> {
    Some(json::OwnProblem {
        kind: problem.code.in_subscription()?,
        text: &problem.text,
        since: problem.since.map(Time),
    })
}

fn task_problem(problem: &Problem) -> Option<json::ProblemOfTask<'_>> {
    let Code::Task(kind) = problem.code else {
        return None;
    };
    Some(json::ProblemOfTask {
        task: problem.subject.task.as_deref(),
        kind: json::Word(kind),
        text: &problem.text,
        summary: &problem.summary,
        quote: problem.quote.as_deref(),
        since: problem.since.map(Time),
    })
}

/// Lists the tasks without a handler, each with the reason of the worker that released its job if there is one.
fn waiting_tasks<'a>(waits: &'a Waits, problems: &'a [Problem]) -> Vec<json::WaitingTask<'a>> {
    let missing =
        problems.iter().filter(|problem| problem.code == Code::Task(TaskProblemKind::NoHandler));
    let waiting = missing.filter_map(|problem| {
        let task = problem.subject.task.as_deref()?;
        let (reason, since) = match waits.get(task) {
            Some(wait) => (&wait.reason, Time(wait.since)),
            None => (&problem.text, Time(problem.since?)),
        };
        Some(json::WaitingTask { task, reason, since })
    });
    waiting.take(TASKS_LISTED_MAX).collect()
}

fn taker(taker: &TakerInfo) -> json::Taker<'_> {
    json::Taker {
        name: &taker.name,
        in_flight: taker.leases,
        last_seen_at: taker.last_seen_at.map(Time),
    }
}

fn session(consumer: &ConsumerInfo) -> Session<'_> {
    Session {
        name: &consumer.name,
        opened_at: Time(consumer.opened_at),
        in_flight: consumer.leases,
        connected: consumer.is_connected,
    }
}
