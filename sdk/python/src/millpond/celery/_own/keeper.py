"""The process that talks to the broker for Celery's own worker. It runs none of the application's code.

Each set of queues, policies and slots is a numbered plan, with a `Worker` of its own. When remote control changes any
of them, the old plan drains, and its running jobs count against the slots of the new one.

The messages in both directions are calls: of the public methods of `_Keeper`, and of the `_on_` methods of `Feed`.
"""

import logging
import math
import os
import signal
import socket
import subprocess
import sys
import threading
import time
from dataclasses import dataclass
from typing import Any

from ..._clock import now
from ..._errors import Error, Refused
from ..._http import log
from ..._messages import Fields
from ..._outcomes import GIVE_BACK, Outcome
from ..._signal import SignalReason
from ..._worker.channel import Channel
from ..._worker.runner import Assignment
from ..._worker.worker import TICK_S, Worker
from .. import _bus, _commands
from .._broker import Broker
from .._python import command_for
from .line import Line
from .offers import Key, Mark, new_memory

EXIT_WAIT_S = 25.0
_ORPHAN_WAIT_S = 1.0
_HANDOVER_S = 5.0
_RETRY_PAUSE_S = 1.0
_REFUSAL_PAUSE_S = 10.0
_OFFER_S = 1.0
_ALL_SLOTS = 1 << 30


def start() -> tuple["subprocess.Popen[bytes]", Line, Mark]:
    ours, theirs = socket.socketpair()
    command = [*command_for(__name__), str(memory := new_memory())]
    with theirs:
        if sys.platform == "win32":
            process = subprocess.Popen(command, stdin=subprocess.PIPE)
            with process.stdin as pipe:
                pipe.write(theirs.share(process.pid))
        else:
            process = subprocess.Popen(command, stdin=theirs.fileno(), pass_fds=[memory])
            os.register_at_fork(after_in_child=ours.close)
    return process, Line(ours), Mark(memory)


def main() -> None:
    # A terminal or a service manager may signal every process, but the leases must last through the drain.
    for name in {"SIGTERM", "SIGINT", "SIGHUP", "SIGQUIT", "SIGUSR1"} & signal.Signals.__members__.keys():
        signal.signal(signal.Signals[name], signal.SIG_IGN)
    if sys.platform == "win32":
        end = socket.fromshare(sys.stdin.buffer.read())
    else:
        end = socket.socket(fileno=0)
    channel = Channel(Line(end))
    log.addHandler(_LogRelay(channel))
    _Keeper(channel, Mark(int(sys.argv[1]))).run()


@dataclass(eq=False)
class _Plan:
    """Is the only runner of its worker."""

    number: int
    worker: Worker
    names: list[str]
    """The subscription of each handler."""
    channel: Channel
    jobs: "dict[Key, tuple[_Plan, float]]"
    """The unsettled jobs of all plans, with the deadlines of their offers."""
    offer_s: float = _OFFER_S
    missed: Key | None = None
    """The last job that Celery has failed to read. The plan takes no more until it has."""
    is_announced: bool = False
    paused_at: float = -math.inf
    wants_confirmations: bool = False

    def start(self, assignments: list[Assignment]) -> None:
        for number, index, message in assignments:
            key = (self.number, number)
            deadline = now() + (0 if self.missed else self.offer_s)
            self.jobs[key] = self, deadline
            self.channel.send(("job", key, deadline, self.names[index], message))

    def note_miss(self, key: Key) -> None:
        if not self.missed:
            self.worker.dispatcher.occupy(_ALL_SLOTS)
            # Otherwise a process that is only slow would never start a job.
            self.offer_s *= 2
        self.missed = key

    def resume(self) -> None:
        self.missed = None
        self.worker.dispatcher.occupy(-_ALL_SLOTS)

    def has_started(self, number: int) -> bool:
        return True

    def signal(self, number: int, reason: SignalReason) -> None:
        self.channel.send(("signal", (self.number, number)))

    def interrupt(self, number: int) -> None:
        self.channel.send(("interrupt", (self.number, number)))

    def confirm(self, number: int, outcome: str) -> None:
        """Celery has no hook for it."""

    def report_death(self, text: str) -> None:
        """`announce_dead` tells Celery, and so Sentry."""


class _Keeper:
    _broker: Broker

    def __init__(self, channel: Channel, mark: Mark) -> None:
        self._channel = channel
        self._mark = mark
        self._changing = threading.Lock()
        self._plans: list[_Plan] = []
        self._current: _Plan | None = None
        self._jobs: dict[Key, tuple[_Plan, float]] = {}
        self._is_listening = threading.Event()
        self._is_command_done = threading.Semaphore(0)
        self._exit_at = math.inf

    def run(self) -> None:
        parent = os.getppid()
        threading.Thread(target=self._obey, name="millpond line", daemon=True).start()
        while now() < self._exit_at and (self._plans or self._exit_at == math.inf):
            time.sleep(TICK_S)
            # A process that was forked from C keeps the line open.
            if os.getppid() != parent:
                self.exit(_ORPHAN_WAIT_S)
            with self._changing:
                self._withdraw_missed()
            for plan in self._plans.copy():
                self._tend(plan)
        for plan in self._plans.copy():
            self._close(plan)

    def connect(self, urls: list[str], options: Fields, has_remote_control: bool) -> None:
        self._broker = Broker(urls, options)
        if has_remote_control:
            threading.Thread(target=self._listen, name="millpond commands", daemon=True).start()
        else:
            self._is_listening.set()

    def plan(self, number: int, names: list[str], *arguments: Any) -> None:
        self._current = plan = _Plan(number, Worker(*arguments), names, self._channel, self._jobs)
        plan.worker.dispatcher.occupy(len(self._jobs))
        self._plans.append(plan)

    def take(self, number: int) -> None:
        if (plan := self._current) and plan.number == number:
            plan.worker.dispatcher.add_runner(plan)

    def pause(self) -> None:
        """Ends the takes. It gives back the unread jobs, because a worker that is stopping reads no more."""
        plan = self._current
        self._current = None
        if plan:
            plan.paused_at = now()
            plan.worker.stop()
        for key in [key for key in self._jobs.copy() if not self._mark.covers(key)]:
            self.settle(key, GIVE_BACK)
        self._channel.send(("paused",))

    def settle(self, key: Key, outcome: Outcome) -> None:
        if job := self._jobs.pop(key, None):
            plan = job[0]
            if outcome != GIVE_BACK:
                plan.offer_s = _OFFER_S
            plan.worker.dispatcher.report(plan, [(key[1], outcome)])
            if self._current and self._current is not plan:
                self._current.worker.dispatcher.occupy(-1)

    def send_event(self, payload: str) -> None:
        _bus.send_event(self._broker, payload)

    def next_command(self) -> None:
        self._is_command_done.release()

    def exit(self, wait_s: float) -> None:
        """Sends the outcomes that it has. Any other lease runs out, so the broker sees the loss of a worker."""
        self._exit_at = min(self._exit_at, now() + wait_s)
        for plan in self._plans.copy():
            plan.worker.stop()

    def _obey(self) -> None:
        try:
            for name, *arguments in self._channel.receive():
                with self._changing:
                    getattr(self, name)(*arguments)
        finally:
            self.exit(_ORPHAN_WAIT_S)

    def _withdraw_missed(self) -> None:
        for key, (plan, deadline) in self._jobs.copy().items():
            if now() > deadline and not self._mark.covers(key):
                plan.note_miss(key)
                self.settle(key, GIVE_BACK)
        if self._current and self._current.missed and self._mark.covers(self._current.missed):
            self._current.resume()

    def _tend(self, plan: _Plan) -> None:
        if not plan.worker.tick():
            # The worker stays registered until its next plan is.
            is_replaced = (current := self._current) and current.worker.is_working
            if is_replaced or self._exit_at < math.inf or now() >= plan.paused_at + _HANDOVER_S:
                self._close(plan)
        elif not plan.is_announced and plan.worker.is_working and self._is_listening.is_set():
            plan.is_announced = True
            self._channel.send(("registered", plan.number))
            threading.Thread(
                target=_bus.prove_filter, args=(self._broker,), name="millpond filter", daemon=True
            ).start()

    def _close(self, plan: _Plan) -> None:
        self._plans.remove(plan)
        try:
            plan.worker.close()
        except Error as error:
            self._channel.send(("failure", str(error)))

    def _listen(self) -> None:
        """Passes on one command at a time, so that the others wait in the broker while the worker is blocked."""
        listener = None
        has_warned = False
        while True:
            try:
                listener = listener or _commands.Listener(self._broker)
                self._is_listening.set()
                self._channel.send(("command", *listener.next()))
                self._is_command_done.acquire()
                has_warned = False
            except Error as error:
                if not has_warned:
                    log.warning("cannot read remote control commands, and will keep trying: %s", error)
                has_warned = True
                self._is_listening.set()
                time.sleep(_REFUSAL_PAUSE_S if isinstance(error, Refused) else _RETRY_PAUSE_S)


class _LogRelay(logging.Handler):
    def __init__(self, channel: Channel) -> None:
        super().__init__()
        self._channel = channel

    def emit(self, record: logging.LogRecord) -> None:
        self._channel.send(("log", record.levelno, self.format(record)))
