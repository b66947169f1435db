"""The promises of a bad day. Each check yields a sentence for each breach. List new ones in `CHECKS`."""

import signal
import statistics
from collections.abc import Iterator

from .day import TASKS_PATH, Day, Job, subscription_path
from .deployment import CRASH_EXIT_CODE, CRM_TASK, KINDS, QUIET_TASK
from .incidents import FLOOD_S
from .webhooks import CUSTOMERS

# These leave time for a restart, and are far below a lease or a long job.
RESPONSE_S_MAX = 10
WAIT_S_MAX = 10
CANCEL_S_MAX = 2
# The workers' slots, each of which may end one job of a flood before it is free for another task.
FLOOD_JOBS_AHEAD_MAX = 64


def the_website_keeps_answering(day: Day) -> Iterator[str]:
    for visit in day.visits:
        needs_database = visit.path.startswith("/orders")
        if visit.status >= 400 and not (needs_database and day.was_database_down(visit.at, visit.at + visit.seconds)):
            yield f"{visit} failed"
        if day.seconds_with_broker(visit.at, visit.at + visit.seconds) > RESPONSE_S_MAX:
            yield f"{visit} was slow"


def every_job_arrives_as_it_was_sent(day: Day) -> Iterator[str]:
    for job in day.jobs:
        if (values := {entry.text for entry in day.entries(job, "started")}) != {job.value}:
            yield f"{job} arrived as {values or 'nothing'}"


def every_order_is_confirmed(day: Day) -> Iterator[str]:
    for number in day.orders:
        if (order := day.visit(f"/orders/{number}")) != {"id": number, "cents": 250, "state": "confirmed"}:
            yield f"order {number} is {order}"


def every_event_reaches_the_partner_in_its_customers_order(day: Day) -> Iterator[str]:
    committed, arrived = day.partner.committed(), list(dict.fromkeys(day.partner.accepted))
    for customer in range(CUSTOMERS):
        sent, got = ([event for event in events if event % CUSTOMERS == customer] for events in (committed, arrived))
        if got != sent:
            yield f"the events {sent} arrived as {got}"


def every_outbox_row_is_stored_once(day: Day) -> Iterator[str]:
    for topic, rows in [("events", len(day.partner.committed())), ("imports", day.partner.imported_rows)]:
        if (messages := day.api.ok("GET", f"/v1/topics/{topic}")["next_offset"]) != rows:
            yield f"{rows} rows became {messages} messages of {topic}"


def healthy_jobs_start_promptly(day: Day) -> Iterator[str]:
    # A crash makes jobs wait for new processes, which a busy machine starts slowly.
    limit_s = max(WAIT_S_MAX, 3 * day.startup_s)
    yield from (f"{job} waited {wait:.0f} s" for job, wait in waits(day) if wait > limit_s)


def healthy_jobs_run_once_unless_their_process_or_the_database_fails(day: Day) -> Iterator[str]:
    lost = lost_pids(day)
    for job in day.healthy_jobs:
        starts, failures = day.entries(job, "started"), day.entries(job, "failed")
        for failure in failures:
            started_at = max(start.at for start in starts if start.at <= failure.at)
            if not day.was_database_down(started_at, failure.at):
                yield f"{job} failed with {failure.text}"
        if sum(start.pid not in lost for start in starts) > 1 + len(failures):
            yield f"{job} was started {len(starts)} times"
        if not day.entries(job, "finished"):
            yield f"{job} never finished"


def a_cancelled_job_does_not_run_again(day: Day) -> Iterator[str]:
    """A crash beside it may have restarted it before the cancellation, or while that was under way."""
    for job in day.jobs:
        if job.cancelled_at and day.entries(job, "started")[-1].at > job.cancelled_at + CANCEL_S_MAX:
            yield f"{job} ran again"


def a_job_that_hangs_or_crashes_is_tried_again(day: Day) -> Iterator[str]:
    """Looks at the first of each, because the day may end too soon for the others."""
    for action in ("hang", "crash"):
        job = next(job for job in day.jobs if job.action == action and not job.is_cancelled)
        if len(day.entries(job, "started")) < 2:
            yield f"{job} ran only once"


def only_broken_jobs_die(day: Day) -> Iterator[str]:
    broken = {(job.kind, job.offset) for job in day.jobs if job.action != "work" and not job.is_cancelled}
    for kind in range(KINDS):
        for letter in day.api.ok("GET", f"{subscription_path(kind)}/dead"):
            if (kind, letter["source_offset"]) not in broken:
                yield f"a job of kind {kind} died: {letter['error']}"


def an_outage_or_a_flood_costs_no_task_a_job(day: Day) -> Iterator[str]:
    for letter in day.api.ok("GET", f"{TASKS_PATH}/dead"):
        yield f"a job of {letter['headers']['millpond-task']} died: {letter['error']}"
    for job in [*day.flood, *(job for job in day.jobs if job.kind == CRM_TASK)]:
        if not day.entries(job, "finished"):
            yield f"{job} never finished"


def a_quiet_task_passes_a_flood(day: Day) -> Iterator[str]:
    """Counts jobs instead of seconds, and takes the median, because a deployment delays both tasks."""
    ends = [entry.at for job in day.flood for entry in day.entries(job, "finished")]
    floods = {job.due_at for job in day.flood}
    ahead = [
        sum(job.due_at < end < start.at for end in ends)
        for job in day.jobs
        if job.kind == QUIET_TASK and any(0 < job.due_at - began < FLOOD_S for began in floods)
        for start in day.entries(job, "started")[:1]
    ]
    if not ahead or statistics.median(ahead) > FLOOD_JOBS_AHEAD_MAX:
        yield f"the quiet task's jobs waited for these numbers of the flood's: {ahead}"


def an_outage_is_reported_for_its_task_alone(day: Day) -> Iterator[str]:
    if (tasks := {task for task, kind in day.task_problems if kind == "outage"}) != {CRM_TASK}:
        yield f"outages were reported for {tasks or 'no task'}"


def workers_end_only_when_they_are_told_to_or_crashed(day: Day) -> Iterator[str]:
    for worker in day.shop.exits:
        if worker.wait() != CRASH_EXIT_CODE:
            yield f"a worker ended by itself with {worker.wait()}: {worker.log[-300:]}"
    busy_pids = {entry.pid for job in day.jobs for entry in day.entries(job, "started")}
    for worker in day.retired_workers:
        # A process that is still loading its code has no handler for the signal, and nothing to drain.
        was_loading = worker.wait() == -signal.SIGTERM and not worker.log and worker.process.pid not in busy_pids
        if worker.wait() not in (0, CRASH_EXIT_CODE) and not was_loading:
            yield f"a worker ended its drain with {worker.wait()}: {worker.log[-300:]}"


CHECKS = [
    the_website_keeps_answering,
    every_job_arrives_as_it_was_sent,
    every_order_is_confirmed,
    every_event_reaches_the_partner_in_its_customers_order,
    every_outbox_row_is_stored_once,
    healthy_jobs_start_promptly,
    healthy_jobs_run_once_unless_their_process_or_the_database_fails,
    a_cancelled_job_does_not_run_again,
    a_job_that_hangs_or_crashes_is_tried_again,
    only_broken_jobs_die,
    an_outage_or_a_flood_costs_no_task_a_job,
    a_quiet_task_passes_a_flood,
    an_outage_is_reported_for_its_task_alone,
    workers_end_only_when_they_are_told_to_or_crashed,
]


def waits(day: Day) -> Iterator[tuple[Job, float]]:
    """Yields each healthy job with the seconds for which it waited for its first run."""
    losses = lost_pids(day).values()
    for job in day.healthy_jobs:
        for start in day.entries(job, "started")[:1]:
            # A process may die between taking a job and starting it. That job has to wait for its lease to run out.
            if start.deliveries == 1 or not any(
                abs(day.seconds_with_broker(job.due_at, at)) < WAIT_S_MAX for at in losses
            ):
                yield job, day.seconds_with_broker(job.due_at, start.at)


def lost_pids(day: Day) -> dict[int, float]:
    """Returns when each process died that an incident has ended, as opposed to the library."""
    crashes = (entry for job in day.jobs if job.action == "crash" for entry in day.entries(job, "started"))
    return day.killed_pids | {entry.pid: entry.at for entry in crashes}
