"""An application on three clusters, for test_sdk_clusters.py. clusters.js is its twin.

The command is `work`, `work-in-process`, or `send` with a list of topics.
"""

import asyncio
import json
import os
import sys
import threading
import time
from pathlib import Path
from typing import Any

import millpond

app = millpond.App(
    clusters={"eu": {}, "us": {}, "unused": {}}, concurrency=int(os.environ.get("SLOTS", 0)) or None, send_timeout=60
)
topics = {cluster: app.topic(f"jobs-{cluster}", dict, cluster=cluster) for cluster in ("default", "eu", "us")}
running: list[None] = []
counting = threading.Lock()


def report(event: str, **fields: object) -> None:
    os.write(1, json.dumps({"event": event, **fields}).encode() + b"\n")


def run(job: millpond.Job[Any]) -> None:
    with counting:
        running.append(None)
        report("start", topic=job.topic, running=len(running), deliveries=job.deliveries)
    time.sleep(job.data.get("ms", 0) / 1000)
    while "hold" in job.data and not Path(job.data["hold"]).exists():
        time.sleep(0.02)
    if "then" in job.data:
        try:
            job.send_on_ack(topics[job.data["then"]], {})
        except millpond.Error as error:
            report("refused", error=str(error))
    running.pop()
    report("end", topic=job.topic)


@app.queue("mail", cluster="eu").task
def welcome() -> None:
    report("welcome")


for topic in topics.values():
    topic.handler("run")(run)


async def send(clusters: list[str]) -> None:
    async def one(cluster: str) -> None:
        await (welcome.asend() if cluster == "mail" else topics[cluster].asend({}))
        report("sent", to=cluster)

    await asyncio.gather(*map(one, clusters))


if __name__ == "__main__":
    if sys.argv[1] == "work":
        os.environ["PYTHONPATH"] = str(Path(__file__).parent)
        os.execv(sys.executable, [sys.executable, "-m", "millpond", "work", "clusters"])
    asyncio.run(send(sys.argv[2:]) if sys.argv[1] == "send" else app.work())
