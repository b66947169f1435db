"""Tells a broker a worker's tasks and their policies, and that the worker is alive.

The broker logs the policies, so it applies them even while it has forgotten the worker, as after a restart. Only a
refusal therefore returns a queue to the rules of `_unregistered.py`. No failure here reaches the worker.
"""

import logging
import threading
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from uuid import uuid4

from .._clock import now
from .._codec import to_json
from .._declare import SubscriptionSpec, TaskLimits
from .._errors import Error, Refused
from .._http import Transport, log
from .._messages import Content, Fields
from .._outcomes import MAY_BE_EXCUSED, OUTAGE_CODE, TIMEOUT_IS_OUTAGE, missing_task
from .._unregistered import apply_limits, unapplied_settings
from .requests import MISSING, is_temporary

_TIMEOUT_S = 5.0  # A member that hangs must be left within the 10 s for which a worker counts as alive.
_LEAVE_TIMEOUT_S = 0.5
_PAUSE_S_MIN = 1.0
_PROBE_S = 10.0
_WARNING_INTERVAL_S = 60.0
_START_S = 3.0
_START_PAUSE_S = 0.2
_STATED_MAX = 1_000


@dataclass(eq=False, slots=True)
class Registration:
    """One queue of tasks. Any thread may read it, change `slots`, and replace `spec` by one with more tasks."""

    spec: SubscriptionSpec
    slots: int
    is_applied: bool = False
    """Whether the broker decides the retries."""
    stated: dict[str, TaskLimits] | None = None
    """The tasks that the broker knows this worker to have."""
    stated_slots: int = 0
    ignores_except_tasks: bool = False
    states_all: bool | None = None
    """Whether it also states the tasks that are on demand. It is None until it has such a task."""

    @property
    def has_unstated(self) -> bool:
        return not self.states_all and any(one.is_on_demand for one in (self.spec.tasks or {}).values())

    @property
    def lets_tasks_pass(self) -> bool:
        """Whether a take can ask for the jobs of other tasks than those that are running."""
        return len(self.spec.tasks or ()) > 1 and not self.ignores_except_tasks

    @property
    def is_outdated(self) -> bool:
        """Whether it has changed since the broker accepted it."""
        return self.stated is not None and (self.stated is not self.spec.tasks or self.stated_slots != self.slots)

    def demand(self, names: list[str]) -> None:
        """Has the next heartbeat state those of these tasks that were on demand."""
        tasks = self.spec.tasks or {}
        if added := [name for name in names if name in tasks and tasks[name].is_on_demand]:
            stated = {name: tasks[name]._replace(is_on_demand=False) for name in added}
            self.spec = self.spec._replace(tasks=tasks | stated)

    def admit(self, message: Fields) -> tuple[str | None, float | None]:
        """Chooses the rules for a taken job. Returns its task if the worker has that, and the task's own timeout."""
        name = Content(message).task
        if not (limits := (self.spec.tasks or {}).get(name or "")):
            return None, None
        if not self.is_applied:
            apply_limits(limits, message)
        else:
            if message["last_attempt"]:
                message[MAY_BE_EXCUSED] = True
            if limits.is_timeout_an_outage:
                message[TIMEOUT_IS_OUTAGE] = True
        return name, limits.timeout_s_of(message)


class Registrar:
    """Registers the queues of one cluster. Only one thread at a time may call `start`, `send` or `repeat`."""

    def __init__(self, transport: Transport, consumer: str, queues: list[Registration], declares: bool = False) -> None:
        self.declares = declares
        """Whether the declarations have `body`, and so decide when the policies change."""
        self.id: str | None = None
        """What takes send as `registered_as`. It is None while no queue is registered."""
        self.due_at = 0.0
        self._transport = transport
        self._queues = queues
        self._identity = {"worker": uuid4().hex, "consumer": consumer, "library": transport.config.library}
        if version := transport.config.app_version():
            self._identity["version"] = version
        self._started_at = now()
        self._logged: dict[Registration, str] = {}
        self._failure: str | None = None
        """Why the last attempt has brought no verdict."""
        self._is_route_refused = False
        self._leaving: list[Registration] = []
        """The queues that must forget this worker."""
        self._warn_at: dict[tuple[Registration, str], float] = {}
        self._warnings: dict[Registration, list[str]] = {}
        """Those of each queue's last result. Every heartbeat repeats them."""
        self._is_draining = False
        self._wake = threading.Event()
        self._closed = threading.Event()

    def start(self, stop: threading.Event) -> None:
        """Registers, and briefly waits out a failure. While unregistered, an outage would kill the first jobs."""
        deadline = now() + _START_S
        self.send()
        while pending := [queue for queue in self._queues if not queue.is_applied and queue not in self._logged]:
            if now() >= deadline:
                for queue in pending if self._failure else ():
                    cause = f"it cannot register them, and will keep trying: {self._failure}"
                    self._fall_back(queue, cause)
                return
            if stop.wait(_START_PAUSE_S):
                return
            self.send()

    def send(self) -> None:
        """Sends a heartbeat, and the tasks that the broker lacks. It raises no `Error`."""
        if not self._queues:
            return
        self.due_at = now() + _PAUSE_S_MIN
        self._failure = None
        try:
            if self._post() and not self._closed.is_set():
                self._post()
        except Error as error:
            self._failure = str(error)
            log.debug("cannot send a heartbeat: %s", error)
            if isinstance(error, Refused):
                self._note_refusal(error)
        if self._leaving:
            self._leave(self._leaving, _TIMEOUT_S)
            self._leaving = []
        if not any(queue.is_applied for queue in self._queues):
            self.id = None

    def repeat(self, afterwards: Callable[[], None]) -> None:
        """Sends heartbeats until `close`."""
        while self._queues and not self._closed.wait(_PAUSE_S_MIN):
            self._wake.wait(max(self.due_at - now(), 0))
            if self._closed.is_set():
                return
            self._wake.clear()
            self.send()
            afterwards()
            self._announce_drain()

    def body(self) -> Fields | None:
        """Returns the registration for a declaration, unless the worker has none. Any thread may call it."""
        if not self._queues or self._is_route_refused or self._closed.is_set():
            return None
        self._state_all_if_possible()
        return self._body([_item(queue, queue.spec, queue.slots) for queue in self._queues])

    def hurry(self) -> None:
        """Brings the next heartbeat forward. It does not block."""
        self.due_at = 0.0
        self._wake.set()

    def hurry_if_outdated(self) -> None:
        if any(queue.is_outdated for queue in self._queues):
            self.hurry()

    def drain(self) -> None:
        """Has the broker told that the worker drains. It does not block."""
        if not self._is_draining:
            self._is_draining = True
            self.hurry()

    def close(self) -> None:
        """Ends the heartbeats, and tells the broker, which would otherwise count on this worker for a while."""
        self._closed.set()
        self._wake.set()
        if self.id:
            self._leave(self._queues, _LEAVE_TIMEOUT_S)

    def _announce_drain(self) -> None:
        """Follows each heartbeat, so that a new leader learns it too."""
        if self._is_draining and self.id and not self._closed.is_set():
            addresses = [queue.spec.address for queue in self._queues]
            with suppress(Error):
                self._request(addresses, _TIMEOUT_S, {"draining": True, "declares": self.declares})

    def _leave(self, queues: list[Registration], timeout_s: float) -> None:
        """Makes one attempt, because the broker soon forgets a silent worker anyway."""
        with suppress(Error):
            self._request([queue.spec.address for queue in queues], timeout_s, {"stopping": True})

    def _post(self) -> bool:
        """Returns whether the broker has forgotten some tasks, or has yet to learn of them."""
        self._state_all_if_possible()
        sent = [(queue, queue.spec, queue.slots) for queue in self._queues]
        items = [_item(*one) for one in sent]
        response = self._request(items, _TIMEOUT_S, {"declares": True} if self.declares else {})
        self._is_route_refused = False
        self.due_at = now() + response["repeat_ms"] / 1000
        self._warn_at = {key: time for key, time in self._warn_at.items() if time > now()}
        has_forgotten = False
        for (queue, spec, slots), result in zip(sent, response["subscriptions"], strict=True):
            if result["registered"]:
                self.id = self._identity["worker"]
                queue.ignores_except_tasks = bool(result.get("ignores_except_tasks"))
                queue.is_applied = True
                queue.stated = spec.tasks
                queue.stated_slots = slots
                if self._logged.pop(queue, None):
                    log.info("%s: the broker now applies the settings of its tasks", spec)
                self._warn_once(queue, result.get("warnings") or [])
                queue.demand(waiting := result.get("waiting_tasks") or [])
                has_forgotten |= queue.spec.tasks is not spec.tasks
                self._warn_of_missing(queue, [task for task in waiting if task not in (spec.tasks or ())])
            elif not (error := result.get("error")):
                queue.stated = None
                has_forgotten = True
            elif is_temporary(error):
                self.due_at = now() + _PAUSE_S_MIN
                self._failure = error["message"]
            elif error["code"] in MISSING:
                # The takes report this.
                queue.is_applied = False
                queue.stated = None
            elif queue.states_all:
                text = "%s: the first job of a task that is not routed here may be overtaken: %s"
                log.warning(text, spec, error["message"])
                queue.states_all = False
                queue.stated = None
                has_forgotten = True
            else:
                self._fall_back(queue, error["message"])
        return has_forgotten

    def _state_all_if_possible(self) -> None:
        for queue in self._queues:
            if queue.states_all is None and queue.has_unstated:
                queue.states_all = len(queue.spec.tasks or ()) <= _STATED_MAX
                queue.stated = None

    def _warn_once(self, queue: Registration, warnings: list[str]) -> None:
        for text in warnings:
            if text not in self._warnings.get(queue, ()):
                log.warning("%s: %s", queue.spec, text)
        self._warnings[queue] = warnings

    def _body(self, items: list[Fields]) -> Fields:
        return self._identity | {"uptime_ms": int((now() - self._started_at) * 1000), "subscriptions": items}

    def _request(self, items: list[Fields], timeout_s: float, fields: Fields) -> Fields:
        body = to_json(self._body(items) | fields)
        response = self._transport.request(
            "POST", "/v1/workers", body, timeout_s=timeout_s, retry=False, retry_proxy=False, reserved=True
        )
        if not isinstance(response.parsed, dict) or not response.parsed.keys() >= {"repeat_ms", "subscriptions"}:
            raise Error(f"the response is not from Millpond's HTTP API: {response.excerpt()}")
        return response.parsed

    def _warn_of_missing(self, queue: Registration, tasks: list[str]) -> None:
        """The worker gets no job of these tasks, so only the broker can tell that it lacks them."""
        for task in tasks:
            if (queue, task) not in self._warn_at:
                self._warn_at[queue, task] = now() + _WARNING_INTERVAL_S
                log.warning("%s: a job waits for a deployment: %s", queue.spec, missing_task(task))

    def _note_refusal(self, error: Refused) -> None:
        # A proxy that has let the same request through has an outage. A refused token is a matter for the takes.
        has_passed = self.id and not any(queue.stated and queue.stated != queue.spec.tasks for queue in self._queues)
        if error.status == 401 or error.status >= 500 or (error.code is None and has_passed):
            return
        self.due_at = now() + _PROBE_S
        self._is_route_refused = True
        cause = f"a proxy must let POST /v1/workers through: {error}" if error.code is None else str(error)
        for queue in self._queues:
            self._fall_back(queue, cause)

    def _fall_back(self, queue: Registration, cause: str) -> None:
        if queue.is_applied:
            # With its earlier registration, the worker would never get the jobs of the tasks that it has added since.
            self._leaving.append(queue)
        queue.is_applied = False
        queue.stated = None
        text = "the broker does not know its tasks, so this worker counts their attempts"
        level = logging.WARNING
        if unapplied := unapplied_settings(queue.spec):
            text = f"{text}, and nothing applies {unapplied}"
            level = logging.ERROR
        if self._logged.get(queue) != text:
            self._logged[queue] = text
            log.log(level, "%s: %s; %s", queue.spec, text, cause)


def _item(queue: Registration, spec: SubscriptionSpec, slots: int) -> Fields:
    """Returns a queue's part of a request. It has the tasks unless the broker knows them."""
    if (queue.stated, queue.stated_slots) == (spec.tasks, slots):
        return spec.address
    tasks = [_policy(name, one) for name, one in (spec.tasks or {}).items() if queue.states_all or not one.is_on_demand]
    return spec.address | {"slots": slots, "max_attempts": spec.default_attempts, "tasks": tasks}


def _policy(name: str, limits: TaskLimits) -> Fields:
    fields = {"task": name, "max_attempts": limits.max_attempts, **limits.pace}
    if limits.backoff_ms:
        fields["backoff_initial_ms"], fields["backoff_max_ms"] = limits.backoff_ms
    if limits.has_outages:
        fields["breaker_codes"] = [OUTAGE_CODE]
    if limits.outage_max_ms:
        fields["outage_max_ms"] = limits.outage_max_ms
    return fields
