"""Judges an application with tasks by its table, once all its jobs have ended.

Of the broker it takes only which jobs are dead or were cancelled. Every other job has reported success, and must have
done its work. It demands no more than docs/start/guarantees.md and the guides promise. Its only
assumption about time is that a run which took less than half of its timeout has not exceeded it.
"""

import math
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass, field

from .day import Fault
from .generator import Json, children, family, operations, performed

_UNSETTLING_EVENTS = {"hurried_deployment", "kill", "restart", "gap"}
"""The events that may take a job from a worker that is running it."""


@dataclass
class Run:
    """One call of a handler."""

    rows: list[Json]
    replies: set[str] = field(default_factory=set)
    """Those of the service, apart from `ok`."""

    @property
    def start(self) -> Json:
        return self.rows[0]

    def all(self, kind: str) -> list[Json]:
        return [row for row in self.rows if row["kind"] == kind]

    def __str__(self) -> str:
        return f"run {self.start['run']} of {self.start['task']} {self.start['id']}"


class Verdict:
    def __init__(self, app: Json, rows: list[Json]) -> None:
        self._app = app
        self._rows: dict[str, list[Json]] = defaultdict(list)
        self._tasks = {
            job: task for row in rows if row["kind"] == "sent" for task, job in family(app, "main", row["id"])
        }
        self._strays = {row["id"] for row in rows if "id" in row} - self._tasks.keys()
        """The jobs that only an error branch sends."""
        runs: dict[str, Run] = {}
        for row in (row for row in rows if row.get("id") not in self._strays):
            self._rows[row["kind"]].append(row)
            if row["kind"] == "reply":
                runs[row["run"]].replies.add(row["reply"])
            elif "run" in row:
                runs.setdefault(row["run"], Run([])).rows.append(row)
        self._runs = list(runs.values())
        self._sends = {
            child: (job, op) for job, task in self._tasks.items() for _, child, op in children(app, task, job)
        }
        """The parent of each job that has one, and the operation that sends it."""
        self._cancelled = {row["id"] for row in self._rows["cancelled"]}
        self._failed = self._cancelled | {row["id"] for row in self._rows["dead"] if row["is_final"]}

    def faults(self) -> list[Fault]:
        promises = {
            "a job that succeeds has all its effects": self._missing_effects,
            "a job that succeeds has sent its jobs": self._missing_jobs,
            "an ack sends its jobs once, and nothing else sends them": self._extra_jobs,
            "a failed run sends only what its steps and saves have stored": self._outdated_jobs,
            "only a failure is compensated": self._needless_compensations,
            "a stored step keeps its result": self._changed_steps,
            "a follow-up waits for its parts, and gets their results": self._wrong_parts,
            "only a failure costs an attempt": self._lost_attempts,
            "a job dies only of its own failures": self._needless_deaths,
            "limits hold": self._excess_runs,
            "a key keeps its order": self._overtakings,
        }
        return [(promise, text) for promise, check in promises.items() for text in check()]

    def _missing_effects(self) -> Iterator[str]:
        for job in self._succeeded():
            if self._runs_of(job) and (missing := self._lacks(job, math.inf)):
                yield f"{self._tasks[job]} {job} lacks {missing}"

    def _missing_jobs(self) -> Iterator[str]:
        return (f"{self._tasks[job]} {job} has never run" for job in self._succeeded() if not self._runs_of(job))

    def _extra_jobs(self) -> Iterator[str]:
        for job, (parent, op) in self._sends.items():
            acks = len(self._copies(parent)) - (parent in self._failed)
            if op["how"] != "now" and len(self._copies(job)) > max(acks, 0):
                yield f"{job} exists {len(self._copies(job))} times, but {parent} has succeeded {acks} times"

    def _outdated_jobs(self) -> Iterator[str]:
        yield from (f"{job} exists, but only an error branch sends it" for job in sorted(self._strays))
        for run in self._runs:
            if (sender := run.start.get("sender")) and sender not in self._senders(run.start["id"]):
                yield f"{run} has the data of run {sender}, which neither succeeded nor stored it"

    def _senders(self, job: str) -> set[str]:
        """Returns the runs from which a job may have its data."""
        parent, send = self._sends[job]
        runs = self._runs_of(parent)
        around = [op for op in operations(self._policy(parent)["body"]) if send in operations(op.get("body", []))]
        if steps := [op["name"] for op in around if op["op"] == "step"]:
            _, dash, round_number = job.rpartition("/")[2].partition("-")
            # The value of a step is the run that has stored it.
            return {
                row["value"] for run in runs for row in run.all("step") if row["name"] == steps[0] + dash + round_number
            }
        is_saved = any(one["op"] == "save" for op in around if op["op"] == "loop" for one in operations(op["body"]))
        return {run.start["run"] for run in runs if is_saved or any(row["outcome"] == "ok" for row in run.all("end"))}

    def _needless_compensations(self) -> Iterator[str]:
        for run in self._runs:
            for row in run.all("compensated"):
                has_failed = run.replies or "send failed" in row["error"]
                if not has_failed and not (row["is_signalled"] and self._may_be_stopped(run)):
                    yield f"{run} was compensated for {row['error']}"

    def _changed_steps(self) -> Iterator[str]:
        values: dict[tuple[str, str], str] = {}
        for run in self._runs:
            for row in run.all("step"):
                if values.setdefault((run.start["job"], row["name"]), row["value"]) != row["value"]:
                    yield f"{run} got another result of {row['name']} than an earlier run"

    def _wrong_parts(self) -> Iterator[str]:
        ever_dead = {row["id"] for row in self._rows["dead"]}
        for run in self._runs:
            for row in run.all("parts"):
                job, results = row["id"], sorted(row["results"])
                parts = set(self._parts(job))
                excused = ever_dead if self._sends[job][1]["partial"] else set()
                due = {part for part in parts if not any(f"{part}/".startswith(f"{dead}/") for dead in excused & parts)}
                if not due <= set(results) <= parts or len(set(results)) < len(results):
                    yield f"{run} got the results {results}, but its parts are {sorted(parts)}"
                elif early := [part for part in results if self._lacks(part, run.start["at"])]:
                    yield f"{run} started before {early} had done their work"

    def _lost_attempts(self) -> Iterator[str]:
        for run in self._runs:
            job, attempt = run.start["id"], run.start["attempt"]
            if attempt - 1 > self._failures(job):
                ends = [row["error"] or row["outcome"] for row in self._rows["end"] if row["id"] == job]
                yield f"{run} is attempt {attempt} after {self._failures(job)} failures, and the runs ended with {ends}"

    def _needless_deaths(self) -> Iterator[str]:
        ever_dead = {row["id"] for row in self._rows["dead"]}
        for row in self._rows["dead"]:
            job = row["id"]
            is_rejected = any("reject" in run.replies for run in self._runs_of(job))
            lacks_parts = not ever_dead.isdisjoint(self._parts(job)) and not self._sends[job][1]["partial"]
            if not is_rejected and not lacks_parts and self._failures(job) < self._policy(job)["max_attempts"]:
                yield f"{self._tasks[job]} {job} died after {self._failures(job)} failures, of {row['why']}"

    def _excess_runs(self) -> Iterator[str]:
        runs = [run for run in self._runs if not self._may_lose_lease(run)]
        per_key = 1 if self._app["order_by_key"] else self._app["max_in_flight_per_key"]
        for run in runs:
            task = run.start["task"]
            at_once = [one for one in runs if one.start["at"] <= run.start["at"] <= one.rows[-1]["at"]]
            limits = [
                ("job", 1),
                ("task", self._app["tasks"][task]["max_in_flight"]),
                ("task", task == "main" and per_key),
            ]
            for shared, limit in limits:
                if limit and len(alike := [one for one in at_once if one.start[shared] == run.start[shared]]) > limit:
                    yield f"{' and '.join(map(str, alike))} overlap, but the limit is {limit}"

    def _overtakings(self) -> Iterator[str]:
        retried = {row["id"] for row in self._rows["dead"] if not row["is_final"]}
        runs = [run for run in self._runs if run.start["task"] == "main" and run.start["id"] not in retried]
        jobs = [run.start["id"] for run in runs if not self._may_lose_lease(run)]
        if self._app["order_by_key"] and jobs != sorted(jobs):
            yield f"the jobs started in the order {jobs}"

    def _succeeded(self) -> list[str]:
        """Returns the jobs that must exist, and that are neither dead nor cancelled."""
        started = {row["id"] for row in self._rows["start"]}
        due = {job for job, (parent, _) in self._sends.items() if parent in started - self._failed}
        return sorted((started | due | {row["id"] for row in self._rows["sent"]}) - self._failed)

    def _lacks(self, job: str, before: float) -> list[str]:
        """Returns the effects that a job does not have at this position of the table."""
        body = self._policy(job)["body"]
        done = {row["name"] for row in self._rows["effect"] if row["id"] == job and row["at"] < before}
        # A save in a transaction outlives its rollback, so such a program is right only if nothing interrupts it.
        is_interrupted = any(self._may_be_stopped(run) for run in self._runs_of(job))
        transactions = [op["body"] for op in operations(body) if op["op"] == "transaction" and is_interrupted]
        excused = [op for ops in transactions if any(op["op"] == "save" for op in ops) for op in ops]
        effects = [name for op, name in performed(body, job) if op["op"] == "effect" and op not in excused]
        return [name for name in effects if name not in done]

    def _parts(self, follow_up: str) -> Iterator[str]:
        _, op = self._sends.get(follow_up, (None, {}))
        first = [f"{follow_up}/{number}" for number in range(op.get("parts") or 0) if self._tasks[follow_up] == "last"]
        yield from first
        yield from (job for job, (parent, op) in self._sends.items() if parent in first and op["how"] == "join")

    def _failures(self, job: str) -> float:
        """Returns the most attempts that a job can have used."""
        if self._rows["overdue"]:
            return math.inf
        return sum(self._has_failed(run) or self._may_have_timed_out(run) for run in self._runs_of(job))

    def _may_have_timed_out(self, run: Run) -> bool:
        """A worker's timer starts a little before the run's first row, and stops a little after its last."""
        timeout_ms, ends = self._policy(run.start["id"])["timeout_ms"], run.all("end")
        return timeout_ms is not None and (not ends or ends[0]["ms"] - run.start["ms"] >= timeout_ms / 2)

    def _has_failed(self, run: Run) -> bool:
        errors = [row["error"] for row in run.all("end") if row["outcome"] == "error"]
        is_follow_up = run.start["task"] == "last" and self._sends[run.start["id"]][1]["parts"] is not None
        has_missed_broker = errors and ("send failed" in errors[0] or (is_follow_up and not run.all("parts")))
        return bool(has_missed_broker or run.replies & {"error", "reject"})

    def _may_be_stopped(self, run: Run) -> bool:
        return self._may_lose_lease(run) or run.start["id"] in self._cancelled or self._may_have_timed_out(run)

    def _may_lose_lease(self, run: Run) -> bool:
        """A job that was on its way to a worker during an event may start after it, so the next event is the bound."""
        ended_at = run.rows[-1]["at"] if run.all("end") else math.inf
        bounds = [*(event["at"] for event in self._rows["event"][1:]), math.inf]
        sent_before = int(run.start["id"].partition(".")[0])
        return any(row["at"] < ended_at for row in self._rows["overdue"]) or any(
            event["at"] < ended_at and run.start["at"] < bound and sent_before <= event["number"]
            for event, bound in zip(self._rows["event"], bounds, strict=True)
            if event["name"] in _UNSETTLING_EVENTS
        )

    def _runs_of(self, job: str) -> list[Run]:
        return [run for run in self._runs if run.start["id"] == job]

    def _copies(self, job: str) -> set[str]:
        """Returns the broker's IDs of a job. It has several if it was sent again after its key had expired."""
        return {run.start["job"] for run in self._runs_of(job)}

    def _policy(self, job: str) -> Json:
        policy: Json = self._app["tasks"][self._tasks[job]]
        return policy
