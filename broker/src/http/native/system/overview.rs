//! The routes that a dashboard polls. Their responses stay small, however many topics the broker has.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

use millpond_api::json::request::query::{self, Sort};
use millpond_api::json::{
    self, Breaker, Counters, Failing, Lanes, Problem as Kind, Session, SubscriptionActivity,
    SubscriptionRow, Time, TopicOverview, TopicRow, Totals,
};
use millpond_protocol::call::{ShowStats, StatsSpan, TaskProblemKind};
use millpond_protocol::control::TopicView;
use millpond_queue::{ConsumerInfo, Orphans, TakerInfo};

use crate::health::problems::{self, Code, Problem, Row, Waits};
use crate::http::native::io::request::ApiRequest;
use crate::http::native::io::response::{Handled, ok};
use crate::service::monitoring::overview::{self, Overview};

/// The maximum number of subscriptions listed as needing attention.
const ATTENTION_MAX: usize = 20;
/// The maximum number of a subscription's waiting tasks, and of its tasks' problems.
const TASKS_LISTED_MAX: usize = 100;
/// The number of matching subscriptions that a request can page through. Each takes about 1 KiB until it is answered.
const RANKED_MAX: usize = 10_000;

/// The part of a list that a request asks for.
struct Window {
    /// In lower case.
    search: String,
    skip: usize,
    limit: usize,
}

/// The first rows in some order, and the number of all.
struct Ranking {
    first: Vec<Arc<Row>>,
    first_max: usize,
    total: usize,
}

pub(crate) async fn show(mut request: ApiRequest) -> Handled {
    let query::Overview { window, with_dead, sort } = request.query()?;
    let window = Window::new(window);
    let sort = sort.unwrap_or_default();
    let mut reply = Box::pin(overview::overview(&request.context, &request.caller)).await?;
    let is_match = |Row { view, .. }: &Row| {
        (view.dead > 0 || !with_dead) && window.matches(&format!("{}/{}", view.topic, view.name))
    };
    let mut totals = Totals::default();
    let mut attention = Ranking::new(ATTENTION_MAX);
    let mut matches = Ranking::new(window.skip.saturating_add(window.limit).min(RANKED_MAX));
    while let Some(page) = reply.value.next_page().await? {
        add_to_totals(&mut totals, &page.topics, &page.rows);
        let rows = Vec::from_iter(page.rows.into_iter().map(Arc::new));
        let troubled = rows.iter().filter(|row| !row.problems.is_empty());
        attention.add(troubled, |row| (row.problems[0], Reverse(row.view.backlog + row.view.dead)));
        let matching = rows.iter().filter(|row| is_match(row));
        matches.add(matching, |row| Reverse(sort_key(sort, row)));
    }
    let topic_problems = problems::list(std::mem::take(&mut reply.value.topic_problems));
    let Overview { status, orphans, .. } = &reply.value;

    ok(&json::Overview {
        broker: status.into(),
        totals,
        attention_total: attention.total,
        attention: attention.first.iter().map(|it| row(it)).collect(),
        topic_problems: topic_problems.problems.iter().map(Into::into).collect(),
        matches: matches.total,
        subscriptions: matches.first.iter().skip(window.skip).map(|it| row(it)).collect(),
        deleted_with_dead: orphans.iter().map(deleted).collect(),
    })
}

pub(crate) async fn topics(mut request: ApiRequest) -> Handled {
    let query::TopicOverview { window, dead_letter_topics } = request.query()?;
    let window = Window::new(window);
    let mut reply = Box::pin(overview::overview(&request.context, &request.caller)).await?;
    let is_match = |topic: &TopicView| {
        (dead_letter_topics || topic.dead_letters.is_none()) && window.matches(&topic.name)
    };
    let mut matches = 0;
    // Each listed topic, with the backlog and the dead letters of its subscriptions.
    let mut listed = BTreeMap::<String, (TopicView, u64, u64)>::new();
    while let Some(page) = reply.value.next_page().await? {
        for topic in page.topics.into_iter().filter(is_match) {
            if matches >= window.skip && listed.len() < window.limit {
                listed.insert(topic.name.clone(), (topic, 0, 0));
            }
            matches += 1;
        }
        for Row { view, .. } in &page.rows {
            if let Some((_, backlog, dead)) = listed.get_mut(&view.topic) {
                *backlog += view.backlog;
                *dead += view.dead;
            }
        }
    }
    let topics = listed.values().map(|(view, backlog, dead)| TopicRow {
        topic: view.into(),
        backlog: *backlog,
        dead: *dead,
    });
    ok(&TopicOverview { matches, topics: topics.collect() })
}

pub(crate) async fn activity(request: ApiRequest) -> Handled {
    let (topic, subscription) = request.names();
    let details = overview::details(&request.context, &request.caller, topic, subscription);
    let details = Box::pin(details).await?;
    ok(&SubscriptionActivity {
        row: row(&details.row),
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
}

impl Ranking {
    fn new(first_max: usize) -> Self {
        Self { first: Vec::new(), first_max, total: 0 }
    }

    /// Adds rows. The lowest keys come first, and rows with equal keys keep their order.
    fn add<'a, K: Ord>(
        &mut self,
        rows: impl Iterator<Item = &'a Arc<Row>>,
        key: impl Fn(&Row) -> K,
    ) {
        let before = self.first.len();
        self.first.extend(rows.cloned());
        self.total += self.first.len() - before;
        self.first.sort_by_key(|row| key(row));
        self.first.truncate(self.first_max);
    }
}

/// Returns the figure to sort by, greatest first. The sort is stable, and the rows start in name order.
fn sort_key(sort: Sort, row: &Row) -> u64 {
    let view = &row.view;
    // The bits of numbers that are not negative are in the same order as the numbers.
    let rate = |per_second: Option<f64>| per_second.unwrap_or(0.0).to_bits();
    match sort {
        Sort::Name => 0,
        Sort::Status => {
            // A status leaves dead letters out, because they have a figure of their own.
            let mut problems = row.problems.iter().copied();
            let stall = problems.find(|it| !matches!(it, Kind::NewDeadLetters | Kind::DeadLetters));
            stall.map_or(row.activity.is_consumed.into(), |kind| u64::MAX - kind as u64)
        }
        Sort::Backlog => view.backlog,
        Sort::In => rate(row.rates.map(|it| it.in_per_s)),
        Sort::Out => rate(row.rates.map(|it| it.out_per_s)),
        Sort::Dropped => rate(row.rates.map(|it| it.dropped_per_s)),
        Sort::EmptyIn if view.ready + view.in_flight == 0 => 0,
        Sort::EmptyIn => row.empty_in_ms().unwrap_or(u64::MAX),
        Sort::InFlight => view.in_flight,
        Sort::Scheduled => view.scheduled,
        Sort::Dead => view.dead,
        Sort::Oldest => view.oldest_ready_ms.unwrap_or(0),
    }
}

fn add_to_totals(totals: &mut Totals, topics: &[TopicView], rows: &[Row]) {
    for topic in topics.iter().filter(|topic| topic.dead_letters.is_none()) {
        totals.topics += 1;
        totals.published = totals.published.saturating_add(topic.next.0);
    }
    totals.subscriptions += rows.len();
    for Row { view, activity, .. } in rows {
        totals.oldest_ready_ms = totals.oldest_ready_ms.max(view.oldest_ready_ms);
        for (sum, count) in [
            (&mut totals.backlog, view.backlog),
            (&mut totals.ready, view.ready),
            (&mut totals.in_flight, view.in_flight),
            (&mut totals.scheduled, view.scheduled),
            (&mut totals.dead, view.dead),
            (&mut totals.counters.delivered, activity.counters.delivered),
            (&mut totals.counters.acked, activity.counters.acked),
            (&mut totals.counters.failed, activity.counters.failed),
            (&mut totals.counters.dead, activity.counters.dead),
        ] {
            *sum = sum.saturating_add(count);
        }
    }
}

fn deleted(orphans: &Orphans) -> json::DeletedSubscription<'_> {
    json::DeletedSubscription {
        topic: &orphans.topic,
        name: &orphans.subscription,
        dead: orphans.count,
    }
}

fn row(row: &Row) -> SubscriptionRow<'_> {
    let Row {
        view,
        activity,
        failing,
        mostly_failing,
        waits,
        problems,
        own_problems,
        task_problems,
        ..
    } = row;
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
        rates: row.rates.map(|it| json::Rates {
            in_per_s: it.in_per_s,
            out_per_s: it.out_per_s,
            dropped_per_s: it.dropped_per_s,
            empty_in_ms: row.empty_in_ms(),
        }),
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
