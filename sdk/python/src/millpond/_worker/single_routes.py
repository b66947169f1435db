"""Imitates `/v1/take` and `/v1/settle` for a broker of version 0.2, whose routes serve one subscription each.

It polls the subscriptions in turn. Waiting on all of them would need a connection for each, and would lease more
messages than the worker has slots.
"""

import math
import threading
from collections import defaultdict
from functools import partial

from .._clock import now
from .._codec import to_json
from .._errors import Refused
from .._http import RESPONSE_TIMEOUT_S, Transport, subscription_path
from .._messages import Fields
from .requests import is_verdict, settle_on_any_broker

_WAIT_MS_MAX = 2_000  # Such a take cannot be cancelled, so a shutdown waits for it.
_POLL_S_MIN = 0.05
_POLL_S_PER_SUBSCRIPTION = 0.01


class SingleRoutes:
    def __init__(self, transport: Transport, consumer: str) -> None:
        self._request = partial(transport.request, reserved=True)
        self._consumer = consumer
        self._poll_at: defaultdict[str, float] = defaultdict(float)
        self._had_suspect: dict[str, bool] = {}
        """Suspects come first and cannot be declined, so after one, a subscription's next message may be one too."""
        self._cancelled: dict[str, int] = {}
        self._changed = threading.Condition()

    def take(self, request: Fields) -> Fields:
        results = self.settle(request, RESPONSE_TIMEOUT_S, None)
        ends_at = now() + request["wait_ms"] / 1000
        entries = {_path(entry): entry for entry in request["subscriptions"]}
        if not request["suspects"]:
            # A second suspect would be charged if the first killed the worker before it was given back.
            entries = {path: entry for path, entry in entries.items() if not self._had_suspect.get(path)}
        while not (found := self._poll(request, entries)) and now() < ends_at:
            wait_s = min((self._poll_at[path] for path in entries), default=ends_at) - now()
            with self._changed:
                if self._changed.wait_for(
                    lambda: self._cancelled.get(request["worker"]) == request["sequence"], wait_s
                ):
                    break
        return {"subscriptions": found, "results": results}

    def settle(self, request: Fields, timeout_s: float, stop: threading.Event | None) -> list[Fields]:
        if "cancel" in request:
            with self._changed:
                self._cancelled[request["worker"]] = request["cancel"]
                self._changed.notify_all()
        groups: defaultdict[str, dict[int, Fields]] = defaultdict(dict)
        for index, item in enumerate(request["settlements"]):
            if item["outcome"] == "release":
                # These routes take no report of a missing handler.
                item = {name: item[name] for name in item.keys() - {"task", "reason"}}
            groups[_path(item)][index] = {name: item[name] for name in item.keys() - {"topic", "subscription"}}
        results: dict[int, Fields] = {}
        for path, items in groups.items():
            each = settle_on_any_broker(list(items.values()), partial(self._settle_in, path, timeout_s, stop))
            results.update(zip(items, each, strict=True))
        return [results[index] for index in sorted(results)]

    def _settle_in(
        self, path: str, timeout_s: float, stop: threading.Event | None, items: list[Fields]
    ) -> list[Fields]:
        response = self._post(f"{path}/settle", items, "results", timeout_s, stop)
        return list(response.get("results") or [{"settled": False, **response}] * len(items))

    def _poll(self, request: Fields, entries: dict[str, Fields]) -> list[Fields]:
        """Returns the messages or the error of the first subscription that has any, asking the least busy first."""
        due = [path for path in entries if self._poll_at[path] <= now()]
        due.sort(key=lambda path: (entries[path]["running"], self._poll_at[path]))
        is_only = len(self._poll_at) == 1
        wait_ms = min(request["wait_ms"], _WAIT_MS_MAX) if is_only else 0
        pause_s = 0 if is_only else max(_POLL_S_MIN, _POLL_S_PER_SUBSCRIPTION * len(entries))
        for asked, path in enumerate(due):
            count = min(entries[path]["count"], math.ceil(request["count"] / (len(due) - asked)))
            body = {"count": count, "wait_ms": wait_ms, "consumer": self._consumer}
            response = self._post(f"{path}/take", body, "messages", wait_ms / 1000 + RESPONSE_TIMEOUT_S, None)
            messages = response.setdefault("messages", [])
            self._had_suspect[path] = any(message["suspect"] for message in messages)
            if messages or "error" in response:
                self._poll_at[path] = now()
                return [entries[path] | response]
            self._poll_at[path] = now() + pause_s
        return []

    def _post(self, path: str, body: object, expect: str, timeout_s: float, stop: threading.Event | None) -> Fields:
        """Returns the response, or the `status` and `error` of a refusal that concerns only this subscription."""
        data = to_json(body)
        try:
            response = self._request(
                "POST", path, data, deadline=math.inf, timeout_s=timeout_s, stop=stop, retry=bool(stop), expect=expect
            )
        except Refused as error:
            if not is_verdict(error) or error.status == 401:
                raise
            return {"status": error.status, "error": {"code": error.code, "message": str(error)}}
        return dict(response.json())


def _path(item: Fields) -> str:
    return subscription_path(item["topic"], item["subscription"])
