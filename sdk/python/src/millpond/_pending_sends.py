"""The messages that a job sends with its ack, including those whose calls this run skips.

`send_on_ack` only adds a message to a list. A retry skips finished steps and resumes loops from saved values, so it
would lose the messages of that code. Two rules say which messages are stored in the broker for it:

1. Code outside steps runs again, so its messages are not stored.
2. A step stores the messages made inside it. A save stores those made since the run first read the saved name.

    job.send_on_ack(charges, price())
    job.step("mail", lambda: job.send_on_ack(mails, 7))
    for page in range(job.saved("page", 0), 3):
        job.send_on_ack(pages, page)
        job.save("page", page + 1)

Suppose that the first run fails between the send and the save of page 1. The retry's ack has each message once:

    message   first run                retry
    charge    made, not stored         made again, with the retry's price
    mail      made, stored by "mail"   restored where it skips the step "mail"
    page 0    made, stored by "page"   restored where it reads "page"
    page 1    made, not stored         made again
    page 2                             made

The step or value that has stored a message is its *owner*, here "mail" or "page". Every later ack has a message with an
owner. A run *reaches* that message when it skips the step or reads the value, which gives the message its place in the
ack. If the run does neither, the message goes first.

The rest of this file handles five cases:

- A step fails. Its messages are dropped, except those that already have an owner.
- A run saves a name that it has not read, so a retry may or may not skip the code before the save. The messages so far
  are stored without an owner (`_if_read`). The name becomes their owner if a later run reads it.
- A retry repeats the call of a stored message. The call replaces that *stored copy* if their contents and *positions*
  are equal, so it is sent once. A position is a digest of the enclosing step's name and of the values that the run has
  read or saved. It keeps equal messages of different steps, or of different rounds of a loop, apart.
- A retry does not repeat a message without an owner, for example because the charge now has another price. The worker
  then warns (`_left_out`). To notice this, each step and save stores a short digest, a *fingerprint*, of such messages.
- The messages do not fit beside the job's values. An *overflow record* then has their count and a digest, and a retry
  that does not make them all again fails the job.

`_stored_sends.py` has the stored form. The rules and the digests are frozen, because running jobs depend on them.
docs/internals/libraries.md has all of them, and the tables that pin them.
"""

import hashlib
import json
import re
import threading
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Literal, NamedTuple

from ._codec import to_json
from ._errors import Error
from ._groups import Declaration, Group, Target, too_many_messages
from ._limits import ACK_MESSAGES_MAX, check_together, check_totals
from ._messages import DEFAULTS_HEADER, DelayUntil, Fields, tree_of
from ._outcomes import Outcome, Reject
from ._stored_sends import FINGERPRINT_DIGITS, StoredSends, ranges_of

_TRACE_HEADERS = ("traceparent", "tracestate", "sentry-trace", "baggage")
_DEFAULTS_ENTRY = re.compile(rb',\{"name":"%b","value":"(\\.|[^"\\])*"\}' % DEFAULTS_HEADER.encode())
_NO_NAME = ""
"""The owner of a stored message whose step or value is unknown. It is in every ack."""


@dataclass(eq=False)
class StepCall:
    """One call of a step's function. A step that has failed may have another."""

    name: str
    outer: "Scope"
    began_at: int = 0
    state: Literal["running", "finished", "failed"] = "running"


class Scope(NamedTuple):
    """The steps that a call is made for."""

    inside: StepCall | None = None
    beside: tuple[StepCall, ...] = ()
    """The running steps, if the caller's step is unknown. Each stores its messages, and none drops them."""

    def has(self, step: StepCall) -> bool:
        """Returns whether the call counts as made inside the step, perhaps through nested ones."""
        if not (one := self.inside):
            return step in self.beside
        # Until a step has finished, it alone decides on its messages, so the steps beside it do not count.
        return one is step or ((one.state == "finished" or not one.outer.beside) and one.outer.has(step))


OUTSIDE_STEPS = Scope()


@dataclass(eq=False)
class Send:
    """One call of `send_on_ack`. Its times are readings of its run's `_clock`."""

    encoded: bytes
    destinations: Sequence[Target]
    """That of each of its messages. A follow-up precedes its parts."""
    is_group: bool
    part_key: str | None
    position: str
    scope: Scope = OUTSIDE_STEPS
    made_at: int = 0
    """When this run has made or reached it, or else 0."""
    owner: str | None = None
    """The name of the step or the value that has stored it."""
    owner_reached_at: int = 0
    """When this run began or skipped that step, or first read that value. Of two owners, the earlier is the outer."""
    stored_by: StepCall | None = None
    """The call that has made and stored it. Another call of that step replaces it."""
    is_checked: bool = False
    """Whether it is known to be within the broker's limits."""

    @property
    def is_dropped(self) -> bool:
        step = self.scope.inside
        return self.owner is None and step is not None and step.state == "failed"

    @property
    def is_beside_failure(self) -> bool:
        """Whether its step is unknown, and one that may have made it has failed."""
        return any(step.state == "failed" for step in self.scope.beside)

    @property
    def open_step(self) -> StepCall | None:
        """The step that it was made in, unless that has finished."""
        step = self.scope.inside
        return step if step and step.state != "finished" else None

    @cached_property
    def identity(self) -> bytes:
        """A digest of its content and position, by which a call finds its stored copy."""
        return _identity(json.loads(self._portable), self.position)

    @cached_property
    def fingerprint(self) -> str:
        """A short digest of its content alone."""
        return _identity(json.loads(self._portable), "").hex()[:FINGERPRINT_DIGITS]

    @cached_property
    def stored(self) -> bytes:
        encoded = self._portable
        return b'%b,"position":%b}' % (encoded[:-1], to_json(self.position)) if self.position else encoded

    @property
    def _portable(self) -> bytes:
        """Lacks the header of defaults, with which a worker that does not write it would not recognize its own call."""
        return _DEFAULTS_ENTRY.sub(b"", self.encoded)


class PendingSends:
    """Any of the job's threads may use it."""

    def __init__(self, saved: list[Fields], find_destination: Callable[[Fields], Target]) -> None:
        self._lock = threading.Lock()
        self._stored = StoredSends(saved)
        self._earlier = {entry["name"]: entry["value"] for entry in saved if not entry.get("step")}
        self._position: dict[str, bytes] = {}
        """A digest of each plain value that this run has read or saved."""
        self._clock = 0
        """Counts the run's sends, first reads and steps."""
        self._read_at: dict[str, int] = {}
        """When this run first read each name."""
        self._sends: list[Send] = []
        """The messages that this run has made or reached, in the order of the ack."""
        self._waiting: list[Send] = []
        """The stored messages that this run has neither reached nor made again."""
        self._stored_copies: defaultdict[bytes, list[Send]] = defaultdict(list)
        """By identity, the stored messages that this run has not made again."""
        self._by_part_key: defaultdict[str, list[Send]] = defaultdict(list)
        self._if_read: dict[str, list[Send]] = {}
        """For each name that was saved without a read, the messages that its read would add."""
        self._lost_if_read: set[str] = set()
        """Those of the names whose messages did not fit."""
        self._left_out = Counter[str]()
        """The fingerprints of the messages without an owner that earlier runs have made, and this one has not."""
        self._missing = self._stored.overflow
        """The overflow record of an earlier run, until this one has made all the sends that it stands for."""
        self._has_groups = False
        self._messages_max = 0
        """At least the number of the ack's messages. It saves counting them at each call."""
        self._restore(find_destination)

    def note_read(self, name: str, scope: Scope) -> None:
        with self._lock:
            if name not in self._read_at:
                self._read_at[name] = self._tick()
            if name in self._earlier and name not in self._position:
                self._position[name] = _digest_of([name, self._earlier[name]])
            for send in self._if_read.get(name, ()):
                # The others were made by code that is running again.
                if send.owner is None and (not send.made_at or send.is_dropped or send.is_beside_failure):
                    send.owner = name
                    self._note_repeat(send)
            self._reach(name, scope)

    def note_save(self, name: str, value: object) -> None:
        """Takes the value through JSON, as a later run gets it."""
        digest = _digest_of([name, json.loads(to_json(value))])
        with self._lock:
            self._position[name] = digest

    def skip_step(self, name: str, scope: Scope) -> None:
        with self._lock:
            self._reach(name, scope)

    def begin_step(self, step: StepCall) -> None:
        with self._lock:
            step.began_at = self._tick()
            # Until now, a thread that outlives a failed call could still have saved a position after them.
            failed = {one for one in self._sends if one.is_dropped and _step_name(one) == step.name}
            if failed:
                failed.difference_update(*self._if_read.values())
                self._sends = [one for one in self._sends if one not in failed]
            # This call replaces one that was cancelled during its save, so it may use the same part keys.
            for key in {one.part_key for one in self._sends if _is_stored_by(one, step)}:
                if key is not None:
                    self._by_part_key[key] = [one for one in self._by_part_key[key] if not _is_stored_by(one, step)]

    def fail_step(self, step: StepCall) -> None:
        """A step whose save has begun counts as finished, because the save cannot be withdrawn."""
        with self._lock:
            if step.state == "running":
                step.state = "failed"

    def add(self, topic: Target, fields: Fields, scope: Scope) -> Send:
        """Adds a message, unless it repeats the key of a part that joins the group."""
        is_group = isinstance(fields, Group)
        destinations = fields.destinations if isinstance(fields, Group) else [topic]
        encoded = to_json(_with_moments({"topic": topic._spec.name, **fields}))
        send = Send(encoded, destinations, is_group, fields.get("part_key"), "", scope)
        with self._lock:
            step = send.open_step
            values = b"".join(sorted(self._position.values())) + (step.name.encode() if step else b"")
            send.position = hashlib.sha256(values).hexdigest()[:16] if values else ""
            if copy := self._take_stored_copy(send):
                copy.encoded = encoded
                copy.destinations = destinations
                if copy in self._waiting:
                    self._waiting.remove(copy)
                    self._append(copy, scope)
                return copy
            if scope.inside and not step:
                # The step has left a task running, which a later run does not start.
                send.owner = scope.inside.name
            if not self._repeats_part_key(send):
                self._check_room_for(send)
                self._append(send, scope)
                self._match_overflow()
            return send

    def check_sendable(self) -> None:
        """Raises `Error` if every broker would refuse the ack. Once stored, such a list would fail all later runs."""
        with self._lock:
            self._check_outgoing()

    def entries(self, name: str, step: StepCall | None, scope: Scope, bytes_free: int) -> list[Fields]:
        """Returns the entries that the save of a step or a value must add to its own, within the job's free room.

        Saves with such entries must reach the broker in the order of these calls. It raises like `check_sendable`.
        """
        with self._lock:
            self._check_outgoing()
            if step:
                self._finish(step)
            self._store_since_read(name, scope, is_step=step is not None)
            if not self._is_incomplete():
                self._write(bytes_free)
            changed = self._stored.unconfirmed.items()
            return [{"name": own, "value": json.loads(text), "step": False} for own, text in changed]

    def confirm(self, entries: list[Fields]) -> None:
        """Notes that the broker has stored a result of `entries`."""
        with self._lock:
            self._stored.confirm(entries)

    def check_complete(self) -> None:
        if self._is_incomplete():
            raise Reject(
                "this job has resumed, but the messages that an earlier run gave to send_on_ack did not fit beside its "
                "saved values, so they would be lost; use send for large or many messages, and resend the job"
            )

    def count_left_out(self) -> int:
        """Returns how many messages the ack lacks, of those that earlier runs have made before their last save."""
        return self._left_out.total()

    def count_beside_failures(self) -> int:
        """Returns how many of the ack's messages a failed step may have made."""
        return sum(one.is_beside_failure for one in self._sends)

    def added_to(self, ack: Outcome) -> Outcome:
        with self._lock:
            sends = self._outgoing()
        queues = {one._spec.name: one for send in sends if send.is_group for one in send.destinations}
        declarations: tuple[Declaration, ...] = tuple(one._declaration() for one in queues.values())
        outputs = tuple((send.destinations[0]._spec, send.encoded) for send in sends)
        return ack._replace(outputs=outputs, declarations=declarations)

    def destinations(self) -> Iterator[Target]:
        """Yields the destination of each message and of its parts."""
        return (one for send in self._outgoing() for one in send.destinations)

    def _restore(self, find_destination: Callable[[Fields], Target]) -> None:
        """Loads the messages of earlier runs, and takes their owners from the stored notes."""
        sends = []
        for fields in map(dict, self._stored.messages):
            position = fields.pop("position", "")
            destinations = [find_destination(one) for one in tree_of(fields)]
            is_group = "after" in fields or "join" in fields
            send = Send(to_json(fields), destinations, is_group, fields.get("part_key"), position, is_checked=True)
            send.owner = _NO_NAME
            sends.append(send)
        for note in self._stored.notes:
            if digits := note.get("unstored"):
                starts = range(0, len(digits), FINGERPRINT_DIGITS)
                self._left_out.update(digits[at : at + FINGERPRINT_DIGITS] for at in starts)
            elif "sends" not in note:
                self._lost_if_read.add(note["name"])
            else:
                named = [one for start, end in note["sends"] for one in sends[start:end]]
                for send in named:
                    send.owner = None if note.get("if_read") else note["name"]
                if note.get("if_read"):
                    self._if_read[note["name"]] = named
        for send in sends:
            self._stored_copies[send.identity].append(send)
            self._count(send)
            (self._sends if send.owner == _NO_NAME else self._waiting).append(send)

    def _is_incomplete(self) -> bool:
        """Returns whether the ack needs messages that did not fit. Their record stays until they are made again."""
        return bool(self._missing or (self._left_out and not self._lost_if_read.isdisjoint(self._read_at)))

    def _tick(self) -> int:
        self._clock += 1
        return self._clock

    def _append(self, send: Send, scope: Scope) -> None:
        send.scope = scope
        send.made_at = send.owner_reached_at = self._tick()
        self._sends.append(send)
        self._count(send)

    def _count(self, send: Send) -> None:
        self._messages_max += len(send.destinations)
        self._has_groups |= send.is_group
        if send.part_key is not None and (send.made_at or send.owner is not None):
            self._by_part_key[send.part_key].append(send)

    def _reach(self, name: str, scope: Scope) -> None:
        """Gives the stored messages of this owner their place in the ack."""
        if reached := [one for one in self._waiting if one.owner == name]:
            self._waiting = [one for one in self._waiting if one.owner != name]
            for send in reached:
                self._append(send, scope)

    def _take_stored_copy(self, send: Send) -> Send | None:
        """Removes and returns the stored message that this call repeats, if there is one."""
        # If an earlier run made it without an owner, an equal message with an owner came from another call.
        is_repeat = self._note_repeat(send)
        copies = self._stored_copies.get(send.identity, []) if self._stored_copies else []
        if copy := next((one for one in copies if not (is_repeat and one.owner)), None):
            copies.remove(copy)
        return copy

    def _note_repeat(self, send: Send) -> bool:
        """Returns whether an earlier run made this message without an owner. If so, it is no longer left out."""
        if not self._left_out or send.fingerprint not in self._left_out:
            return False
        self._left_out[send.fingerprint] -= 1
        if not self._left_out[send.fingerprint]:
            del self._left_out[send.fingerprint]
        return True

    def _repeats_part_key(self, send: Send) -> bool:
        """A message of another step does not count before it is stored, because that step may still fail."""
        others = self._by_part_key.get(send.part_key, []) if send.part_key is not None else []
        return any(one.owner is not None or one.scope == send.scope for one in others)

    def _check_room_for(self, send: Send) -> None:
        if (send.is_group or self._has_groups) and self._messages_max + len(send.destinations) > ACK_MESSAGES_MAX:
            sends = _without_repeated_keys([*self._outgoing(), send])
            if sum(len(one.destinations) for one in sends) > ACK_MESSAGES_MAX:
                raise too_many_messages("one ack")

    def _match_overflow(self) -> None:
        """Clears the overflow record if the latest sends are the ones that it stands for."""
        if self._missing and _overflow_of(latest := self._sends[-self._missing["count"] :]) == self._missing:
            self._missing = None
            for send in latest:
                send.owner = _NO_NAME

    def _finish(self, step: StepCall) -> None:
        """Applies rule 2 to a step: it becomes the owner of the messages made inside it."""
        # An earlier call may have been cancelled during its save.
        self._sends = [one for one in self._sends if not _is_stored_by(one, step)]
        for send in self._sends:
            if send.scope.has(step) and (send.owner is not None or not send.open_step or send.open_step is step):
                if send.owner is None and send.scope.inside is step:
                    send.stored_by = step
                _give_to(send, step.name, step.began_at)
        step.state = "finished"

    def _store_since_read(self, name: str, scope: Scope, *, is_step: bool) -> None:
        """Applies rule 2 to a save: the name becomes the owner of the messages made since its first read."""
        # The messages of a step that runs beside this save are that step's to store or drop.
        sends = [one for one in self._sends if one.owner or not (step := one.open_step) or scope.has(step)]
        if read_at := self._read_at.get(name):
            for send in sends:
                if send.made_at > read_at:
                    _give_to(send, name, read_at)
        elif not is_step:
            self._if_read[name] = [one for one in sends if one.owner is None]
            self._lost_if_read.discard(name)

    def _write(self, bytes_free: int) -> None:
        """Stores as much as fits: all messages, or those that have an owner, or else an overflow record."""
        known = self._waiting + self._sends
        owned = set(_without_repeated_keys([one for one in known if one.owner is not None]))
        if_read = {name: [one for one in sends if one.owner is None] for name, sends in self._if_read.items()}
        if_read = {name: sends for name, sends in if_read.items() if sends}
        # A later run may or may not skip the calls of these.
        unsure = {one for sends in if_read.values() for one in sends}
        unstored = [one for one in self._sends if one.owner is None and (one in unsure or not one.open_step)]
        fingerprints = [*self._left_out.elements(), *(one.fingerprint for one in unstored)][-ACK_MESSAGES_MAX:]
        last_notes = [{"unstored": "".join(fingerprints)}] if fingerprints else []

        def replace(sends: list[Send], if_read: dict[str, list[Send]], lost: set[str]) -> bool:
            notes = _notes_on(sends, if_read) + [{"name": name, "if_read": True} for name in sorted(lost)]
            return self._stored.replace([one.stored for one in sends], notes + last_notes, bytes_free)

        kept = [one for one in known if one in owned or one in unsure]
        if replace(kept, if_read, self._lost_if_read):
            return
        if not replace([one for one in kept if one in owned], {}, self._lost_if_read | if_read.keys()):
            self._stored.replace_with_overflow(_overflow_of(kept))

    def _outgoing(self) -> list[Send]:
        """Returns the messages of the ack, in their order."""
        unreached = [one for one in self._waiting if one.owner is not None]
        return _without_repeated_keys(unreached + [one for one in self._sends if not one.is_dropped])

    def _check_outgoing(self) -> None:
        sends = self._outgoing()
        topics = [one._spec.name for send in sends for one in send.destinations]
        try:
            check_totals(len(topics), len(set(topics)), sum(len(send.encoded) for send in sends))
            for send in sends:
                if not send.is_checked:
                    check_together([json.loads(as_of_now(send.encoded))], len(send.encoded))
                    send.is_checked = True
        except ValueError as problem:
            raise Error(f"cannot publish with the ack: {problem}") from None


def _give_to(send: Send, name: str, reached_at: int) -> None:
    """Makes the name the message's owner. An outer owner stays, because a run that skips it misses the inner one."""
    if send.owner is None or (send.owner and reached_at < send.owner_reached_at):
        send.owner = name
        send.owner_reached_at = reached_at


def _step_name(send: Send) -> str | None:
    return send.scope.inside.name if send.scope.inside else None


def _is_stored_by(send: Send, step: StepCall) -> bool:
    """Returns whether any call of the step has stored it."""
    return send.stored_by is not None and send.stored_by.name == step.name


def _without_repeated_keys(sends: list[Send]) -> list[Send]:
    first: dict[str, Send] = {}
    return [one for one in sends if one.part_key is None or first.setdefault(one.part_key, one) is one]


def _notes_on(sends: list[Send], if_read: dict[str, list[Send]]) -> list[Fields]:
    places = {send: place for place, send in enumerate(sends)}
    owned: defaultdict[str, list[int]] = defaultdict(list)
    for send, place in places.items():
        if send.owner:
            owned[send.owner].append(place)
    notes: list[Fields] = [{"name": name, "sends": ranges_of(some)} for name, some in owned.items()]
    for name, unsure in if_read.items():
        notes.append({"name": name, "sends": ranges_of(places[one] for one in unsure), "if_read": True})
    return notes


def _overflow_of(sends: list[Send]) -> Fields:
    """The digest is a sum, because threads and tasks may make the same sends in another order."""
    return {"count": len(sends), "digest": f"{sum(int.from_bytes(one.identity) for one in sends):x}"}


def as_of_now(encoded: bytes) -> bytes:
    """Returns one of an outcome's messages as the broker takes it, which has a delay in place of each moment."""
    if b'"at_ms":' not in encoded:
        return encoded
    for message in tree_of(fields := json.loads(encoded)):
        if "at_ms" in message:
            message["delay"] = DelayUntil.of(message.pop("at_ms"))
    return to_json(fields)


def _with_moments(fields: Fields) -> Fields:
    for message in tree_of(fields):
        if isinstance(message.get("delay"), DelayUntil):
            message["at_ms"] = message.pop("delay").at_ms
    return fields


def _identity(fields: Fields, position: str) -> bytes:
    """Returns a digest of what the caller has given and where, which is the same in each run that makes this send."""
    messages = [
        message
        | {"header_list": [one for one in message.get("header_list", ()) if one["name"] not in _TRACE_HEADERS]}
        | ({"after": message["after"] | {"parts": len(message["after"]["parts"])}} if "after" in message else {})
        for message in tree_of(fields)
    ]
    return _digest_of([messages, position])


def _digest_of(value: object) -> bytes:
    return hashlib.sha256(json.dumps(value, sort_keys=True, default=str).encode()).digest()[:16]
