"""The errors that the library raises. All of them survive pickling, so they can cross a process pool."""

from collections.abc import Sequence
from typing import Any

from ._messages import Sent

UNKNOWN_TOPIC = 40
UNKNOWN_SUBSCRIPTION = 41
MALFORMED = 48
UPGRADE = (
    "this library needs Millpond 0.7.0 or later, at feature level 7; "
    "upgrade the broker, and on a cluster run `millpond cluster upgrade`"
)


class Error(Exception):
    """The base of the library's errors."""

    def __reduce__(self) -> tuple[Any, ...]:
        return type(self).__new__, (type(self), *self.args), self.__dict__


class Refused(Error):
    """The broker refused a request for a reason that a retry would not remove.

    `status` is the HTTP status. `code` is the broker's error code, or None if the response came from a proxy.
    """

    def __init__(self, message: str, status: int, code: int | None) -> None:
        super().__init__(message)
        self.status = status
        self.code = code
        self.ambiguous = False
        """Whether an earlier attempt, whose response was lost, may have taken effect."""


class Unavailable(Error):
    """No broker accepted a request in time. `status` and `code` are those of the last response, if there was one."""

    _retry_after_s = 0.0

    def __init__(self, message: str, status: int | None = None, code: int | None = None) -> None:
        super().__init__(message)
        self.status = status
        self.code = code
        self.ambiguous = False
        """Whether an attempt, whose response was lost, may have taken effect."""


class SendError(Error):
    """A message was not acknowledged.

    If `ambiguous` is true, it may have been stored. Sending it again with `idempotency_key` is then safe.
    """

    def __init__(self, cause: Refused | Unavailable, *, ambiguous: bool, idempotency_key: str) -> None:
        outcome = "may or may not have been stored" if ambiguous else "was not stored"
        super().__init__(f"the message {outcome}: {cause}")
        self.__cause__ = cause
        self.status = cause.status
        self.code = cause.code
        self.ambiguous = ambiguous
        self.idempotency_key = idempotency_key
        self.retriable = isinstance(cause, Unavailable)
        """Whether the same message may be accepted later."""


class SendManyError(Error):
    """Some messages of a `send_many` failed. `results` has an entry for each message, in order."""

    def __init__(self, results: Sequence[Sent | SendError]) -> None:
        errors = [result for result in results if isinstance(result, SendError)]
        super().__init__(f"{len(errors)} of {len(results)} messages failed; the first: {errors[0]}")
        self.results = results
