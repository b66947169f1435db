"""Follows one job by its ID or its key: its state, its changes and its result."""

import asyncio
import json
import re
import time
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator
from concurrent.futures import Future
from contextlib import suppress
from copy import copy
from datetime import datetime
from functools import partial
from typing import TYPE_CHECKING, Any, Generic, NamedTuple, TypeVar, overload
from urllib.parse import urlencode

from ._client import Client
from ._clock import now
from ._codec import Codec
from ._crew import NoThread, blocks_greenlets
from ._declare import SubscriptionSpec
from ._durations import Duration, delay_milliseconds, milliseconds_until, seconds
from ._errors import UNKNOWN_TOPIC, UPGRADE, Error, Refused, Unavailable
from ._homes import Homes
from ._http import RESPONSE_TIMEOUT_S, log, subscription_path
from ._job_edits import edit_job
from ._job_record import JobRecord, record_of
from ._locate import call_on, locate_id, locate_key, search_id, search_key
from ._messages import TASK_HEADER, Fields, Sent, stored_key
from ._parts import Home, Listing, Part, PartFilter
from ._status import Counts, JobCancelled, JobError, JobFailed, JobStatus, JobTimeout, JobUnknown, ResultLost
from ._steps import Steps, block, suspend
from ._waits import Wait, Waits, is_over

R = TypeVar("R")
V = TypeVar("V")

_WARNING_S = 10.0
_NOT_ARRIVED = "it has not arrived"
_NOWHERE = "none of the application's clusters has a job with this ID"
_LAST_LOOK_S = 2.0
_SILENCE_S_MAX = 3.5
_PAUSE_S_MIN = 0.05
_PAUSE_S_MAX = 1.0
_CANCEL_TRIES_MAX = 8
_ID = re.compile(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}", re.IGNORECASE)


class Scope(NamedTuple):
    """Where the jobs of some handles are."""

    client: Client
    topic: str | None = None
    subscription: str | None = None
    decode: Callable[[Any], Any] = lambda result: result
    spec: Callable[[], SubscriptionSpec] | None = None
    """Returns the subscription as a worker would create it."""
    candidates: tuple[Client, ...] = ()
    """The clients of all clusters that may have the job, if there are several, until its cluster is known."""
    task: str | None = None
    """The task that a job's ID must belong to, until the job is known to be of no other."""
    homes: Homes | None = None
    codec: Codec[Any] | None = None
    """That of the task's arguments."""
    queues: "dict[str, Scope] | None" = None
    """In place of `topic`, the scope in each queue of a task that has several."""
    sender: str | None = None
    """The task whose sends return these handles."""

    def unlocated(self) -> "Scope":
        """Returns the scope of a job that may have been sent to another cluster."""
        return self._replace(candidates=self.homes.candidates) if self.homes else self


def job_name(id: str | None, idempotency_key: str | None, task: str | None = None) -> Fields:
    """Returns the parameter that names a job."""
    given = idempotency_key if id is None else id
    if not isinstance(given, str) or (id is not None and idempotency_key is not None):
        raise TypeError("a handle needs either a job's ID or its idempotency_key, as text")
    return {"idempotency_key": stored_key(given, task)} if id is None else {"id": id}


class Handle(Generic[R]):
    """Refers to a job, and holds none of its state. Creating one does no I/O. It is safe to share between threads.

    Its calls need the right to `read` the topic, and a change also `admin`.
    """

    def __init__(self, scope: Scope, name: Fields) -> None:
        self._scope = scope
        self._name = name

    def __repr__(self) -> str:
        return f"<Handle of {self._label}>"

    # A type checker that saw this method would accept any attribute.
    if not TYPE_CHECKING:

        def __getattr__(self, name: str) -> Any:
            if name == "id" and not isinstance(self, Sent):
                raise AttributeError("only the handle that a send returns has an id; use status().id")
            return object.__getattribute__(self, name)

    def status(self) -> JobStatus:
        """Returns the job's present status, whose state is "unknown" if there is no such job."""
        return JobStatus._of(self._look_up())

    async def astatus(self) -> JobStatus:
        """Is `status` for async code."""
        return await asyncio.to_thread(self.status)

    def wait(self, timeout: Duration) -> JobStatus:
        """Returns the status once the job is finished, in whatever way. Raises `JobTimeout` or `JobUnknown`.

        A job that is named by its key may also arrive during the wait, for example from the outbox.
        """
        return JobStatus._of(self._wait_sync(timeout))

    async def await_finished(self, timeout: Duration) -> JobStatus:
        """Is `wait` for async code. Cancelling it does not cancel the job."""
        return JobStatus._of(await suspend(self._wait(timeout)))

    @overload
    def result(self: "Handle[Coroutine[Any, Any, V]]", timeout: Duration) -> V: ...

    @overload
    def result(self, timeout: Duration) -> R: ...

    def result(self, timeout: Duration) -> Any:
        """Waits like `wait`, and returns the task's return value. Raises a `JobError` if there is none."""
        return self._result_of(self._wait_sync(timeout))

    @overload
    async def aresult(self: "Handle[Coroutine[Any, Any, V]]", timeout: Duration) -> V: ...

    @overload
    async def aresult(self, timeout: Duration) -> R: ...

    async def aresult(self, timeout: Duration) -> Any:
        """Is `result` for async code. Cancelling it does not cancel the job."""
        return self._result_of(await suspend(self._wait(timeout)))

    def parts(self, *, state: PartFilter | None = None) -> Iterator[Part]:
        """Yields the parts that the job was sent `after`, in the order of their adding, and fetches them page by page.

        The state "failed" stands for "dead" and "removed". It also needs the right to `read` the parts' topics.
        """
        return iter(Listing(self._locate_group, state))

    def aparts(self, *, state: PartFilter | None = None) -> AsyncIterator[Part]:
        """Is `parts` for async code."""
        return aiter(Listing(self._locate_group, state))

    def cancel(self, *, running: bool = False) -> bool:
        """Returns True if the job is now cancelled, and False if it has ended otherwise or is left running.

        With `running`, it also cancels a running job, whose handler then gets a signal. Raises `JobUnknown` if there is
        no such job, which one in the outbox also is. A follow-up's unfinished parts are cancelled even after its end.
        """
        summary = self._look_up()
        if summary["state"] == "forgotten":
            return False
        for _ in range(_CANCEL_TRIES_MAX):
            # After an edit whose response was lost, only the history can tell what has happened.
            if summary["state"] in ("unknown", "forgotten"):
                raise self._error_of(summary)
            if summary["finished"]:
                if (parts := summary.get("parts")) and parts["succeeded"] < parts["total"]:
                    self._edit(summary, action="cancel", running=running)
                return bool(summary["state"] == "cancelled")
            if (result := self._edit(summary, action="cancel", running=running)) in ("changed", "leased"):
                return result == "changed"
            summary = self._look_up({"id": summary["id"]})
            if result == "subscribed" and summary["subscription"] is None and not summary["finished"]:
                problem = "its subscription is missing, and could not be created; the token needs the scope admin"
                raise Error(f"{self._label} was not cancelled, because {problem}")
        raise Error(f"{self._label} was not cancelled, because it changed {_CANCEL_TRIES_MAX} times meanwhile")

    async def acancel(self, *, running: bool = False) -> bool:
        """Is `cancel` for async code."""
        return await asyncio.to_thread(self.cancel, running=running)

    def record(self) -> JobRecord | None:
        """Returns the job as a listing gives it, or None if it is unknown or forgotten."""
        if (summary := self._look_up())["state"] in ("unknown", "forgotten"):
            return None
        client = self._scope.client
        query = {"topic": summary["topic"], "id": summary["id"]}
        rows = (
            [summary["message"]]
            if client.recording
            else _get(client, "/v1/messages", query, "messages", {})["messages"]
        )
        return record_of(rows[0], summary, summary["topic"], client.cluster, self._scope.codec) if rows else None

    async def arecord(self) -> JobRecord | None:
        """Is `record` for async code."""
        return await asyncio.to_thread(self.record)

    def retry(self, *, succeeded: bool = False) -> bool:
        """Runs a dead, cancelled or removed job again, with the same ID and fresh attempts.

        With `succeeded`, it also repeats one that has succeeded. Returns False if the job is in another state, or its
        dead letter was removed. A follow-up has its dead parts retried, even while it is unfinished.
        """
        if (summary := self._known())["state"] == "forgotten":
            raise self._error_of(summary)
        has_dead_parts = bool((parts := summary.get("parts")) and parts["dead"])
        if not (summary["finished"] or has_dead_parts) or (summary["state"] == "succeeded" and not succeeded):
            return False
        result = self._edit(summary, action="redrive" if summary["state"] == "dead" else "run_again")
        if result == "not_retained":
            raise self._error_of(summary | {"state": "forgotten"})
        if result == "no_room":
            raise Unavailable(f"{self._label} was not retried, because its queue is full")
        return result == "changed"

    async def aretry(self, *, succeeded: bool = False) -> bool:
        """Is `retry` for async code."""
        return await asyncio.to_thread(self.retry, succeeded=succeeded)

    def run_now(self) -> bool:
        """Ends the job's delay or backoff. Returns False if it is running, finished or waiting for parts."""
        return self._move(action="run_now")

    async def arun_now(self) -> bool:
        """Is `run_now` for async code."""
        return await asyncio.to_thread(self.run_now)

    def reschedule(self, *, delay: Duration | None = None, at: datetime | None = None) -> bool:
        """Gives a waiting job a new time, at most 366 days ahead. Returns False if it is running or finished."""
        if delay is not None and at is None:
            return self._move(action="reschedule", delay_ms=delay_milliseconds(delay, "delay"))
        if at is not None and delay is None:
            return self._move(action="reschedule", delay_ms=milliseconds_until(at))
        raise TypeError("reschedule needs either delay or at")

    async def areschedule(self, *, delay: Duration | None = None, at: datetime | None = None) -> bool:
        """Is `reschedule` for async code."""
        return await asyncio.to_thread(self.reschedule, delay=delay, at=at)

    def remove(self) -> bool:
        """Removes a finished job for good, with its arguments, result and errors. Returns whether there was one."""
        if not (summary := self._known())["finished"]:
            log.warning("%s was not removed, because it is unfinished; cancel it", self._label)
        if not summary["finished"] or summary["state"] == "forgotten":
            return False
        return self._edit(summary, action="purge", is_dead=summary["state"] == "dead") == "changed"

    async def aremove(self) -> bool:
        """Is `remove` for async code."""
        return await asyncio.to_thread(self.remove)

    def _known(self) -> Fields:
        if (summary := self._look_up())["state"] == "unknown":
            raise self._error_of(summary)
        return summary

    def _locate_group(self) -> tuple[Home, str]:
        summary = self._known()
        if not summary.get("parts"):
            if summary["state"] == "forgotten":
                raise self._error_of(summary)
            raise Error(f"{self._label} has no parts: it was not sent with after, or its group is forgotten")
        return self._scope.client, summary["id"]

    def _move(self, **edit: object) -> bool:
        if (summary := self._known())["finished"]:
            return False
        if (result := self._edit(summary, **edit)) == "subscribed":
            result = self._edit(summary | {"subscription": self._scope.subscription}, **edit)
        return result in ("changed", "not_delayed")

    @property
    def _label(self) -> str:
        key = self._name.get("idempotency_key")
        return f"the job {self._name['id']}" if key is None else f"the job with the key {key!r}"

    def _look_up(self, name: Fields | None = None, **options: Any) -> Fields:
        client, topic, subscription = self._scope[:3]
        query = {"topic": topic, "subscription": subscription, **(name or self._name)}
        if query.get("id", "") is None:
            raise Error(UPGRADE)
        query = {parameter: value for parameter, value in query.items() if value is not None}
        if recording := client.recording:
            return recording._summary(query | {"task": self._scope.task})
        if "id" in query and not _ID.fullmatch(query["id"]):
            return _unknown("that is not the ID of a job")
        if not self._locate(query, options):
            return _unknown(_NOWHERE)
        return self._ask_cluster(query, options)

    def _ask_cluster(self, query: Fields, options: Fields) -> Fields:
        if self._is_foreign(options):
            return _unknown(f"it is no job of the task {self._scope.task}")
        return _get(self._scope.client, "/v1/messages/state", query, "state", options)

    def _locate(self, query: Fields, options: Fields) -> bool:
        """Finds the job's cluster. Returns False if none has its ID. A missing key may yet reach the first home."""
        if not (scope := self._scope).candidates:
            return True
        has_job = partial(_has_job, {parameter: value for parameter, value in query.items() if parameter != "wait"})
        homes = scope.homes.clients() if scope.homes else scope.candidates
        is_id = "id" in query
        found = locate_id(homes, scope.candidates, has_job, options) if is_id else locate_key(homes, has_job, options)
        return self._note_cluster(found) or not is_id

    def _note_cluster(self, found: Client | None) -> bool:
        if found and self._scope.candidates:
            self._scope = self._scope._replace(client=found, candidates=())
        return bool(found)

    def _is_foreign(self, options: Fields) -> bool:
        """The broker tests the job's header, so the payload of one of this task is not sent."""
        if (scope := self._scope).task is None:
            return False
        condition = f"{TASK_HEADER}!=={json.dumps(scope.task, ensure_ascii=False)}"
        query = {"id": self._name["id"], "filter": condition} | ({"topic": scope.topic} if scope.topic else {})
        try:
            if _get(scope.client, "/v1/messages", query, "messages", options)["messages"]:
                return True
        except Refused as error:
            if error.code == UNKNOWN_TOPIC:
                return False
            raise
        self._scope = scope._replace(task=None)
        return False

    def _wait_sync(self, timeout: Duration) -> Fields:
        deadline = now() + seconds(timeout, "timeout")
        if self._scope.client.recording or not blocks_greenlets():
            with suppress(NoThread):
                return block(self._wait(timeout))
        return self._finished(self._poll(deadline))

    def _poll(self, deadline: float) -> Fields:
        """Waits on the caller's thread, with requests of its own."""
        wait = Wait(self._name, deadline)
        warn_at = now() + _WARNING_S
        while (left_s := deadline - now()) > 0:
            wait_s = min(left_s, _PAUSE_S_MAX if self._scope.candidates else _WARNING_S)
            limit_s = min(wait_s + RESPONSE_TIMEOUT_S, left_s + _LAST_LOOK_S)
            name = wait.query | {"wait": f"{int(wait_s * 1000) + 1}ms"}
            try:
                summary = self._look_up(name, retry=False, timeout_s=limit_s, deadline=now() + limit_s)
                if is_over(name, summary) or now() >= deadline:
                    return summary
                wait.follow(summary["id"])
            except Unavailable as error:
                wait.problem = error
                time.sleep(min(wait.next_pause_s(), max(deadline - now(), 0)))
            if warn_at <= now() < deadline and (wait.problem or wait.is_missing):
                self._warn_of_delay(wait.problem or _NOT_ARRIVED)
                warn_at = deadline
        return self._look_up(wait.query, deadline=now() + _LAST_LOOK_S)

    def _wait(self, timeout: Duration) -> Steps[Fields]:
        deadline = now() + seconds(timeout, "timeout")
        # Nothing happens to a recorded job until the test runs it, and a malformed ID needs no request.
        if self._scope.client.recording or ("id" in self._name and not _ID.fullmatch(self._name["id"] or "")):
            return self._finished(self._look_up())
        summary = (yield from self._search(deadline)) or (yield from self._follow(deadline))
        return self._finished(summary)

    def _search(self, deadline: float) -> Steps[Fields]:
        """Ends when the job's cluster and task are known. Returns a summary only if that has ended the wait."""
        warn_at = now() + _WARNING_S
        pause_s = _PAUSE_S_MIN
        while self._scope.candidates or self._scope.task:
            is_last = now() >= deadline
            ends_at = max(now(), deadline) + _LAST_LOOK_S
            try:
                summary = yield from self._search_once({"retry": is_last, "deadline": ends_at})
                if is_last or is_over(self._name, summary):
                    return summary
                problem = _NOT_ARRIVED
            except Unavailable as error:
                if is_last or now() >= ends_at:
                    raise
                problem = str(error)
            if self._scope.candidates or self._scope.task:
                if warn_at <= now() < deadline:
                    self._warn_of_delay(problem)
                    warn_at = deadline
                yield Future(), min(now() + pause_s, deadline)
                pause_s = min(2 * pause_s, _PAUSE_S_MAX)
        return {}

    def _search_once(self, options: Fields) -> Steps[Fields]:
        """Is `_look_up`, with each request on a thread of its cluster, so that a frozen one holds up no other."""
        scope = self._scope
        query = self._query
        if scope.candidates:
            homes = scope.homes.clients() if scope.homes else scope.candidates
            has_job = partial(_has_job, query)
            if "id" not in query:
                self._note_cluster((yield from search_key(homes, has_job, options)))
            elif not self._note_cluster((yield from search_id(homes, scope.candidates, has_job, options))):
                return _unknown(_NOWHERE)
        return (yield from call_on(self._scope.client, partial(self._ask_cluster, query, options), options["deadline"]))

    @property
    def _query(self) -> Fields:
        place = {"topic": self._scope.topic, "subscription": self._scope.subscription}
        return {name: value for name, value in place.items() if value is not None} | self._name

    def _follow(self, deadline: float) -> Steps[Fields]:
        """Returns the summary once the wait is over, or at the deadline."""
        waits = self._scope.client.waits
        query = self._query
        if now() < deadline:
            wait = waits.add(query, deadline)
            warn_at = now() + _WARNING_S
            try:
                while now() < deadline:
                    if now() >= warn_at:
                        warn_at = now() + _WARNING_S
                        if problem := wait.problem or (wait.is_missing and _NOT_ARRIVED):
                            self._warn_of_delay(problem)
                            warn_at = deadline
                    yield wait.summary, min(warn_at, deadline)
                    if wait.summary.done():
                        return wait.summary.result()
            finally:
                wait.summary.cancel()
            query = wait.query
        return (yield from self._last_look(waits, waits.add(query, None)))

    def _warn_of_delay(self, problem: object) -> None:
        if self._scope.client.waits.claim_warning(_WARNING_S):
            log.warning("still waiting for %s: %s", self._label, problem)

    def _last_look(self, waits: Waits, look: Wait) -> Steps[Fields]:
        """Gives the broker a little time, and more while it answers the looks of other waits."""
        started_at = now()
        try:
            while True:
                yield look.summary, now() + _LAST_LOOK_S
                if look.summary.done():
                    return look.summary.result()
                if look.problem:
                    raise copy(look.problem) from look.problem.__cause__
                if now() - max(started_at, waits.answered_at) >= _SILENCE_S_MAX:
                    raise Unavailable(f"no broker has responded with the state of {self._label}")
        finally:
            look.summary.cancel()

    def _finished(self, summary: Fields) -> Fields:
        if not summary["finished"]:
            raise self._error_of(summary)
        return summary

    def _result_of(self, summary: Fields) -> Any:
        if summary["state"] != "succeeded":
            raise self._error_of(summary)
        status = JobStatus._of(summary)
        if problem := summary.get("result_error"):
            raise ResultLost(f"{self._label} succeeded, but its result was not kept: {problem}", status)
        try:
            return self._scope.decode(summary.get("result"))
        except Exception as error:
            problem = "does not have the task's type" if summary.get("result") is not None else "is missing"
            raise ResultLost(f"{self._label} succeeded, but its result {problem}: {error}", status) from error

    def _error_of(self, summary: Fields) -> JobError:
        status = JobStatus._of(summary)
        text = f"{self._label} is {status.state}"
        if status.state == "dead":
            return JobFailed(f"{text}: {status.error or summary.get('dead_reason') or 'it has no error'}", status)
        if status.state in ("cancelled", "removed"):
            return JobCancelled(f"{self._label} was {summary['outcome']}", status)
        reason = f": {status.reason}" if status.reason else ""
        if status.state == "forgotten":
            command = f"millpond topic update {summary.get('topic')} --history DURATION"
            reason += f"; to keep later jobs for longer, run `{command}`"
        if status.state in ("unknown", "forgotten"):
            return JobUnknown(text + reason, status)
        return JobTimeout(f"{self._label} is still {status.state}{reason}", status)

    def _edit(self, summary: Fields, **edit: object) -> str:
        """Asks the broker to change a job, and returns the edit's result."""
        client = self._scope.client
        if recording := client.recording:
            return recording._edit(summary["id"], edit)
        if summary["subscription"] is None:
            if not (spec := (self._scope.queues or {}).get(summary["topic"], self._scope).spec):
                verb = "cancelled" if edit["action"] == "cancel" else "changed"
                raise Error(f"{self._label} cannot be {verb} until its subscription exists; start a worker first")
            spec().declare(client.transport)
            return "subscribed"
        return edit_job(client, subscription_path(summary["topic"], summary["subscription"]), summary["offset"], edit)


class SentJob(Handle[R], Sent):
    """A job that is durable, and its handle. For a duplicate, that of the job that claimed the key."""

    def __init__(self, scope: Scope, sent: Sent) -> None:
        Handle.__init__(self, scope, {"id": sent._id})
        vars(self).update(vars(sent))

    @property
    def _place(self) -> Fields:
        client, topic, subscription = self._scope[:3]
        return {"cluster": client.cluster, "topic": topic, "subscription": subscription, "task": self._scope.sender}


def restored(client: Any, place: Fields, sent: Sent) -> SentJob[Any]:
    """Returns the handle that a step has kept. `client` is that of its cluster."""
    scope = Scope(client, place["topic"], place["subscription"], sender=place["task"])
    if decode := client.decoders.get(key := (place["topic"], place["task"])):
        scope = scope._replace(decode=decode)
    if topic := client.destinations.get(key):
        scope = scope._replace(codec=topic._codec, spec=topic._queue)
    return SentJob(scope, sent)


def count(homes: Homes, topic: str, subscription: str) -> Counts:
    path = f"{subscription_path(topic, subscription)}/counts"
    return Counts._of(homes.gather(lambda client: client.transport.request("GET", path, expect="ready").json()))


def _has_job(query: Fields, client: Client, options: Fields) -> bool:
    return _get(client, "/v1/messages/state", query, "state", options)["id"] is not None


def _get(client: Client, path: str, query: Fields, expect: str, options: Fields) -> Fields:
    return dict(client.transport.request("GET", f"{path}?{urlencode(query)}", expect=expect, **options).json())


def _unknown(reason: str) -> Fields:
    return {"id": None, "state": "unknown", "finished": False, "reason": reason}
