"""An application with tasks, for test_sdk_tasks.py. tasks.js is its twin. `DEPLOYMENT` is "old" or "new"."""

import asyncio
import json
import os
import sys
from typing import Any

import millpond

app = millpond.App()
app.queue("tasks", backoff_fixed=0.01)


def report(**fields: object) -> None:
    job = millpond.current_job()
    event = {"event": job.task, "attempt": job.attempt, "last": job.last_attempt}
    os.write(1, json.dumps(event | fields).encode() + b"\n")


if os.environ["DEPLOYMENT"] == "old":

    @app.task(name="greet")
    def old_greet(who: str) -> None:
        report(who=who)

else:

    @app.task
    def greet(who: str, loud: bool = False) -> None:
        report(who=who, loud=loud)

    @app.task
    async def invoice(order: int) -> None:
        report(order=order)

    @app.task
    def chain(order: int) -> None:
        invoice.send_on_ack(order)

    @app.task(max_attempts=2)
    def flaky() -> None:
        report()
        raise millpond.Retry("busy", code=503)

    @app.task(max_attempts=20)
    def stubborn() -> None:
        if millpond.current_job().attempt < 18:
            raise millpond.Retry("not yet")
        report()

    @app.task(max_attempts=1, processing_timeout=0.3)
    def slow() -> None:
        millpond.current_job().signal.wait(100)

    @app.task(max_attempts=1)
    def crash() -> None:
        os._exit(7)

    @app.queue("mortal").task(max_attempts=1)
    def die() -> None:
        os.kill(os.getpid(), 9)

    @app.queue("mortal").task(processing_timeout=0.1, backoff_initial=7200)
    def linger() -> None:
        millpond.current_job().signal.wait(100)

    @app.queue("mortal").on_dead
    def mourn(dead: millpond.DeadJob) -> None:
        os.write(1, json.dumps({"event": "dead", "task": dead.task}).encode() + b"\n")

    @app.queue("hasty", processing_timeout=0.1).task(processing_timeout=60)
    async def patient() -> None:
        await asyncio.sleep(0.7)
        report()


if __name__ == "__main__":
    for name, arguments, options in json.loads(sys.argv[1]):
        task: Any = globals()[name]
        task.options(**options).send(**arguments)
