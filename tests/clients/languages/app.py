"""The Python program of test_languages.py, which describes its tasks and steps. app.js and app.rs are its twins."""

import asyncio
import json
import os
import struct
import sys
from collections.abc import Callable
from dataclasses import asdict, dataclass
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from pathlib import Path
from typing import Any

import millpond

EPOCH, MILLISECOND = datetime(1970, 1, 1, tzinfo=UTC), timedelta(milliseconds=1)

app = millpond.App()


@dataclass
class Line:
    item: str
    count: int
    note: str | None


@dataclass
class Order:
    paid: bool
    lines: list[Line]
    tags: dict[str, list[str]]


@dataclass
class Values:
    data: bytes | None = None
    time: datetime | None = None
    amount: Decimal | None = None
    integer: int | None = None
    large: int | None = None
    real: float | None = None
    text: str | None = None
    order: Order | None = None


@dataclass
class Echoed:
    seen: dict[str, Any]
    values: Values


CONVERSIONS: dict[str, tuple[Callable[[Any], Any], Callable[[Any], Any]]] = {
    "data": (bytes, list),
    "time": (lambda ms: EPOCH + ms * MILLISECOND, lambda time: (time - EPOCH) // MILLISECOND),
    "amount": (Decimal, lambda amount: format(amount, "f")),
    "integer": (int, str),
    "large": (int, str),
    "real": (lambda bits: struct.unpack(">d", bytes.fromhex(bits))[0], lambda real: struct.pack(">d", real).hex()),
    "text": (str, str),
    "order": (lambda order: Order(**order | {"lines": [Line(**line) for line in order["lines"]]}), asdict),
}
"""For each argument, the functions from its meaning to its value, and back."""


def meaning_of(values: Values) -> dict[str, Any]:
    return {name: CONVERSIONS[name][1](value) for name, value in vars(values).items() if value is not None}


def report(event: str, **fields: object) -> None:
    print(json.dumps({"event": event, **fields}), flush=True)


def report_run(task: str) -> None:
    report("ran", task=f"python.{task}", id=millpond.current_job().id)


async def wait_for(path: str) -> None:
    while not Path(path).exists():
        await asyncio.sleep(0.05)


async def echo(
    data: bytes | None = None,
    time: datetime | None = None,
    amount: Decimal | None = None,
    integer: int | None = None,
    large: int | None = None,
    real: float | None = None,
    text: str | None = None,
    order: Order | None = None,
) -> Echoed:
    report_run("echo")
    values = Values(data, time, amount, integer, large, real, text, order)
    return Echoed(meaning_of(values), values)


async def hold(until: str) -> str:
    report_run("hold")
    await wait_for(until)
    return "python"


async def ping() -> str:
    report_run("ping")
    return "python"


async def new_ping(dry_run: bool = False) -> str:
    report_run("ping")
    return "python, dry run" if dry_run else "python"


FUNCTIONS: dict[str, Any] = {"echo": echo, "hold": hold, "ping": new_ping if "DEPLOYED" in os.environ else ping}
TASKS = {
    f"{language}.{name}": app.task(function, name=f"{language}.{name}", remote=language != "python")
    for language in ("python", "typescript", "rust")
    for name, function in FUNCTIONS.items()
}


def resume(padding: int) -> None:
    def mail() -> None:
        note.options(delay=1, ttl=3600, backoff_initial=2, priority=7, key="k").send_on_ack("mail" + " " * padding)
        note.options(coalesce_key="c", debounce=1, debounce_max=2).send_on_ack("debounced")
        note.options(after=[note.message("part")]).send_on_ack("follow-up")

    job, cursor = millpond.current_job(), {"page": 1, "at": ["é", 0.5, None]}
    note.send_on_ack("outside")
    job.step("mail", mail)
    if is_first := not job.saved("cursor"):
        note.send_on_ack("round")
        job.save("cursor", cursor)
    note.send_on_ack("repeat")
    job.save("cursor", cursor)
    if is_first:
        raise RuntimeError("the first run fails")


if "RESUMES" in os.environ:
    note = app.queue("notes").task(lambda text: None, name="note", remote=True)
    app.queue("resumes").task(resume, max_attempts=1)


async def take_steps(steps: list[dict[str, Any]]) -> None:
    jobs: list[Any] = []
    for step in steps:
        if "after" in step:
            await wait_for(step["after"])
        task, arguments = TASKS[step["task"]], step.get("arguments", {})
        if step["task"].endswith(".echo"):
            arguments = {name: CONVERSIONS[name][0](meaning) for name, meaning in arguments.items()}
        if "id" in step:
            jobs.append(task.handle(step["id"]))
        else:
            jobs.append(sent := await task.options(idempotency_key=step.get("key")).asend(**arguments))
            report("sent", id=sent.id, duplicate=sent.duplicate)
    results = await asyncio.gather(*(job.aresult(60) for job in jobs))
    shown = [{"seen": it.seen, "returned": meaning_of(it.values)} if isinstance(it, Echoed) else it for it in results]
    report("results", results=shown)


if __name__ == "__main__":
    asyncio.run(take_steps(json.loads(sys.argv[1])) if sys.argv[1:] else app.work())
