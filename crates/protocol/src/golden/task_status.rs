//! Samples of the calls about tasks, workers and running jobs, and of the IDs and tasks in other replies.

use super::Listing;
use super::v2::exchange;
use crate::call::*;
use crate::{Offset, Timestamp};

#[test]
#[rustfmt::skip]
fn the_calls_about_tasks_have_these_bytes() {
    let t = || "t".to_owned();
    let s = || "s".to_owned();
    let a = || "a".to_owned();
    let mut listing = Listing::default();

    let figures = |acked| Figures { acked, ..Figures::default() };
    let task = TaskStatus {
        topic: t(), subscription: s(), task: Some(a()), ready: 11, running: 12, delayed: 13, retrying: 14, dead: 15,
        oldest_ready_ms: Some(16), workers: 17, max_attempts: Some(18), backoff_initial_ms: Some(19), backoff_max_ms: Some(20),
        paused: true, rate_per_day: Some(21), burst: Some(22), max_in_flight: Some(23), overridden: vec!["rate".into()],
        outage: Some(TaskOutage { since: Timestamp(24), probe_at: Timestamp(25), free_until: Timestamp(26) }),
        failures_in_a_row: 27, failing_since: Some(Timestamp(28)), last_success_at: Some(Timestamp(29)),
        last_failure: Some(TaskFailure { at: Timestamp(30), offset: Offset(31), code: 32, error: "e".into() }),
        last_dead_at: Some(Timestamp(33)), totals: figures(34), recent: figures(35),
        points: vec![StatsPoint { start: Timestamp(36), end: Timestamp(37), figures: figures(38) }],
        problems: vec![TaskProblem { kind: TaskProblemKind::Paused, text: "p".into(), since: Some(Timestamp(39)), ..TaskProblem::default() }],
        runnable: 40, ..TaskStatus::default()
    };
    let list = ListTasks {
        topic: Some(t()), subscription: Some(s()), task: Some(a()), span: Some(StatsSpan::Day), with_points: true,
        problems_only: true, skip: 11, limit: 12,
    };
    exchange(&mut listing, "Call::ListTasks", &list, &TaskPage { tasks: vec![task], total: 41, now: Timestamp(42) });

    let control = ControlTask {
        topic: t(), subscription: s(), task: a(), paused: Some(false), rate_per_day: Some(11), burst: Some(12),
        max_in_flight: Some(0), reset: true, ..ControlTask::default()
    };
    exchange(&mut listing, "Call::ControlTask", &control, &TaskStatus { task: Some(a()), ..TaskStatus::default() });

    let list = ListWorkers { topic: Some(t()), subscription: Some(s()), task: Some(a()), skip: 11, limit: 12, lost: false };
    let worker = WorkerStatus {
        topic: t(), subscription: s(), name: "w".into(), version: Some("v".into()), library: Some("l".into()),
        started_at: Some(Timestamp(11)), slots: Some(12), seen_at: Some(Timestamp(13)), running: 14, tasks: vec![a()],
        draining: false, instance: None,
    };
    exchange(&mut listing, "Call::ListWorkers", &list, &WorkerPage { workers: vec![worker], total: 15, now: Timestamp(16) });

    let list = ListRunning { topic: Some(t()), subscription: Some(s()), task: Some(a()), limit: 11 };
    let job = RunningJob {
        topic: t(), subscription: s(), offset: Offset(500), id: "i".into(), task: Some(a()), worker: "w".into(),
        started_at: Some(Timestamp(11)), attempt: 12, max_attempts: 13, instance: None,
    };
    exchange(&mut listing, "Call::ListRunning", &list, &RunningPage { jobs: vec![job], total: 14, now: Timestamp(15) });

    let find = FindDeadLettersWithIds { of: FindDeadLetters { topic: t(), subscription: s(), ..FindDeadLetters::default() }, newest_first: false };
    let found = DeadLettersFound { letters: Vec::new(), next: Some(Offset(501)) };
    exchange(&mut listing, "Call::FindDeadLettersWithIds", &find, &DeadLettersWithIds { found, ids: vec!["i".into()], ..Default::default() });

    let show = ShowMessageId { topic: t(), offset: Offset(500) };
    exchange(&mut listing, "Call::ShowMessageId", &show, &MessageIdShown { id: "i".into() });

    let purge = PurgeFinished {
        topic: t(), subscription: s(), outcomes: vec![MessageOutcome::Acked], tasks: Some(vec![a()]),
        finished_before: Some(Timestamp(11)), limit: Some(12), from: Offset(500), dry_run: true, finished_since: None,
        offset: None,
    };
    exchange(&mut listing, "Call::PurgeFinished", &purge, &FinishedPurged { count: 13, next: Some(Offset(501)), finished_before: None });

    listing.bytes("ListedMessage(id)", &ListedMessage { id: "i".into(), ..Default::default() }.encode());
    listing.bytes("FinishedMessage(id)", &FinishedMessage { id: "i".into(), ..Default::default() }.encode());
    listing.bytes("FoundMessage(id)", &FoundMessage { id: "i".into(), ..Default::default() }.encode());
    listing.bytes("Explanation(id, task)", &Explanation { id: Some("i".into()), task: Some(a()), ..Default::default() }.encode());
    listing.bytes("ScheduleDetails(task)", &ScheduleDetails { task: Some(a()), ..Default::default() }.encode());

    let rules = crate::settings::rules::TaskRules::new().max_attempts(11).backoff_initial_ms(12).backoff_max_ms(13).breaker_codes(vec![14])
        .rate_per_day(15).burst(16).max_in_flight(17).outage_max_ms(18);
    let free = || Some(OutageFailures { count: 11, first_at: Timestamp(12), last_at: Timestamp(13), code: 14, error: "e".into() });
    listing.bytes("TaskStatus(other_rules)", &TaskStatus { other_rules: rules.clone(), ..Default::default() }.encode());
    listing.bytes("TaskStatus(counted_since)", &TaskStatus { counted_since: Some(Timestamp(11)), ..Default::default() }.encode());
    listing.bytes("Stats(counted_since)", &Stats { counted_since: Some(Timestamp(11)), ..Default::default() }.encode());
    listing.bytes("Durations(p95_us)", &Durations { p95_us: 11, ..Default::default() }.encode());
    listing.bytes("ListWorkers(lost)", &ListWorkers { lost: true, ..Default::default() }.encode());
    listing.bytes("WorkerStatus(draining)", &WorkerStatus { draining: true, ..Default::default() }.encode());
    listing.bytes("ControlTask(other_rules)", &ControlTask { other_rules: rules, ..Default::default() }.encode());
    listing.bytes("Explanation(outage_failures)", &Explanation { outage_failures: free(), ..Default::default() }.encode());
    listing.bytes("ListedMessage(outage_failures)", &ListedMessage { outage_failures: free(), ..Default::default() }.encode());
    listing.bytes("FinishedMessage(outage_failures)", &FinishedMessage { outage_failures: free(), ..Default::default() }.encode());
    listing.bytes("DeadLettersWithIds(outage_failures)", &DeadLettersWithIds { outage_failures: vec![free()], ..Default::default() }.encode());
    listing.bytes("Selection(failing_for_ms)", &Selection { failing_for_ms: Some(11), ..Default::default() }.encode());
    let finished = ListFinished { topic: t(), subscription: s(), ..Default::default() };
    listing.bytes("ListFinishedJobs", &ListFinishedJobs::new(finished, a()).encode());
    let since = Some(Timestamp(11));
    let until = Some(Timestamp(12));
    listing.bytes("Selection(since, until)", &Selection { since, until, ..Default::default() }.encode());
    listing.bytes("ListFinishedJobs(since, until)", &ListFinishedJobs { since, until, ..Default::default() }.encode());
    listing.bytes("PurgeFinished(finished_since)", &PurgeFinished { finished_since: since, ..Default::default() }.encode());
    listing.bytes("LocateMessage", &LocateMessage { id: "i".into(), preferred: s() }.encode());
    listing.bytes("MessageLocation", &MessageLocation { topic: Some(t()), subscriptions: vec![s()], offset: Offset(5) }.encode());
    let filter = crate::settings::filter::Filter::new(["a"]).unwrap();
    listing.bytes("CountTasks(filter)", &CountTasks { filter, ..Default::default() }.encode());
    listing.bytes("AdoptSchedule", &AdoptSchedule { name: a(), topic: t(), dry_run: true }.encode());
    listing.bytes("ScheduleAdopted", &ScheduleAdopted { resumed: true }.encode());
    listing.assert_matches(include_str!("task_status.txt"));
}
