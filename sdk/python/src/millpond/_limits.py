"""The limits that every broker has, whatever its settings.

A broker applies them itself. The checks here are for the messages that it sees only later or never: those of the
outbox, of a save and of a test's recorder. They take a message in its form in the HTTP API, and raise `ValueError`.
"""

import re
from collections.abc import Mapping

from ._coalesce import COALESCE_KEY_HEADER, DEBOUNCE_MAX_HEADER, coalesce_headers
from ._messages import (
    GROUP_MESSAGES_MAX,
    IDEMPOTENCY_KEY_BYTES_MAX,
    PAYLOAD_BYTES_MAX,
    PRIORITY_HEADER,
    Fields,
    read_bytes,
    tree_of,
)

ACK_MESSAGES_MAX = GROUP_MESSAGES_MAX
VALUE_BYTES_MAX = 64 << 10
VALUE_NAMES_MAX = 1_000
VALUES_BYTES_MAX = 1 << 20
OUTBOX_HEADERS_BYTES_MAX = 64 << 10

_ACK_TOPICS_MAX = 16
_KEY_BYTES_MAX = 1_024
_HEADERS_MAX = 256
_HEADERS_BYTES_MAX = 1_088 << 10
_HEADER_OVERHEAD_BYTES = 6
_DAY_MS = 86_400_000
_DELAY_DAYS_MAX = 366
_DAYS_MAX = {"delay": _DELAY_DAYS_MAX, "ttl": 30, "backoff_initial": 30}
_RANGES = {"priority": range(10), "max_attempts": range(1, 65_536)}
_KEY_HEADERS = ("mp-idempotency-key", "mp-unique-key")
_OPEN_HEADERS = (*_KEY_HEADERS, PRIORITY_HEADER, COALESCE_KEY_HEADER, DEBOUNCE_MAX_HEADER)


def is_topic_name(name: str) -> bool:
    return bool(re.fullmatch(r"[A-Za-z0-9_.-]{1,200}", name))


def check_together(sends: list[Fields], body_bytes: int) -> None:
    """Checks the messages of one ack or group, each of which has its `topic`."""
    messages = [message for fields in sends for message in tree_of(fields)]
    check_totals(len(messages), len({message["topic"] for message in messages}), body_bytes)
    for message in messages:
        check_message(message["topic"], message)


def check_totals(messages: int, topics: int, body_bytes: int) -> None:
    for what, count, limit in (
        ("messages", messages, ACK_MESSAGES_MAX),
        ("topics", topics, _ACK_TOPICS_MAX),
        ("bytes of JSON", body_bytes, PAYLOAD_BYTES_MAX),
    ):
        if count > limit:
            raise ValueError(f"the request has {count:,} {what}, but the limit is {limit:,}")


def check_message(topic: str, fields: Fields) -> None:
    if not is_topic_name(topic):
        raise ValueError(f"a topic's name must have 1 to 200 letters, digits, '_', '.' or '-', not {topic!r}")
    check_options(fields)
    headers = {header["name"]: read_bytes(header, "value") for header in fields.get("header_list", ())}
    for name in headers.keys() - _OPEN_HEADERS:
        refuse_reserved(name)
    if len(headers.keys() & _KEY_HEADERS) + ("idempotency_key" in fields) > 1:
        raise ValueError("a message may have one idempotency key, so give it as an option and not as a header")
    if not re.fullmatch(b"[0-9]", priority := headers.get(PRIORITY_HEADER, b"0")):
        raise ValueError(f"priority must be a whole number from 0 to 9, not {priority!r}")
    check_header_sizes(all_headers(fields))


def check_options(fields: Fields) -> None:
    if (size := len(read_bytes(fields, "key"))) > _KEY_BYTES_MAX:
        raise ValueError(f"key has {size} bytes, but the limit is {_KEY_BYTES_MAX}")
    if not 1 <= len(str(fields.get("idempotency_key", "-")).encode()) <= IDEMPOTENCY_KEY_BYTES_MAX:
        raise ValueError(f"idempotency_key must have 1 to {IDEMPOTENCY_KEY_BYTES_MAX} bytes")
    if not isinstance(unique := fields.get("unique", False), bool):
        raise ValueError(f"unique must be True or False, not {unique!r}")
    for name, allowed in _RANGES.items():
        value = fields.get(name, allowed[0])
        text = f"{value}".removesuffix(".0" if isinstance(value, float) else "")
        if not (re.fullmatch("[0-9]+", text) and int(text) in allowed):
            raise ValueError(f"{name} must be a whole number from {allowed[0]} to {allowed[-1]}, not {value!r}")
    ms = {name: int(fields[name].removesuffix("ms")) for name in (*_DAYS_MAX, "debounce") if name in fields}
    for name, days in _DAYS_MAX.items():
        if ms.get(name, 0) > days * _DAY_MS:
            raise ValueError(f"{name} is {ms[name]} ms, but the limit is {days} days")
    if ms.get("backoff_initial") == 0:
        raise ValueError("backoff_initial must be at least 1 ms")
    if 0 < ms.get("ttl", 0) <= (delay_ms := ms.get("delay", ms.get("debounce", 0))):
        raise ValueError(f"ttl must be longer than the delay of {delay_ms} ms, which counts towards it")
    if (timeout_ms := fields.get("after", {}).get("timeout_ms", 1)) not in range(1, _DELAY_DAYS_MAX * _DAY_MS + 1):
        raise ValueError(f"after_timeout is {timeout_ms} ms, but must be from 1 ms to {_DELAY_DAYS_MAX} days")


def all_headers(fields: Fields) -> dict[str, bytes]:
    """Returns a message's headers, with those into which the broker turns its options."""
    options = {_KEY_HEADERS[0]: fields.get("idempotency_key"), PRIORITY_HEADER: fields.get("priority")}
    added = {name: f"{value}" for name, value in options.items() if value is not None} | coalesce_headers(fields)
    given = {header["name"]: read_bytes(header, "value") for header in fields.get("header_list", ())}
    return given | {name: text.encode() for name, text in added.items()}


def refuse_reserved(name: str) -> None:
    if name.lower().startswith("mp-"):
        raise ValueError(f'the header {name!r} is reserved: names beginning with "mp-" belong to the broker')


def check_header_sizes(headers: Mapping[str, bytes], bytes_max: int = _HEADERS_BYTES_MAX) -> None:
    sizes = [_HEADER_OVERHEAD_BYTES + len(name.encode()) + len(value) for name, value in headers.items()]
    if len(sizes) > _HEADERS_MAX or sum(sizes) > bytes_max:
        raise ValueError(
            f"the message has {len(sizes)} headers of {sum(sizes)} bytes in total, "
            f"but the limits are {_HEADERS_MAX} headers and {bytes_max} bytes"
        )
