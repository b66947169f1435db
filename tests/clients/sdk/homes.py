"""A queue with the homes in HOMES, for test_sdk_homes.py. homes.js is its twin.

It works, or makes the calls in its arguments, each of which is a name and an optional `=VALUE`.
"""

import asyncio
import json
import os
import sys
import time
from collections.abc import Callable
from pathlib import Path

import millpond

first, *others = os.environ["HOMES"].split()
app = millpond.App(
    clusters={"bulk": {}, "unused": {}},
    concurrency=int(os.environ.get("LIMIT", 0)) or None,
    send_timeout=int(os.environ.get("TIMEOUT_S", 60)),
)
queue = app.queue("imports", cluster=first, also_on=others, concurrency=int(os.environ.get("SLOTS", 0)) or None)
running: list[None] = []


def report(event: str, **fields: object) -> None:
    os.write(1, json.dumps({"event": event, **fields}).encode() + b"\n")


@queue.task(max_attempts=1, max_in_flight=99)
def row(label: str) -> str:
    running.append(None)
    report("row", label=label, running=len(running))
    time.sleep(0.05)
    running.pop()
    if label == "parent":
        row.send_on_ack("child")
    if label == "bad":
        raise ValueError(label)
    return label


if "NO_SCHEDULE" not in os.environ:
    row.schedule("hourly", every=3600, arguments={"label": "slot"})
queue.on_dead(lambda job: report("dead", id=job.id))

CALLS: dict[str, Callable[[str], object]] = {
    "send": lambda key: row.options(idempotency_key=key).send(key).offset,
    "cancel": lambda id: row.handle(id).cancel(),
    "result": lambda id: row.handle(id).result(60),
    "state": lambda id: row.handle(id).status().state,
    "find": lambda id: app.handle(id).status().state,
    "key": lambda key: row.handle(idempotency_key=key).status().id,
    "unfinished": lambda _: queue.counts().unfinished,
    "dead": lambda _: [one.cluster for one in row.dead_letters()],
    "redrive": lambda limit: row.redrive(limit=int(limit)),
    "offset": lambda cluster: app.topic("imports").redrive("run", offsets=[0], cluster=cluster or None),
    "pause": lambda _: row.pause(),
    "order": lambda _: app.queue("imports", order="key").name,
    "also_on": lambda cluster: app.queue("imports", also_on=[cluster]).name,
}

if __name__ == "__main__":
    if sys.argv[1] == "work":
        os.environ["PYTHONPATH"] = str(Path(__file__).parent)
        os.execv(sys.executable, [sys.executable, "-m", "millpond", "work", "homes"])
    if sys.argv[1] == "work-in-process":
        sys.exit(asyncio.run(app.work()))
    for name, _, value in (argument.partition("=") for argument in sys.argv[1:]):
        try:
            report("call", value=CALLS[name](value))
        except (millpond.Error, ValueError) as error:
            report("call", value=f"error: {error}")
