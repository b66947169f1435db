"""The table of promises. Each test is a promise about failure, and runs with each of `promises/ways.py`.

The promises are those of the README and of docs/start/guarantees.md, in the terms of the guides that they link to.
"""

import os
import re
import socket
import time

import pytest

from harness import Broker
from promises.service import DOWN, OK, REJECTED, Service, failure, later, send_next
from promises.shop import LEASE_S, Shop
from promises.ways import LIBRARY_WAYS, TASK_WAYS, VARIANTS, WAYS
from push_support import allowing, disconnect

HOUR_S = 3600
MOMENT_S = 0.1
# The promises that depend most on the bridge's own code. `.ci/celery` runs its whole columns.
CELERY_IN_GATE = ("test_retries_follow", "test_an_outage_costs_no_job", "test_a_rate_limit", "test_a_bad_job")

for_tasks = pytest.mark.parametrize("shop", TASK_WAYS, indirect=True)
for_libraries = pytest.mark.parametrize("shop", LIBRARY_WAYS, indirect=True)


@pytest.fixture(params=WAYS)
def shop(request, receiver, programs):
    if "celery" in request.param and not ("CELERY_SOAK" in os.environ or request.node.name.startswith(CELERY_IN_GATE)):
        pytest.skip(".ci/celery runs it")
    broker = Broker(programs.directory / "broker", args=allowing(receiver.origin))
    way, service = (WAYS | VARIANTS)[request.param](broker, programs), Service(receiver)
    # A manual clock gives a pushed job a lease of 12 hours, which would hide what a crash does to the real one.
    if not (way.runs_in_broker and request.node.get_closest_marker("kills_running_jobs")):
        broker.args.append("--manual-clock")
    try:
        broker.start()
        yield Shop(way, service)
    finally:
        broker.kill()
        service.release()


def names(count, prefix="job"):
    return [f"{prefix}-{number}" for number in range(count)]


def attempts(shop, job):
    return [run.attempt for run in shop.service.runs(job)]


def overrun(handler):
    """Is a response that comes after a processing timeout of 0.2 s."""
    time.sleep(0.6)
    OK(handler)


def expect_recovery(shop, jobs):
    """Checks that an outage has cost these jobs nothing, and that they succeed soon after it."""
    assert {shop.explain(job)["failures"] for job in jobs} == {0} and shop.outcomes(*jobs) == {None}
    shop.service.script = lambda run: OK
    shop.advance_until(lambda: shop.outcomes(*jobs) == {"acked"}, within_s=180, step_s=30)


def expect_retry_after(shop, job, wait_s):
    """Checks that the job runs once more after exactly this wait."""
    shop.settle()
    before = len(shop.service.runs(job))
    shop.advance(wait_s - MOMENT_S)
    assert len(shop.service.runs(job)) == before, f"the retry came before {wait_s} s had passed"
    shop.advance(MOMENT_S + 0.002)
    assert len(shop.service.runs(job)) == before + 1, f"no retry came after {wait_s} s"


# Delivery


def test_a_sent_job_survives_a_crash_and_is_stored_once_if_it_is_sent_again(shop):
    shop.start()
    shop.send_from_code(job={"idempotency_key": "order-7", "delay": 60})
    shop.restart_broker()
    shop.send_from_code(job={"idempotency_key": "order-7", "delay": 60})
    shop.advance(61)
    shop.finish("job")
    assert attempts(shop, "job") == [1]


@pytest.mark.kills_running_jobs
def test_the_job_of_a_killed_worker_runs_again_and_loses_no_attempt(shop):
    shop.start(max_attempts=1)
    shop.service.script = lambda run: shop.service.hold
    jobs = shop.send(*names(3))
    shop.advance(LEASE_S / 3)
    assert len(shop.service.runs()) == 3

    shop.replace_runner()
    shop.service.release()
    shop.end_leases()
    shop.finish(*jobs)
    assert [attempts(shop, job) for job in jobs] == [[1, 1]] * 3


@pytest.mark.kills_running_jobs
def test_a_restart_of_the_broker_is_no_failed_attempt(shop):
    shop.start(max_attempts=1)
    shop.service.script = lambda run: shop.service.hold
    shop.send("job")
    shop.settle()

    shop.restart_broker()
    shop.service.release()
    shop.finish("job")
    assert attempts(shop, "job") == ([1, 1] if shop.way.runs_in_broker else [1])
    assert shop.explain("job")["history"] == []


# Retries


def test_retries_follow_the_stated_backoff_or_the_chosen_wait_and_never_come_early(shop):
    shop.start(max_attempts=6, backoff_initial=10, backoff_max=40)
    responses = [failure()] * 4 + [failure(retry_after_s=90), OK]
    shop.service.script = lambda run: responses[run.attempt - 1]
    shop.send("job")
    for wait_s in (10, 20, 40, 40, 90):
        expect_retry_after(shop, "job", wait_s)
    shop.finish("job")
    assert attempts(shop, "job") == [1, 2, 3, 4, 5, 6]


# Celery's `apply_async` has no such options.
@pytest.mark.parametrize("shop", [way for way in WAYS if "celery" not in way], indirect=True)
def test_a_send_can_choose_its_attempts_and_its_backoff(shop):
    # By default, push delivery takes four failing jobs without a success for an outage.
    rules = {"breaker_code": "none"} if shop.way.runs_in_broker else {}
    shop.start(max_attempts=3, backoff_initial=1, backoff_max=100, rules=rules)
    shop.service.script = lambda run: failure()
    shop.send_from_code(fewer={"max_attempts": 1}, more={"max_attempts": 5}, slower={"backoff_initial": 50}, plain={})
    limits = {"fewer": 1, "more": 5, "slower": 3, "plain": 3}
    assert shop.explain("more")["max_attempts"] == 5
    expect_retry_after(shop, "slower", 50)
    shop.advance(4 * 120)
    assert {job: len(attempts(shop, job)) for job in limits} == limits
    assert {dead["key"]: dead["attempts"] for dead in shop.dead_letters()} == limits
    assert {job: shop.explain(job)["max_attempts"] for job in limits} == limits


def test_an_operator_can_lower_the_attempts(shop):
    shop.start(max_attempts=5, backoff_initial=1)
    shop.way.broker.cli("subscription", "update", shop.topic, "run", "--max-attempts", "2")
    shop.service.script = lambda run: failure()
    shop.send("job")
    shop.advance(240)
    assert attempts(shop, "job") == [1, 2]
    assert shop.explain("job")["dead_reason"] == "max_attempts" and shop.explain("job")["max_attempts"] == 2


# Dead letters


def test_a_job_keeps_its_counters_and_due_time_through_restarts_and_dies_exactly_once_with_the_reason(shop):
    shop.start(max_attempts=3, backoff_initial=30)
    shop.service.script = lambda run: failure(f"declined in attempt {run.attempt}")
    shop.send("job")
    expect_retry_after(shop, "job", 30)
    shop.advance(20)
    shop.restart_broker()
    expect_retry_after(shop, "job", 40)
    shop.restart_broker()
    shop.advance(120)

    assert attempts(shop, "job") == [1, 2, 3]
    assert [run.is_last_attempt for run in shop.service.runs()] in ([False, False, True], [None] * 3)
    [dead] = shop.dead_letters()
    assert (dead["reason"], dead["attempts"]) == (shop.way.reason_when_exhausted, 3)
    assert "declined in attempt 3" in dead["error"]
    ledger = shop.api.ok("GET", shop.path)["ledger"]
    assert (ledger["dead_lettered"], ledger["unfinished"]) == (1, 0)


def test_a_permanent_failure_dies_at_once_and_a_redrive_restores_its_attempts(shop):
    shop.start(max_attempts=2, backoff_initial=10)
    shop.service.script = lambda run: REJECTED
    shop.send("job")
    shop.advance(120)
    [dead] = shop.dead_letters()
    assert dead["reason"] == "rejected" and "nothing to charge" in dead["error"]

    shop.service.script = lambda run: failure() if run.attempt == 1 else OK
    shop.way.broker.cli("dead-letters", "redrive", shop.topic, "run", "--all", "--wait")
    expect_retry_after(shop, "job", 10)
    shop.finish("job")
    assert attempts(shop, "job") == [1, 1, 2] and not shop.dead_letters()


def test_a_job_that_always_times_out_dies_after_its_attempts(shop):
    shop.start(max_attempts=2, backoff_initial=10, processing_timeout=0.2)
    shop.service.script = lambda run: overrun
    shop.send("job")
    shop.advance_until(shop.dead_letters, within_s=120, step_s=15)
    assert [(dead["reason"], dead["attempts"]) for dead in shop.dead_letters()] == [(shop.way.reason_when_exhausted, 2)]


# Push delivery has no worker, and the end of the broker is never a job's fault.
@pytest.mark.parametrize("shop", [way for way in WAYS if way != "push"], indirect=True)
def test_a_job_that_keeps_losing_its_worker_dies_after_its_attempts(shop):
    shop.start(max_attempts=1)
    shop.service.script = lambda run: shop.service.hold
    shop.send("job")
    # Two losses make it a suspect, and the third is its fault.
    for runs in (1, 2, 3):
        shop.wait(lambda runs=runs: len(shop.service.runs()) == runs, "the job runs")
        if runs < 3:
            shop.replace_runner()
        else:
            shop.way.kill()
        shop.end_leases()
    assert [(dead["reason"], dead["attempts"]) for dead in shop.dead_letters()] == [("max_attempts", 1)]


def test_a_few_bad_jobs_die_and_hold_up_no_other(shop):
    shop.start(max_attempts=3, backoff_initial=10, has_breaker=True)
    shop.service.script = lambda run: failure() if run.job.startswith("bad") else OK
    bad = shop.send(*names(3, "bad"))
    for healthy in names(5):
        shop.finish(*shop.send(healthy), shop.send_other())
        shop.advance(10)
    assert shop.outcomes(*bad) == {"dead"}
    third, *others = sorted(attempts(shop, job) for job in bad)
    assert others == [[1, 2, 3]] * 2
    # For push delivery, a third failure that comes before the first success may be an outage, and so costs no attempt.
    assert third == [1, 2, 3] or (shop.way.runs_in_broker and third == [1, 1, 2, 3])


# A task's job gets its whole `outage_max` instead.
@pytest.mark.parametrize("shop", [way for way in WAYS if way not in TASK_WAYS], indirect=True)
def test_a_few_bad_jobs_with_the_error_of_an_outage_die_and_hold_up_no_other(shop):
    shop.start(max_attempts=3, backoff_initial=10, has_breaker=True)
    shop.service.script = lambda run: DOWN if run.job.startswith("bad") else OK
    shop.send(*names(3, "bad"))
    healthy, held_up = [], []
    for turn in range(30):
        shop.settle()
        healthy += (sent := shop.send(*names(4, f"healthy-{turn}")))
        shop.settle()
        held_up += [job for job in sent if not shop.service.runs(job)]
        if len(shop.dead_letters()) == 3:
            break
        shop.advance(20)
    shop.finish(*healthy, shop.send_other())
    assert [(dead["reason"], dead["attempts"]) for dead in shop.dead_letters()] == [("max_attempts", 3)] * 3
    # A handler's breaker opens at the first failure with its code, so its healthy jobs wait for the next probes.
    assert not held_up or not shop.way.runs_in_broker


# Outages


def test_an_outage_costs_no_job_even_with_one_attempt_and_holds_up_no_other_kind(shop):
    shop.start(max_attempts=1, has_breaker=True)
    shop.service.script = lambda run: shop.service.hold if run.job == "earlier" else DOWN
    jobs = shop.send("earlier")
    shop.settle()
    jobs += shop.send(*names(4))
    shop.settle()
    # Its success says nothing about the service, which it has called before the outage.
    shop.service.release()
    shop.finish("earlier")
    shop.advance(2)
    for turn in range(10):
        jobs += shop.send(f"late-{turn}")
        shop.settle()
        shop.finish(shop.send_other())
        shop.advance(120)
        if turn == 6:
            shop.restart_broker()
    assert not shop.dead_letters()

    shop.service.script = lambda run: OK
    shop.advance_until(lambda: shop.outcomes(*jobs) == {"acked"}, within_s=180, step_s=30)


@for_tasks
def test_jobs_that_return_early_in_an_outage_cost_the_others_no_attempt(shop):
    shop.start(max_attempts=3, has_breaker=True)
    shop.service.script = lambda run: OK if run.job.startswith("paid") else DOWN
    jobs = []
    for turn in range(8):
        jobs += shop.send(*names(2, f"unpaid-{turn}"))
        shop.settle()
        shop.finish(*shop.send(f"paid-{turn}"))
        shop.advance(15)
    expect_recovery(shop, jobs)


@for_tasks
def test_the_outage_of_one_tenant_costs_its_jobs_no_attempt(shop):
    shop.start(max_attempts=3, has_breaker=True)
    shop.service.script = lambda run: DOWN if run.job.startswith("acme") else OK
    jobs, healthy = shop.send(*names(12, "acme"), key="acme"), []
    for turn in range(8):
        healthy += shop.send(*names(2, f"healthy-{turn}"), key=f"tenant-{turn}")
        shop.advance(15)
    shop.advance_until(lambda: shop.outcomes(*healthy) == {"acked"}, within_s=60, step_s=15)
    expect_recovery(shop, jobs)


@for_tasks
def test_a_service_that_hangs_until_the_tasks_timeout_costs_no_attempt(shop):
    shop.start(max_attempts=1, processing_timeout=0.2, has_breaker=True)
    shop.service.script = lambda run: overrun
    jobs = shop.send(*names(3))
    shop.advance_until(lambda: len(shop.service.runs()) >= 9, within_s=600, step_s=60)
    expect_recovery(shop, jobs)


@for_tasks
def test_a_bad_job_with_an_outage_error_keeps_its_backoff_and_uses_its_attempts_after_outage_max(shop):
    shop.start(max_attempts=2, backoff_initial=100, backoff_max=100, outage_max=250, has_breaker=True)
    shop.service.script = lambda run: DOWN if run.job == "bad" else OK
    shop.send("bad")
    for healthy in names(4):
        shop.settle()
        shop.finish(*shop.send(healthy))
        expect_retry_after(shop, "bad", 100)
    assert attempts(shop, "bad") == [1, 1, 1, 1, 2]
    [dead] = shop.dead_letters()
    assert (dead["reason"], dead["attempts"], dead["outage_failures"]["count"]) == ("max_attempts", 2, 3)


def test_an_outage_is_reported_and_ends_in_dead_letters_after_its_limit(shop):
    def has_died():
        time.sleep(0.2)  # Push delivery measures an outage in real time.
        return len(shop.dead_letters()) == 6

    shop.start(max_attempts=1, has_breaker=True, rules={"breaker_max": 3, "breaker_probe": 0.1})
    shop.service.script = lambda run: DOWN
    shop.send(*names(6))
    shop.advance_until(lambda: "breaker_open" in shop.problems(), within_s=10, step_s=0.25)
    assert not shop.dead_letters()
    shop.advance_until(has_died, within_s=HOUR_S, step_s=60)


# Other kinds of job


def test_a_flood_holds_up_no_other_kind(shop):
    shop.send(*names(1000))
    other = shop.send_other()
    shop.launch(rules=shop.way.fair_rules)
    shop.wait(lambda: shop.service.runs(other), "the other kind has run")
    assert shop.service.runs_before(other) < 100


# With one job per process, no slot is reserved.
@pytest.mark.parametrize("shop", [f"{way}_threads" if "celery" in way else way for way in WAYS], indirect=True)
def test_slow_jobs_leave_a_slot_for_other_kinds(shop):
    shop.start(rules=shop.way.fair_rules)
    shop.service.script = lambda run: shop.service.hold
    shop.send(*names(100))
    shop.wait(lambda: shop.service.held >= 8, "the slow jobs run")
    for _ in range(3):
        shop.finish(shop.send_other())


# Controls


def test_a_pause_loses_nothing_and_stops_no_other_kind(shop):
    shop.start(max_attempts=2, backoff_initial=10)
    shop.service.script = lambda run: failure() if (run.job, run.attempt) == ("retry", 1) else OK
    jobs = shop.send("retry")
    shop.settle()
    shop.way.set_paused(True)
    jobs += shop.send(*names(5))
    shop.restart_broker()
    shop.advance(240)
    shop.finish(shop.send_other())
    assert len(shop.service.runs()) == 1 and "paused" in shop.problems()

    shop.way.set_paused(False)
    shop.finish(*jobs)
    assert [attempts(shop, job) for job in jobs] == [[1, 2]] + [[1]] * 5


def test_a_rate_limit_holds_costs_no_attempt_and_slows_no_other_kind(shop):
    shop.start(max_attempts=1, rate="6/min", burst=2)
    jobs = shop.send(*names(7))
    for turn in range(6):
        shop.wait(lambda turn=turn: len(shop.service.runs()) >= 2 + turn, "the rate is reached")
        shop.finish(shop.send_other(), shop.send_other())
        shop.advance(9)
        assert len(shop.service.runs()) == 2 + turn
        shop.advance(1 + MOMENT_S)
    shop.finish(*jobs)


def test_a_concurrency_limit_holds_and_slows_no_other_kind(shop):
    shop.start(max_attempts=1, max_in_flight=3)
    shop.service.script = lambda run: shop.service.hold
    jobs = shop.send(*names(10))
    shop.wait(lambda: shop.service.held >= 3, "the limit is reached")
    shop.finish(shop.send_other())
    shop.advance(10)
    assert shop.service.held == 3

    shop.service.release()
    shop.finish(*jobs)


# Keys and priorities


def test_a_key_stays_in_order_through_retries_and_holds_up_no_other(shop):
    shop.start(max_attempts=3, backoff_initial=10, rules={"order": "key"})
    fails = {("first", 1), ("first", 2), ("second", 1), ("second", 2), ("second", 3)}
    shop.service.script = lambda run: failure() if (run.job, run.attempt) in fails else OK
    shop.send("first", "second", "third", key="account-7")
    shop.finish(*shop.send("elsewhere", key="account-8"))
    shop.advance_until(lambda: shop.outcomes("third") == {"acked"}, within_s=80, step_s=20)
    in_key = [run.job for run in shop.service.runs() if run.job != "elsewhere"]
    assert in_key == ["first"] * 3 + ["second"] * 3 + ["third"]


def test_one_tenants_backlog_holds_up_no_other_tenant(shop):
    shop.send(*names(1000), key="large")
    shop.send("small", key="small")
    shop.launch(rules={"fair": True})
    shop.wait(lambda: shop.service.runs("small"), "the small tenant's job has run")
    assert shop.service.runs_before("small") < 100


def test_an_urgent_job_goes_first_also_when_it_is_retried(shop):
    shop.start(max_in_flight=1, backoff_initial=10, rules={"priorities": True})
    shop.service.script = lambda run: failure() if (run.job, run.attempt) == ("retried", 1) else shop.service.hold
    shop.send("retried", priority=9)
    shop.settle()
    shop.send("running")
    shop.settle()
    jobs = shop.send("low", priority=1) + shop.send("normal") + shop.send("high", priority=7)
    shop.advance(11)
    shop.service.release()
    shop.finish(*jobs)
    assert [run.job for run in shop.service.runs()] == ["retried", "running", "retried", "high", "normal", "low"]


# The tasks of the three libraries


@for_libraries
def test_a_released_job_runs_again_after_its_delay_and_has_not_failed(shop):
    shop.start(max_attempts=1)
    shop.service.script = lambda run: later(20) if len(shop.service.runs()) < 3 else OK
    shop.send("job")
    expect_retry_after(shop, "job", 20)
    expect_retry_after(shop, "job", 20)
    shop.finish("job")
    assert attempts(shop, "job") == [1, 1, 1]


@for_libraries
def test_a_service_that_hangs_up_is_an_outage(shop):
    shop.start(max_attempts=1, has_breaker=True)
    shop.service.script = lambda run: disconnect
    jobs = shop.send(*names(3))
    shop.advance(30)
    assert len(shop.service.runs()) > 3
    expect_recovery(shop, jobs)


@for_libraries
def test_work_that_has_timed_out_counts_against_its_limit_until_it_has_stopped(shop):
    shop.start(max_attempts=1, max_in_flight=1, processing_timeout=0.2)
    shop.service.script = lambda run: shop.service.hold
    shop.send("stuck", "next")
    shop.wait(lambda: shop.service.held, "the job runs")
    time.sleep(1.5)
    assert not shop.service.runs("next") and shop.outcomes("stuck") == {None}

    shop.service.release()
    shop.wait(lambda: shop.service.runs("next"), "the next job runs")
    assert shop.outcomes("stuck") == {"dead"}


@for_libraries
def test_the_hook_gets_a_dead_job_until_it_succeeds_and_the_dead_letter_stays(shop):
    hook = "/v1/topics/tasks.run.dead/subscriptions/on_dead"
    shop.start(has_hook=True)
    shop.service.script = lambda run: (
        REJECTED if run.job == "job" else failure() if len(shop.service.runs()) < 3 else OK
    )
    shop.send("job", key="order-7")
    shop.wait(lambda: shop.api.send("GET", hook).ok and shop.api.ok("GET", hook)["scheduled"], "the hook has failed")
    shop.advance(10)
    shop.wait(lambda: shop.api.ok("GET", hook)["ledger"]["unfinished"] == 0, "the hook has succeeded")
    [dead] = shop.dead_letters()
    assert [run.job for run in shop.service.runs()] == ["job", f"dead-{dead['id']}", f"dead-{dead['id']}"]
    assert shop.api.ok("GET", hook)["dead"] == 0


@for_libraries
def test_an_unknown_null_holds_a_job_back_unless_its_sender_has_not_used_the_field(shop):
    shop.start()
    for job, names_of_unused in [("meant", "note"), ("unused", "language,note")]:
        headers = {"job": job, "millpond-task": "charge", "millpond-optional": names_of_unused}
        shop.send(job, payload='{"language":null,"note":null}', headers=headers)
    shop.finish("unused")
    shop.advance(5)
    assert not shop.service.runs("meant") and shop.explain("meant")["failures"] == 0


@for_libraries
def test_the_jobs_that_a_handler_sends_inherit_its_trace(shop):
    parent = f"00-{'ab' * 16}-{'cd' * 8}-01"
    shop.start()
    shop.service.script = lambda run: send_next("child") if run.job == "job" else OK
    shop.finish(*shop.send("job", headers={"job": "job", "millpond-task": "charge", "traceparent": parent}))
    assert parent in str(shop.find("child"))


@for_libraries
def test_a_worker_says_that_it_waits_for_its_broker_and_is_then_listed_under_its_host(shop):
    shop.way.broker.kill()
    shop.launch()
    [worker] = shop.way.workers
    shop.wait(lambda: re.search("(?i)cannot|unreachable|waiting", worker.log), "the worker logs the cause")
    shop.way.broker.start()
    shop.finish(*shop.send("job"))
    [listed] = shop.api.ok("GET", "/v1/workers")["workers"]
    assert listed["name"] == f"{socket.gethostname()}:{worker.process.pid}"


# What an operator sees


def test_a_search_shows_the_attempts_their_errors_and_the_true_limit(shop):
    def check(failures, state):
        [found] = shop.find("order-4711")["subscriptions"]
        assert (found["state"], found["failures"], found["max_attempts"]) == (state, failures, 4)
        errors = [entry["error"] for entry in found["history"]]
        assert len(errors) == failures
        assert all(f"declined in attempt {attempt}" in error for attempt, error in enumerate(errors, 1))

    shop.start(max_attempts=4, backoff_initial=10)
    shop.service.script = lambda run: failure(f"declined in attempt {run.attempt}") if run.attempt < 3 else OK
    shop.send("job", key="order-4711")
    shop.settle()
    check(1, "scheduled")
    shop.advance(11)
    shop.advance(21)
    check(2, "acked")


def test_a_kind_that_always_fails_is_reported_beside_healthy_ones(shop):
    shop.start(max_attempts=100, backoff_initial=5, backoff_max=5)
    shop.service.script = lambda run: failure()
    assert shop.problems() == []
    shop.send(*names(2))
    for _ in range(20):
        shop.advance(6)
        shop.finish(shop.send_other())
        if shop.problems():
            break
        time.sleep(0.5)  # The broker collects a subscription's figures in real time.
    assert shop.problems() == ["failing"]

    shop.service.script = lambda run: REJECTED if run.job == "job-0" else OK
    shop.advance(6)
    shop.wait(lambda: shop.problems() == ["new_dead_letters"], "only the dead letter is reported")
