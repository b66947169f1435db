"""Converts a follow-up and its parts, or a message that joins a group, to their form in the HTTP API.

It refuses what the broker would refuse, so that the caller gets the error at its own line, also without a broker.
"""

from collections.abc import Mapping
from typing import Any, Protocol, TypeAlias, TypeVar, cast

from ._coalesce import COALESCE_OPTIONS
from ._codec import Codec
from ._declare import SubscriptionSpec, TopicSpec
from ._durations import milliseconds
from ._errors import Error
from ._messages import GROUP_MESSAGES_MAX, Fields, Message, SendOptions, listed_parts

T_contra = TypeVar("T_contra", contravariant=True)

Declaration: TypeAlias = TopicSpec | SubscriptionSpec

GROUP_OPTIONS = frozenset(["after", "after_timeout", "partial", "join", "part_key", "subscription"])
DEFAULT_SUBSCRIPTION = "run"

_LEVELS_MAX = 4
_PART_KEY_BYTES_MAX = 1_024


class Target(Protocol):
    """The part of a `Topic` that a prepared message needs."""

    @property
    def _codec(self) -> Codec[Any]: ...

    @property
    def _spec(self) -> TopicSpec: ...

    def _declaration(self) -> Declaration:
        """Returns the topic, or for a task its queue, as a worker would create it."""


class Destination(Target, Protocol[T_contra]):
    """The part of a `Topic` that a job or a group needs."""

    def _prepare(self, data: T_contra, options: SendOptions) -> tuple[TopicSpec, Fields]: ...


class UnknownTarget:
    """The topic of a message that an earlier run of a job has stored, if this process has not declared it."""

    _codec: Codec[Any] = Codec(bytes)

    def __init__(self, message: Fields) -> None:
        self._spec = TopicSpec(message["topic"], {})

    def _declaration(self) -> Declaration:
        return self._spec


class Group(dict[str, Any]):
    """The fields of a message that has `after` or `join`."""

    destinations: list[Destination[Any]]
    """That of each of its messages. A follow-up precedes its parts."""

    def declarations(self) -> dict[str, Declaration]:
        """Returns everything that must exist before it is stored, by topic."""
        distinct = {one._spec.name: one for one in self.destinations}
        return {name: one._declaration() for name, one in distinct.items()}

    def check_home(self, cluster: str) -> None:
        for spec in (one._spec for one in self.destinations):
            if cluster not in spec.homes:
                raise Error(
                    f"a group stays on one cluster, which here is {cluster}, but {spec.name} is on {spec.cluster}; "
                    "put all its queues on one cluster"
                )


def prepare_group(topic: Destination[Any], data: Any, options: SendOptions) -> Fields:
    """Returns a `Group`, or the fields of an ordinary message if the options of groups have no effect."""
    destinations: list[Destination[Any]] = []
    fields = _prepare(topic, data, options, destinations, 0)
    if "after" not in fields and "join" not in fields:
        return fields
    group = Group(fields)
    group.destinations = destinations
    return group


def too_many_messages(place: str) -> ValueError:
    return ValueError(
        f"{place} may have at most {GROUP_MESSAGES_MAX:,} messages, counting follow-ups and all their parts; "
        f"for a larger group, page: make one part a task that adds up to {GROUP_MESSAGES_MAX - 1} parts with "
        "task.options(join=True).send_on_ack(...), and then itself for the next page in the same way"
    )


def _prepare(
    topic: Destination[Any], data: Any, options: Mapping[str, Any], destinations: list[Destination[Any]], level: int
) -> Fields:
    """`level` is the number of follow-ups above the message."""
    if len(destinations) >= GROUP_MESSAGES_MAX:
        raise too_many_messages("one send")
    destinations.append(topic)
    _check(options, level)
    plain = {name: value for name, value in options.items() if name not in GROUP_OPTIONS}
    spec, fields = topic._prepare(data, cast(SendOptions, plain))
    after = options.get("after")
    if after is None and not level and not options.get("join"):
        return fields
    fields["topic"] = spec.name
    fields |= {name: options[name] for name in ("part_key", "subscription") if options.get(name) is not None}
    if options.get("join"):
        fields["join"] = True
    if after is not None:
        if level >= _LEVELS_MAX:
            raise ValueError(f"one send may nest after {_LEVELS_MAX} levels deep; add deeper groups with join=True")
        parts = [
            _prepare(_topic_of(one), one.data, one.options, destinations, level + 1) for one in listed_parts(after)
        ]
        fields["after"] = {"parts": parts, "partial": bool(options.get("partial"))}
        if (timeout := options.get("after_timeout")) is not None:
            fields["after"]["timeout_ms"] = milliseconds(timeout, "after_timeout")
    return fields


def _topic_of(part: object) -> Destination[Any]:
    if not isinstance(part, Message) or part._topic is None:
        raise TypeError(
            f"after takes the results of task.message(...) or topic.message(...), not {type(part).__name__}"
        )
    return cast(Destination[Any], part._topic)


def _check(options: Mapping[str, Any], level: int) -> None:
    given = {name for name, value in options.items() if value is not None and value is not False}
    is_part = level > 0 or "join" in given
    is_follow_up = "after" in given
    for name in given & {"partial", "join"}:
        if options[name] is not True:
            raise TypeError(f"{name} must be True or False, not {options[name]!r}")
    if level and "join" in given:
        raise ValueError("a message in after is already a part, so it cannot have join; use that with send_on_ack")
    if not is_follow_up and (unused := given & {"after_timeout", "partial"}):
        raise ValueError(f"{min(unused)} needs after")
    if is_part and (keys := given & {"idempotency_key", "unique", *COALESCE_OPTIONS}):
        raise ValueError(
            f"a part cannot have {max(keys)}, because it might merge with a job outside its group; "
            "give it a part_key, or give the follow-up an idempotency_key"
        )
    if is_follow_up and (times := given & {"delay", "at", *COALESCE_OPTIONS}):
        raise ValueError(f"a job with after runs when its parts have ended, so it cannot have {min(times)}")
    if "subscription" in given and not (is_part or is_follow_up):
        raise ValueError("subscription needs a message that has after, or that is a part")
    if "part_key" in given:
        if not is_part:
            raise ValueError("part_key needs a message that is in after, or that has join=True")
        if not isinstance(key := options["part_key"], str) or not 1 <= len(key.encode()) <= _PART_KEY_BYTES_MAX:
            raise ValueError(f"part_key must be text of 1 to {_PART_KEY_BYTES_MAX:,} bytes, not {key!r:.100}")
