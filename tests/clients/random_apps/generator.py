"""Turns a seed into an application with tasks, and into the events that it meets.

Applications run in batches, to share the cost of a broker and its workers. So `BATCH` consecutive seeds have the same
events. An application has one queue and the tasks `main`, `part` and `last`, and each sends only later ones, except
that the first part of a group may add further parts.

A send for the ack may differ from run to run. If it `varies` by "time", it is due at now plus its delay. If by "data",
it names the run that has made it. The `on_error` of a `try` sends a job that must never exist, because its run fails.
"""

import itertools
from collections.abc import Iterator
from random import Random
from typing import Any

Json = dict[str, Any]

BATCH = 20
"""The applications of one day. Rust's interpreter has a type for each task of each."""
EVENTS = [
    *["deployment", "hurried_deployment", "rollback", "kill", "restart", "gap"],
    *["outage", "two_outages", "night", "full_queue", "cancel", "late_retry"],
]
EVENTS_PER_DAY = 4
DAYS_PER_ROUND = len(EVENTS) // EVENTS_PER_DAY
"""So many consecutive days have every event once."""
FAMILY_MAX = 10
"""The jobs that one job of `main` may lead to, with itself."""
TIMEOUT_MS = 700
_HOUR_MS = 3_600_000
_PLAIN_SEND = {"delay_ms": None, "parts": None, "partial": False, "varies": None}


def events_of(seed: int) -> list[str]:
    round_number, day = divmod(seed // BATCH, DAYS_PER_ROUND)
    return Random(f"events {round_number}").sample(EVENTS, len(EVENTS))[day * EVENTS_PER_DAY :][:EVENTS_PER_DAY]


def application(seed: int) -> Json:
    generator = _Generator(seed)
    return next(app for app in iter(generator.application, None) if len(list(family(app, "main", "0"))) <= FAMILY_MAX)


def operations(body: list[Json]) -> Iterator[Json]:
    """Yields every operation, at any depth."""
    for op in body:
        yield op
        yield from operations(op.get("body", []))


def performed(body: list[Json], job: str, suffix: str = "") -> Iterator[tuple[Json, str]]:
    """Yields the operations that a job performs if nothing fails, each with its name in that round of its loop."""
    for op in body:
        yield op, op["name"] + suffix
        if op["op"] == "loop":
            for number in range(op["count"]):
                yield from performed(op["body"], job, f"-{number}")
        elif op["op"] != "if" or job.endswith(op["suffix"]):
            yield from performed(op.get("body", []), job, suffix)


def children(app: Json, task: str, job: str) -> Iterator[tuple[str, str, Json]]:
    """Yields the task and the ID of each job that this one sends, with the operation that sends it."""
    for op, name in performed(app["tasks"][task]["body"], job):
        if op["op"] == "send":
            yield op["task"], f"{job}/{name}", op
            yield from (("part", f"{job}/{name}/{number}", op) for number in range(op["parts"] or 0))


def family(app: Json, task: str, job: str) -> Iterator[tuple[str, str]]:
    """Yields the task and the ID of a job and of all its descendants."""
    yield task, job
    for child_task, child, _ in children(app, task, job):
        yield from family(app, child_task, child)


class _Generator:
    def __init__(self, seed: int) -> None:
        self._seed = seed
        self._random = Random(f"application {seed}")
        self._numbers = itertools.count()
        self._task, self._has_timeout = "main", False

    def application(self) -> Json:
        self._numbers = itertools.count()
        keys = self._random.choice(["none", "none", "ordered", "limited"])
        return {
            "seed": self._seed,
            "jobs_per_event": self._random.sample([0, 1, 1, 1] if keys == "none" else [0, 0, 1, 2], EVENTS_PER_DAY),
            "concurrency": self._random.choice([1, 2, 4, 8]),
            "order_by_key": keys == "ordered",
            "max_in_flight_per_key": 1 if keys == "limited" else None,
            "on_dead": self._chance(0.3),
            "newest_task": self._random.choice(["part", "last"]),
            "tasks": {name: self._new_task(name) for name in ["main", "part", "last"]},
        }

    def _new_task(self, name: str) -> Json:
        self._task, self._has_timeout = name, self._chance(0.2)
        statements = {"main": self._random.randint(2, 4), "part": self._random.randint(1, 2), "last": 1}[name]
        body = [op for _ in range(statements) for op in self._statement()]
        if name == "part" and self._chance(0.4):
            join = self._op("send", task="part", how="join", **_PLAIN_SEND)
            joins = self._loop([*self._work(), join, self._op("save")]) if self._chance(0.5) else join
            body.append(self._op("if", suffix="/0", body=[joins]))
        return {
            "is_async": self._chance(0.5),
            # A busy machine can make any run exceed a short timeout.
            "max_attempts": 1_000 if self._has_timeout else self._random.choice([1, 2, 5, 16]),
            "backoff_ms": self._random.choice([100, 2_000]),
            "outage_max_ms": 6 * _HOUR_MS,
            "timeout_ms": TIMEOUT_MS if self._has_timeout else None,
            "max_in_flight": self._random.choice([None, None, 1, 2]),
            "body": body,
        }

    def _statement(self) -> list[Json]:
        kinds = {"work": 2, "step": 4, "parallel": 2, "loop": 4, "transaction": 1, "send": 4, "block": 1}
        match self._pick(kinds):
            case "step":
                ops = [self._step()]
            case "parallel":
                ops = [self._op("parallel", body=[self._branch() for _ in range(self._random.randint(2, 3))])]
            case "loop":
                ops = [self._loop(self._round())]
            case "transaction":
                ops = [self._transaction()]
            case "send":
                ops = [*self._send(), *([self._step()] if self._chance(0.5) else []), *self._work()]
            case "block":
                ops = [self._op("block", ms=self._random.randint(1, 30)), self._op("effect")]
            case _:
                ops = self._work()
        return [self._op("try", body=ops, on_error=self._error_branch())] if self._chance(0.3) else ops

    def _error_branch(self) -> list[Json]:
        if self._task == "last" or self._chance(0.3):
            return []
        return [self._op("send", task="last", how="ack", **_PLAIN_SEND), self._op("step", body=[])]

    def _branch(self) -> Json:
        if self._chance(0.6):
            return self._step()
        ops = [self._step(), *self._send("ack")]
        return self._op("if", suffix="", body=self._random.sample(ops, len(ops)))

    def _round(self) -> list[Json]:
        match self._pick({"plain": 1, "sending": 3, "transaction": 1, "save_in_transaction": 2, "step": 1}):
            case "sending":
                return [*self._work(), *self._send(), self._op("save")]
            case "transaction":
                return [self._transaction(), self._op("save")]
            case "save_in_transaction":
                return [self._transaction(self._op("save"))]
            case "step":
                return [self._step(), *self._send()]
            case _:
                return [*self._work(), self._op("save")]

    def _loop(self, body: list[Json]) -> Json:
        return self._op("loop", count=self._random.randint(2, 3), body=body)

    def _step(self) -> Json:
        ops = self._work()
        if self._chance(0.35):
            # If the send comes before the call, the step may fail after it.
            position = self._random.choice([0, len(ops)])
            ops[position:position] = self._send()
        return self._op("step", body=ops)

    def _transaction(self, *last: Json) -> Json:
        return self._op("transaction", is_imported=self._chance(0.5), body=[self._op("effect"), self._call(), *last])

    def _work(self) -> list[Json]:
        return [self._call(), self._op("effect")]

    def _call(self) -> Json:
        """The service gives `replies` to the first calls of some jobs, and `ok` from then on."""
        kinds = {"": 12, "error": 4, "error error": 1, "reject": 1, "later later": 2, "hang": 12 * self._has_timeout}
        replies = self._pick(kinds).split()
        on_signal = self._pick({"return": 3, "raise": 1, "ignore": 1})
        return self._op("call", replies=replies, has_outages=self._chance(0.5), on_signal=on_signal)

    def _send(self, how: str | None = None) -> list[Json]:
        if self._task == "last":
            return []
        parts = self._random.randint(0, 3) if self._task == "main" and self._chance(0.35) else None
        task = "part" if self._task == "main" and parts is None else "last"
        how = how or self._pick({"ack": 2, "now": 1})
        varies = self._pick({"": 2, "data": 2, "time": int(parts is None)}) if how == "ack" else ""
        delay_ms = 3_000 if varies == "time" or (parts is None and self._chance(0.2)) else None
        partial = parts is not None and self._chance(0.3)
        options = {"delay_ms": delay_ms, "parts": parts, "partial": partial, "varies": varies or None}
        return [self._op("send", task=task, how=how, **options)]

    def _op(self, kind: str, **fields: object) -> Json:
        return {"op": kind, "name": f"{kind}{next(self._numbers)}", **fields}

    def _pick(self, weights: dict[str, int]) -> str:
        return self._random.choices(list(weights), list(weights.values()))[0]

    def _chance(self, probability: float) -> bool:
        return self._random.random() < probability
