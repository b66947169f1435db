"""Steps of the Python library, with a broker and live workers."""

import asyncio
import json
import signal
import time
from contextlib import suppress
from uuid import uuid4

import millpond
import pytest

from flows_python_support import ONE_PROCESS, SUPERVISOR, seen, start_worker, with_short_leases
from flows_python_tasks import Photo, Tasks
from harness import wait_until
from sdk_support import lose_response

WAIT_S = 60
WORKERS = {
    "supervisor": SUPERVISOR,
    "one_process": ONE_PROCESS,
    "process_per_job": [*SUPERVISOR, "--one-job-per-process", "--processes", "1"],
}
USUAL = pytest.mark.parametrize(("worker_kind", "prefix"), [("supervisor", ""), ("one_process", "a")])


@pytest.fixture
def tasks(broker):
    return Tasks(broker.url)


def on_saves(proxy, *faults):
    """Applies each fault to one save, and leaves the other settlements alone."""
    left = list(faults)

    def choose(forward):
        proxy.faults["settle"].append(choose)
        is_save = any("save" in item for item in proxy.bodies("settle")[-1]["settlements"])
        return left.pop(0)(forward) if is_save and left else forward()

    proxy.faults["settle"] = [choose] * 8
    return left


def refuse_item(code, kind, message):
    result = {"settled": False, "error": {"code": code, "class": kind, "message": message}}
    return lambda forward: (200, json.dumps({"results": [result]}).encode())


def test_new_code_resumes_after_the_saved_steps(programs, broker, monkeypatch):
    sent = with_short_leases(broker, monkeypatch).convert.send(second="never")
    old = start_worker(programs, broker, SUPERVISOR)
    old.wait_for("step", step="store")
    old.kill()
    wait_until(lambda: sent.status().state != "running")
    broker.kill()
    broker.start()
    assert [(one.name, one.step, one.value) for one in sent.status().saved] == [
        ("ocr", True, {"number": 1, "day": "2030-01-02"})
    ]
    new = start_worker(programs, broker, SUPERVISOR, FLOWS_UPGRADED="1")
    assert sent.result(WAIT_S) == "stored" and seen(new, "step", "step") == ["check", "store"]
    assert seen(old, "value", "value") == seen(new, "value", "value") == [repr(Photo(1))]
    assert sent.status().saved == ()


@pytest.mark.parametrize(
    ("worker_kind", "prefix"),
    [("supervisor", ""), ("supervisor", "a"), ("one_process", ""), ("one_process", "a"), ("process_per_job", "")],
)
def test_a_draining_worker_finishes_a_job_with_steps(programs, broker, tasks, tmp_path, worker_kind, prefix):
    sent = getattr(tasks, f"{prefix}convert").send(first="go")
    worker = start_worker(programs, broker, WORKERS[worker_kind])
    worker.wait_for("step", step="ocr")
    worker.process.terminate()
    wait_until(lambda: "stopping" in worker.log)
    (tmp_path / "go").touch()
    assert worker.wait() == 0 and sent.result(0) == "stored" and seen(worker, "step", "step") == ["ocr", "store"]


@pytest.mark.parametrize("how", ["step", "save"])
def test_nothing_is_stored_after_the_signal(programs, broker, tasks, how):
    sent = tasks.obey.send(how)
    start_worker(programs, broker)
    status = sent.wait(WAIT_S)
    assert "processing timeout" in status.error and status.saved == ()


@pytest.mark.parametrize("prefix", ["", "a"])
def test_a_save_that_is_stored_while_the_drain_ends_returns_normally(programs, proxy, tasks, prefix):
    def end_drain(forward):
        worker.process.terminate()
        wait_until(lambda: "at the end of the drain" in worker.log)
        return forward()

    on_saves(proxy, end_drain)
    worker = start_worker(programs, proxy, [*SUPERVISOR, "--drain-timeout=0"])
    sent = getattr(tasks, f"{prefix}convert").send()
    assert worker.wait() == 0 and seen(worker, "value", "value") == [repr(Photo(1))]
    assert [one.name for one in sent.status().saved] == ["ocr"] and seen(worker, "step", "step") == ["ocr"]


def test_parallel_saves_store_their_pending_sends_in_order(programs, proxy, tasks):
    def delay(forward):
        time.sleep(0.5)
        return forward()

    on_saves(proxy, delay)
    sent = tasks.fan_out.send(5)
    start_worker(programs, proxy)
    assert sent.wait(WAIT_S).state == "succeeded"
    assert sorted(job.data["number"] for job in tasks.resize.jobs()) == list(range(5))


@USUAL
def test_a_stale_worker_saves_nothing_and_stops(programs, broker, tasks, tmp_path, worker_kind, prefix):
    sent = getattr(tasks, f"{prefix}convert").send(first="go")
    worker = start_worker(programs, broker, WORKERS[worker_kind])
    worker.wait_for("step", step="ocr")
    worker.process.send_signal(signal.SIGSTOP)
    assert sent.cancel(running=True)
    (tmp_path / "go").touch()
    worker.process.send_signal(signal.SIGCONT)
    worker.wait_for("settled", outcome="lost", error="Stopped('lease_lost')")
    assert not worker.events("swallowed") and not worker.events("value") and sent.status().saved == ()


@USUAL
def test_an_error_and_a_timeout_name_their_step(programs, broker, tasks, tmp_path, worker_kind, prefix):
    (tmp_path / "down").touch()
    failed = getattr(tasks, f"{prefix}convert").options(max_attempts=1).send()
    slow = getattr(tasks, f"{prefix}hasty").send(first="go")
    worker = start_worker(programs, broker, WORKERS[worker_kind])
    assert failed.wait(WAIT_S).error.splitlines()[0] == 'ConnectionError: the archive is down (in step "store")'
    wait_until(lambda: "exceeded the processing timeout" in worker.log)
    (tmp_path / "go").touch()
    assert slow.wait(WAIT_S).error.splitlines()[0].endswith('processing timeout of 3 s (in step "ocr")')
    (tmp_path / "down").unlink()
    before = len(worker.events("step"))
    assert failed.retry() and failed.result(WAIT_S) == "stored" and seen(worker, "step", "step")[before:] == ["store"]


@pytest.mark.parametrize("worker_kind", ["supervisor", "one_process"])
def test_a_failed_job_waits_for_its_running_steps_and_starts_no_more(programs, broker, tasks, tmp_path, worker_kind):
    sent = tasks.gather.send("go")
    worker = start_worker(programs, broker, WORKERS[worker_kind])
    worker.wait_for("order", what="end 1")
    (tmp_path / "go").touch()
    status = sent.wait(WAIT_S)
    assert (status.state, status.failures) == ("succeeded", 1)
    worker.wait_for("order", what="end 2")
    assert seen(worker, "order", "what") == ["slow 1", "end 1", "next 2", "end 2"]


@pytest.mark.parametrize("worker_kind", ["supervisor", "one_process"])
def test_the_timeout_cancels_the_steps_for_which_a_failed_job_waits(programs, broker, tasks, worker_kind):
    tasks.hasty_gather.send("go")
    worker = start_worker(programs, broker, WORKERS[worker_kind])
    worker.wait_for("order", what="end 2")
    assert seen(worker, "order", "what") == ["slow 1", "end 1", "cancelled", "slow 2", "next 2", "end 2"]


def test_a_save_restarts_the_timeout_and_waits_out_lost_responses_and_a_lack_of_room(programs, proxy, tasks):
    no_room = refuse_item(10, "backpressure", "the disk is low")

    def outlast_timeout(forward):
        time.sleep(3)
        return no_room(forward)

    left = on_saves(proxy, lose_response, no_room, outlast_timeout, no_room)
    sent = tasks.count.send(16, 0.2)
    start_worker(programs, proxy)
    status = sent.wait(WAIT_S)
    assert (status.state, status.failures, left) == ("succeeded", 0, [])
    requests = [body["settlements"] for body in proxy.bodies("settle") if '"save"' in json.dumps(body)]
    values = [item["save"][0]["value"] for [item] in requests]
    assert values == sorted(values) and set(values) == set(range(1, 17))


def test_a_save_that_no_retry_would_help_makes_a_dead_letter(programs, proxy, tasks):
    on_saves(proxy, refuse_item(48, "request_fatal", "the value is malformed"))
    sent = tasks.count.options(max_attempts=5).send(1, 0)
    worker = start_worker(programs, proxy)
    assert "the value is malformed" in sent.wait(WAIT_S).error and worker.wait_for("settled", outcome="reject")


def test_a_value_that_a_firewall_refuses_fails_the_attempt(programs, proxy, tasks):
    proxy.forbidden_text = b'"save"'
    sent = tasks.count.send(1, 0)
    start_worker(programs, proxy)
    assert 'the value of "page" was not saved' in sent.wait(WAIT_S).error


def test_the_test_broker_returns_each_value_as_it_was_saved(millpond_broker):
    app, runs = millpond.App(), []
    values = [{"z": 1, "a": [None]}, 2**70, 0.1 + 0.2, 1.0, -0.0, 'é\0😀"', None, uuid4(), [0] * 32_000, "x" * 65_534]

    @app.task(backoff_initial=1)
    async def work() -> None:
        job = millpond.current_job()
        steps = [job.astep(f"step {n}", lambda: asyncio.sleep(0, values.pop(0))) for n in range(10)]
        runs.append(repr(await asyncio.gather(*steps)))
        await job.asave("runs", job.saved("runs", 0) + 1)
        await job.astep("last", lambda: fail(job.attempt))

    async def fail(attempt: int) -> None:
        if attempt == 1:
            raise millpond.Retry("later")

    expected, sent = repr(values), work.send()
    millpond_broker.drain(app)
    assert sent.status().error == 'later (in step "last")'
    assert [run.outcome for run in millpond_broker.drain(app, advance=1)] == ["ack"] and runs == [expected] * 2


@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize("then", ["return", "raise", "step", "save"])
def test_a_value_that_cannot_be_saved_kills_its_job_whatever_the_task_catches(millpond_broker, is_async, then):
    app, effects = millpond.App(), []

    def work() -> None:
        job = millpond.current_job()
        with suppress(Exception):
            job.step("ocr", lambda: "x" * 70_000)
        if then == "raise":
            raise ConnectionError("worth a retry")
        if then == "step":
            job.step("book", lambda: effects.append("booked"))
        if then == "save":
            job.save("page", 1)

    async def awork() -> None:
        work()

    sent = app.task(name="work")(awork if is_async else work).send()
    assert [run.outcome for run in millpond_broker.drain(app)] == ["reject"]
    status = sent.status()
    assert status.state == "dead" and 'the value of "ocr" cannot be saved' in status.error
    assert effects == [] and not status.saved


def test_the_test_broker_stops_a_job_whose_save_is_stale(millpond_broker):
    app, ends = millpond.App(), []
    app.on_settled(lambda job, outcome, error: ends.append(outcome))

    @app.task
    def work() -> None:
        job = millpond.current_job()
        with suppress(Exception):
            job.step("cancel", lambda: app.handle(job.id).cancel(running=True))
        ends.append("went on")

    sent = work.send()
    assert millpond_broker.drain(app) == [] and ends == ["lost"] and sent.status().state == "cancelled"
