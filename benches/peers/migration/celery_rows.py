"""The rows of the table for Celery. Each test gets a key for the notes of Celery's jobs, and one for Millpond's."""

import os
import re
import signal
import sys
import time
import traceback
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from datetime import UTC, datetime, timedelta
from typing import Any
from uuid import uuid4

import celery
import millpond
from celery.schedules import crontab
from millpond.testing import Recorder

import with_celery as old
import with_millpond as new
from notes import DIRECTORY, note, read
from processes import Process, running

Test = Callable[[str, str], None]
TESTS: dict[str, Test] = {}
# The time after which something that has not happened counts as not happening.
QUIET_S = 1.5


def rows(*names: str) -> Callable[[Test], Test]:
    return lambda test: TESTS.setdefault("Celery: " + " | ".join(names), test)


def until(condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + 60
    while not condition():
        assert time.monotonic() < deadline, "timed out"
        time.sleep(0.1)


def values(key: str, count: int) -> list[Any]:
    """Returns the values of the notes, once there are `count` and no more follow."""
    until(lambda: len(read(key)) >= count)
    time.sleep(QUIET_S)
    return [one.value for one in read(key)]


def span_s(key: str) -> float:
    return read(key)[-1].at - read(key)[0].at


def start(command: str, **variables: str) -> AbstractContextManager[Process]:
    variables["MILLPOND_API"] = os.environ["MILLPOND_API"]
    return running([sys.executable, "-m", *command.split()], DIRECTORY / f"{uuid4()}.log", **variables)


@contextmanager
def workers(of_celery: str, of_millpond: str) -> Iterator[tuple[Process, Process]]:
    with (
        start(f"celery -A with_celery worker --without-mingle --without-gossip -n {uuid4()} {of_celery}") as theirs,
        start(f"millpond work with_millpond:app {of_millpond}") as ours,
    ):
        try:
            yield theirs, ours
        except AssertionError:
            print(theirs.error("has run"), ours.error("has run"), sep="\n")
            raise


@rows("Celery(broker=...)", "task.delay(a, b), apply_async", "AsyncResult(id), .state, .get()", "app.send_task")
def results(a: str, b: str) -> None:
    assert old.app.AsyncResult(old.mark.delay(a).id).get(60) == new.mark.handle(new.mark.send(b).id).result(60) == 1
    remote = millpond.App().task(name="mark", remote=True)(new.mark_value)
    assert old.app.send_task("mark", [a]).get(60) == remote.send(b).result(60) == 2
    missing = str(uuid4())
    assert (old.app.AsyncResult(missing).state, new.mark.handle(missing).status().state) == ("PENDING", "unknown")


@rows("countdown, eta")
def delays(a: str, b: str) -> None:
    at = datetime.now(UTC) + timedelta(seconds=2)
    old.mark.apply_async([a], countdown=2)
    old.mark.apply_async([a], eta=at)
    new.mark.options(delay=2).send(b)
    new.mark.options(at=at).send(b)
    assert values(a, 2) == values(b, 2)
    assert all(one.at > at.timestamp() - 0.05 for one in read(a) + read(b))


@rows("queue, task_routes", "--queues", "expires", "priority, lower first on Redis", "worker_max_tasks_per_child")
def waiting_jobs(a: str, b: str) -> None:
    theirs, ours = old.mark.apply_async([a], queue="side", expires=1), new.mark.options(queue="side", ttl=1).send(b)
    for priority in [3, 9, 0]:
        old.mark.apply_async([a, priority], queue="side", priority=priority)
        new.mark.options(queue="side", priority=priority).send(b, priority)
    assert values(a, 0) == values(b, 0) == []
    with workers("-Q side -c 1 --max-tasks-per-child 1", "--only side --concurrency 1 --max-jobs-per-process 1"):
        assert (values(a, 3), values(b, 3)) == ([0, 3, 9], [9, 3, 0])
    assert (theirs.state, ours.status().state) == ("REVOKED", "dead")
    assert len({one.pid for one in read(a) + read(b)}) == 6


@rows("worker_max_memory_per_child, in KiB")
def memory(a: str, b: str) -> None:
    with workers(
        "-Q side -c 1 --max-memory-per-child 1024", "--only side --concurrency 1 --max-memory-per-process 1MiB"
    ):
        for count in [1, 2]:
            old.mark.apply_async([a], queue="side")
            new.mark.options(queue="side").send(b)
            assert values(a, count) == values(b, count)
    assert len({one.pid for one in read(a) + read(b)}) == 4


@rows("celery worker --concurrency N", "worker_prefetch_multiplier", "inspect().ping(), registered(), active()")
def processes(a: str, b: str) -> None:
    for _ in range(3):
        old.hold.delay(a)
        new.hold.send(b)
    assert len(values(a, 2)) == len(values(b, 2)) == 2
    assert len({one.pid for one in read(a) + read(b)}) == 4
    inspect = old.app.control.inspect(limit=1, timeout=30)
    [active], [prefetched] = inspect.active().values(), inspect.reserved().values()
    assert len(active) == len(list(new.queue.jobs(state="running"))) == 2
    assert len(prefetched) == new.queue.counts().ready == 1


@rows("one process for each core, the default", "a warm shutdown, which waits for ever")
def defaults(a: str, b: str) -> None:
    cores = os.cpu_count() or 1
    for _ in range(cores + 20):
        old.hold.apply_async([a], queue="held")
    jobs = [new.hold.options(queue="side").send(b) for _ in range(20)]
    with workers("-Q held", "--only side") as (theirs, ours):
        assert (len(values(a, cores)), len(values(b, 16))) == (cores, 16)
        assert len({one.pid for one in read(b)}) == 1
        for worker in theirs, ours:
            os.kill(worker.pid, signal.SIGTERM)
        assert not ours.has_succeeded(24) and ours.has_succeeded(30)
        theirs.check_running()
    assert all(job.status().failures == 0 and job.cancel() for job in jobs)


@rows("acks_late, task_reject_on_worker_lost")
def crashes(a: str, b: str) -> None:
    old.crash.delay(a).get(60)
    new.crash.send(b).result(60)
    assert len(read(a)) == len(read(b)) == 2


@rows("no retries, the default", "task_failure, link_error")
def failures(a: str, b: str) -> None:
    old.once.apply_async([a], link_error=old.mark.si(f"{a}-dead"))
    new.once.send(b)
    assert values(f"{a}-dead", 1) == values(f"{b}-dead", 1) == [None]
    assert len(read(a)) == len(read(b)) == 1


@rows("autoretry_for, max_retries=3")
def retries(a: str, b: str) -> None:
    for value in [0, 1]:
        old.picky.delay(a, value, value == 1)
        new.picky.send(b, value, value == 1)
    assert sorted(values(a, 5)) == sorted(values(b, 5)) == [0, 1, 1, 1, 1]


@rows("many retries, to outlast an outage")
def outages(a: str, b: str) -> None:
    old.patient.delay(a).get(60)
    new.patient.send(b).result(120)
    assert len(read(a)) == len(read(b)) == 4


@rows("retry_backoff, retry_backoff_max", "retry_jitter, from zero to the whole wait")
def jitter(a: str, b: str) -> None:
    def shortest_wait_s(key: str, send: Callable[[str], object]) -> float:
        keys = [f"{key}-{number}" for number in range(30)]
        for one in keys:
            send(one)
            time.sleep(0.05)
        until(lambda: all(len(read(one)) == 2 for one in keys))
        return min(map(span_s, keys))

    assert shortest_wait_s(a, old.spaced.delay) < 1 <= shortest_wait_s(b, new.spaced.send) < 2


@rows("bind=True", "self.retry(countdown=...)", "self.request.id, self.request.retries")
def own_retries(a: str, b: str) -> None:
    for key, job in (a, old.again.delay(a)), (b, new.again.send(b)):
        assert values(key, 2) == [[job.id, 0], [job.id, 1]] and span_s(key) >= 1


@rows("soft_time_limit, time_limit")
def timeouts(a: str, b: str) -> None:
    theirs, ours = old.slow.delay(a), new.slow.send(b)
    assert values(a, 2) == values(b, 2) == ["start", "interrupted"]
    assert span_s(a) < 5 < span_s(b)
    assert (theirs.state, ours.wait(60).state) == ("SUCCESS", "dead")


@rows("rate_limit, per worker", "control.rate_limit")
def rates(a: str, b: str) -> None:
    for rate in [4, 1]:
        for _ in range(5):
            old.limited.delay(f"{a}-{rate}")
            new.limited.send(f"{b}-{rate}")
        assert all(values(key, 5) and span_s(key) > 3 / rate for key in [f"{a}-{rate}", f"{b}-{rate}"])
        old.app.control.rate_limit("limited", "1/s", reply=True, limit=1, timeout=30)
        new.limited.limit(rate="1/s")


@rows("control.cancel_consumer")
def pauses(a: str, b: str) -> None:
    old.app.control.cancel_consumer("celery", reply=True, limit=1, timeout=30)
    new.queue.pause()
    # Celery's last poll of Redis may still be waiting.
    time.sleep(QUIET_S)
    old.mark.delay(a)
    new.mark.send(b)
    during = values(a, 0) + values(b, 0)
    old.app.control.add_consumer("celery")
    new.queue.resume()
    assert during == [] and values(a, 1) == values(b, 1)


@rows("chain", "group")
def workflows(a: str, b: str) -> None:
    celery.chain(old.mark.si(a, 1), old.mark.si(a, 2)).delay()
    new.first.send(b)
    assert values(a, 2) == values(b, 2) == [1, 2]
    jobs = new.watched.send_many([new.watched.message(b)] * 2)
    assert celery.group(old.watched.s(a), old.watched.s(a)).delay().get(60) == [job.result(60) for job in jobs]


@rows("task_prerun, task_postrun")
def hooks(a: str, b: str) -> None:
    old.watched.delay(a)
    new.watched.send(b)
    assert values(a, 1) == values(b, 1) == [7]


@rows("celery beat", "a beat entry's kwargs and headers", "a beat entry's expires", "removing a beat entry")
def schedules(a: str, b: str) -> None:
    def is_firing(key: str) -> bool:
        time.sleep(3)
        before = len(read(key))
        time.sleep(3)
        return len(read(key)) > before

    def first_burst(key: str) -> int:
        assert set(values(key, 1)) == {"a"}
        return sum(one.at < read(key)[0].at + 0.5 for one in read(key))

    beat, declarer = "celery -A with_celery beat", "millpond work with_millpond:app --only side"
    with start(beat, BEAT=a) as scheduler, start(declarer, BEAT=b) as deployment:
        # These runs expire, because no worker has their queues yet.
        time.sleep(12)
        deployment.kill()
        with workers("-Q side -c 1", "--only timed"):
            assert first_burst(a) <= 4 and first_burst(b) <= 4
            scheduler.kill()
            with start(beat):
                assert (is_firing(a), is_firing(b)) == (False, True)
            with start(declarer, BEAT=b, BEAT_OFF="1"):
                until(lambda: not is_firing(b))


@rows("crontab with both day fields")
def days(a: str, b: str) -> None:
    theirs = crontab(minute=0, hour=0, day_of_month=13, day_of_week="fri", app=old.app)
    last, delta, _ = theirs.remaining_delta(datetime.now(UTC))
    assert last + delta == new.mark.set_schedule("friday", cron="0 0 13 * +FRI", arguments={"key": b}).next_at


@rows("task_always_eager")
def eager(a: str, b: str) -> None:
    old.app.conf.task_always_eager = True
    try:
        assert old.once.delay(a).state == "FAILURE"
    finally:
        old.app.conf.task_always_eager = False
    with Recorder(eager=new.app, raise_errors=False):
        assert new.once.send(b).status().state == "dead"
    assert [one.pid for one in read(a) + read(b)] == [os.getpid()] * 2


@rows("revoke(), terminate=True", "update_state")
def cancellations(a: str, b: str) -> None:
    old.mark.apply_async([a, 1], countdown=2).revoke()
    new.mark.options(delay=2).send(b, 1).cancel()
    theirs, ours = old.report.delay(a), new.report.send(b)
    until(lambda: theirs.info == ours.status().progress == {"done": 1})
    theirs.revoke(terminate=True)
    ours.cancel(running=True)
    until(lambda: (theirs.state, ours.status().state) == ("REVOKED", "cancelled"))
    assert values(a, 1) == values(b, 1) == [None]


@rows("ignore_result, result_expires")
def private_results(a: str, b: str) -> None:
    theirs, ours = old.private.delay(a), new.private.send(b)
    assert values(a, 1) == values(b, 1)
    assert (theirs.result, new.app.handle(ours.id).result(60)) == (None, None)


def passes(name: str) -> bool:
    keys = str(uuid4()), str(uuid4())
    try:
        TESTS[name](*keys)
    except Exception:
        print(f"FAIL {name}\n{traceback.format_exc()}", *map(read, keys), sep="\n", flush=True)
        return False
    finally:
        for key in keys:
            note(f"{key}-end")
    print(f"ok   {name}", flush=True)
    return True


if __name__ == "__main__" and (chosen := [name for name in TESTS if re.search(sys.argv[1], name)]):
    with workers("-c 2", "--only tasks* --concurrency 2 --one-job-per-process"):
        until(old.app.control.ping)
        failed = [name for name in chosen if not passes(name)]
    sys.exit(f"{len(failed)} of {len(chosen)} tests have failed" if failed else 0)
