"""Decides whether an exception means that a service is down. It knows clients by their names, and imports none."""

import errno
import re
import socket
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from traceback import FrameSummary, walk_tb
from typing import Any

from ._outcomes import Verdict

_CAUSES_MAX = 10_000
_NO_ROUTE = {errno.EHOSTUNREACH, errno.EHOSTDOWN, errno.ENETUNREACH, errno.ENETDOWN, errno.EADDRNOTAVAIL}
_CONNECTING_FUNCTIONS = {"connect", "_connect", "create_connection"}

# The errors without a system error as their cause: a package, a class or its base, and a pattern in the text.
_CLIENT_ERRORS = {
    ("aiohttp", "ClientConnectorDNSError"): "",
    ("aiohttp", "ConnectionTimeoutError"): "",
    ("aiohttp", "ContentLengthError"): "",
    ("aiohttp", "ServerDisconnectedError"): "",
    ("aiohttp", "TransferEncodingError"): "Not enough data",
    ("botocore", "IncompleteReadError"): "",
    ("builtins", "OSError"): "^Multiple exceptions: ",  # asyncio has tried several addresses.
    ("http", "IncompleteRead"): "",
    ("httpx", "ConnectTimeout"): "",
    ("httpx", "ReadError"): "",
    ("httpx", "RemoteProtocolError"): "disconnected|peer closed",
    ("psycopg", "OperationalError"): "connect|resolve host|SSL SYSCALL|unexpected eof",
    ("psycopg2", "OperationalError"): "connect|translate host|SSL SYSCALL|unexpected eof",
    ("redis", "BusyLoadingError"): "",
    ("redis", "ClusterDownError"): "",
    ("redis", "ConnectionError"): "closed by server|max number of clients|^No (master|slave) found",
    ("redis", "RedisClusterException"): "slots are not covered",
    ("redis", "SlotNotCoveredError"): "",
    ("smtplib", "SMTPServerDisconnected"): "unexpectedly closed",
    ("ssl", "SSLEOFError"): "",
    ("ssl", "SSLZeroReturnError"): "",
    ("urllib3", "ProtocolError"): "ended prematurely",
}

# PostgreSQL's codes for a failed connection, too many connections, and a server that is stopping or starting.
_DOWN_STATE = re.compile("08...|53300|57P0[123]")
# libpq has no code for an error at login, and a pooler has one code for all of its own. These texts mean an outage.
_DOWN_TEXT = re.compile(
    "database system is|shutting down|terminating connection|too many|connection slots|no more conn|max client"
    "|(not|n't|failed to) (connect|fork|get conn)|(connect|lookup) failed|server conn|try again|timeout",
    re.IGNORECASE,
)
_POOLER_STATE = "08P01"
_SERVER_TEXT = re.compile(r"\b(?:FATAL|ERROR): (.*)")
# These are the faults of a login that a client finds itself, or that it reports like a missing server.
_LOGIN_FAULT = re.compile(
    r"no password|AuthenticationError|certificate(\s|$)|(support|rejected) SSL|channel binding"
    r"|invalid \w+ (value|number)"
)


class Unreachable(ConnectionError):
    """In `outage_for` or `retry_for`, it stands for any client's failure to reach its service.

    That is a refusal, a reset, a hang-up, failed DNS, no route or a timeout while connecting, anywhere among an
    exception's causes. Raise it yourself for a response that means the same, such as 503. `except` catches only those.
    """


def outage_errors(error: BaseException, kinds: tuple[type[BaseException], ...]) -> Iterator[BaseException]:
    """Yields those of `error` and its causes that `outage_for=kinds` matches."""
    yield from (one for one in _with_causes(error) if isinstance(one, kinds))
    if Unreachable in kinds:
        yield from _failed_connections(error)


def is_unreachable(error: BaseException) -> bool:
    return any(True for _ in _failed_connections(error))


def _failed_connections(error: BaseException) -> Iterator[BaseException]:
    """A service's refusal hides its causes, such as the failure of a cache on which the job has fallen back."""
    return filter(partial(_holds, _lacks_connection), _with_causes(error, partial(_holds, _is_refusal)))


def _with_causes(
    error: BaseException, is_left_out: Callable[[BaseException], bool] = lambda error: False
) -> Iterator[BaseException]:
    """Yields `error`, its causes and the members of its groups, nearest first. It leaves out verdicts and their causes.

    HTTP clients wrap the system's errors in their own. A suppressed context counts, as httpcore raises `from None`.
    """
    pending = deque([error])
    seen = set[int]()
    while pending and len(seen) < _CAUSES_MAX:
        one = pending.popleft()
        if id(one) in seen or isinstance(one, Verdict) or is_left_out(one):
            continue
        seen.add(id(one))
        yield one
        pending.extend(cause for cause in (one.__cause__, one.__context__) if cause is not None)
        if isinstance(one, BaseExceptionGroup):
            pending.extend(one.exceptions)
        # boto3 has the cause of a failed transfer only here.
        if isinstance(last := vars(one).get("last_exception"), BaseException):
            pending.append(last)


def _holds(test: Callable[[Any], bool], error: BaseException) -> bool:
    """An application's exception may raise from its attributes or its text."""
    with suppress(Exception):
        return test(error)
    return False


def _is_refusal(error: Any) -> bool:
    """Returns whether a server has responded, and has found fault with the request or the login."""
    if state := _sql_state(error):
        return not _says_down(str(error)) if state == _POOLER_STATE else not _DOWN_STATE.fullmatch(state)
    names = _names(error)
    is_libpq = ("psycopg", "Error") in names or ("psycopg2", "Error") in names
    if is_libpq and (responses := _SERVER_TEXT.findall(str(error))):
        return not all(map(_says_down, responses))
    if is_libpq or ("redis", "ConnectionError") in names or type(error) is ConnectionError:
        return bool(_LOGIN_FAULT.search(str(error)))
    response: Any = getattr(error, "response", None)
    if isinstance(response, dict):
        return response["ResponseMetadata"]["HTTPStatusCode"] in range(400, 500)
    status = getattr(response, "status_code", None) or getattr(error, "status", None)
    return status in range(400, 500) or any(name in ("IntegrityError", "ProgrammingError") for _, name in names)


def _says_down(text: str) -> bool:
    """The names of roles and databases are in quotes, and may contain any words."""
    return bool(_DOWN_TEXT.search(re.sub('"[^"]*"', "", text)))


def _lacks_connection(error: BaseException) -> bool:
    """Files and pipes have some of the errors of sockets, so the code that has raised one decides."""
    if isinstance(error, BrokenPipeError):
        return _was_raised_by(error, r"\.send\w*\(|_sslobj")
    if isinstance(error, FileNotFoundError):
        # A server removes its Unix socket when it stops.
        return error.filename is None and _was_raised_by(error, r"\.connect\(|(_connect|unix_connection) ")
    if isinstance(error, ConnectionError):
        return not any(".stdin." in (frame.line or "") for frame in _frames(error))
    if isinstance(error, socket.gaierror) or (isinstance(error, OSError) and error.errno in _NO_ROUTE):
        return True
    if isinstance(error, TimeoutError):
        # Under asyncio, it is the cancellation behind the timeout that has the place.
        return error.errno == errno.ETIMEDOUT or _was_connecting(error) or _was_connecting(error.__cause__)
    if state := _sql_state(error):
        return bool(_DOWN_STATE.fullmatch(state))
    return any(re.search(_CLIENT_ERRORS[name], str(error)) for name in _names(error) & _CLIENT_ERRORS.keys())


def _was_connecting(error: BaseException | None) -> bool:
    """The standard library has one class for all timeouts, so only the traceback tells them apart."""
    return any(frame.name in _CONNECTING_FUNCTIONS for frame in _frames(error))


def _was_raised_by(error: BaseException, pattern: str) -> bool:
    """Returns whether the name of the innermost function, or its line of code, has a pattern."""
    return any(re.search(pattern, f"{frame.name} {frame.line}") for frame in _frames(error)[-1:])


def _frames(error: BaseException | None) -> list[FrameSummary]:
    """Unlike `extract_tb`, this ignores `sys.tracebacklimit`, and reads a line only when it is asked for."""
    frames = walk_tb(error.__traceback__ if error else None)
    return [FrameSummary(it.f_code.co_filename, line, it.f_code.co_name, lookup_line=False) for it, line in frames]


def _sql_state(error: BaseException) -> str | None:
    return getattr(error, "sqlstate", None) or getattr(error, "pgcode", None)


def _names(error: BaseException) -> set[tuple[str, str]]:
    return {(kind.__module__.partition(".")[0], kind.__name__) for kind in type(error).__mro__}
