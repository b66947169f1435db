"""Random commands on a queue of tasks, and a page of each kind that shows their effects."""

from random import Random
from typing import Any

from console_tasks import RUN, TOPIC, Shop
from harness import Broker, wait_until

TASKS = ["charge", "mail"]
ERRORS = ["declined", "timeout", "unknown"]
PAGES = [
    *["overview", "tasks", "tasks/tasks/run/charge", "running", "workers", "find?q=charge", "topics", "topics/tasks"],
    *["topics/tasks/run", "topics/tasks/run/messages", "topics/tasks/run/finished", "topics/tasks/run/dead"],
    *["topics/tasks/run/dead/0?id={dead}", "topics/tasks/run/id/{group}", "topics/tasks/offset/0"],
    *[
        "topics/tasks/job/0",
        "topics/tasks/keyed/keys",
        "dead",
        "jobs",
        "schedules",
        "schedules/nightly",
        "cluster",
        "tokens",
    ],
]


class Commands:
    """The broker needs a manual clock. `names` has the IDs that `PAGES` lacks."""

    def __init__(self, broker: Broker, random: Random) -> None:
        self.random = random
        self.shop = Shop(broker, TASKS)
        self.api = self.shop.api
        self.api.ok("PUT", f"{TOPIC}/subscriptions/keyed", {"fair": True})
        job = {"topic": "tasks", "headers": {"millpond-task": "mail"}, "payload": "{}"}
        self.api.ok("PUT", "/v1/schedules/nightly", job | {"cron": "0 3 1 6 *"})
        [dead] = self.shop.run("charge", "reject", reason="declined")
        job |= {"subscription": "run"}
        group = self.api.ok("POST", "/v1/groups", job | {"after": {"parts": [job] * 4, "timeout": "2h"}})
        self.names = {"dead": dead["id"], "group": group["id"]}

    def run(self, count: int) -> None:
        commands = [self._send, self._work, self._work, self.die, self._edit_dead, self._edit_waiting]
        commands += [self._pause, self._use_schedule, self._change_token]
        for _ in range(count):
            self.random.choice(commands)()

    def die(self) -> None:
        """Makes a dead letter of at least one job."""
        self.shop.send(None)
        self.shop.settle(self.shop.take(3), "reject", reason=self.random.choice(ERRORS))

    def dead_letters(self) -> list[Any]:
        return list(self.api.ok("GET", f"{RUN}/dead?limit=1000"))

    def _send(self) -> None:
        self.shop.send(self.random.choice([*TASKS, None]), self.random.randint(1, 3))

    def _work(self) -> None:
        for job in self.shop.take(2):
            # A job that is not settled stays running.
            if outcome := self.random.choice(["ack", "ack", "nack", "reject", None]):
                self.shop.settle([job], outcome, **({} if outcome == "ack" else {"reason": self.random.choice(ERRORS)}))

    def _edit_dead(self) -> None:
        action = self.random.choice(["redrive", "redrive", "purge"])
        self._bulk("dead", {"action": action, "error_contains": self.random.choice(ERRORS)})

    def _edit_waiting(self) -> None:
        self._bulk("messages", {"action": self.random.choice(["run_now", "cancel"]), "state": "retrying"})

    def _bulk(self, collection: str, body: dict[str, str]) -> None:
        self.api.ok("POST", f"{RUN}/{collection}/jobs", body)
        wait_until(lambda: all(one["state"] != "running" for one in self.api.ok("GET", "/v1/jobs")))

    def _pause(self) -> None:
        self.shop.control(self.random.choice(TASKS), paused=self.random.random() < 0.3)

    def _use_schedule(self) -> None:
        self.api.ok("POST", f"/v1/schedules/nightly/{self.random.choice(['run-now', 'pause', 'resume'])}")

    def _change_token(self) -> None:
        if self.api.ok("GET", "/v1/tokens"):
            self.api.ok("DELETE", "/v1/tokens/viewer")
        else:
            self.api.ok("PUT", "/v1/tokens/viewer", {"allow": ["read:*"]})
