"""Waits for any number of jobs with a few shared long polls.

A wait is either queued or in one poll. The last free thread makes only short polls, so that a new wait never stays
behind long ones. With a broker that answers for only one job at a time, the remaining waits take turns on that thread.
"""

import heapq
import itertools
import math
import threading
from concurrent.futures import Future, InvalidStateError
from contextlib import suppress
from copy import copy
from dataclasses import dataclass, field
from functools import partial
from urllib.parse import urlencode
from uuid import uuid4

from ._clock import now
from ._codec import to_json
from ._crew import Crew, Work
from ._errors import Refused, Unavailable
from ._http import RESPONSE_TIMEOUT_S, SharedRoute, Transport, error_of_part
from ._messages import Fields

_PATH = "/v1/messages/state"
_POLLS_MAX = 8
_POLLS_BEFORE_MERGING = 3
_JOBS_MAX = 1_000
_LONG_POLL_S = 20.0  # Many proxies end a request after 30 s.
_SHORT_POLL_S = 0.1
_TURN_S = 0.005
_PAUSE_S_MIN = 0.05
_PAUSE_S_MAX = 1.0


def is_over(query: Fields, summary: Fields) -> bool:
    """Returns whether a wait has ended. A job that is named by its key may still arrive."""
    may_arrive = summary["id"] is None and "id" not in query
    return bool(summary["finished"] or (summary["state"] == "unknown" and not may_arrive))


@dataclass(eq=False, slots=True)
class Wait:
    query: Fields
    deadline: float | None
    """None asks for the present state. The owner enforces a deadline, by cancelling `summary`."""
    summary: Future[Fields] = field(default_factory=Future)
    problem: Unavailable | None = None
    """Why the last request has failed."""
    is_missing: bool = False
    """Whether the last response knew no job with its key."""
    goes_alone: bool = False
    pause_s: float = _PAUSE_S_MIN

    def follow(self, id: str | None) -> None:
        """Notes a response. It keeps to an ID, because a key may pass to a newer job as soon as its own is finished."""
        self.problem = None
        self.is_missing = id is None and "id" not in self.query
        if id is not None:
            self.query = {name: value for name, value in self.query.items() if name != "idempotency_key"} | {"id": id}

    def next_pause_s(self) -> float:
        pause_s = self.pause_s
        self.pause_s = min(2 * self.pause_s, _PAUSE_S_MAX)
        return pause_s


@dataclass(eq=False, slots=True)
class _Poll:
    waits: list[Wait]
    wait_s: float = 0.0
    name: str | None = None
    """A shared poll ends when the broker gets one with the same name and a higher sequence number."""
    is_replaced: bool = False


class Waits:
    def __init__(self, transport: Transport) -> None:
        self.answered_at = -math.inf
        """When a question about the present state was last answered."""
        self._transport = transport
        self._shared = SharedRoute(transport, _PATH, "results")
        self._lock = threading.Lock()
        self._warned_at = -math.inf
        self._sequence = itertools.count(1)
        # Heaps, by the time of the next request.
        self._looks: list[tuple[float, int, Wait]] = []
        self._waits: list[tuple[float, int, Wait]] = []
        self._polls: set[_Poll] = set()
        self._pollers = Crew("wait", _POLLS_MAX, self._lock, self._due_at, self._claim)

    def add(self, query: Fields, deadline: float | None) -> Wait:
        wait = Wait(query, deadline)
        with self._lock:
            self._pollers.wake()
            self._queue(wait, now())
        return wait

    def claim_warning(self, interval_s: float) -> bool:
        """Returns true once in each interval, because an outage delays all waits together."""
        with self._lock:
            if is_due := now() >= self._warned_at + interval_s:
                self._warned_at = now()
        return is_due

    def _queue(self, wait: Wait, due_at: float) -> None:
        heapq.heappush(self._looks if wait.deadline is None else self._waits, (due_at, next(self._sequence), wait))

    def _due_at(self) -> float:
        return min((queue[0][0] for queue in (self._looks, self._waits) if queue), default=math.inf)

    def _claim(self) -> Work | None:
        time = now()
        may_share = self._shared.is_usable
        queue = self._looks if self._looks and self._looks[0][0] <= time else self._waits
        poll = _Poll([])
        while queue and queue[0][0] <= time and len(poll.waits) < (_JOBS_MAX if may_share else 1):
            if poll.waits and queue[0][2].goes_alone:
                break
            if not (wait := heapq.heappop(queue)[2]).summary.done():
                poll.waits.append(wait)
                may_share = may_share and not wait.goes_alone
        if not poll.waits:
            return None
        is_waiting = queue is self._waits
        if may_share and (len(poll.waits) > 1 or (is_waiting and self._polls)):
            poll.name = uuid4().hex
        if is_waiting:
            self._choose_wait(poll)
        self._polls.add(poll)
        return partial(self._run, poll, next(self._sequence))

    def _choose_wait(self, poll: _Poll) -> None:
        if sum(other.wait_s > _SHORT_POLL_S for other in self._polls) >= _POLLS_MAX - 1:
            poll.wait_s = _SHORT_POLL_S if poll.name else 0
            return
        if poll.name and len(self._polls) >= _POLLS_BEFORE_MERGING:
            self._replace_smallest(poll)
        left_s = max(wait.deadline or 0 for wait in poll.waits) - now()
        poll.wait_s = min(max(left_s, _SHORT_POLL_S), _LONG_POLL_S)

    def _replace_smallest(self, poll: _Poll) -> None:
        """Takes over the waits of another poll, which frees its thread and keeps its connection."""
        others = [other for other in self._polls if other.name and other.wait_s and not other.is_replaced]
        other = min(others, key=lambda other: len(other.waits), default=None)
        if other and len(poll.waits) + len(other.waits) <= _JOBS_MAX:
            poll.name = other.name
            other.is_replaced = True
            poll.waits += [wait for wait in other.waits if not wait.summary.done()]

    def _run(self, poll: _Poll, sequence: int) -> None:
        pause_s = 0.0
        try:
            pause_s = self._ask_for_all(poll, sequence) if poll.name else self._ask_for_one(poll)
        except Unavailable as error:
            pause_s = min([wait.next_pause_s() for wait in poll.waits])
            for wait in poll.waits:
                wait.problem = error
        except Exception as error:
            for wait in poll.waits:
                if poll.name and isinstance(error, Refused) and error.status != 401:
                    wait.goes_alone = self._shared.is_usable
                else:
                    _fail(wait, error)
        with self._lock:
            self._polls.remove(poll)
            time = now()
            for wait in () if poll.is_replaced else poll.waits:
                if not wait.summary.done():
                    self._queue(wait, time + (pause_s or (wait.next_pause_s() if wait.problem else 0)))

    def _ask_for_one(self, poll: _Poll) -> float:
        """Returns the pause before the next request."""
        [wait] = poll.waits
        timeout_s = poll.wait_s + RESPONSE_TIMEOUT_S
        query = wait.query | ({"wait": f"{math.ceil(poll.wait_s * 1000)}ms"} if poll.wait_s else {})
        path = f"{_PATH}?{urlencode(query)}"
        response = self._transport.request(
            "GET", path, deadline=math.inf, timeout_s=timeout_s, retry=False, expect="state", reserved=True
        )
        wait.goes_alone = False
        self._note_summary(wait, response.json())
        if poll.wait_s or wait.summary.done():
            wait.pause_s = _PAUSE_S_MIN
            return 0
        threading.Event().wait(_TURN_S)
        return wait.next_pause_s()

    def _ask_for_all(self, poll: _Poll, sequence: int) -> float:
        body = {"messages": [wait.query for wait in poll.waits], "wait_ms": math.ceil(poll.wait_s * 1000)}
        body |= {"waiter": poll.name, "sequence": sequence}
        results = self._shared.post(to_json(body), math.inf, poll.wait_s + RESPONSE_TIMEOUT_S)
        for wait in poll.waits:
            if not wait.problem:
                wait.pause_s = _PAUSE_S_MIN
            wait.follow(None)
        for result in results:
            wait = poll.waits[result["index"]]
            if summary := result.get("message"):
                self._note_summary(wait, summary)
            elif not result.get("error"):
                wait.follow(result.get("id"))
            elif isinstance(error := error_of_part(result), Unavailable):
                wait.problem = error
            else:
                _fail(wait, error)
        return 0

    def _note_summary(self, wait: Wait, summary: Fields) -> None:
        if wait.deadline is None:
            self.answered_at = now()
        elif not is_over(wait.query, summary):
            return wait.follow(summary["id"])
        with suppress(InvalidStateError):
            wait.summary.set_result(summary)


def _fail(wait: Wait, error: Exception) -> None:
    with suppress(InvalidStateError):
        # An exception that thousands of waits raised would collect all of their tracebacks.
        wait.summary.set_exception(copy(error) if isinstance(error, Refused) else error)
