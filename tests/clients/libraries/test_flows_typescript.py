"""Groups and steps in the TypeScript library. The tests here need a process that ends, or a faulty network."""

import json
import os
import re
import signal
import subprocess

import pytest

from harness import CLIENTS, wait_until
from http_support import Api
from sdk_support import environment, lose_response, proxy_page, refuse

RUN = "/v1/topics/tasks/subscriptions/run"

pytestmark = pytest.mark.timeout(300)


@pytest.fixture
def start(programs, tmp_path):
    """A function that starts the NestJS application in a role, with variables."""
    (tmp_path / "node_modules").symlink_to((CLIENTS / "node_modules").resolve())
    script = tmp_path / "app.mjs"
    subprocess.run(["esbuild", CLIENTS / "sdk/typescript/flows-app.ts", f"--outfile={script}"], check=True)
    return lambda target, role, **variables: programs.start(["node", script, role], environment(target) | variables)


def steps_of(worker):
    return [event["step"] for event in worker.events("step")]


def state_of(broker, sender):
    [sent] = sender.wait_for("sent")
    return Api(broker).ok("GET", f"/v1/messages/state?id={sent['id']}&wait=30s")


@pytest.mark.timeout(400)  # `acks` runs the whole table of patterns in each mode.
@pytest.mark.parametrize("name", ["acks", "groups", "sends", "steps"])
def test_the_node_tests_pass(name):
    command = ["node", "--test-reporter=tap", f"sdk/typescript/{name}.test.js"]
    done = subprocess.run(command, cwd=CLIENTS, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
    assert re.search(r"^# pass [1-9]", done.stdout, re.M)


@pytest.mark.parametrize("ending", [signal.SIGKILL, signal.SIGTERM], ids=["killed", "deployed"])
def test_a_kill_repeats_one_step_and_a_deployment_none(broker, start, ending):
    start(broker, "group").wait_for("sent")
    lease = "2s" if ending == signal.SIGKILL else "30s"
    old = start(broker, "work", WORKER="old", HOLD_IN="translate", LEASE=lease)
    old.wait_for("step", step="translate")
    old.process.send_signal(ending)
    assert old.wait() == -ending

    new = start(broker, "work", WORKER="new")
    [published] = new.wait_for("published")
    later = "new" if ending == signal.SIGKILL else "old"
    assert published["results"] == [["ocr a.pdf by old", f"translate a.pdf by {later}", f"store a.pdf by {later}"]]
    if ending == signal.SIGKILL:
        assert (steps_of(old), steps_of(new)) == (["ocr", "translate"], ["translate", "store"])
    else:
        assert (steps_of(old), steps_of(new)) == (["ocr", "translate", "store"], [])


def test_a_step_that_ends_its_process_is_named(broker, start):
    [sent] = start(broker, "job").wait_for("sent")
    assert start(broker, "work", CRASH_IN="store").wait() == 7
    error = Api(broker).ok("GET", f"/v1/messages/state?id={sent['id']}")["error"]
    assert error == 'the job ended its process with exit code 7 (in step "store")'


def test_a_group_is_stored_once_after_a_lost_response(broker, proxy, start):
    start(broker, "group").wait_for("sent")
    proxy.faults["groups"] = [lose_response, proxy_page(502)]
    [sent] = start(proxy, "group").wait_for("sent")
    first, _, third = proxy.bodies("groups")
    assert (first, sent["duplicate"]) == (third, False)
    counts = Api(broker).ok("GET", f"{RUN}/counts")
    assert (counts["ready"], counts["delayed"]) == (2, 2)


def test_a_save_is_repeated_for_longer_than_the_timeout(broker, proxy, start):
    """The broker asks for waits that add up to more than the task's 2 s."""
    no_room = json.dumps({"code": 21, "class": "backpressure", "message": "no room", "retry_after_ms": 1200}).encode()
    faults = [lose_response, refuse(503, 1), proxy_page(429, no_room), proxy_page(429, no_room)]

    def fail_saves(forward):
        proxy.faults["settle"].append(fail_saves)
        saves = [body for body in proxy.bodies("settle") if isinstance(body, list)]
        return faults.pop(0)(forward) if faults and len(saves) > 4 - len(faults) else forward()

    proxy.faults["settle"] = [fail_saves] * 8
    sender, worker = start(broker, "job"), start(proxy, "work")
    state = state_of(broker, sender)
    assert (state["state"], state["failures"], faults) == ("succeeded", 0, [])
    assert steps_of(worker) == ["ocr", "translate", "store"]


def test_a_follow_up_gives_no_right_to_the_queues_of_its_parts(secured):
    token = secured.run("token", "new", "narrow", "--allow=admin:tasks").stdout.strip()
    source = """
        import assert from "node:assert/strict";
        import { Millpond } from "millpond";
        const [app, narrow] = [new Millpond(), new Millpond({ token: process.argv[1] })];
        const done = await app.task("publish").send({}, { after: [app.queue("images").task("resize").message({})] });
        const handle = narrow.task("publish").handle(done.id);
        await assert.rejects(handle.parts().next(), { status: 403, message: /images/ });
        await assert.rejects(handle.cancel(), { status: 403, message: /images/ });
        assert.equal(String((await handle.status()).parts), "0 of 1");
    """
    command = ["node", "--input-type=module", "--eval", source, token]
    subprocess.run(command, cwd=CLIENTS, env=os.environ | environment(secured), check=True)


def test_a_broker_without_the_route_is_named_as_too_old(proxy, start):
    proxy.hidden.add("/v1/groups")
    [failed] = start(proxy, "group").wait_for("failed")
    assert failed["class"] == "version" and "upgrade the broker" in failed["message"]


ONLY_VIDEOS = """
const app = new (require("millpond").Millpond)({ only: "videos" }), queue = app.queue("videos");
queue.task("transcode").work(() => console.log('{"event": "ran"}'));
queue.onDead(() => {});
"""


def test_a_queue_runs_without_the_right_to_the_hook_that_only_implies(secured, programs, tmp_path):
    (tmp_path / "node_modules").symlink_to((CLIENTS / "node_modules").resolve())
    api = Api(secured)
    api.ok("PUT", "/v1/topics/videos")
    api.ok("PUT", "/v1/topics/videos/subscriptions/run")
    token = secured.run("token", "new", "worker", "--allow=consume:videos").stdout.strip()
    worker = programs.start(["node", "--eval", ONLY_VIDEOS], environment(secured) | {"MILLPOND_TOKEN": token})
    wait_until(lambda: "the queue runs without its onDead hook" in worker.log, 60)
    api.ok("POST", "/v1/topics/videos/messages?header=millpond-task=transcode", b"{}")
    worker.wait_for("ran")
    assert worker.stop() == 0
