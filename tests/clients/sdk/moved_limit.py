"""An application for test_deployments.py. `LIMIT` says what keeps its jobs apart. moved_limit.js is its twin."""

import os

import millpond

LIMIT = os.environ["LIMIT"]

app = millpond.App()
if LIMIT == "key":
    app.queue("tasks", max_in_flight_per_key=1)
if LIMIT == "order":
    app.queue("tasks", order="key")


def sync() -> None:
    os.write(1, b'{"event": "sync"}\n')


if LIMIT == "task":
    app.task(sync, max_in_flight=1)
else:
    app.task(sync)
