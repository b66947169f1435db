"""What a handler of either library learns of a drain or a cancel, and that it stops before its successor starts."""

import sys
import time

import pytest

from harness import CLIENTS, wait_until
from http_support import Api
from sdk_support import environment

RUN = "/v1/topics/tasks/subscriptions/run"

# A job reports its drain and its signal. It then stops once the file `saved` exists.
PYTHON = """
import json, os, time, millpond

app = millpond.App()
emit = lambda event, **fields: os.write(1, json.dumps({"event": event, **fields}).encode() + b"\\n")
app.on_shutdown(lambda: emit("shutdown"))

@app.queue("tasks", lease=600).task(name="copy", max_in_flight=1)
def copy(until: str):
    job = millpond.current_job()
    emit("start", draining=job.draining.is_set())
    if until == "drain":
        job.draining.wait()
        return job.signal.is_set()
    if until == "signal":
        job.signal.wait()
        emit("signal", reason=job.signal.reason, cancelled=job.signal.cancelled)
        time.sleep(0.5)
    while not os.path.exists("saved"):
        time.sleep(0.02)
    job.send_on_ack(app.topic("copies"), 1)
    emit("saved")
"""
TYPESCRIPT = """
const [{ once }, { existsSync }, { setTimeout: sleep }] = ["events", "fs", "timers/promises"].map(require);
const emit = (event, fields) => console.log(JSON.stringify({ event, ...fields }));
const app = new (require("millpond").Millpond)({ onShutdown: () => emit("shutdown") });

app.queue("tasks", { lease: "10m", drainTimeout: Number(process.argv[1]) * 1000 })
  .task("copy", { maxInFlight: 1 })
  .work(async ({ data, draining, signal, sendOnAck }) => {
    emit("start", { draining: draining?.aborted });
    if (data.until === "drain") return once(draining, "abort").then(() => signal.aborted);
    if (data.until === "aborted") await sleep(600_000, undefined, { signal: draining });
    if (data.until === "signal") {
      await once(signal, "abort");
      emit("signal", { reason: signal.reason.reason, cancelled: signal.reason.cancelled });
      await sleep(500);
    }
    while (!existsSync("saved")) await sleep(20);
    sendOnAck(app.topic("copies"), 1);
    emit("saved");
  });
"""


@pytest.fixture(params=["python", "typescript"])
def start(request, broker, proxy, programs, tmp_path):
    """A function that sends a job, and returns its ID and a worker that has started it."""

    def start(until, drain_timeout_s="25"):
        (tmp_path / "copies.py").write_text(PYTHON)
        python = [sys.executable, "-m", "millpond", "work", "copies", "--drain-timeout"]
        command = python if request.param == "python" else ["node", "--eval", TYPESCRIPT]
        for topic in ("tasks", "copies"):
            Api(broker).ok("PUT", f"/v1/topics/{topic}")
        id, modules = send(broker, until), {"NODE_PATH": str(CLIENTS / "node_modules")}
        worker = programs.start([*command, drain_timeout_s], environment(proxy) | modules)
        worker.wait_for("start")
        return id, worker

    return start


def send(broker, until):
    return Api(broker).ok("POST", "/v1/topics/tasks/messages?header=millpond-task=copy", {"until": until})["id"]


def cancel(broker, action="cancel"):
    edit = {"action": action, "offsets": [0], "running": True}
    assert Api(broker).ok("POST", f"{RUN}/messages/edit", edit)["changed"] == 1


def settlements(proxy):
    return [one for body in proxy.bodies("settle") + proxy.bodies("take") for one in body["settlements"]]


def outcomes(proxy):
    return {one["outcome"] for one in settlements(proxy)} - {"extend"}


def test_a_handler_sees_the_drain_begin_and_its_result_counts(start, broker):
    id, worker = start("drain")
    assert worker.events("start", draining=False) and worker.stop() == 0
    summary = Api(broker).ok("GET", f"/v1/messages/state?id={id}")
    assert (summary["state"], summary["result"]) == ("succeeded", False)


@pytest.mark.parametrize("start", ["typescript"], indirect=True)
def test_a_call_that_the_drain_aborts_costs_no_attempt_although_node_wraps_the_reason(start, broker, proxy):
    _, worker = start("aborted")
    # The release may overtake the cancellation of a waiting take, which then gets the job and gives it back.
    assert worker.stop() == 0 and outcomes(proxy) - {"give_back"} == {"release"}
    [successor] = Api(broker).ok("POST", f"{RUN}/take", {"wait": "25s"})["messages"]
    assert successor["attempt"] == 1


def test_a_handler_saves_at_the_end_of_a_drain_before_its_release_and_the_shutdown_hook(start, broker, tmp_path):
    (tmp_path / "saved").touch()
    _, worker = start("signal", drain_timeout_s="0.1")
    worker.process.terminate()
    [successor] = Api(broker).ok("POST", f"{RUN}/take", {"wait": "25s"})["messages"]
    assert worker.events("saved") and successor["attempt"] == 1
    assert worker.wait() == 0 and worker.events("signal", reason="shutdown", cancelled=False)
    assert "shutdown" in worker.output.splitlines()[-1]


def test_a_cancel_arrives_early_in_a_long_lease_and_is_settled_when_the_handler_stops(start, broker, proxy, tmp_path):
    _, worker = start("signal")
    send(broker, "saved")
    cancel(broker)
    assert worker.wait_for("signal") == [{"event": "signal", "reason": "lease_lost", "cancelled": True}]
    time.sleep(1)
    assert (outcomes(proxy), len(worker.events("start"))) == (set(), 1)
    (tmp_path / "saved").touch()
    worker.wait_for("start", 2)
    assert outcomes(proxy) == {"give_back"}


def test_a_job_that_an_operator_gives_up_sees_a_cancel_and_logs_no_other_cause(start, broker, tmp_path):
    (tmp_path / "saved").touch()
    _, worker = start("signal")
    cancel(broker, "dead_letter")
    [signal] = worker.wait_for("signal")
    assert (worker.stop(), signal["cancelled"], "dead letter" in worker.log) == (0, True, False)


def test_a_lease_that_has_run_out_is_no_cancel(start, broker, proxy):
    _, worker = start("signal")
    renewal = wait_until(lambda: settlements(proxy))[0] | {"lease_ms": 1}
    wait_until(lambda: not Api(broker).ok("POST", "/v1/settle", {"settlements": [renewal]})["results"][0]["settled"])
    assert worker.wait_for("signal") == [{"event": "signal", "reason": "lease_lost", "cancelled": False}]


def test_a_job_that_is_cancelled_just_before_its_ack_with_messages_is_still_settled(start, broker, proxy, tmp_path):
    proxy.faults["ack-and-publish"] = [lambda forward: cancel(broker) or forward()]
    (tmp_path / "saved").touch()
    start("saved")
    assert wait_until(lambda: outcomes(proxy)) == {"give_back"}
