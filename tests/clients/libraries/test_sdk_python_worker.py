"""The Python library's supervisor, and its worker inside an event loop."""

import asyncio
import json
import os
import signal
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from queue import SimpleQueue

import freezegun
import millpond
import pytest
import uvloop

from harness import wait_until
from http_support import BILLING, Api
from sdk_support import Library, activity, environment, holding, publish, publish_kind, wait_until_finished

WORK = [sys.executable, "-u", "-m", "millpond", "work"]


@pytest.fixture
def python(programs):
    return Library("python", programs)


def is_running(pid):
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] != "Z"
    except OSError:
        return False


@pytest.mark.parametrize("is_async", [False, True])
def test_each_process_runs_its_share_of_the_jobs(python, broker, tmp_path, is_async):
    api = Api(broker).with_billing()
    publish(api, *({"id": number, "do": "hold", "path": str(tmp_path / "go")} for number in range(9)))
    worker = python.work(broker, processes=2, concurrency=3, async_handler=is_async)
    pids = [event["pid"] for event in worker.wait_for("start", 6)]
    assert sorted(map(pids.count, set(pids))) == [3, 3] and worker.process.pid not in pids
    assert activity(api)["in_flight"] == 6
    # systemd signals every process of a service.
    for pid in {worker.process.pid, *pids}:
        os.kill(pid, signal.SIGINT)
    wait_until(lambda: "stopping" in worker.log)
    (tmp_path / "go").touch()
    assert worker.wait() == 0
    assert activity(api)["counters"] == {"acked": 6, "dead": 0, "delivered": 6, "failed": 0}
    assert not any(map(is_running, pids))


def test_a_second_signal_ends_the_drain(python, broker):
    api = Api(broker).with_billing()
    publish(api, {"id": 0, "do": "await_signal"})
    worker = python.work(broker, drain_timeout_ms=3_600_000, async_handler=True)
    worker.wait_for("start")
    worker.process.terminate()
    wait_until(lambda: "stopping" in worker.log)
    assert worker.stop() == 0
    assert worker.events("signalled", reason="shutdown")
    assert [message["attempt"] for message in api.take(wait="10s")] == [1]


def test_children_end_with_the_supervisor_even_while_they_hold_the_gil(python, broker):
    publish(Api(broker).with_billing(), {"id": 0, "do": "block", "ms": 100_000})
    worker = python.work(broker)
    worker.wait_for("start")
    tree = worker.tree()
    worker.process.kill()
    wait_until(lambda: not any(map(is_running, tree)))


def test_a_process_whose_stuck_handler_holds_the_gil_is_killed_and_its_other_jobs_released(python, broker, tmp_path):
    api = Api(broker).with_billing(processing_timeout="1h", max_attempts=1)
    publish(api, {"id": "healthy", "do": "hold", "path": str(tmp_path / "go")})
    worker = python.work(broker)
    worker.wait_for("start")
    api.ok("PATCH", BILLING, {"processing_timeout": "1s"})
    publish(api, {"id": "stuck", "do": "block", "ms": 100_000})
    worker.wait_for("start", id="stuck")
    api.ok("PATCH", BILLING, {"processing_timeout": "1h"})
    first, second = worker.wait_for("start", 2, id="healthy")
    assert (second["attempt"], second["deliveries"]) == (1, 2)
    assert first["pid"] != second["pid"] and not is_running(first["pid"])
    (tmp_path / "go").touch()
    counters = wait_until_finished(api)
    assert (counters["acked"], counters["dead"], counters["failed"]) == (1, 1, 1)


def test_a_handler_that_blocks_the_event_loop_neither_stops_nor_fails_later_jobs(python, broker, tmp_path):
    api = Api(broker).with_billing(processing_timeout="2s", max_attempts=1)
    publish_kind(api, 0, {"id": "blocker", "do": "block_until", "path": str(tmp_path / "go")})
    worker = python.work(broker, kinds=1, async_handler=True)
    [blocker] = worker.wait_for("start")
    # The supervisor needs two probes to notice.
    time.sleep(4)
    publish(api, {"id": "held up"})
    wait_until(lambda: publish_kind(api, 0, {"id": "new"}) or time.sleep(0.5) or worker.events("end", id="new"))
    wait_until(lambda: "processing timeout" in worker.log)
    (tmp_path / "go").touch()
    counters = wait_until_finished(api)
    assert (counters["acked"], counters["failed"]) == (1, 0)
    wait_until(lambda: not is_running(blocker["pid"]))
    assert len(worker.events("end", id="blocker", pid=blocker["pid"])) == 1


@pytest.mark.parametrize("is_redeployed", [False, True])
def test_a_message_that_has_killed_a_process_runs_alone_from_then_on(python, broker, tmp_path, is_redeployed):
    api = Api(broker).with_billing(backoff="1h")
    publish(api, {"id": "poison", "do": "crash", "times": 2})
    worker = python.work(broker)
    [failure] = wait_until(lambda: api.ok("GET", f"{BILLING}/messages/0/explain")["history"])
    assert "was killed by SIGKILL" in failure["error"]
    if is_redeployed:
        assert worker.stop() == 0
        worker = python.work(broker)
    publish(api, {"id": "healthy", "do": "hold", "path": str(tmp_path / "go")})
    worker.wait_for("start", id="healthy")
    api.ok("POST", f"{BILLING}/messages/edit", {"action": "run_now", "offsets": [0]})
    wait_until(lambda: activity(api)["counters"]["failed"] == 2)
    assert len(worker.events("start", id="healthy")) == 1


def test_the_neighbors_of_a_crash_run_again_together_and_beside_new_jobs(python, broker, tmp_path):
    api = Api(broker).with_billing(max_attempts=1)
    publish(api, *holding(tmp_path / "never", "healthy", 8))
    worker = python.work(broker)
    worker.wait_for("start", 8)
    publish(api, {"id": "poison", "do": "crash"})
    worker.wait_for("start", 16, id="healthy", attempt=1)
    publish(api, {"id": "new"})
    wait_until(lambda: activity(api)["counters"] == {"acked": 1, "dead": 1, "delivered": 10, "failed": 1})


def test_a_cancelled_job_does_not_run_again_with_the_neighbors_of_a_crash(python, broker, tmp_path):
    api = Api(broker).with_billing(max_attempts=1, lease="1h")
    publish(api, *holding(tmp_path / "go", "cancelled"), *holding(tmp_path / "go", "healthy"))
    worker = python.work(broker)
    worker.wait_for("start", 2)
    api.ok("POST", f"{BILLING}/messages/edit", {"action": "cancel", "offsets": [0], "running": True})
    time.sleep(0.5)
    publish(api, {"id": "poison", "do": "crash"})
    worker.wait_for("start", 2, id="healthy")
    (tmp_path / "go").touch()
    assert wait_until_finished(api)["acked"] == 1
    assert worker.stop() == 0
    assert len(worker.events("start", id="cancelled")) == 1


def test_the_jobs_that_a_crashed_process_had_not_started_run_as_ordinary_jobs(python, broker):
    api = Api(broker).with_billing(max_attempts=1)
    publish(api, {"id": "poison", "do": "crash"}, *[{"id": "healthy"}] * 10)
    worker = python.work(broker, async_handler=True)
    assert wait_until_finished(api)["acked"] == 10
    assert len(worker.events("start", id="poison")) == 1
    assert len({event["pid"] for event in worker.events("start", id="healthy", deliveries=1)}) == 1


def test_the_process_of_a_cancelled_job_ends_once_its_neighbors_have_finished(python, broker, tmp_path):
    api = Api(broker).with_billing(lease="3s")
    publish(api, *holding(tmp_path / "never", "cancelled"))
    publish_kind(api, 0, *holding(tmp_path / "go", "neighbor"))
    worker = python.work(broker, kinds=1)
    [pid] = {event["pid"] for event in worker.wait_for("start", 2)}
    api.ok("POST", f"{BILLING}/messages/edit", {"action": "cancel", "offsets": [0], "running": True})
    wait_until(lambda: "did not stop" in worker.log)
    wait_until(lambda: publish(api, {"id": "new"}) or worker.events("start")[-1]["pid"] != pid)
    (tmp_path / "go").touch()
    wait_until(lambda: not is_running(pid))
    assert [event["pid"] for event in worker.events("end", id="neighbor")] == [pid]


def test_each_process_can_run_one_job_at_a_time_and_be_replaced_after_a_count(python, broker):
    api = Api(broker).with_billing()
    publish(api, *({"id": number, "do": "sleep", "ms": 50} for number in range(6)))
    worker = python.work(broker, processes=2, arguments=["--one-job-per-process", "--max-jobs-per-process=2"])
    assert wait_until_finished(api) == {"acked": 6, "dead": 0, "delivered": 6, "failed": 0}
    events = [json.loads(line) for line in worker.output.splitlines()]
    for pid in {event["pid"] for event in events}:
        assert [event["event"] for event in events if event["pid"] == pid] in (["start", "end"], ["start", "end"] * 2)
    assert "ERROR" not in worker.log


HOOKED = """
import asyncio, signal, millpond

app, leak = millpond.App(), []
app.on_startup(lambda: print("open"))
app.on_shutdown(lambda: print("close"))

@app.on_startup
async def connect():
    global loop
    loop = asyncio.get_running_loop()

@app.on_shutdown
async def disconnect():
    raise ValueError("already disconnected")

@app.topic("orders").handler("billing", concurrency=1)
async def handle(job):
    assert loop is asyncio.get_running_loop()
    leak.append(b"x" * (job.data << 20))
    print("job")

if __name__ == "__main__":
    signal.signal(signal.SIGTERM, lambda *_: print("host"))
    asyncio.run(app.work())
"""


def test_a_process_that_outgrows_its_memory_is_replaced_and_runs_its_hooks(programs, broker, tmp_path):
    (tmp_path / "shop.py").write_text(HOOKED)
    api = Api(broker).with_billing()
    api.publish("0", "100")
    worker = programs.start([*WORK, "shop", "--max-memory-per-process", "100 MiB"], environment(broker))
    wait_until(lambda: "close" in worker.output, 60)
    api.publish("0")
    wait_until_finished(api)
    assert worker.stop() == 0
    lines = worker.output.split()
    assert (lines[:3], sorted(lines[3:5]), lines[5:]) == (["open", "job", "job"], ["close", "open"], ["job", "close"])
    assert "already disconnected" in worker.log


def test_work_runs_the_hooks_and_then_passes_sigterm_on_to_the_programs_handler(programs, broker):
    Api(broker).with_billing().publish("0")
    worker = programs.start([sys.executable, "-uc", HOOKED], environment(broker))
    wait_until(lambda: "job" in worker.output, 60)
    assert worker.stop() == 0
    assert worker.output.split() == ["open", "job", "close", "host"]


SETTLED = """
import asyncio, millpond

app = millpond.App()
app.on_settled(lambda *_: 1 / 0)

@app.on_settled
async def count(job, outcome, error):
    await asyncio.sleep(0.3)
    print(job.data, outcome, type(error).__name__)

@app.topic("orders", str).handler("billing")
def handle(job):
    match job.data:
        case "fail": raise ValueError
        case "forward": job.send_on_ack(app.topic("invoices"), 1)
        case "refused": job.send_on_ack(app.topic("invoices"), 1, priority=99)
        case "cancel":
            edit = {"action": "cancel", "offsets": [job.offset], "running": True}
            app.request("POST", "/v1/topics/orders/subscriptions/billing/messages/edit", edit)

if __name__ == "__main__":
    asyncio.run(app.work())
"""


@pytest.mark.parametrize("command", [[*WORK, "shop", "--max-jobs-per-process=5"], [sys.executable, "shop.py"]])
def test_on_settled_gets_the_outcome_that_the_broker_has_recorded(programs, broker, tmp_path, command):
    (tmp_path / "shop.py").write_text(SETTLED)
    lines = ["cancel lost NoneType", "fail nack ValueError", "forward ack NoneType"]
    lines += ["plain ack NoneType", "refused nack NoneType"]
    api = Api(broker).with_billing(max_attempts=1)
    api.publish(*(line.split()[0] for line in lines))
    worker = programs.start(command, environment(broker))
    wait_until_finished(api)
    assert worker.stop() == 0
    assert sorted(worker.output.splitlines()) == lines
    assert "the ack was refused" in worker.log and "ZeroDivisionError" in worker.log


def test_sigterm_ends_work_while_a_startup_hook_waits(programs):
    source = "import asyncio, millpond; app = millpond.App()\n"
    source += "app.on_startup(lambda: print('waiting') or asyncio.sleep(100)); asyncio.run(app.work())"
    worker = programs.start([sys.executable, "-uc", source], {})
    wait_until(lambda: "waiting" in worker.output, 60)
    assert worker.stop() == -signal.SIGTERM


@pytest.mark.parametrize("call", ["connect()", "app.on_startup(connect)"])
def test_a_replacement_that_cannot_start_is_replaced_despite_its_threads(programs, broker, tmp_path, call):
    source = f"""if True:
        import os, threading, millpond
        app = millpond.App()
        app.topic("orders").handler("billing", concurrency=1)(lambda job: job.data and os.mkdir("outage"))

        def connect():
            if os.path.exists("outage"):
                os.rmdir("outage")
                threading.Timer(100, print).start()
                raise ConnectionError

        {call}
    """
    (tmp_path / "shop.py").write_text(source)
    api = Api(broker).with_billing()
    api.publish("true", "false")
    worker = programs.start([*WORK, "shop", "--one-job-per-process", "--max-jobs-per-process=1"], environment(broker))
    assert wait_until_finished(api, 40)["acked"] == 2
    assert "ConnectionError" in worker.log


@pytest.mark.parametrize("patch", ["patch_all()", "import millpond; patch_all()", "patch_all(queue=False)"])
def test_work_runs_under_gevent_whenever_its_patches_come(programs, broker, patch):
    source = f"""if True:
        from gevent.monkey import patch_all
        {patch}
        import asyncio, millpond
        app = millpond.App()
        app.topic("orders").handler("billing")(lambda job: None)
        asyncio.run(app.work())
    """
    Api(broker).with_billing().publish("0")
    worker = programs.start([sys.executable, "-c", source], environment(broker))
    assert wait_until_finished(Api(broker), 20)["acked"] == 1 and worker.stop() == 0
    assert ("can hang" in worker.log) == ("queue=False" in patch)


def test_a_signal_that_a_wrapper_forwards_does_not_end_the_drain(programs, broker):
    source = """if True:
        import asyncio, signal, millpond
        app = millpond.App()

        @app.topic("orders").handler("billing")
        async def handle(job):
            signal.raise_signal(signal.SIGTERM)
            await asyncio.sleep(0.001)
            signal.raise_signal(signal.SIGTERM)
            await asyncio.sleep(0.5)

        asyncio.run(app.work())
    """
    api = Api(broker).with_billing()
    api.publish("0")
    assert programs.start([sys.executable, "-c", source], environment(broker)).wait() == 0
    assert activity(api)["counters"]["acked"] == 1


def test_the_supervisor_uses_the_settings_that_the_application_loads(programs, secured, tmp_path):
    (tmp_path / ".env").write_text("".join(f"{name}={value}\n" for name, value in environment(secured).items()))
    (tmp_path / "shop.py").write_text("import dotenv; dotenv.load_dotenv()" + HOOKED)
    Api(secured).with_billing().publish("0")
    programs.start([*WORK, "shop"], {})
    assert wait_until_finished(Api(secured))["acked"] == 1


def test_reload_follows_the_source_through_a_syntax_error(programs, broker, tmp_path):
    file = tmp_path / "shop.py"
    file.write_text(HOOKED)
    worker = programs.start([*WORK, "shop", "--reload"], environment(broker))
    wait_until(lambda: "is working on orders/billing" in worker.log, 60)
    file.write_text("def (")
    wait_until(lambda: "SyntaxError" in worker.log and "waiting for a file" in worker.log, 60)
    file.write_text(HOOKED.replace("billing", "shipping").replace('"job"', '"shipped"'))
    Api(broker).publish("0")
    wait_until(lambda: "shipped" in worker.output, 60)
    assert worker.stop() == 0


def work_during(app, script, run=asyncio.run):
    """Runs a worker in this process until `script` has returned on another thread."""

    async def main():
        stop = asyncio.Event()
        work = asyncio.create_task(app.work(stop))
        try:
            await asyncio.to_thread(script)
        finally:
            stop.set()
            await work

    run(main())


async def with_own_executor(main):
    asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(50, "own"))
    await main


RUNS = {"asyncio": asyncio.run, "uvloop": uvloop.run, "own": lambda main: uvloop.run(with_own_executor(main))}


@pytest.mark.parametrize("loop", RUNS)
def test_the_threads_of_timed_out_async_jobs_keep_their_leases_and_leave_threads_for_others(broker, loop):
    api, app = Api(broker).with_billing(processing_timeout="1s", max_attempts=1), millpond.App(broker.url)
    may_end, has_mailed, reasons = threading.Event(), threading.Event(), []

    @app.around
    @contextmanager
    def suppress_stop(job):
        try:
            yield
        except millpond.Stopped as stopped:
            reasons.append(stopped.reason)

    @app.topic("orders").handler("billing", concurrency=40)
    async def hang(job):
        await asyncio.to_thread(may_end.wait, 60)

    @app.topic("mail").handler("send")
    async def mail(job):
        thread = await asyncio.to_thread(threading.current_thread)
        assert thread.name.startswith("own" if loop == "own" else "millpond")
        has_mailed.set()

    def script():
        api.publish(*["0"] * 40)
        wait_until(lambda: reasons == ["timeout"] * 40)
        app.topic("mail").send(0)
        assert has_mailed.wait(20)
        assert activity(api)["in_flight"] == 40
        may_end.set()
        assert wait_until_finished(api)["dead"] == 40

    work_during(app, script, RUNS[loop])


def test_a_job_that_times_out_before_a_blocked_event_loop_starts_it_loses_no_attempt(broker, caplog):
    api, app = Api(broker).with_billing(processing_timeout="1s", max_attempts=1), millpond.App(broker.url)

    @app.topic("orders", str).handler("billing")
    async def handle(job):
        if job.data == "blocker":
            wait_until(lambda: "offset 1: the handler exceeded" in caplog.text)
            time.sleep(0.2)

    api.publish("blocker", "held up")
    work_during(app, lambda: wait_until_finished(api))
    assert [letter["payload"] for letter in api.ok("GET", f"{BILLING}/dead")] == ["blocker"]
    assert [record.levelname for record in caplog.records].count("ERROR") == 1


def test_a_handler_that_outlasts_its_kept_lease_is_interrupted_before_its_next_step(broker, monkeypatch):
    monkeypatch.setattr("millpond._worker.dispatcher._LEASE_KEPT_S_MIN", 0)
    api, app = Api(broker).with_billing(processing_timeout="1s", max_attempts=1), millpond.App(broker.url)
    may_go_on, steps = threading.Event(), []

    @app.topic("orders").handler("billing")
    def hang(job):
        try:
            may_go_on.wait(60)
            steps.append("late write")
        finally:
            steps.append("cleanup")

    def script():
        api.publish("0")
        assert wait_until_finished(api)["dead"] == 1
        may_go_on.set()
        assert wait_until(lambda: steps) == ["cleanup"]

    work_during(app, script)


def test_a_job_that_dies_of_its_deliveries_is_logged_as_an_error(broker, caplog):
    api, app = Api(broker).with_billing(max_attempts=2, max_deliveries=3), millpond.App(broker.url)
    app.topic("orders").handler("billing")(lambda job: millpond.Release() if job.deliveries < 3 else 1 / 0)
    api.publish("0")
    work_during(app, lambda: wait_until_finished(api))
    [error] = [record.getMessage() for record in caplog.records if record.levelname == "ERROR"]
    assert "is a dead letter" in error and "ZeroDivisionError" in error


def test_frozen_time_does_not_stop_the_deadlines_of_a_worker(broker):
    api, app = Api(broker).with_billing(processing_timeout="1s", max_attempts=1), millpond.App(broker.url)
    reasons = SimpleQueue()
    app.topic("orders").handler("billing")(lambda job: reasons.put(job.signal.wait(20) and job.signal.reason))
    api.publish("0")
    with freezegun.freeze_time("2001-01-01"):
        work_during(app, lambda: reasons.put(reasons.get(timeout=60)))
    assert reasons.get() == "timeout" and activity(api)["counters"]["dead"] == 1


CONVERTER = """
import json, subprocess
import millpond

app = millpond.App()

@app.topic("orders", str).handler("billing")
def handle(job):
    program = subprocess.Popen(["sh", "-c", "until [ -e go ] || [ $((n += 1)) = 900 ]; do sleep 0.1; done"])
    print(json.dumps({"event": "start", "pid": program.pid}), flush=True)
    assert program.wait() == 0
"""


def start_converter(programs, broker, **settings):
    """Returns a worker, and the ID of the program that its handler waits for."""
    (programs.directory / "converter.py").write_text(CONVERTER)
    Api(broker).with_billing(max_attempts=1, **settings).publish("film")
    worker = programs.start([*WORK, "converter", "--drain-timeout", "3600"], environment(broker))
    return worker, worker.wait_for("start")[0]["pid"]


def test_a_program_that_a_stuck_handler_has_started_ends_with_its_process(programs, broker):
    _, program = start_converter(programs, broker, processing_timeout="1s")
    wait_until(lambda: not is_running(program), 40)


def test_a_program_that_a_handler_has_started_ends_with_the_supervisor(programs, broker):
    worker, program = start_converter(programs, broker)
    worker.process.kill()
    wait_until(lambda: not is_running(program), 40)


def test_ctrl_c_lets_the_program_of_a_handler_finish(programs, broker, tmp_path):
    worker, _ = start_converter(programs, broker)
    os.killpg(worker.process.pid, signal.SIGINT)
    wait_until(lambda: "stopping" in worker.log)
    (tmp_path / "go").touch()
    assert worker.wait() == 0
    assert activity(Api(broker))["counters"]["acked"] == 1


ALERTS = """
import millpond

app = millpond.App()
app.topic("orders.billing.dead", str).handler("alerts")(lambda job: print("alert for", job.data))
"""


@pytest.mark.parametrize("has_source", [False, True])
def test_a_handler_of_dead_letters_does_not_keep_their_source_from_being_created(
    programs, broker, tmp_path, has_source
):
    source = 'app.topic("orders", str).handler("billing", max_attempts=1)(lambda job: 1 / 0)'
    (tmp_path / "alerts.py").write_text(ALERTS + source * has_source)
    worker = programs.start([*WORK, "alerts"], environment(broker))
    wait_until(lambda: "is working on" in worker.log or "waiting for" in worker.log or worker.process.poll(), 60)
    api = Api(broker).with_billing(max_attempts=1)
    api.publish("seven")
    if not has_source:
        [message] = api.take(wait="30s")
        api.ok("POST", f"{BILLING}/settle", [{"receipt": message["receipt"], "outcome": "reject"}])
    wait_until(lambda: "alert for seven" in worker.output, 60)


UNRULY = """
import enum, multiprocessing, os, sys, time
import millpond

app = millpond.App(consumer=f"differs in each process: {os.getpid()}")
orders = app.topic("orders", str)

class Priority(enum.IntEnum):
    HIGH = 7

class Unprintable(Exception):
    def __str__(self):
        raise ValueError

@orders.handler("billing", concurrency=1, max_attempts=1)
def handle(job):
    match job.data:
        case "exit": sys.exit(3)
        case "interrupt": raise KeyboardInterrupt
        case "surrogate": raise ValueError("\\udcff" + "é" * 2000)
        case "unprintable": raise Unprintable
        case "coroutine": return __import__("asyncio").sleep(0)
        case "bad delay": raise millpond.Retry(after=float("nan"))
        case "past delay" if job.deliveries == 1: raise millpond.Release(after=-1)
        case "bad option": job.send_on_ack(orders, "x", priority=lambda: 1)
        case "own type": job.send_on_ack(app.topic("other"), 1, priority=Priority.HIGH)
        case "pool":
            with multiprocessing.get_context("fork").Pool(1) as pool:
                assert pool.map(abs, [-1]) == [1]
        case "orphan":
            if os.fork() == 0:
                time.sleep(100)
            os._exit(7)
"""


EXITING = """
import asyncio, sys, millpond

app = millpond.App()
started, exited = asyncio.Event(), asyncio.Event()

async def leave():
    exited.set()
    sys.exit(3)

@app.topic("orders", str).handler("billing")
async def handle(job):
    if job.data == "exit":
        await started.wait()
        await asyncio.gather(leave())
    started.set()
    await exited.wait()
    await asyncio.sleep(0.2)

if __name__ == "__main__":
    asyncio.run(app.work())
"""


def test_an_exit_in_a_task_of_an_async_handler_fails_only_its_job(programs, broker, tmp_path):
    (tmp_path / "shop.py").write_text(EXITING)
    api = Api(broker).with_billing(max_attempts=1)
    api.publish("healthy", "exit")
    programs.start([*WORK, "shop"], environment(broker))
    assert wait_until_finished(api) == {"acked": 1, "dead": 1, "delivered": 2, "failed": 1}
    assert [letter["error"][:13] for letter in api.ok("GET", f"{BILLING}/dead")] == ["SystemExit: 3"]


def test_the_end_of_the_programs_event_loop_costs_a_job_no_attempt(programs, broker):
    api = Api(broker).with_billing(max_attempts=1)
    api.publish("healthy", "exit")
    assert programs.start([sys.executable, "-c", EXITING], environment(broker)).wait() == 3
    assert ("healthy", 1) in [(message["payload"], message["attempt"]) for message in api.take(count=2, wait="10s")]


def test_unruly_handlers_fail_only_their_own_jobs(programs, broker, tmp_path):
    errors = {
        "exit": "SystemExit: 3",
        "interrupt": "KeyboardInterrupt",
        "surrogate": "ValueError: ?éé",
        "unprintable": "Unprintable",
        "coroutine": "TypeError: the handler returned a coroutine",
        "bad delay": "ValueError: after must be",
        "bad option": "TypeError: function has no JSON form",
        "orphan": "the worker process exited with code 7",
    }
    (tmp_path / "unruly.py").write_text(UNRULY)
    api = Api(broker).with_billing(max_attempts=1)
    api.publish(*errors, "own type", "pool", "past delay")
    programs.start([*WORK, "unruly"], environment(broker))
    assert wait_until_finished(api)["acked"] == 3
    dead = {letter["payload"]: letter["error"] for letter in api.ok("GET", f"{BILLING}/dead")}
    assert {name: error[: len(errors[name])] for name, error in dead.items()} == errors


@pytest.mark.parametrize(
    ("source", "arguments", "code", "message"),
    [
        ("", ["missing:app"], 1, "there is no module 'missing'"),
        ("import absent", ["shop"], 1, "No module named 'absent'"),
        ("app = 1", ["shop:app"], 1, "shop.app is not a millpond.App"),
        ("import millpond; app = millpond.App()", ["shop"], 1, "has no handlers"),
        (UNRULY.replace("App(", "App('millpond://a', "), ["shop"], 1, "is not the URL of a broker's HTTP API"),
        ("", ["shop", "--processes", "0"], 2, "--processes must be from 1"),
        ("", ["shop", "--max-memory-per-process", "512"], 2, "have a unit"),
        (HOOKED, ["shop", "--only", "orders, order"], 1, "'order' matches no handler; the application has orders/"),
        (HOOKED + "app.on_startup(lambda: 1 / 0)", ["shop"], 1, "startup hook <lambda> failed: ZeroDivisionError"),
        ("from gevent import monkey; monkey.patch_all()" + HOOKED, ["shop"], 1, "monkey patches of gevent"),
    ],
    ids=["module", "import", "attribute", "handlers", "url", "processes", "memory", "only", "startup", "gevent"],
)
def test_a_worker_that_cannot_start_says_why(programs, tmp_path, source, arguments, code, message):
    (tmp_path / "shop.py").write_text(source)
    worker = programs.start([*WORK, *arguments], {})
    assert worker.wait() == code
    assert message in worker.log


def test_a_replacement_with_other_handlers_stops_the_worker(programs, broker, tmp_path):
    api, file = Api(broker).with_billing(max_attempts=1), tmp_path / "unruly.py"
    file.write_text(UNRULY)
    worker = programs.start([*WORK, "unruly"], environment(broker))
    wait_until(lambda: "is working on orders/billing" in worker.log)
    file.write_text(UNRULY.replace('"billing"', '"shipping"'))
    api.publish("orphan")
    assert worker.wait() == 1
    assert "have changed; restart the worker" in worker.log


@pytest.mark.parametrize("ending", ["stop", "cancel"])
def test_work_drains_sync_and_async_handlers_and_leaves_no_thread(broker, ending):
    api, app = Api(broker).with_billing(), millpond.App(broker.url)
    orders, may_end = app.topic("orders"), threading.Event()
    api.publish("1")

    async def main():
        stop, started = asyncio.Event(), []
        orders.handler("audit")(lambda job: (started.append(job), may_end.wait(60)))

        @orders.handler("billing")
        async def bill(job):
            started.append(job)
            await asyncio.to_thread(may_end.wait, 60)

        work = asyncio.create_task(app.work(stop))
        await asyncio.to_thread(wait_until, lambda: len(started) == 2)
        stop.set() if ending == "stop" else work.cancel()
        assert not (await asyncio.wait([work], timeout=0.3))[0]
        may_end.set()
        await asyncio.wait([work])
        assert work.cancelled() if ending == "cancel" else work.result() is None

    asyncio.run(main())
    assert [row["backlog"] for row in api.ok("GET", "/v1/topics/orders/subscriptions")] == [0, 0]
    wait_until(lambda: not any(thread.name.startswith("millpond") for thread in threading.enumerate()))
