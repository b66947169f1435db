"""A worker that states its queue's `task_order` starts although the broker refuses a part of its declaration."""

import sys

import pytest

from harness import CLIENTS
from http_support import Api
from sdk_support import environment

ORDERED_WORKERS = {
    "python": """
import asyncio, millpond

app = millpond.App()
app.queue("tasks", task_order="fair", lease=%d).task(name="greet")(lambda: print('{"event": "greet"}', flush=True))
asyncio.run(app.work())
""",
    "typescript": """
const app = new (require("millpond").Millpond)();
app.queue("tasks", { taskOrder: "fair", lease: "%ds" }).task("greet").work(() => console.log('{"event": "greet"}'));
""",
}


def start_ordered_worker(programs, language, lease_s, env):
    runner = [sys.executable, "-c"] if language == "python" else ["node", "--eval"]
    return programs.start(
        [*runner, ORDERED_WORKERS[language] % lease_s], env | {"NODE_PATH": str(CLIENTS / "node_modules")}
    )


@pytest.mark.parametrize("language", ORDERED_WORKERS)
def test_a_token_that_could_only_consume_a_queue_may_also_register_with_it(secured, programs, language):
    api = Api(secured)
    api.ok("PUT", "/v1/topics/tasks")
    api.ok("PUT", "/v1/topics/tasks/subscriptions/run", {"max_attempts": 65_535, "max_deliveries": 1_000_000})
    api.ok("POST", "/v1/topics/tasks/messages?header=millpond-task=greet", b"{}")
    token = secured.cli("token", "create", "worker", "--allow", "consume:tasks")["token"]
    worker = start_ordered_worker(programs, language, 7, environment(secured) | {"MILLPOND_TOKEN": token})
    worker.wait_for("greet")
    assert [(one["library"].split()[0], one["tasks"]) for one in api.ok("GET", "/v1/workers")["workers"]] == [
        (language, ["greet"])
    ]
    assert worker.stop() == 0
