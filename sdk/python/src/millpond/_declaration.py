"""Tells the broker the settings and schedules that the code has, so that they follow it.

The broker decides what changes. A declaration is repeated while its program runs, because that is how the broker tells
a rollback from an old worker during a deployment. A worker's declaration includes its registration, so that a queue and
its tasks change together. A repeat that meets another store, as after a restore, starts over as a first declaration.
"""

import logging
import threading
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import filterfalse
from typing import Protocol
from urllib.parse import urlencode

from ._clock import now
from ._codec import to_json
from ._declare import HISTORY_DEFAULT, HISTORY_DEFAULT_MS, SubscriptionSpec, TopicSpec
from ._digests import DeclareRoute
from ._errors import Error, Refused
from ._http import Transport, log, topic_path
from ._limits import is_topic_name
from ._messages import Fields
from ._pages import list_all

# Any further topics are declared only by their sends.
_TOPICS_MAX = 500
_SCHEDULES_MAX = 1_000
_RETRY_S = 5.0
_PROBE_S = 10.0
_START_OVER_S = 0.5
_INVALID_POLICY = 47
_NAME_RULE = "a name has 1 to 200 letters, digits, '-', '_' and '.'"
_LONGEST_INTERVAL = "3650d"


@dataclass
class Declared:
    """The topics and schedules of an application on one cluster."""

    topics: dict[str, TopicSpec] = field(default_factory=dict)
    schedules: dict[str, Fields] = field(default_factory=dict)
    standby: list[Fields] = field(default_factory=list)
    """The name and the topic of each schedule that is paused here because it runs on another home."""

    def add_topic(self, topic: TopicSpec) -> None:
        """Adds a mention of a topic. Several may each state some of its settings."""
        if topic.name not in self.topics and len(self.topics) >= _TOPICS_MAX:
            return
        # This makes a new dict, because a publisher's thread may be reading the old one.
        known = topic.settings | self.merged(topic).settings
        self.topics[topic.name] = topic._replace(settings=known)
        for name, value in topic.settings.items():
            if known[name] != value:
                log.warning("topic %s: the code states %s as both %r and %r", topic.name, name, known[name], value)

    def merged(self, topic: TopicSpec) -> TopicSpec:
        """Returns a topic with the settings of all its mentions."""
        return self.topics.get(topic.name, topic)

    def add_schedule(self, name: str, schedule: Fields) -> None:
        if name not in self.schedules and len(self.schedules) >= _SCHEDULES_MAX:
            raise ValueError(f"an application can declare at most {_SCHEDULES_MAX} schedules on a cluster")
        if self.schedules.setdefault(name, schedule) != schedule:
            raise ValueError(f"the application already has a schedule {name!r}; give one of them another name")

    def add_guest(self, topic: str, first_home: "Declared") -> None:
        """Adds a topic whose sends go to another cluster. Its schedules run there, so they are paused here."""
        if topic in first_home.topics:
            self.add_topic(first_home.topics[topic])
        for name, schedule in first_home.schedules.items():
            if schedule["topic"] == topic:
                self.add_schedule(name, schedule | {"paused": True})
                self.standby.append({"name": name, "topic": topic})


class Registrant(Protocol):
    """The registration of a worker."""

    declares: bool
    """Whether the broker gets it with the declarations."""

    def body(self) -> Fields | None: ...


class Declarer:
    """Sends one declaration again and again, and logs each notice once. Only one thread at a time may use it."""

    def __init__(
        self,
        transport: Transport,
        declared: Declared,
        subscriptions: Sequence[SubscriptionSpec],
        worker: Registrant | None = None,
        needed: Sequence[TopicSpec | SubscriptionSpec] = (),
    ) -> None:
        """`needed` has what the program created at its start, in that order. Another store gets it too."""
        topics = {spec.topic.name: spec.topic for spec in subscriptions} | declared.topics
        self._transport = transport
        self._route = DeclareRoute(transport)
        self._worker = worker
        stated = {
            "topics": [topic.settings | {"topic": name} for name, topic in topics.items()],
            "subscriptions": [_subscription(spec) for spec in subscriptions],
            "schedules": [schedule | {"name": name} for name, schedule in declared.schedules.items()],
        }
        # For one invalid name, the broker would refuse the whole declaration.
        self._body = {kind: [one for one in items if is_topic_name(one["topic"])] for kind, items in stated.items()}
        for name in filterfalse(is_topic_name, topics):
            log.warning("the queue or topic %r and its schedules are not declared, because %s", name, _NAME_RULE)
        queues = {spec.topic.name: f"subscription {spec}" for spec in subscriptions if spec.tasks is not None}
        self._standby = self._all_standby = declared.standby
        self._needed = needed
        self._uncreated: Sequence[TopicSpec | SubscriptionSpec] = ()
        self._store_id: str | None = None
        self._queues = set(queues.values())
        self._unchecked = [
            one for one in self._body["topics"] if one["topic"] in queues and not one.keys() & {"history", "retention"}
        ]
        self._is_complete = False
        self._has_fallen_back = False
        self._logged: set[str] = set()
        self._invalid: list[str] = []
        self.due_at = 0.0

    def send(self, timeout_s: float, compare: Callable[[], Iterable[str]] = tuple) -> None:
        """Makes one attempt, and raises no `Error`. `compare` returns the warnings in case it is refused."""
        self.due_at = now() + _RETRY_S
        self._create_needed(timeout_s)
        try:
            self._create_standby(timeout_s)
            self._add_histories(timeout_s)
            response = self._post(self._body | {"repeat": self._is_complete}, timeout_s)
        except Error as error:
            if isinstance(error, Refused) and (error.code is None or error.status == 413):
                self._fall_back(error, compare)
            elif not self._is_complete and self._body["subscriptions"]:
                self._log({f"cannot declare the settings, and will keep trying: {error}": logging.WARNING})
            return
        if not isinstance(response, dict) or "notices" not in response:
            return
        former = self._store_id
        self._store_id = response["store_id"]
        if former not in (None, self._store_id):
            self._start_over()
            return
        self._is_complete |= response["complete"]
        self.due_at = now() + response["repeat_ms"] / 1000
        notices = response["notices"]
        levels = {"changed": logging.INFO, "invalid": logging.ERROR}
        self._invalid = [
            one["message"] for one in notices if one["kind"] == "invalid" and one["object"].startswith("schedule ")
        ]
        self._log({self._text_of(one): levels.get(one["kind"], logging.WARNING) for one in notices})

    def check_schedules(self) -> None:
        """Raises if the broker has found a schedule invalid, as the creation of an invalid subscription does."""
        if self._invalid:
            raise Refused("; ".join(self._invalid), 400, _INVALID_POLICY)

    def repeat_until(self, stop: threading.Event, timeout_s: float) -> None:
        while not stop.wait(max(self.due_at - now(), 0)):
            self.send(timeout_s)

    def _post(self, body: Fields, timeout_s: float) -> object:
        """Leaves the registration out if it is refused, as for the size of the request."""
        if self._worker and (registration := self._worker.body()):
            try:
                response = self._route.post(body | {"worker": registration}, timeout_s)
                self._worker.declares = True
                return response
            except Refused as error:
                if error.status not in (400, 413):
                    raise
        response = self._route.post(body, timeout_s)
        if self._worker:
            self._worker.declares = False
        return response

    def _start_over(self) -> None:
        self._is_complete = False
        self._uncreated = self._needed
        self._standby = self._all_standby
        self.due_at = now() + _START_OVER_S

    def _create_needed(self, timeout_s: float) -> None:
        """Leaves a failure that may pass to the next attempt. A dead-letter topic may await another program."""
        deadline = now() + timeout_s
        failed = []
        for spec in self._uncreated:
            try:
                spec.declare(self._transport, deadline)
                self._is_complete = False
            except Error as error:
                if isinstance(error, Refused) and error.code is not None and error.status < 500:
                    log.warning("cannot create %s again: %s", spec.name if isinstance(spec, TopicSpec) else spec, error)
                else:
                    failed.append(spec)
        self._uncreated = failed

    def _create_standby(self, timeout_s: float) -> None:
        """Creates the missing schedules that the declaration will pause, with a timing that cannot fire before that.

        The broker remembers no pause of a missing schedule. Once newer code has moved the schedule here, it would take
        this worker's pause for a deployment, and the schedule would run nowhere.
        """
        missing = []
        for topic in {one["topic"] for one in self._standby}:
            # The declaration reports a lack of rights.
            with suppress(Refused):
                listed = list_all(self._transport, "/v1/schedules", urlencode({"topic": topic}), retry=False)
                names = {one["name"] for one in listed}
                missing += [one for one in self._standby if one["topic"] == topic and one["name"] not in names]
        if missing:
            body = to_json({"schedules": [one | {"every": _LONGEST_INTERVAL} for one in missing]})
            self._transport.request("POST", "/v1/declare", body, timeout_s=timeout_s, retry=False, retry_proxy=False)
        self._standby = []

    def _add_histories(self, timeout_s: float) -> None:
        """Declares the default history, which results need, for each queue that has that or none."""
        for topic in self._unchecked:
            with suppress(Refused):
                path = topic_path(topic["topic"])
                shown = self._transport.request("GET", path, timeout_s=timeout_s, retry=False, expect="config").json()
                if shown["rules"]["history_ms"] in (None, HISTORY_DEFAULT_MS) and not shown["config"]["retention_ms"]:
                    topic["history"] = HISTORY_DEFAULT
                    self._is_complete = False
        self._unchecked = []

    def _text_of(self, notice: Fields) -> str:
        """The broker takes a queue's `max_attempts` for the code's, although the code has those of its tasks."""
        message = str(notice["message"])
        if notice["object"] not in self._queues or (notice["kind"], notice["setting"]) != (
            "overridden",
            "max_attempts",
        ):
            return message
        effect = "which caps the attempts of its tasks, but cannot raise them above their max_attempts in the code"
        return f"{message.split(', not ')[0]}, {effect}; to remove the cap, run `{notice['command']}`"

    def _fall_back(self, error: Refused, compare: Callable[[], Iterable[str]]) -> None:
        if self._is_complete and error.code is None:
            return
        self.due_at = now() + _PROBE_S
        if self._worker:
            self._worker.declares = False
        if self._has_fallen_back:
            return
        self._has_fallen_back = True
        need = "a larger api.max_body_bytes" if error.code else "a proxy that lets POST /v1/declare through"
        try:
            problems = list(dict.fromkeys(compare()))
        except Error as failure:
            problems = [f"cannot compare the settings: {failure}"]
        problems += [f"the schedule {one['name']} is not declared" for one in self._body["schedules"]]
        for problem in problems:
            log.warning("%s; following the code needs %s", problem, need)

    def _log(self, levels: dict[str, int]) -> None:
        for message, level in levels.items():
            if message not in self._logged:
                log.log(level, "%s", message)
        self._logged = set(levels)


def _subscription(spec: SubscriptionSpec) -> Fields:
    # The start is no setting. It only says where a new subscription begins.
    settings = {name: value for name, value in spec.settings.items() if name != "from"}
    return settings | spec.address
