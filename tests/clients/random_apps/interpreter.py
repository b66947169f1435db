"""Runs the applications in the file `PLAN` with the Python library. interpreter.js and rust/ are its twins.

A job appends what it does to the table, one line of JSON for each row. Its calls go to the test's service, which
decides how long they take and how they end. Sync tasks run the same coroutines as async ones, but never suspend.
"""

import asyncio
import json
import os
import select
import socket
import time
from collections.abc import Coroutine
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from contextvars import ContextVar, copy_context
from dataclasses import dataclass, replace
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any, TypeVar
from uuid import uuid4

import millpond

T = TypeVar("T")
Json = dict[str, Any]

PLAN = json.loads(Path(os.environ["PLAN"]).read_text())
TABLE = os.open(PLAN["table"], os.O_WRONLY | os.O_APPEND)

app = millpond.App(send_timeout=PLAN["send_timeout_ms"] / 1000)
app.on_startup(lambda: write({"kind": "ready"}))

imported_session: ContextVar[list[Json]] = ContextVar("imported_session")
"""State that the import leaves, as a database library might: the rows of the open transaction."""
imported_session.set([])


class GaveUp(BaseException):
    """Stands for a `return` from the step or the handler, in code that has seen the job's signal."""


def write(row: Json) -> None:
    os.write(TABLE, (json.dumps({"worker": PLAN["worker"], "ms": time.time_ns() // 1_000_000, **row}) + "\n").encode())


def complete(coroutine: Coroutine[Any, Any, T]) -> T:
    try:
        coroutine.send(None)
    except StopIteration as end:
        value: T = end.value
        return value
    raise AssertionError("a sync task has suspended")


@dataclass(frozen=True)
class Run:
    job: millpond.Job[Any]
    tasks: dict[str, millpond.Task[..., Any]]
    is_async: bool
    labels: dict[str, str]
    loop: tuple[str, int] | None = None
    """The name of the enclosing loop, and its round."""
    transaction: list[Json] | None = None

    async def handle(self, body: list[Json], sender: str | None) -> str:
        self.write("start", task=self.job.task, job=self.job.id, attempt=self.job.attempt, sender=sender)
        outcome, text = "stopped", None
        try:
            if self.job.parts:
                self.write("parts", results=[part.result() for part in await self.succeeded_parts()])
            await self.function(body)
            outcome = "ok"
        except Exception as error:
            outcome, text = "error", repr(error)
            raise
        finally:
            self.write("end", outcome=outcome, error=text)
        return self.labels["id"]

    async def succeeded_parts(self) -> list[millpond.Part]:
        if self.is_async:
            return [part async for part in self.job.apart_results(state="succeeded")]
        return list(self.job.part_results(state="succeeded"))

    async def function(self, body: list[Json]) -> str:
        with suppress(GaveUp):
            await self.block(body)
        return self.labels["run"]

    async def block(self, body: list[Json]) -> None:
        for op in body:
            await self.perform(op, f"{op['name']}-{self.loop[1]}" if self.loop else op["name"])

    async def perform(self, op: Json, name: str) -> None:
        job, body = self.job, op.get("body", [])
        match op["op"]:
            case "effect" if self.transaction is not None:
                self.transaction.append({**self.labels, "kind": "effect", "name": name})
            case "effect":
                self.write("effect", name=name)
            case "call":
                await self.call(name, op["on_signal"])
            case "block":
                time.sleep(op["ms"] / 1000)
            case "step" if self.is_async:
                self.write("step", name=name, value=await job.astep(name, lambda: self.function(body)))
            case "step":
                self.write("step", name=name, value=job.step(name, lambda: complete(self.function(body))))
            case "parallel" if self.is_async:
                await asyncio.gather(*(self.block([one]) for one in body))
            case "parallel":
                with ThreadPoolExecutor() as pool:
                    for future in [pool.submit(copy_context().run, complete, self.block([one])) for one in body]:
                        future.result()
            case "loop":
                for number in range(job.saved(name, 0), op["count"]):
                    await replace(self, loop=(name, number)).block(body)
            case "save":
                assert self.loop
                loop, number = self.loop
                await job.asave(loop, number + 1) if self.is_async else job.save(loop, number + 1)
            case "transaction":
                rows = imported_session.get() if op["is_imported"] else []
                try:
                    await replace(self, transaction=rows).block(body)
                    for row in list(rows):
                        write(row)
                finally:
                    rows.clear()
            case "try":
                try:
                    await self.block(body)
                except Exception as error:
                    self.write("compensated", is_signalled=job.signal.is_set(), error=repr(error))
                    with suppress(Exception):
                        await self.block(op["on_error"])
                    raise
            case "if":
                await self.block(body if self.labels["id"].endswith(op["suffix"]) else [])
            case "send":
                await self.send(op, f"{self.labels['id']}/{name}")
            case unknown:
                raise ValueError(f"unknown operation {unknown}")

    async def call(self, name: str, on_signal: str) -> None:
        with closing(socket.socket(socket.AF_UNIX)) as connection:
            connection.connect(PLAN["service"])
            connection.sendall((json.dumps({**self.labels, "name": name}) + "\n").encode())
            reply = await self.reply(connection, on_signal)
        match reply.strip():
            case b"":
                raise GaveUp() if on_signal == "return" else RuntimeError("the job was told to stop")
            case b"error":
                raise RuntimeError("scripted")
            case b"reject":
                raise millpond.Reject("scripted")
            case b"down":
                raise ConnectionError("scripted")
            case b"later":
                raise millpond.Release(after=1)

    async def reply(self, connection: socket.socket, on_signal: str) -> bytes:
        """Returns nothing if it has stopped waiting because of the job's signal."""
        if not self.is_async:
            while not select.select([connection], [], [], 0.1)[0]:
                if on_signal != "ignore" and self.job.signal.is_set():
                    return b""
            return connection.recv(100)
        connection.setblocking(False)
        try:
            return await asyncio.get_running_loop().sock_recv(connection, 100)
        except asyncio.CancelledError:
            if on_signal == "return" and self.job.signal.is_set():
                return b""
            raise

    async def send(self, op: Json, child: str) -> None:
        options: Json = {"now": {"idempotency_key": child}, "ack": {}, "join": {"join": True, "part_key": child}}
        options = options[op["how"]]
        if op["varies"] == "time":
            options["at"] = datetime.now(UTC) + timedelta(milliseconds=op["delay_ms"])
        elif op["delay_ms"] is not None:
            options["delay"] = op["delay_ms"] / 1000
        if op["parts"] is not None:
            options["after"] = [self.tasks["part"].message(f"{child}/{number}") for number in range(op["parts"])]
            options["partial"] = op["partial"]
        sender = self.tasks[op["task"]].options(**options)
        if op["how"] != "now":
            sender.send_on_ack(child, self.labels["run"] if op["varies"] == "data" else None)
            return
        try:
            await sender.asend(child) if self.is_async else sender.send(child)
        except millpond.Error as error:
            raise RuntimeError(f"send failed: {error}") from None

    def write(self, kind: str, **fields: object) -> None:
        write({**self.labels, "kind": kind, **fields})


def declare(spec: Json) -> None:
    rules: Json = {"order": "key"} if spec["order_by_key"] else {}
    rules |= {"max_in_flight_per_key": limit} if (limit := spec["max_in_flight_per_key"]) else {}
    queue = app.queue(spec["queue"], concurrency=spec["concurrency"], lease=PLAN["lease_ms"] / 1000, **rules)
    tasks: dict[str, millpond.Task[..., Any]] = {}

    def declare_task(name: str, task: Json) -> millpond.Task[..., Any]:
        def run(id: str, sender: str | None = None) -> str:
            return complete(run_async(id, sender))

        async def run_async(id: str, sender: str | None = None) -> str:
            labels = {"app": spec["queue"], "id": id, "run": uuid4().hex[:12]}
            return await Run(millpond.current_job(), tasks, task["is_async"], labels).handle(task["body"], sender)

        if not task["is_deployed"]:
            return queue.task(run, name=name, remote=True)
        policy = {"max_attempts": task["max_attempts"], "outage_for": ConnectionError}
        policy |= {"backoff_initial": task["backoff_ms"] / 1000, "backoff_max": task["backoff_ms"] / 1000}
        policy |= {"outage_max": task["outage_max_ms"] / 1000, "max_in_flight": task["max_in_flight"]}
        policy |= {"processing_timeout": task["timeout_ms"] and task["timeout_ms"] / 1000}
        return queue.task(run_async if task["is_async"] else run, name=name, **policy)

    tasks |= {name: declare_task(name, task) for name, task in spec["tasks"].items()}
    if spec["on_dead"]:
        queue.on_dead(lambda dead: write({"kind": "on_dead", "app": spec["queue"], "id": dead.data["id"]}))


for one in PLAN["apps"]:
    declare(one)
