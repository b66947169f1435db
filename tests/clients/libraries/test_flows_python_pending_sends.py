"""The messages that a Python job sends with its ack, when it resumes, with a broker and with a recorder."""

import asyncio
import json
import sys
import time
from collections import defaultdict
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from functools import partial
from itertools import count
from threading import Barrier, Event
from unittest.mock import Mock

import millpond
import pytest
from millpond import current_job
from millpond._outcomes import ACK
from millpond.testing import Broker, Recorder

from harness import CLIENTS

PATTERNS = json.loads((CLIENTS / "sdk/ack-sends.json").read_text())["patterns"]


class Shop:
    """An application whose task `bill` has a queue that no worker has created."""

    def __init__(self, kit):
        traces = count()
        self.app = millpond.App(trace_context=lambda: {"traceparent": f"00-{next(traces):032}-{1:016}-01"})
        self.billed, self._kit = [], kit
        self.app.queue("tasks", max_attempts=1)

        @self.app.queue("bills").task
        def bill(customer: int, note: str = "") -> datetime:
            self.billed.append(customer)
            return datetime(2030, 1, 2, tzinfo=UTC)

        self.bill = bill

    def run(self):
        self._kit.run(self.app) if isinstance(self._kit, Recorder) else self._kit.drain(self.app)

    def finish(self, sent, retries):
        """Runs a job that dies `retries` times, and returns its last status."""
        for _ in range(retries):
            self.run()
            assert sent.status().state == "dead" and sent.retry()
        self.run()
        return sent.status()


@pytest.fixture(params=["broker", "recorder"])
def shop(request):
    with Broker() if request.param == "broker" else Recorder(raise_errors=False) as kit:
        yield Shop(kit)


def fail_once(failures, at):
    if at in failures:
        failures.remove(at)
        raise ConnectionError("the database has restarted")


class Run:
    """Makes the calls of one run of a pattern."""

    def __init__(self, notes):
        self._job = current_job()
        self._notes = notes
        self._events = defaultdict(asyncio.Event)

    async def make(self, calls):
        for call in calls:
            await (self._make_simple(*call.split()) if isinstance(call, str) else self._make_nested(call))

    async def _make_simple(self, verb, *words):
        match verb:
            case "send":
                self._send(*words)
            case "join":
                self._job.send_on_ack(self._notes, words[0], join=True, part_key=words[0])
            case "read":
                self._job.saved(words[0])
            case "save":
                await self._job.asave(words[0], int(words[1]))
            case "signal":
                self._events[words[0]].set()
            case "await":
                await self._events[words[0]].wait()
            case "hang":
                self._events["hangs"].set()
                await asyncio.Event().wait()
            case _:
                raise ConnectionError(verb)

    async def _make_nested(self, call):
        match call:
            case {"step": name, "do": calls}:
                await self._job.astep(name, partial(self.make, calls))
            case {"catch": calls}:
                with suppress(ConnectionError):
                    await self.make(calls)
            case {"together": lists}:
                await asyncio.gather(*map(self.make, lists))
            case {"cancel": calls}:
                task = asyncio.create_task(self.make(calls))
                await self._events["hangs"].wait()
                task.cancel()
                await asyncio.wait([task])
            case {"thread": calls}:
                await asyncio.get_running_loop().run_in_executor(None, asyncio.run, self.make(calls))
            case _:
                pytest.fail(f"{call} is unknown")

    def _send(self, label, size=0):
        self._job.send_on_ack(self._notes, f"{label} {'x' * int(size)}")


@pytest.mark.parametrize("pattern", PATTERNS, ids=lambda pattern: pattern["name"])
def test_each_pattern_of_the_table_sends_its_messages(shop, pattern, caplog):
    runs, labels, notes = list(pattern["runs"]), [], shop.app.topic("notes", str)
    notes.handler("run", concurrency=1)(lambda job: labels.append(job.data.split()[0]))

    @shop.app.task
    async def work() -> None:
        await Run(notes).make(runs.pop(0))
        if runs:
            raise ConnectionError

    done = shop.app.task(lambda: None, name="close").options(after=[work.message()]).send()
    state = shop.finish(done, len(runs) - 1).state
    assert (state, labels, runs) == ("dead" if pattern.get("dies") else "succeeded", pattern["sent"].split(), [])
    assert ("ends without" in caplog.text) == pattern.get("warns", False)


def test_threads_that_run_their_own_steps_keep_the_sends_between_them(shop):
    failures, both = {0}, Barrier(2, timeout=30)

    @shop.app.task
    def work() -> None:
        job, numbers = current_job(), shop.app.topic("numbers", int)

        def fail():
            both.wait()
            both.wait()
            raise ConnectionError

        with ThreadPoolExecutor(2) as pool:
            failing = pool.submit(job.step, "other", fail)
            pool.submit(lambda: (both.wait(), job.send_on_ack(numbers, 1), both.wait())).result()
            assert isinstance(failing.exception(), ConnectionError)
        job.step("last", lambda: None)
        fail_once(failures, 0)

    shop.app.topic("numbers", int).handler("s")(lambda job: shop.billed.append(job.data))
    assert shop.finish(work.send(), 1).state == "succeeded" and shop.billed == [1]


def test_a_pool_loses_nothing_to_a_step_whose_error_is_caught(shop, caplog):
    numbers = shop.app.topic("numbers", int)

    @shop.app.task
    def work() -> None:
        job = current_job()
        with ThreadPoolExecutor(1) as pool, suppress(ZeroDivisionError):
            job.step("preview", lambda: list(pool.map(partial(job.send_on_ack, numbers), range(10))) and 1 / 0)

    numbers.handler("s", concurrency=1)(lambda job: shop.billed.append(job.data))
    assert shop.finish(work.send(), 0).state == "succeeded" and shop.billed == list(range(10))
    assert "sends 10 messages that a thread gave" in caplog.text


def test_a_step_on_a_thread_of_another_step_keeps_its_place_in_the_order(shop):
    failures = {0}

    @shop.app.task
    def work() -> None:
        job, bill = current_job(), shop.app.topic("numbers", int)
        job.send_on_ack(bill, 1)
        with ThreadPoolExecutor(1) as pool:
            job.step("outer", lambda: pool.submit(job.step, "inner", partial(job.send_on_ack, bill, 2)).result())
        fail_once(failures, 0)

    shop.app.topic("numbers", int).handler("s", concurrency=1)(lambda job: shop.billed.append(job.data))
    assert shop.finish(work.send(), 1).state == "succeeded" and shop.billed == [1, 2]


def test_a_thread_that_works_beside_a_step_sends_once(shop):
    failures, numbers = {0}, shop.app.topic("numbers", int)

    @shop.app.task
    def work() -> None:
        job, overlap = current_job(), Event()
        with ThreadPoolExecutor(1) as pool:
            upload = pool.submit(lambda: (overlap.wait(30), job.send_on_ack(numbers, 1)))
            job.step("pdf", lambda: overlap.set() or bool(upload.result()))
            overlap.set()
        fail_once(failures, 0)

    numbers.handler("s")(lambda job: shop.billed.append(job.data))
    assert shop.finish(work.send(), 1).state == "succeeded" and shop.billed == [1]


@pytest.mark.parametrize("options", [{}, {"join": True, "part_key": "k"}], ids=["plain", "part"])
def test_a_step_that_is_cancelled_during_its_save_and_called_again_sends_once(options):
    job, numbers = millpond.Job.example(None), millpond.App().topic("numbers", int)
    unanswered, stored = Future(), Future()
    stored.set_result(None)
    job._store = Mock(save=Mock(side_effect=[unanswered, stored]))

    async def work():
        first = asyncio.create_task(job.astep("s", lambda: job.send_on_ack(numbers, 1, **options)))
        await asyncio.sleep(0)
        first.cancel()
        await asyncio.wait([first])
        await job.astep("s", lambda: job.send_on_ack(numbers, 2, **options))

    asyncio.run(work())
    assert [json.loads(encoded)["payload"] for _, encoded in job._with_sends(ACK).outputs] == ["2"]


def test_a_job_that_an_older_worker_has_begun_keeps_its_stored_sends(shop):
    numbers, runs = shop.app.topic("numbers", int), count()
    numbers.handler("s", concurrency=1)(lambda job: shop.billed.append(job.data))

    @shop.app.task
    def work() -> None:
        job, run = current_job(), next(runs)
        if run == 0:
            job.save("millpond:sends:0", [{"topic": "numbers", "payload": text} for text in "12"])
        else:
            job.send_on_ack(numbers, 2)
            job.step("last", lambda: job.send_on_ack(numbers, 3))
        if run < 2:
            raise ConnectionError

    assert shop.finish(work.send(), 2).state == "succeeded" and shop.billed == [1, 2, 3]


def test_an_example_lists_no_outputs_of_a_failed_step():
    job, numbers = millpond.Job.example(None), millpond.App().topic("numbers", int)
    with suppress(ZeroDivisionError):
        job.step("s", lambda: (job.send_on_ack(numbers, 1), 1 / 0))
    job.step("s", lambda: job.send_on_ack(numbers, 2))
    assert [one.data for one in job.outputs] == [2]


def test_a_resumed_loop_sends_each_message_once_and_in_order(shop):
    failures = {4, 150}

    @shop.app.task
    def list_customers() -> None:
        job = current_job()
        shop.bill.send_on_ack(-1)
        for customer in range(job.saved("next", 0), 160):
            shop.bill.send_on_ack(customer, "x" * 100)
            fail_once(failures, customer)
            job.save("next", customer + 1)

    sent = list_customers.send()
    shop.run()
    assert [one.name for one in sent.status().saved] == ["next"] and shop.billed == [] and sent.retry()
    assert shop.finish(sent, 1).state == "succeeded" and shop.billed == list(range(-1, 160))


def test_a_message_is_a_repeat_only_at_the_same_position(shop):
    rows, failures = [7, 7, 8, 7, 7, 9], {3, "end"}

    @shop.app.task
    def list_rows() -> None:
        job = current_job()
        shop.bill.send_on_ack(-1)
        job.saved("listed")
        for row in range(job.saved("cursor", {"row": 0})["row"], len(rows)):
            fail_once(failures, row)
            shop.bill.send_on_ack(rows[row])
            job.save("cursor", {"row": row + 1, "at": [1.0, 1e22, 0.1 + 0.2, 2**70, "é"], "by": {"b": 1, "a": None}})
        shop.bill.send_on_ack(-2)
        job.step("listed", lambda: 1)
        fail_once(failures, "end")

    assert shop.finish(list_rows.send(), 2).state == "succeeded" and shop.billed == [-1, *rows, -2]


def test_a_resumed_part_keeps_the_parts_that_it_has_added_and_drops_repeated_keys(shop):
    failures = {2}

    @shop.app.task
    def crawl() -> None:
        job = current_job()
        for page in range(job.saved("page", 0), 4):
            fail_once(failures, page)
            for link in range(1200):
                shop.bill.options(join=True, part_key=str(page + link % 2)).send_on_ack(page + link % 2)
            job.save("page", page + 1)

    report = shop.app.task(lambda: None, name="report")
    done = report.options(after=[crawl.options(part_key="start").message()] * 1200).send()
    assert str(shop.finish(done, 1).parts) == "6 of 6" and shop.billed == list(range(5))


@pytest.mark.parametrize(
    ("retries", "skips", "state"), [(0, True, "succeeded"), (1, False, "succeeded"), (1, True, "dead")]
)
def test_sends_that_do_not_fit_kill_only_a_run_that_skips_them(shop, retries, skips, state):
    failures = set(range(retries))

    @shop.app.task
    def work() -> None:
        job = current_job()
        if not (skips and job.saved("sent")):
            shop.bill.send_on_ack(1)
            job.save("sent", False)
            shop.bill.send_on_ack(2, "x" * 70_000)
            job.save("sent", True)
        fail_once(failures, 0)

    status = shop.finish(work.send(), retries)
    assert (status.state, shop.billed) == (state, [1, 2] if state == "succeeded" else [])
    assert state == "succeeded" or "did not fit" in status.error


@pytest.mark.parametrize("kind", ["step", "save"])
@pytest.mark.parametrize(("messages", "topics", "priority"), [(1001, 1, 0), (17, 17, 0), (1, 1, 10)])
def test_sends_that_no_ack_can_have_do_not_outlast_their_repair(shop, kind, messages, topics, priority):
    failures, charges = {0}, []

    @shop.app.task
    def work() -> None:
        job = current_job()
        if failures:
            failures.clear()
            for number in range(messages):
                job.send_on_ack(shop.app.topic(f"t{number % topics}"), number, priority=priority)
        shop.bill.send_on_ack(7)
        job.step("charge", lambda: charges.append(1)) if kind == "step" else job.save("next", 1)

    sent = work.send()
    shop.run()
    assert "cannot publish with the ack" in sent.status().error and sent.retry()
    assert (shop.finish(sent, 0).state, shop.billed, charges) == ("succeeded", [7], [1] * (kind == "step"))


def test_a_jobs_own_values_have_priority_over_its_sends(shop):
    @shop.app.task
    def work() -> None:
        for number in range(16):
            shop.bill.send_on_ack(number, "x" * 30_000)
            current_job().save(str(number), "x" * 65_000)

    assert shop.finish(work.send(), 0).state == "succeeded" and shop.billed == list(range(16))


def test_a_step_may_return_the_handles_of_its_sends(shop):
    failures, returned = {0}, []

    @shop.app.task
    def checkout() -> None:
        job = current_job()
        returned.append(job.step("one", lambda: shop.bill.send(0)))
        returned.extend(job.step("many", lambda: shop.bill.send_many([shop.bill.message(1)])))
        fail_once(failures, 0)

    assert shop.finish(checkout.send(), 1).state == "succeeded" and shop.billed == [0, 1]
    assert returned[:2] == returned[2:] and returned[0].id == returned[2].id
    assert returned[3].result(0) == datetime(2030, 1, 2, tzinfo=UTC)


def test_at_names_the_same_moment_however_late_the_ack_is(millpond_recorder):
    shop = Shop(millpond_recorder)

    @shop.app.task
    def plan() -> None:
        at = datetime.now(UTC) + timedelta(seconds=60)
        shop.bill.options(at=at).send_on_ack(1)
        shop.bill.options(after=[shop.bill.options(at=at).message(2)]).send_on_ack(3)
        time.sleep(0.3)

    shop.finish(plan.send(), 0)
    delays = [one.delay.total_seconds() for one in millpond_recorder.sent if one.delay]
    assert len(delays) == 2 and all(30 < delay < 59.8 for delay in delays)


def test_a_stored_send_keeps_its_moment(millpond_broker):
    shop, at = Shop(millpond_broker), datetime.now(UTC) + timedelta(seconds=0.5)

    @shop.app.task
    def plan() -> None:
        if not current_job().saved("planned"):
            shop.bill.options(at=at).send_on_ack(1)
            shop.bill.options(at=at + timedelta(hours=1)).send_on_ack(2)
            current_job().save("planned", True)
            time.sleep(0.5)
            raise ConnectionError

    assert shop.finish(plan.send(), 1).state == "succeeded" and shop.billed == [1]
    assert shop.bill.count_jobs(state="delayed") == 1


IN_TRANSACTIONS = """
import django, millpond, millpond.testing, pytest
from django.conf import settings
from django.db import transaction
from django.test import TestCase

settings.configure(DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}})
django.setup()
job = millpond.Job.example(None)
for call in (lambda: job.step("step", pytest.fail), lambda: job.save("page", 1)):
    with transaction.atomic(), pytest.raises(millpond.Error, match="inside a database transaction"):
        call()
assert job.saved("page") is None
assert job.step("step", transaction.atomic(lambda: 1)) == 1

TestCase._enter_atomics()
job.save("page", 2)
app = millpond.App()
plain = app.task(name="plain")(lambda: millpond.current_job().step("step", lambda: 3))
wrapped = app.task(name="wrapped")(transaction.atomic(lambda: millpond.current_job().step("step", lambda: 4)))
with millpond.testing.Recorder(eager=app), transaction.atomic():
    assert plain.send().result(0) == 3
    with pytest.raises(millpond.Error, match="inside a database transaction"):
        wrapped.send()
"""


def test_a_step_or_a_save_raises_inside_a_transaction_of_django_unless_that_is_a_tests(programs):
    program = programs.start([sys.executable, "-c", IN_TRANSACTIONS], {})
    assert program.wait() == 0, program.log
