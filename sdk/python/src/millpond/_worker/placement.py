"""Decides which runner gets a job, and when a process is started or ended. The dispatcher's lock guards it.

| a process that | gets | ends |
|---|---|---|
| is open | ordinary jobs | with the worker |
| is open, and has a stuck job or is blocked | ordinary jobs, until its replacement is ready | like a retired one |
| is retired | nothing | when only stuck jobs are left, or jobs that a stuck one holds up |
| isolates | one group of jobs at a time, which may crash or hang | when no group waits |

Before a process is killed, its stuck jobs are interrupted and get time to clean up.
"""

import math
import sys
from collections import Counter, deque
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from typing import Literal

from .._clock import now
from .._http import log
from .._outcomes import MAY_BE_EXCUSED
from .attempt import Attempt
from .budget import Subscription
from .leases import Lease
from .options import Options
from .runner import Process, Runner
from .turns import Turns

_ISOLATING_MAX = 4
_RETIRED_MAX = 4  # Or one for each of the worker's processes, if that is more.
_PROBE_INTERVAL_S = 1.0
_BLOCKED_S = 3.0
_PROBE_TIMEOUT_S = 10.0
_CONFIRMED_WITHIN_S = 0.5


@dataclass(eq=False)
class Load:
    """The jobs of one runner, by their numbers."""

    runner: Runner
    process: Process | None
    jobs_left: int
    state: Literal["open", "retired", "isolating", "ending", "dead"] = "open"
    jobs: dict[int, Attempt] = field(default_factory=dict)
    counts: Counter[Subscription | Turns] = field(default_factory=Counter)
    unconfirmed: set[int] = field(default_factory=set)
    """The jobs whose recorded outcomes the runner waits for."""
    stuck: int = 0
    is_silent: bool = False
    """Whether a job has missed the last probe."""
    is_blocked: bool = False
    """Whether one job has held up another for a while, through the GIL or the event loop."""

    @property
    def is_impaired(self) -> bool:
        return self.stuck > 0 or self.is_blocked

    def confirm(self, number: int, outcome: str) -> None:
        """Needs no lock."""
        self.runner.confirm(number, outcome)
        self.unconfirmed.discard(number)

    def interrupt(self, job: Attempt) -> None:
        """Does it only once, because another exception would abort the handler's `finally` blocks."""
        if not job.is_interrupted:
            job.lease_ends_at = now() + job.cleanup_s
            job.is_interrupted = True
            self.runner.interrupt(job.number)

    def uncount(self, job: Attempt) -> None:
        self.counts[job.lease.subscription.counted_as] -= job.is_counted
        job.is_counted = False


class Placement:
    def __init__(self, options: Options, renew_lease: Callable[[Lease], None]) -> None:
        self.loads: dict[Runner, Load] = {}
        self.waiting: deque[list[Attempt]] = deque()
        """The groups that wait for a process of their own."""
        self.isolates = options.is_supervised and not options.one_job_per_process
        self.is_stopping = False
        self._options = options
        self._renew_lease = renew_lease
        self._probe_at = 0.0
        self._takes_turns = False

    def add(self, runner: Runner, process: Process | None) -> None:
        load = Load(runner, process, self._options.jobs_per_process_max or sys.maxsize)
        opened = self.in_state("open")
        if not self._open_wanted() or (self._takes_turns and self.waiting):
            load.state = "isolating"
        elif len(opened) >= self._options.processes:
            max(opened, key=lambda one: one.is_impaired).state = "retired"
        self.loads[runner] = load

    def make_room(self) -> None:
        """Retires the processes for which another waits, because the application may not be able to run twice."""
        self._takes_turns = True
        for load in self.in_state("open"):
            if self.waiting or load.stuck:
                load.state = "retired"

    def spread(self, jobs: list[Attempt]) -> list[Attempt]:
        """Starts each job in the open runner that has the fewest, and returns those for which there is no room."""
        shares: dict[Load, list[Attempt]] = {load: [] for load in self.in_state("open")}
        left = []
        for job in jobs:
            owner = job.lease.subscription
            slots = owner.slots_per_process + (owner.extra_per_process if job.uses_reserve else 0)
            if loads := [one for one in shares if self.room(one) > 0 and one.counts[owner.counted_as] < slots]:
                load = min(loads, key=lambda one: (one.is_silent, one.stuck, len(one.jobs)))
                _assign(load, job)
                shares[load].append(job)
            else:
                left.append(job)
        for load, share in shares.items():
            if share:
                _start(load, share)
        return left

    def check_memory(self, load: Load) -> None:
        """Gives no more jobs to a process that has outgrown the limit."""
        limit = self._options.memory_bytes_max
        if limit and load.process and load.jobs_left > 0 and (used := load.process.memory_bytes()) > limit:
            log.info("replacing a worker process that uses %d MiB; the limit is %d MiB", used >> 20, limit >> 20)
            load.jobs_left = 0

    def advance(self) -> None:
        """Retires processes, starts waiting groups, and ends the processes that have no further use."""
        for load in self.loads.values():
            if load.state == "open" and load.process and self._is_spent(load):
                load.state = "retired"
            if load.state == "isolating" and not load.jobs and load.jobs_left > 0 and self.waiting:
                if not (group := self._next_group()):
                    continue
                for job in group:
                    _assign(load, job)
                _start(load, group)
            if load.state in ("retired", "isolating") and load.process and not _is_needed(load):
                _end(load, load.process)

    def probe(self) -> None:
        """Finds the processes whose jobs cannot run. It may be called often."""
        if (time := now()) < self._probe_at:
            return
        self._probe_at = time + _PROBE_INTERVAL_S
        for load in self.loads.values():
            missed = [job.probed_at for job in load.jobs.values() if job.probed_at < time]
            load.is_silent = bool(missed)
            load.is_blocked = len(missed) > 1 and min(missed) <= time - _BLOCKED_S
            if load.process and len(missed) < len(load.jobs):
                for job in load.jobs.values():
                    job.probed_at = min(job.probed_at, time)
                load.process.probe()

    def in_state(self, state: str) -> list[Load]:
        return [load for load in self.loads.values() if load.state == state]

    def room(self, load: Load) -> int:
        return min(load.jobs_left, 1 - len(load.jobs)) if self._options.one_job_per_process else load.jobs_left

    def has_spare_isolation(self) -> bool:
        """Returns whether a job that only hangs may have a process. Half of them are kept for crashes."""
        return len(self.waiting) + len(self.in_state("isolating")) < _ISOLATING_MAX // 2

    def processes_wanted(self) -> int:
        if self.is_stopping:
            return 0
        return self._open_wanted() + min(len(self.waiting), max(_ISOLATING_MAX - len(self.in_state("isolating")), 0))

    def _next_group(self) -> list[Attempt] | None:
        """Removes the first waiting group that may start. One whose cluster is down does not hold up the others."""
        for index, group in enumerate(self.waiting):
            # A job may have been cancelled while it waited, and only a renewal shows that.
            stale = [job.lease for job in group if job.lease.confirmed_at < now() - _CONFIRMED_WITHIN_S]
            if not stale:
                del self.waiting[index]
                return group
            for lease in stale:
                self._renew_lease(lease)
        return None

    def _open_wanted(self) -> int:
        opened = self.in_state("open")
        replaceable = min(sum(1 for load in opened if load.is_impaired), self._retirement_room())
        return self._options.processes - len(opened) + replaceable

    def _retirement_room(self) -> int:
        return max(max(_RETIRED_MAX, self._options.processes) - len(self.in_state("retired")), 0)

    def _is_spent(self, load: Load) -> bool:
        if load.stuck and (self.is_stopping or self._options.one_job_per_process):
            return True
        if load.jobs_left > 0:
            return False
        # A process for one job is not replaced in advance, because such jobs often need most of the memory.
        return not _has_healthy_job(load) or (not self._options.one_job_per_process and self._retirement_room() > 0)


def _end(load: Load, process: Process) -> None:
    stuck = [job for job in load.jobs.values() if job.is_stuck]
    for job in stuck:
        load.interrupt(job)
    # An interruption may leave a lock held, so the process gets no further job.
    load.jobs_left = 0
    if all(job.lease_ends_at <= now() for job in stuck):
        load.state = "ending"
        process.kill() if load.jobs else process.dismiss()


def _is_needed(load: Load) -> bool:
    return _has_healthy_job(load) if load.jobs else bool(load.unconfirmed)


def _has_healthy_job(load: Load) -> bool:
    if not load.stuck:
        return bool(load.jobs)
    limit = now() - _PROBE_TIMEOUT_S
    return any(not job.is_stuck and job.probed_at > limit for job in load.jobs.values())


def _assign(load: Load, job: Attempt) -> None:
    job.deadline = now() + job.lease.processing_timeout_s
    job.is_counted = True
    job.is_held_up = load.is_silent
    job.probed_at = math.inf
    load.jobs[job.number] = job
    load.counts[job.lease.subscription.counted_as] += 1
    load.jobs_left -= 1
    if load.runner.wants_confirmations or MAY_BE_EXCUSED in job.lease.message:
        load.unconfirmed.add(job.number)
        job.lease.on_end = partial(load.confirm, job.number)


def _start(load: Load, jobs: list[Attempt]) -> None:
    load.runner.start([(job.number, job.lease.subscription.index, job.lease.message) for job in jobs])
