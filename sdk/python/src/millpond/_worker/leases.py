"""Renews and settles a worker's leases.

One thread sends renewals, settlements and the cancellations of takes, in batches. A take may carry the settlements
instead, but not during a renewal, which must not arrive after the settlement of its lease. An ack with messages needs
a request of its own, and its lease is renewed until that has ended.
"""

import math
import threading
from collections import defaultdict, deque
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from typing import Any, NamedTuple, Protocol

from .._clock import now
from .._codec import to_json
from .._errors import Refused, Unavailable
from .._http import RESPONSE_TIMEOUT_S, log, may_concern_body
from .._messages import Fields, job_label
from .._monitors import log_error
from .._outcomes import GIVE_BACK, Outcome, name_for_hooks
from .._reports import NAMES, without_reports
from .._unregistered import within_limits
from .access import RETRY_PAUSE_S
from .budget import Subscription
from .requests import REFUSED_RESULT, ack_and_publish, is_temporary, is_verdict
from .routes import Routes
from .threads import Pool, Quota, Threads

_BATCH_MAX = 500  # With the longest reasons, this many fit in the 4 MiB of a request.
_REPORT_BYTES_MAX = 512 * 1024  # A batch ends at this size of results and stacks. Many proxies refuse 1 MiB.
_FORWARDERS_MAX = 32  # For each subscription, so that one full topic does not hold up the others.
_LINGER_S = 0.01
_PROGRESS_INTERVAL_S = 1.0
_RENEWAL_INTERVAL_S_MAX = 2.0  # Only a renewal shows that a job is cancelled.
_REFUSALS_MAX = 3
_UNREPORTED_MAX = 1_000
_REFUSED_REASON = "a proxy refused the text of this error; see the worker's log"
_RESEND_PAUSE_S = 0.1
_RESPONSE_TIMEOUT_S_MIN = 3.0


@dataclass(eq=False, slots=True)
class Lease:
    subscription: Subscription
    message: Fields
    length_ms: int
    processing_timeout_s: float
    task: str | None
    """Its task, if this worker has that."""
    is_lost: bool = False
    """A lost lease is still renewed until it is settled, which makes the broker keep the key of a cancelled job."""
    is_cancelled: bool = False
    """Whether its message was finished before the lease could run out, which no other worker can have done."""
    confirmed_at: float = field(default_factory=now)
    """The time at which the broker last granted or renewed it."""
    has_crashed: bool = False
    """Whether the broker's history says that the message has killed a process."""
    is_abandoned: bool = False
    """Whether it is settled without a report from its handler, so that Sentry would not learn of its death."""
    progress: Any = None
    """Every renewal repeats it, because a broker forgets it in a restart."""
    on_end: Callable[[str], None] | None = None
    """Gets the outcome that the broker has recorded, or "lost"."""
    label_of: Callable[[Fields], str] | None = None

    def __str__(self) -> str:
        label = f" {self.label_of(self.message)}" if self.label_of else ""
        return f"{self.subscription.spec}: {job_label(self.message)}{label}"

    def note_refusal(self, result: Fields) -> None:
        """Marks it as lost, after the broker has refused to extend it."""
        if not self.is_lost:
            is_in_time = now() < self.confirmed_at + self.length_ms / 1000
            self.is_cancelled = is_in_time and result.get("state") in ("acked", "dead")
            self.is_lost = True


class Settlement(NamedTuple):
    lease: Lease
    fields: Fields
    queued_at: float = 0.0
    report_bytes: int = 0

    def to_item(self) -> Fields:
        spec = self.lease.subscription.spec
        receipt = self.lease.message["receipt"]
        return {"topic": spec.topic.name, "subscription": spec.name, "receipt": receipt, **self.fields}


class Listener(Protocol):
    """Is called without the lock of `Leases`."""

    def leases_renewed(self) -> None: ...

    def leases_settled(self) -> None: ...


class Leases:
    def __init__(self, routes: Routes, listener: Listener, threads: Threads) -> None:
        self.unsettled = 0
        """The number of outcomes that the broker has yet to confirm."""
        self.has_backlog = False
        """While this is true, settlements wait a moment for the next take, which saves their requests."""
        self.unreported_deaths: deque[str] = deque(maxlen=_UNREPORTED_MAX)
        """The dead jobs that Sentry does not know of. Only a runner is sure to have the application's client."""
        self._routes = routes
        self._listener = listener
        self._threads = threads
        self._changed = threading.Condition(threading.Lock())
        self.closed = threading.Event()
        self._held: set[Lease] = set()
        self._renew_at = math.inf
        self._is_renewing = False
        self._progressed: set[Lease] = set()
        """The leases that are renewed early, at `_progress_at`, because they have new progress."""
        self._progress_at = -math.inf
        self._settlements: deque[Settlement] = deque()
        self._send_at = math.inf
        self._wakes_at = math.inf
        self._cancels: dict[str, int] = {}
        self.pool = Pool("forwarder")
        self._forwarders: defaultdict[Subscription, Quota] = defaultdict(lambda: Quota(self.pool, _FORWARDERS_MAX))
        threads.start("leases", self._run)

    def hold(self, leases: list[Lease]) -> None:
        """Renews `leases` until they are settled."""
        with self._changed:
            self._held.update(leases)
            self._renew_at = min(self._renew_at, _next_renewal(leases))
            self._wake_by(self._renew_at)

    def renew_soon(self) -> None:
        """Brings the next renewal forward. It does not block."""
        with self._changed:
            self._renew_at = min(self._renew_at, now() + _RESEND_PAUSE_S)
            self._wake_by(self._renew_at)

    def set_progress(self, lease: Lease, value: Any) -> None:
        """Has a renewal carry `value` soon. It does not block."""
        with self._changed:
            if lease in self._held and value != lease.progress:
                lease.progress = value
                self._progressed.add(lease)
                self._wake_by(self._progress_at)

    def settle(self, lease: Lease, outcome: Outcome) -> None:
        """Queues the outcome of `lease`. It does not block."""
        with self._changed:
            self.unsettled += 1
            if not outcome.outputs:
                return self._queue(lease, outcome)
            lease.subscription.forwarding += 1
            forward = partial(self._forward, lease, outcome)
            self._forwarders[lease.subscription].submit(partial(self._threads.guard, forward))

    def cancel_take(self, taker: str, sequence: int) -> None:
        """Queues the request to end a take's wait. It does not block."""
        with self._changed:
            self._cancels[taker] = sequence
            self._changed.notify()

    def claim(self) -> list[Settlement]:
        """Returns the next settlements to send. Pass them to `confirm` or `put_back` afterwards."""
        with self._changed:
            count = 0 if self._is_renewing else min(len(self._settlements), _BATCH_MAX)
            batch: list[Settlement] = []
            report_bytes = 0
            while len(batch) < count and report_bytes < _REPORT_BYTES_MAX:
                batch.append(self._settlements.popleft())
                report_bytes += batch[-1].report_bytes
            if not self._settlements:
                self._send_at = math.inf
            return batch

    def confirm(self, batch: list[Settlement], results: list[Fields]) -> None:
        again = []
        for settlement, result in zip(batch, results, strict=True):
            if not result["settled"] and is_temporary(result["error"]):
                if result["error"]["class"] == "ambiguous":
                    self._routes.transport.ambiguous_at = now()
                again.append(settlement)
            else:
                self._conclude(settlement, result)
        with self._changed:
            self.unsettled -= len(batch) - len(again)
        if again:
            self.closed.wait(_RESEND_PAUSE_S)
            self.put_back(again)

    def put_back(self, batch: list[Settlement]) -> None:
        if batch:
            with self._changed:
                self._settlements.extendleft(reversed(batch))
                self._send_at = now()
                self._changed.notify()

    def close(self) -> None:
        """Ends the threads. Leases that are still held run out."""
        with self._changed:
            self.closed.set()
            self._changed.notify()
        self.pool.close()

    def _conclude(self, settlement: Settlement, result: Fields) -> None:
        lease = settlement.lease
        outcome = settlement.fields["outcome"]
        if result["settled"] and result.get("state") == "dead" and not lease.is_cancelled:
            self._note_death(lease, outcome, settlement.fields.get("reason", "it was released"))
        if outcome == "give_back":
            outcome = "lost" if lease.is_lost else "release"
        elif not result["settled"] and not self._is_repeat(settlement, result):
            log.warning("%s: the %s was refused: %s", lease, outcome, result["error"]["message"])
            outcome = "lost"
        if lease.on_end:
            lease.on_end(name_for_hooks(lease.message, outcome, result))

    def _note_death(self, lease: Lease, outcome: str, reason: str) -> None:
        if outcome == "reject" or (outcome == "nack" and lease.message["last_attempt"]):
            is_reported = not lease.is_abandoned
        else:
            text = "%s is a dead letter, because of its age or its number of deliveries: %s"
            is_reported = log_error(text, lease, reason)
        if not is_reported:
            owner = lease.task or lease.subscription.spec
            self.unreported_deaths.append(f"the job {lease.message['id']} of {owner} is dead: {reason}")

    def _is_repeat(self, settlement: Settlement, result: Fields) -> bool:
        """Returns whether a refusal looks like that of a settlement whose first response was lost."""
        if self._routes.transport.ambiguous_at < settlement.queued_at:
            return False
        is_ack = settlement.fields["outcome"] == "ack"
        return bool(result.get("state") == "acked" if is_ack else result["error"].get("class") == "lease_lost")

    def _queue(self, lease: Lease, outcome: Outcome) -> None:
        self._held.discard(lease)
        fields = within_limits(lease.message, outcome).fields
        report_bytes = 0 if NAMES.isdisjoint(fields) else len(to_json(fields))
        self._settlements.append(Settlement(lease, fields, now(), report_bytes))
        if self._send_at == math.inf:
            self._send_at = now() + (_LINGER_S if self.has_backlog else 0)
            self._wake_by(self._send_at)

    def _wake_by(self, time: float) -> None:
        if time < self._wakes_at:
            self._changed.notify()

    def _run(self) -> None:
        while self._wait_for_work():
            self._renew_if_due()
            with self._changed:
                cancel = dict(zip(("worker", "cancel"), self._cancels.popitem(), strict=True)) if self._cancels else {}
            if (batch := self.claim()) or cancel:
                self.confirm(batch, self._post(batch, cancel))
                self._listener.leases_settled()

    def _wait_for_work(self) -> bool:
        with self._changed:
            while not self.closed.is_set():
                self._wakes_at = min(self._renew_at, self._send_at, self._progress_at if self._progressed else math.inf)
                wait_s = self._wakes_at - now()
                if self._cancels or wait_s <= 0:
                    return True
                self._changed.wait(None if wait_s == math.inf else wait_s)
            return False

    def _renew_if_due(self) -> None:
        with self._changed:
            if now() >= self._renew_at:
                held = list(self._held)
                self._renew_at = _next_renewal(held)
            elif self._progressed and now() >= self._progress_at:
                held = list(self._progressed & self._held)
            else:
                return
            if self._progressed:
                self._progressed.clear()
                self._progress_at = now() + _PROGRESS_INTERVAL_S
            self._is_renewing = True
        for start in range(0, len(held), _BATCH_MAX):
            leases = held[start : start + _BATCH_MAX]
            batch = [_renewal(lease) for lease in leases]
            for lease, result in zip(leases, self._post(batch, {}), strict=True):
                if result["settled"]:
                    lease.confirmed_at = now()
                elif is_temporary(result["error"]):
                    self.renew_soon()
                else:
                    lease.note_refusal(result)
        self._is_renewing = False
        self._listener.leases_renewed()

    def _post(self, batch: list[Settlement], cancel: Fields, refusals: int = 0) -> list[Fields]:
        """Returns the result of each settlement. It waits out an outage."""
        timeout_s = response_timeout_s(min((settlement.lease.length_ms for settlement in batch), default=0))
        request = {"settlements": [settlement.to_item() for settlement in batch], **cancel}
        # A firewall may take an error's text for an attack, and no wait would end that.
        has_text = any(one.fields != _without_text(one.fields) for one in batch)
        try:
            return self._routes.settle(request, timeout_s, None if has_text else self.closed)
        except (Refused, Unavailable) as error:
            if has_text and (error.status == 413 or not is_verdict(error)):
                self._routes.wait_for_broker(timeout_s, self.closed)
                if (error.status == 413 or may_concern_body(error)) and not self.closed.is_set():
                    return self._post_refused(batch, cancel, refusals + 1)
                if cancel:
                    self._post([], cancel)
            problem = {"message": str(error)}
            if error.status == 413 and (half := len(batch) // 2):
                return self._post(batch[:half], cancel) + self._post(batch[half:], {})
            if not is_verdict(error):
                problem["class"] = "retriable"
            elif error.status == 401 and self._routes.access.survives(error):
                problem["class"] = "retriable"
                self.closed.wait(RETRY_PAUSE_S)
            elif error.status == 401:
                self._threads.error = self._threads.error or error
            return [{"settled": False, "error": problem}] * len(batch)

    def _post_refused(self, batch: list[Settlement], cancel: Fields, refusals: int) -> list[Fields]:
        """Finds the settlements whose texts a proxy refuses, and sends them without those."""
        if batch[0].fields["outcome"] == "extend":
            # Renewals have no time for a search.
            for one in batch:
                one.lease.progress = None
            return self._post([one._replace(fields=without_reports(one.fields)) for one in batch], cancel)
        if half := len(batch) // 2:
            return self._post(batch[:half], cancel) + self._post(batch[half:], {})
        [one] = batch
        if refusals >= _REFUSALS_MAX:
            if "reason" in one.fields:
                log.warning("%s: leaving out a reason that a proxy refuses: %s", one.lease, one.fields["reason"])
            else:
                log.warning("%s: leaving out a result that a proxy refuses", one.lease)
            one = one._replace(fields=_without_text(one.fields))
        return self._post([one], cancel, refusals)

    def _forward(self, lease: Lease, outcome: Outcome) -> None:
        instead = ack_and_publish(self._routes.transport, lease.subscription.spec, lease.message, outcome)
        if instead == "lost":
            # A cancelled job holds its key and its place under a limit until it is settled, which that has not done.
            lease.is_lost = True
            instead = GIVE_BACK
        if isinstance(instead, str) and lease.on_end:
            lease.on_end(instead)
        with self._changed:
            lease.subscription.forwarding -= 1
            if isinstance(instead, Outcome):
                self._queue(lease, instead)
            else:
                self._held.discard(lease)
                self.unsettled -= 1
        self._listener.leases_settled()


def response_timeout_s(lease_ms: int) -> float:
    """Returns the time after which a broker that hangs is left, before the lease runs out on its successor."""
    return min(max(lease_ms / 6000, _RESPONSE_TIMEOUT_S_MIN), RESPONSE_TIMEOUT_S)


def _renewal(lease: Lease) -> Settlement:
    progress = {} if lease.progress is None else {"progress": lease.progress}
    return Settlement(lease, {"outcome": "extend", "lease_ms": lease.length_ms, **progress})


def _without_text(fields: Fields) -> Fields:
    """Returns a settlement without the application's texts."""
    if "reason" in fields:
        return without_reports(fields) | {"reason": _REFUSED_REASON}
    if NAMES.isdisjoint(fields):
        return fields
    return without_reports(fields) | ({"result_error": REFUSED_RESULT} if fields["outcome"] == "ack" else {})


def _next_renewal(leases: list[Lease]) -> float:
    return now() + min((min(lease.length_ms / 3000, _RENEWAL_INTERVAL_S_MAX) for lease in leases), default=math.inf)
