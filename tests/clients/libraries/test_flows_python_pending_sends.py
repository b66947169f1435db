"""The messages that a Python job sends with its ack, when it resumes, with a broker and with a recorder."""

import sys
import time
from datetime import UTC, datetime, timedelta
from itertools import count

import millpond
import pytest
from millpond import current_job
from millpond.testing import Broker, Recorder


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
import sys, django, millpond
from django.conf import settings
from django.db import transaction

settings.configure(DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}})
django.setup()
job = millpond.Job.example(None)
job.step("inside", transaction.atomic(lambda: None))
print("outside", file=sys.stderr)
for page in range(2):
    with transaction.atomic():
        job.save("page", page)
"""


def test_a_save_inside_a_transaction_of_django_gets_one_warning(programs):
    program = programs.start([sys.executable, "-c", IN_TRANSACTIONS], {})
    assert program.wait() == 0, program.log
    first, warning = program.log.splitlines()
    assert first == "outside" and "inside a database transaction" in warning
