"""Hands the keeper's jobs and commands to Celery's consumer, and tells the keeper what to take."""

import json
import signal
import subprocess
import threading
import time
from collections import deque
from contextlib import suppress
from contextvars import copy_context
from dataclasses import replace
from functools import partial
from typing import Any

from celery.exceptions import WorkerShutdown
from celery.platforms import EX_FAILURE
from celery.worker import state
from celery.worker.consumer import Control

from ..._clock import now
from ..._declare import SubscriptionSpec
from ..._errors import Error
from ..._handler import Consumer, Result
from ..._http import log
from ..._messages import Fields
from ..._outcomes import GIVE_BACK, RELEASE, Outcome
from ..._signal import Signal
from ..._worker.options import Options
from .. import _bus, _commands, _starts
from .._control import OWN_WORKER
from .._envelope import LEASE_S_MAX, label_of
from .._node import Node
from .._queues import CeleryHandler, build
from .._routes import is_broadcast
from . import keeper
from .offers import Key
from .pool_job import PoolJob, is_shutting_down, terminating

_POLL_S = 0.5
_REVOCATIONS = ("revoke", "revoke_by_stamped_headers", "terminate")
_SIGNS_OF_MONITOR = ("heartbeat", "enable_events")


class Feed:
    """Only the consumer's thread may call it, apart from `replan`, `send_event`, `is_watched` and the ends of jobs."""

    def __init__(self, consumer: Any, node: Node) -> None:
        self.slots: int = consumer.controller.max_concurrency or consumer.pool.limit
        self.jobs: dict[str, PoolJob] = {}
        """The unsettled jobs, by their delivery tags."""
        self._consumer = consumer
        self._node = node
        self._process, self.line, self._mark = keeper.start()
        self._inbox: deque[tuple[Any, ...]] = deque()
        self._handlers: dict[str, Consumer] = {}
        self._plan = 0
        self._watched_until = 0.0
        self._is_open = self._is_pausing = False
        self._stand_in: threading.Thread | None = None
        self._has_pool_stopped = False
        self._mailbox: Any = next((step.box for step in consumer.steps if isinstance(step, Control)), None)
        self._send("connect", node.broker.urls, node.broker.options, bool(self._mailbox))

    def open(self) -> None:
        """Returns once the queues exist and commands are heard. Takes begin with the next `drain`."""
        self._is_open = True
        if self._is_pausing or not self._send_plan():
            return
        while ("registered", self._plan) not in self._inbox:
            state.maybe_shutdown()
            self._receive(_POLL_S)
            for message in [one for one in self._inbox if one[0] in ("log", "failure")]:
                self._inbox.remove(message)
                self._handle(*message)

    def drain(self, timeout_s: float = 0) -> None:
        if not self._inbox:
            self._receive(timeout_s)
        while self._inbox:
            self._handle(*self._inbox.popleft())

    def serves(self, channel: Any) -> bool:
        tasks = self._consumer.task_consumer
        return bool(tasks and channel is tasks.channel)

    def replan(self) -> None:
        """Ends the takes at once. They go on when the keeper responds, with all the changes that came meanwhile."""
        if self._is_open and not self._is_pausing:
            self._is_pausing = True
            self._plan += 1
            self._send("pause")

    def send_event(self, payload: str) -> None:
        self._send("send_event", payload)

    def is_watched(self) -> bool:
        """Returns whether a monitor may be listening. Only its commands show that."""
        return not self._mailbox or now() < self._watched_until

    def close(self, *, restarts: bool) -> None:
        """Returns the jobs that Celery discards when its consumer stops. The running ones keep their leases."""
        self.replan()
        self._is_open = False
        self._give_back([job for job in self._before_pool() if job.request and not job.request.time_start])
        for job in self.jobs.copy().values():
            if job.request and restarts and not job.request.time_start:
                job.settle(RELEASE)

    def hand_over(self) -> None:
        """Reads on in a thread while Celery waits for its pool, so that a job which never ends can still be ended."""
        if self.jobs and not self._stand_in:
            self._stand_in = threading.Thread(target=self._follow_drain, name="millpond drain", daemon=True)
            self._stand_in.start()

    def shut_down(self) -> None:
        """Waits for the broker to confirm the outcomes. The pool must have stopped."""
        self._has_pool_stopped = True
        if self._stand_in:
            self._stand_in.join()
        self.close(restarts=False)
        # These were in a buffer of the application's, such as that of celery-batches.
        self._give_back([job for job in self._before_pool() if job.start_record])
        for job in self.jobs.copy().values():
            job.abandon()
        self._send("exit", keeper.EXIT_WAIT_S)
        with suppress(EOFError, OSError):
            while self.line.poll(2 * keeper.EXIT_WAIT_S):
                for message in self.line.recv():
                    if message[0] == "log":
                        self._handle(*message)
        self.line.close()
        with suppress(subprocess.TimeoutExpired):
            self._process.wait(1)
        self._process.kill()

    def _before_pool(self) -> list[PoolJob]:
        return [job for job in self.jobs.copy().values() if not job.is_in_pool]

    def _give_back(self, jobs: list[PoolJob]) -> None:
        _starts.withdraw(self._node.broker, [job.start_record for job in jobs if job.start_record])
        for job in jobs:
            job.settle(GIVE_BACK)

    def _follow_drain(self) -> None:
        with suppress(SystemExit, OSError):
            while not self._has_pool_stopped:
                if self._inbox or self.line.poll(_POLL_S):
                    with terminating:
                        self.drain()

    def _send(self, *message: object) -> None:
        # The next read reports the end of the keeper.
        with suppress(OSError):
            self.line.send(message)

    def _receive(self, timeout_s: float) -> None:
        try:
            if self.line.poll(timeout_s):
                self._inbox.extend(self.line.recv())
        except (EOFError, OSError):
            state.maybe_shutdown()
            self._on_failure("the process that renews its leases has ended")

    def _handle(self, name: str, *arguments: Any) -> None:
        getattr(self, f"_on_{name}")(*arguments)

    def _send_plan(self) -> bool:
        """Returns false if there is nothing to take."""
        tasks = self._consumer.task_consumer
        broker = self._node.broker
        queues = [queue.name for queue in tasks.queues if tasks.consuming_from(queue) and not is_broadcast(queue)]
        if not queues or self.slots < 1:
            return False
        try:
            app, served = build(self._node, queues, PoolJob)
        except Error as error:
            self._on_failure(str(error))
        _commands.declare(app, broker)
        _bus.declare_all(app, broker)
        specs = [_without_timeouts(handler.spec) for handler in app._handlers]
        self._handlers = dict(zip(map(str, specs), app._handlers, strict=True))
        configs = {
            name: replace(config.resolved(), library=config.library + OWN_WORKER)
            for name, config in app._clusters.configs().items()
        }
        # In a pool of processes, a reserved slot would be a whole idle one.
        allows_reserve = not self._consumer.pool.uses_semaphore
        options = Options(
            LEASE_S_MAX,
            self.slots,
            served,
            allows_reserve=allows_reserve,
            has_fixed_pool=True,
            outlives_leases=True,
            label_of=label_of,
        )
        self._send("plan", self._plan, list(self._handlers), configs, specs, app._clusters.declared(), options)
        return True

    def _settle(self, key: Key, outcome: Outcome) -> None:
        self.jobs.pop(str(key), None)
        if is_shutting_down():
            self.replan()
        self._send("settle", key, outcome)

    def _on_paused(self) -> None:
        self._is_pausing = False
        if self._is_open and not is_shutting_down():
            self._send_plan()

    def _on_registered(self, plan: int) -> None:
        self._send("take", plan)
        # A monitor that was there first has yet to show itself.
        self._watched_until = max(self._watched_until, now() + _bus.MONITOR_INTERVAL_S + 1)

    def _on_job(self, key: Key, deadline: float, subscription: str, message: Fields) -> None:
        if not self._mark.claim(key, deadline) or key[0] != self._plan or is_shutting_down():
            return self._settle(key, GIVE_BACK)
        self._node.eventer = self._consumer.event_dispatcher
        handler = self._handlers[subscription].select(message)
        # The other handlers announce revocations and deaths, which Celery also does in its main process.
        begin = handler.prepare if isinstance(handler, CeleryHandler) else handler.run
        job = copy_context().run(begin, message, Signal(), lambda: None)
        if isinstance(job, Result):
            return self._settle(key, job.outcome)
        self.jobs[str(key)] = job
        job.start(str(key), self._consumer.task_consumer.on_message, partial(self._settle, key))
        if self._consumer.pool.is_green:
            # The job starts before the next one is claimed, in case it never yields.
            time.sleep(0)

    def _on_signal(self, key: Key) -> None:
        if job := self.jobs.get(str(key)):
            job.stop(self._consumer.pool, None)

    def _on_interrupt(self, key: Key) -> None:
        if job := self.jobs.get(str(key)):
            job.stop(self._consumer.pool, getattr(signal, "SIGKILL", None))

    def _on_command(self, payload: bytes, is_approved: bool, read_at: float) -> None:
        self._send("next_command")
        node = self._mailbox.node
        channel = self._consumer.connection.default_channel
        try:
            fields = json.loads(payload)
            is_ours = fields["properties"]["delivery_info"]["exchange"] == node.mailbox.exchange.name
            if not is_ours or time.time() > read_at + _bus.LIFE_S:
                return
            if not is_approved:
                # The worker would adopt it, and put it into each reply and event.
                fields["headers"].pop("clock", None)
            message = channel.Message(fields, channel=channel, accept=self._node.accepted() | {"application/json"})
            method = (command := message.decode())["method"]
        except Exception as error:
            return log.warning("ignoring a remote control command that cannot be decoded: %r", error)
        if method in _SIGNS_OF_MONITOR:
            self._watched_until = now() + 3 * _bus.MONITOR_INTERVAL_S
        if self._stand_in and method not in _REVOCATIONS:
            return
        if not is_approved and not _commands.is_report(command):
            return log.warning("ignoring the command %.100r, because its sender has not shown the scope admin", method)
        if not is_approved and not _is_reply_address(node.mailbox, command.get("reply_to")):
            return log.warning("ignoring the command %r, because its reply would not go to the mailbox", method)
        node.channel = node.channel or channel
        self._mailbox.on_message(command, message)

    def _on_log(self, level: int, text: str) -> None:
        log.log(level, "%s", text)

    def _on_failure(self, text: str) -> None:
        log.critical("the worker cannot go on: %s", text)
        raise WorkerShutdown(EX_FAILURE)


def _is_reply_address(mailbox: Any, address: object) -> bool:
    """The worker publishes the reply with its own token."""
    return not address or (isinstance(address, dict) and address.get("exchange") == mailbox.reply_exchange.name)


def _without_timeouts(spec: SubscriptionSpec) -> SubscriptionSpec:
    """Leaves the time limits to Celery's pool."""
    tasks = {name: one._replace(timeout_s=LEASE_S_MAX, timeout_header=None) for name, one in (spec.tasks or {}).items()}
    return spec._replace(tasks=tasks or None)
