"""The tasks of the Python tests of groups and steps. Run as a script, it is the worker in one process.

Tasks report events as JSON lines, and obey files in the worker's directory: they wait until one exists, or fail while
one does. The tests get their own senders from `Tasks`.
"""

import asyncio
import json
import logging
import os
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import date
from functools import partial
from pathlib import Path
from typing import Any

import millpond
from millpond import current_job

IS_UPGRADED = "FLOWS_UPGRADED" in os.environ


@dataclass(frozen=True)
class Photo:
    number: int
    day: date = date(2030, 1, 2)


def emit(event: str, **fields: object) -> None:
    os.write(1, json.dumps({"event": event, **fields}).encode() + b"\n")


def wait_for(file: str) -> None:
    while file and not Path(file).exists():
        time.sleep(0.01)


def resize(number: int, gate: str = "", failures: int = 0) -> Photo:
    emit("part", number=number)
    wait_for(gate)
    if current_job().attempt <= failures:
        raise OSError("not yet")
    if Path(f"broken-{number}").exists():
        raise millpond.Reject("bad photo")
    emit("resized", number=number)
    return Photo(number)


def publish(name: str) -> list[Photo]:
    emit("follow-up", name=name, parts=str(current_job().parts))
    return [part.result() for part in current_job().part_results(state="succeeded") if part.task == "resize"]


async def index() -> list[int]:
    emit("index", parts=str(current_job().parts))
    return [part.result() async for part in current_job().apart_results()]


def ocr(gate: str) -> Photo:
    emit("step", step="ocr")
    wait_for(gate)
    return Photo(1)


async def aocr(gate: str) -> Photo:
    return await asyncio.to_thread(ocr, gate)


def store(gate: str) -> str:
    emit("step", step="store")
    wait_for(gate)
    if Path("down").exists():
        raise ConnectionError("the archive is down")
    return "stored"


@contextmanager
def careless() -> Iterator[None]:
    """Catches what a broad `except` does, unless the test wants to see the error."""
    try:
        yield
    except Exception as error:
        if Path("down").exists():
            raise
        emit("swallowed", error=repr(error))


def convert(first: str = "", second: str = "") -> str:
    job = current_job()
    emit("run", attempt=job.attempt, deliveries=job.deliveries)
    with careless():
        if IS_UPGRADED:
            job.step("check", partial(emit, "step", step="check"))
        emit("value", value=repr(job.step("ocr", partial(ocr, first))))
        return job.step("store", lambda: store("" if IS_UPGRADED else second))
    return "skipped"


async def aconvert(first: str = "", second: str = "") -> str:
    job = current_job()
    emit("run", attempt=job.attempt, deliveries=job.deliveries)
    try:
        with careless():
            emit("value", value=repr(await job.astep("ocr", partial(aocr, first))))
            return await job.astep("store", lambda: asyncio.to_thread(store, second))
    finally:
        await asyncio.sleep(0.01)
        emit("cleaned")
    return "skipped"


async def gather(gate: str) -> None:
    """One step fails in the first attempt, while another waits for `gate`."""
    job = current_job()

    async def slow() -> None:
        emit("order", what=f"slow {job.attempt}")
        try:
            await asyncio.to_thread(wait_for, gate)
        except asyncio.CancelledError:
            await asyncio.to_thread(Path(gate).touch)
            await asyncio.sleep(0.1)
            emit("order", what="cancelled")
            raise

    async def chain() -> None:
        await job.astep("slow", slow)
        await job.astep("next", lambda: asyncio.to_thread(emit, "order", what=f"next {job.attempt}"))

    async def bad() -> None:
        if job.attempt == 1:
            raise OSError("not yet")

    try:
        await asyncio.gather(chain(), job.astep("bad", bad))
    finally:
        emit("order", what=f"end {job.attempt}")


def count(pages: int, pause: float) -> None:
    job = current_job()
    for page in range(job.saved("page", 0), pages):
        time.sleep(pause)
        job.save("page", page + 1)


def obey(how: str) -> None:
    """Returns from its work, unfinished, when it is told to stop."""
    job = current_job()
    if how == "step":
        job.step("copy", job.signal.wait)
    else:
        job.save("copied", job.signal.wait())


def report_death(job: millpond.DeadJob) -> None:
    emit("dead", task=job.task, error=job.error, parts=str(job.parts))


def report_end(job: millpond.Job[Any], outcome: str, error: BaseException | None) -> None:
    emit("settled", task=job.task, outcome=outcome, error=repr(error))


class Tasks:
    def __init__(self, api: str | None = None, **options: Any) -> None:
        self.app = millpond.App(api, **options)
        lease = float(os.environ.get("FLOWS_LEASE", 30))
        tasks = self.app.queue("tasks", lease=lease, backoff_fixed=0.01)
        images = self.app.queue("images", lease=lease, backoff_fixed=0.01)
        tasks.on_dead(report_death)
        self.app.on_settled(report_end)
        self.resize, self.publish, self.index = images.task(resize), tasks.task(publish), tasks.task(index)
        self.convert, self.aconvert = tasks.task(convert), tasks.task(aconvert)
        self.hasty = tasks.task(convert, name="hasty", processing_timeout=3, max_attempts=1)
        self.ahasty = tasks.task(aconvert, name="ahasty", processing_timeout=3, max_attempts=1)
        self.gather = tasks.task(gather)
        self.hasty_gather = tasks.task(gather, name="hasty_gather", processing_timeout=3)
        self.count = tasks.task(count, processing_timeout=3, max_attempts=1)
        self.obey = tasks.task(obey, processing_timeout=1, max_attempts=1)

        @tasks.task
        async def fan_out(photos: int) -> None:
            async def add(number: int) -> None:
                if not current_job().saved(f"added {number}"):
                    self.resize.send_on_ack(number)
                    await current_job().asave(f"added {number}", True)

            await asyncio.gather(*map(add, range(photos)))
            assert current_job().attempt > 1

        @images.task
        async def crawl(page: int, pages: int, gate_every: int) -> int:
            """Each page links to two new ones, and to two that others link to as well."""
            for link in (2 * page + 1, 2 * page + 2, page // 2, page + 1):
                if link < pages:
                    self.crawl.options(join=True, part_key=str(link)).send_on_ack(link, pages, gate_every)
            if page % gate_every == gate_every - 1:
                emit("gate", number=page // gate_every)
                await asyncio.to_thread(wait_for, f"gate-{page // gate_every}")
            return page

        @tasks.task
        def add_album(name: str, photos: int) -> None:
            parts = [self.resize.message(number) for number in range(photos)]
            self.publish.options(after=parts, join=current_job().part_of is not None).send_on_ack(name)

        self.crawl: millpond.Task[..., Any] = crawl
        self.add_album, self.fan_out = add_album, fan_out


app = Tasks().app

if __name__ == "__main__":
    logging.basicConfig(level=logging.INFO)
    asyncio.run(app.work())
