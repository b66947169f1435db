"""A task that has a job in each state from before a deployment, and one from after it."""

from datetime import datetime, timedelta
from typing import Any

from console_tasks import RUN, TOPIC, Shop
from harness import Broker


class Deployment:
    """`before` and `after` have the IDs of the jobs of `charge` by state. The broker needs a manual clock.

    The jobs that have ended after the deployment were sent before it. `mail` has a dead and a succeeded job.
    """

    def __init__(self, broker: Broker) -> None:
        self.shop = shop = Shop(broker, ["charge", "mail"])
        shop.send("charge", 6)
        jobs = shop.take(6)
        self.before = self._end(jobs[:3], "no such card") | self._start()
        # A job that is ready would be taken by the next step.
        self.before["ready"] = self._send(delay="15s")
        self.time = (self._advance() - timedelta(seconds=5)).replace(microsecond=0).isoformat()
        self.after = self._end(jobs[3:], "KeyError: 'vat'") | self._start()
        shop.run("mail", "reject")
        shop.run("mail", "ack")
        self.after["ready"] = self._send()
        self._advance()

    def _advance(self) -> datetime:
        now = self.shop.api.ok("POST", "/v1/clock/advance", {"by": "10s"})["now"]
        self.shop.register()
        return datetime.fromisoformat(now)

    def _send(self, **options: str) -> str:
        job = {"payload": '{"order":4711}', "headers": {"millpond-task": "charge"}} | options
        return str(self.shop.api.ok("POST", f"{TOPIC}/messages/batch", [job])["messages"][0]["id"])

    def _end(self, jobs: Any, error: str) -> dict[str, str]:
        dead, succeeded, cancelled = jobs
        self.shop.settle([dead], "reject", reason=error)
        self.shop.settle([succeeded], "ack")
        cancel = {"action": "cancel", "running": True, "offsets": [cancelled["offset"]]}
        self.shop.api.ok("POST", f"{RUN}/messages/edit", cancel)
        return {"dead": dead["id"], "succeeded": succeeded["id"], "cancelled": cancelled["id"]}

    def _start(self) -> dict[str, str]:
        [retrying] = self.shop.run("charge", "nack")
        running = self._send()
        assert [job["id"] for job in self.shop.take()] == [running]
        return {"retrying": retrying["id"], "running": running, "delayed": self._send(delay="1d")}
