"""Messages on their way to the broker, and the limits of a request that publishes them."""

from collections.abc import Iterable, Iterator
from concurrent.futures import Future, InvalidStateError
from contextlib import suppress
from urllib.parse import urlencode

from ._codec import to_json
from ._errors import Refused, SendError, Unavailable
from ._limits import all_headers, check_header_sizes
from ._messages import SEND_ID_HEADER, Fields, Sent, new_idempotency_key, stored_key

BATCH_MESSAGES_MAX = 1_000
BATCH_VALUES_MAX = 30_000  # The broker accepts 32,768 JSON values in a request.
_BATCH_BYTES_MAX = 4 << 20


class Outgoing:
    """A message on its way to the broker."""

    __slots__ = ("_future", "ambiguous", "deadline", "encoded", "fields", "has_own_key", "outcome", "task", "values")

    def __init__(self, fields: Fields, task: str | None) -> None:
        self.has_own_key = "idempotency_key" in fields
        if not self.has_own_key:
            # After an error, the caller may repeat the send with this key as its own.
            fields["idempotency_key"] = stored_key(new_idempotency_key(), task)
        else:
            _add_send_id(fields)
        self.task = task
        self.fields = fields
        self.encoded = to_json(fields)
        self.values = 1 + len(fields) + 3 * len(fields.get("header_list", ()))
        self.ambiguous = False
        self.deadline = 0.0
        self.outcome: Sent | Exception | None = None
        self._future: Future[Sent] | None = None

    @property
    def result(self) -> Future[Sent]:
        """The outcome as a future, for the sender only. It is costly, and most sends end without needing one."""
        if self._future is None:
            # This and `finish` each write before they read, so at least one of them resolves the future.
            self._future = Future()
            if self.outcome is not None:
                self.finish(self.outcome)
        return self._future

    def sent(self) -> Sent:
        """Waits for the outcome, and raises it if it is an error."""
        return self.outcome if isinstance(self.outcome, Sent) else self.result.result()

    def start(self) -> bool:
        """Returns false if the sender has withdrawn the message."""
        return self._future is None or self._future.set_running_or_notify_cancel()

    def finish(self, outcome: Sent | Exception) -> None:
        self.outcome = outcome
        if self._future is not None:
            with suppress(InvalidStateError):
                if isinstance(outcome, Sent):
                    self._future.set_result(outcome)
                else:
                    self._future.set_exception(outcome)

    def succeed(self, entry: Fields) -> None:
        # A repeat of a generated key can only be the publisher's own resend.
        may_coalesce = "coalesce_key" in self.fields and "debounce" not in self.fields
        sent = Sent(entry["offset"], entry["duplicate"] and (self.has_own_key or may_coalesce))
        self.finish(sent._with_id(entry.get("id")))

    def fail(self, cause: Refused | Unavailable) -> None:
        key = self.fields["idempotency_key"]
        if self.task:
            key = key.removesuffix(f"@{self.task}")
        self.finish(SendError(cause, ambiguous=self.ambiguous, idempotency_key=key))


def _add_send_id(fields: Fields) -> None:
    """Lets the broker tell a repeat of this request from another send with the caller's key."""
    headers = [*fields.get("header_list", ()), {"name": SEND_ID_HEADER, "value": new_idempotency_key()}]
    # A message whose own headers leave no room is still sent.
    with suppress(ValueError):
        check_header_sizes(all_headers(fields | {"header_list": headers}))
        fields["header_list"] = headers


def batches(messages: Iterable[Outgoing]) -> Iterator[list[Outgoing]]:
    """Splits `messages` into lists that each fit in one request."""
    batch: list[Outgoing] = []
    size = values = 0
    for message in messages:
        size += len(message.encoded)
        values += message.values
        if batch and (len(batch) == BATCH_MESSAGES_MAX or size > _BATCH_BYTES_MAX or values > BATCH_VALUES_MAX):
            yield batch
            batch = []
            size = len(message.encoded)
            values = message.values
        batch.append(message)
    if batch:
        yield batch


def as_json(batch: list[Outgoing]) -> bytes:
    return b"[%b]" % b",".join([message.encoded for message in batch])


def as_query(fields: Fields) -> str | None:
    """Returns the options of a message whose payload fits in a request only as raw bytes, if a URL can hold them."""
    pairs = []
    for name, value in fields.items():
        if name == "header_list":
            if any("value" not in header or "=" in header["name"] for header in value):
                return None
            pairs += [("header", f"{header['name']}={header['value']}") for header in value]
        elif not name.startswith("payload"):
            pairs.append((name, str(value).lower() if isinstance(value, bool) else value))
    return urlencode(pairs)
