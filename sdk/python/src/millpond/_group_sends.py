"""Sends a follow-up and its parts in one request, which its idempotency key makes safe to repeat.

A group shares no request and no queue with other sends, so a full topic of one of its parts holds up none of them.
"""

from functools import partial

from ._background import submit
from ._batches import BATCH_VALUES_MAX, Outgoing
from ._client import Client
from ._clock import now
from ._errors import UNKNOWN_SUBSCRIPTION, UNKNOWN_TOPIC, Refused, Unavailable
from ._groups import Group
from ._http import Transport
from ._messages import Fields

_MISSING = (UNKNOWN_TOPIC, UNKNOWN_SUBSCRIPTION)


class OutgoingGroup(Outgoing):
    __slots__ = ("_group",)

    def __init__(self, group: Group, task: str | None) -> None:
        super().__init__(group, task)
        self._group = group
        self.values = BATCH_VALUES_MAX + 1  # No batch has room for it and another message.

    def send(self, client: Client) -> None:
        """Returns when it has its outcome."""
        self._start_timeout(client)
        self._send(client)

    def submit(self, client: Client) -> None:
        """Is `send` on another thread."""
        self._start_timeout(client)
        submit(client, partial(self._send, client))

    def _start_timeout(self, client: Client) -> None:
        self.deadline = now() + client.publisher.timeout_s(self._group.destinations[0]._spec)

    def _send(self, client: Client) -> None:
        if not self.start():
            return
        try:
            self.succeed(self._post_creating_queues(client.transport))
            client.publisher.end_outage()
        except Refused as error:
            self.fail(_explained(error))
        except Unavailable as error:
            if error.status != 429:
                client.publisher.begin_outage()
            self.fail(error)
        except Exception as error:
            self.finish(error)

    def _post_creating_queues(self, transport: Transport) -> Fields:
        try:
            return self._post(transport)
        except Refused as error:
            if error.code not in _MISSING:
                raise
        for declaration in self._group.declarations().values():
            declaration.declare(transport, self.deadline)
        return self._post(transport)

    def _post(self, transport: Transport) -> Fields:
        try:
            response = transport.request("POST", "/v1/groups", self.encoded, deadline=self.deadline, expect="offset")
        except (Refused, Unavailable) as error:
            self.ambiguous |= error.ambiguous
            raise
        return dict(response.json())


def _explained(error: Refused) -> Refused:
    if error.code == UNKNOWN_SUBSCRIPTION:
        error.args = (f"{error}; a group needs its subscriptions, so start their workers first",)
    return error
