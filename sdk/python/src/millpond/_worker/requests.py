"""The requests that a worker shares with the test fixture."""

import threading
from contextlib import suppress
from functools import partial

from .._api_level import check_version
from .._codec import to_json
from .._declaration import Declared, Declarer, Registrant
from .._declare import SubscriptionSpec, TopicSpec
from .._errors import UNKNOWN_SUBSCRIPTION, UNKNOWN_TOPIC, Refused, Unavailable
from .._http import RESPONSE_TIMEOUT_S, Transport, log, may_concern_body
from .._limits import is_topic_name
from .._messages import Fields, job_label
from .._outcomes import Outcome, failure_level, nack
from .._pending_sends import as_of_now
from .._reports import NAMES, REFUSALS
from .._saved_values import Refusal

MISSING = (UNKNOWN_TOPIC, UNKNOWN_SUBSCRIPTION, 34)
"""The error codes for a topic or subscription that does not exist, or has just been deleted."""
REFUSED_RESULT = "a proxy or the broker refused the request with this result"
_LEASE_LOST = 60


def prepare(
    transport: Transport,
    specs: list[SubscriptionSpec],
    declared: Declared,
    deadline: float | None,
    stop: threading.Event | None = None,
    worker: Registrant | None = None,
) -> Declarer:
    """Checks the broker's version, creates the missing subscriptions, and declares their settings and the schedules.

    Call it before the first take. A message that one subscription has finished may be gone before the next is created.
    """
    # At startup, a refused handshake means wrong settings. Later it may be a change of certificates, which passes.
    caller = transport.request("GET", "/v1/whoami", deadline=deadline, stop=stop, retry_tls=False, expect="allow")
    check_version(caller.json())
    specs = [spec.with_task_order(transport, deadline, stop) for spec in specs]
    needless = [spec for spec in specs if spec.needs_only_topic]
    specs = [spec for spec in specs if spec not in needless]
    for spec in needless:
        # It may be left from before an upgrade.
        with suppress(Refused):
            transport.request("DELETE", spec.path, deadline=deadline, stop=stop)
    needed: list[TopicSpec | SubscriptionSpec] = [spec.topic for spec in needless]
    needed += sorted(specs, key=lambda spec: spec.topic.holds_dead_letters)
    unconsumed = {one["topic"] for one in declared.schedules.values()} - {spec.topic.name for spec in specs}
    needed += [declared.topics[name] for name in sorted(filter(is_topic_name, unconsumed & declared.topics.keys()))]
    problems = [problem for spec in needed for problem in spec.declare(transport, deadline, stop)]
    declarer = Declarer(transport, declared, specs, worker, needed)
    declarer.send(RESPONSE_TIMEOUT_S, lambda: problems)
    declarer.check_schedules()
    return declarer


def is_temporary(error: Fields) -> bool:
    """Returns whether the error of one item in a response may pass."""
    return error.get("class") in ("retriable", "backpressure", "ambiguous")


def is_verdict(error: Refused | Unavailable) -> bool:
    """Returns false for a proxy's error, and for a failure of the broker itself. Neither says anything of a lease."""
    return isinstance(error, Refused) and error.code is not None and error.status < 500


def refusal_of_save(error: Fields) -> Refusal:
    """Returns the meaning of an error that a repeat of the save would get too."""
    if error.get("code") in (_LEASE_LOST, *MISSING) or error.get("class") == "lease_lost":
        return Refusal("lease_lost")
    # A retry would only repeat the step's effects.
    return Refusal("fails_job", error["message"])


def ack_and_publish(transport: Transport, spec: SubscriptionSpec, message: Fields, outcome: Outcome) -> Outcome | str:
    """Acks `message` and publishes the outputs of `outcome`. Returns "ack", "lost", or another settlement."""

    def body(report: Fields) -> bytes:
        outputs = b",".join(as_of_now(encoded) for _, encoded in outcome.outputs)
        return b'%b,"messages":[%b]}' % (to_json({"receipt": message["receipt"], **report})[:-1], outputs)

    def post(report: Fields) -> None:
        try:
            transport.request("POST", f"{spec.path}/ack-and-publish", partial(body, report), expect="messages")
        except (Refused, Unavailable) as error:
            if not report or not (error.code in REFUSALS or may_concern_body(error)):
                raise
            # The result may be what makes the request too large.
            if "result" in report:
                log.warning("%s: %s is acked without its result: %s", spec, job_label(message), error)
            post({"result_error": REFUSED_RESULT} if "result" in report else {})

    report = {name: value for name, value in outcome.fields.items() if name in NAMES}
    try:
        try:
            post(report)
        except Refused as error:
            if error.code != UNKNOWN_TOPIC and not (error.code == UNKNOWN_SUBSCRIPTION and outcome.declarations):
                raise
            for needed in (*{topic.name: topic for topic, _ in outcome.outputs}.values(), *outcome.declarations):
                needed.declare(transport)
            post(report)
    except (Refused, Unavailable) as error:
        # A refused token is no fault of the job. If a lost attempt took effect, the broker refuses this release.
        if isinstance(error, Unavailable) or error.status == 401:
            log.warning("%s: releasing %s, whose messages were not published: %s", spec, job_label(message), error)
            return Outcome({"outcome": "release", "delay_ms": 1_000})
        log.log(failure_level(message), "%s: %s could not publish its messages: %s", spec, job_label(message), error)
        return "lost" if error.code == _LEASE_LOST else nack(f"cannot publish with the ack: {error}")
    return "ack"
