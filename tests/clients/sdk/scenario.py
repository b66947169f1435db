"""The program through which the tests drive the Python library. scenario.js does the same with the TypeScript one.

usage: scenario.py work|send|dead|redrive|request OPTIONS_IN_JSON

It reports events as JSON lines. A worker handles orders/billing, and each order's field `do` says how. With the option
`asyncio`, the program uses the async API and works in one process. Otherwise it runs the supervisor.
"""

import asyncio
import base64
import ctypes
import json
import logging
import os
import signal
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Self

import millpond

OPTIONS: dict[str, Any] = json.loads(os.environ.get("SCENARIO_OPTIONS") or sys.argv[2])


class Order(dict[str, Any]):
    @classmethod
    def model_validate_json(cls, payload: bytes) -> Self:
        fields = json.loads(payload)
        if not isinstance(fields, dict) or "id" not in fields:
            raise ValueError("an order needs an id")
        return cls(fields)


app = millpond.App(
    send_timeout=OPTIONS.get("send_timeout_ms", 30_000) / 1000, concurrency=OPTIONS.get("worker_concurrency")
)
orders, raw_orders = app.topic("orders", Order), app.topic("orders", bytes)


def emit(event: str, **fields: object) -> None:
    line = json.dumps({"event": event, "pid": os.getpid(), **fields}).encode() + b"\n"
    while line:
        line = line[os.write(1, line) :]


def encode(value: str | bytes) -> str:
    return base64.b64encode(value.encode(errors="surrogateescape") if isinstance(value, str) else value).decode()


def from_api(fields: dict[str, Any]) -> Any:
    """Converts options from the names and units of the HTTP API."""
    options: dict[str, Any] = {}
    for name, value in fields.items():
        if name.endswith("_ms"):
            options[name.removesuffix("_ms")] = value / 1000
        elif name == "backoff":
            options["backoff_fixed"] = int(value.removesuffix("ms")) / 1000
        elif name == "key_base64":
            options["key"] = base64.b64decode(value)
        elif name == "headers_base64":
            options.setdefault("headers", {}).update({key: base64.b64decode(text) for key, text in value.items()})
        elif name == "headers":
            options.setdefault("headers", {}).update(value)
        elif name != "payload_base64":
            options[name] = value
    return options


def start(job: millpond.Job[Order]) -> str | None:
    """Reports the start of a job, and returns what it is to do."""
    counts = {"attempt": job.attempt, "deliveries": job.deliveries, "last_attempt": job.last_attempt}
    content = {"key": job.key, "headers": job.headers, "traceparent": job.trace_context.get("traceparent")}
    emit("start", id=job.data["id"], offset=job.offset, message_id=job.id, **counts, **content)
    return job.data.get("do") if job.attempt <= job.data.get("times", job.attempt) else None


def steps(job: millpond.Job[Order], action: str | None) -> Iterator[float]:
    """Performs an action that is the same in both kinds of handler, and yields the times to sleep."""
    order, seconds = job.data, job.data.get("ms", 0) / 1000
    if action == "sleep":
        yield seconds
    elif action == "hold":
        while not Path(order["path"]).exists():
            yield 0.02
    elif action == "touch":
        for _ in range(order["ms"] // 100):
            job.extend()
            yield 0.1
    elif action == "fail":
        raise ValueError("card declined")
    elif action == "reject":
        raise millpond.Reject("nothing to charge", code=422)
    elif action == "retry":
        raise millpond.Retry("busy", after=seconds, code=503)
    elif action == "release" and job.deliveries == 1:
        raise millpond.Release(after=seconds)
    elif action == "crash":
        os.kill(os.getpid(), signal.SIGKILL)
    elif action == "forward":
        for _ in range(order.get("copies", 1)):
            job.send_on_ack(app.topic(order.get("topic", "invoices")), {"id": order["id"]})
        if job.attempt <= order.get("fail_times", 0):
            raise ValueError("card declined")


def handle(job: millpond.Job[Order]) -> None:
    action = start(job)
    if action == "block":
        # A call through PyDLL keeps the GIL.
        ctypes.PyDLL(None).usleep(job.data["ms"] * 1000)
    elif action == "await_signal":
        job.signal.wait()
        emit("signalled", id=job.data["id"], reason=job.signal.reason)
    elif action == "send":
        app.topic("invoices").send({"id": job.data["id"]})
    for seconds in steps(job, action):
        time.sleep(seconds)
    emit("end", id=job.data["id"])


async def handle_async(job: millpond.Job[Order]) -> None:
    action = start(job)
    if action == "block":
        time.sleep(job.data["ms"] / 1000)
    elif action == "block_until":
        for seconds in steps(job, "hold"):
            time.sleep(seconds)
    elif action == "await_signal":
        try:
            await asyncio.Event().wait()
        except asyncio.CancelledError:
            emit("signalled", id=job.data["id"], reason=job.signal.reason)
    elif action == "send":
        await app.topic("invoices").asend({"id": job.data["id"]})
    for seconds in steps(job, action):
        try:
            await asyncio.sleep(seconds)
        except asyncio.CancelledError:
            # `asyncio.run` waits for every task, so a handler cannot ignore the shutdown too.
            if job.signal.reason == "shutdown":
                raise
    emit("end", id=job.data["id"])


def handle_raw(job: millpond.Job[bytes]) -> None:
    headers = {name: encode(value) for name, value in job.headers.items()}
    emit("start", data_base64=encode(job.data), key_base64=job.key and encode(job.key), headers_base64=headers)


@contextmanager
def report_around(job: millpond.Job[Any]) -> Iterator[None]:
    emit("before", offset=job.offset)
    try:
        yield
    except Exception:
        emit("after", offset=job.offset, ok=False)
        raise
    emit("after", offset=job.offset, ok=True)


def register_handler() -> None:
    settings = from_api(OPTIONS.get("settings", {})) | {"concurrency": OPTIONS.get("concurrency")}
    if OPTIONS.get("raw"):
        raw_orders.handler("billing", **settings)(handle_raw)
    else:
        is_async = OPTIONS.get("asyncio") or OPTIONS.get("async_handler")
        orders.handler("billing", **settings)(handle_async if is_async else handle)
        for kind in range(OPTIONS.get("kinds", 0)):
            app.topic(f"kind-{kind}", Order).handler("billing")(handle_async if is_async else handle)
    if OPTIONS.get("hook"):
        app.around(report_around)


def work() -> None:
    drain_timeout = OPTIONS.get("drain_timeout_ms", 25_000) / 1000
    choice = {name: OPTIONS.get(name, []) for name in ("only", "exclude")}
    if OPTIONS.get("asyncio"):
        logging.basicConfig()
        register_handler()
        asyncio.run(app.work(drain_timeout=drain_timeout, **choice))
        return
    command = [sys.executable, "-m", "millpond", "work", "scenario:app", "--drain-timeout", str(drain_timeout)]
    command += ["--processes", str(OPTIONS.get("processes", 1)), *OPTIONS.get("arguments", [])]
    command += [f"--{name}={pattern}" for name, patterns in choice.items() for pattern in patterns]
    os.chdir(Path(__file__).parent)
    os.execve(sys.executable, command, os.environ | {"SCENARIO_OPTIONS": json.dumps(OPTIONS)})


def report_send(index: int, result: millpond.Sent | millpond.SendError) -> None:
    if isinstance(result, millpond.Sent):
        emit("sent", index=index, offset=result.offset, duplicate=result.duplicate)
    else:
        problem = {"status": result.status, "code": result.code, "ambiguous": result.ambiguous}
        emit("failed", index=index, message=str(result), **problem)


def send_one(index: int, message: millpond.Message[bytes]) -> None:
    try:
        report_send(index, raw_orders.send(message.data, **message.options))
    except millpond.SendError as error:
        report_send(index, error)


async def send_async(messages: list[millpond.Message[bytes]], width: int) -> None:
    async def one(index: int, message: millpond.Message[bytes]) -> None:
        async with slots:
            try:
                report_send(index, await raw_orders.asend(message.data, **message.options))
            except millpond.SendError as error:
                report_send(index, error)

    slots = asyncio.Semaphore(width)
    await asyncio.gather(*(one(*entry) for entry in enumerate(messages)))


def send() -> None:
    given = json.loads(Path(OPTIONS["messages_file"]).read_text())
    messages = [millpond.Message(base64.b64decode(one["payload_base64"]), **from_api(one)) for one in given]
    width = len(messages) if OPTIONS["mode"] == "concurrent" else 1
    if OPTIONS["mode"] == "many":
        try:
            is_async = OPTIONS.get("asyncio")
            results = [*(asyncio.run(raw_orders.asend_many(messages)) if is_async else raw_orders.send_many(messages))]
            for index, sent in enumerate(results):
                report_send(index, sent)
        except millpond.SendManyError as error:
            for index, result in enumerate(error.results):
                report_send(index, result)
    elif OPTIONS.get("asyncio"):
        asyncio.run(send_async(messages, width))
    else:
        with ThreadPoolExecutor(width) as pool:
            list(pool.map(send_one, range(len(messages)), messages))


def dead() -> None:
    for letter in raw_orders.dead_letters("billing"):
        cause = {"reason": letter.reason, "error": letter.error, "code": letter.code}
        emit("dead", offset=letter.offset, data_base64=encode(letter.data), **cause)


def redrive() -> None:
    raw_orders.redrive("billing")


def request() -> None:
    arguments = OPTIONS["method"], OPTIONS["path"], OPTIONS.get("body")
    emit("response", body=asyncio.run(app.arequest(*arguments)) if OPTIONS.get("asyncio") else app.request(*arguments))


if __name__ == "__main__":
    try:
        {"work": work, "send": send, "dead": dead, "redrive": redrive, "request": request}[sys.argv[1]]()
    except millpond.Error as failure:
        emit("error", message=str(failure), status=getattr(failure, "status", None))
        sys.exit(1)
else:
    register_handler()
