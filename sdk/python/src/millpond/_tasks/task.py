"""A task as its senders see it."""

import asyncio
import copy
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import update_wrapper
from typing import Any, Generic, ParamSpec, TypeVar, Unpack, cast, overload

from .._client import Client
from .._dead_letters import DeadLetter, DeadLetterConditions
from .._handle import Handle, Scope, SentJob, job_name
from .._hosts import in_project_time_zone
from .._http import log
from .._job import current_job
from .._job_edits import redrive
from .._manage import ManagedJobs, ScheduleRecord
from .._manage.schedules import set_schedule, stored_name
from .._manage.selection import Place, stated, task_filter
from .._messages import TASK_HEADER, Fields, Message, SendOptions, Sent, TaskOptions, listed_parts
from .._outbox import AsyncConnection, Connection
from .._topic import DIRECT, Topic
from .arguments import Arguments, Values
from .controls import Controls
from .router import SUBSCRIPTION, checked_attempts
from .schedule import ScheduleSettings, to_schedule

P = ParamSpec("P")
R = TypeVar("R")


class Sender(Generic[P, R]):
    """Sends the jobs of one task. `Task.options` returns one that has options."""

    def __init__(
        self, name: str, topic: Topic[Values], arguments: Arguments, scope: Scope, options: TaskOptions
    ) -> None:
        if unknown := options.keys() - TaskOptions.__optional_keys__:
            raise TypeError(f"{min(unknown)!r} is not an option of a task's job")
        checked_attempts(options.get("max_attempts"))
        self.name = name
        self._topic = topic
        self._arguments = arguments
        self._scope = scope
        self._is_rerouted = False
        headers = {**(options.get("headers") or {}), TASK_HEADER: name}
        self._options = cast(SendOptions, {**options, "headers": headers})
        if (after := options.get("after")) is not None:
            self._options["after"] = listed_parts(after)

    def send(self, /, *args: P.args, **kwargs: P.kwargs) -> SentJob[R]:
        """Sends a job with these arguments, and returns its handle when it is durable. Raises `SendError` otherwise."""
        return SentJob(self._scope, self._topic.send(self._arguments.bind(args, kwargs), **self._options))

    async def asend(self, /, *args: P.args, **kwargs: P.kwargs) -> SentJob[R]:
        """Is `send` for async code. If it is cancelled, the job may still be stored."""
        return SentJob(self._scope, await self._topic.asend(self._arguments.bind(args, kwargs), **self._options))

    def send_on_ack(self, /, *args: P.args, **kwargs: P.kwargs) -> None:
        """Sends a job atomically with the ack of the running one. An attempt that fails sends nothing."""
        current_job().send_on_ack(self._topic, self._arguments.bind(args, kwargs), **self._options)

    def message(self, /, *args: P.args, **kwargs: P.kwargs) -> Message[Values]:
        """Returns a job with these arguments for `Task.send_many` or `after`, and does not send it."""
        if self._is_rerouted:
            raise TypeError(
                "send_many sends to one queue; use task.in_queue(name).send_many instead of queue=, "
                "and for a part task.in_queue(name).message"
            )
        return self._message(args, kwargs)

    def _message(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Message[Values]:
        message = Message(self._arguments.bind(args, kwargs), **self._options)
        message._topic = self._topic
        message._scope = self._scope
        return message


class OutboxSender(Generic[P]):
    """Inserts the jobs of one task into the outbox, in the transaction of a connection."""

    def __init__(self, sender: Sender[P, Any], connection: Any) -> None:
        self._sender = sender
        self._connection = connection

    def send(self, /, *args: P.args, **kwargs: P.kwargs) -> None:
        """Inserts a job with these arguments. The relay publishes it after the commit."""
        self._sender._topic.send_many([self._sender._message(args, kwargs)], outbox=self._connection)

    async def asend(self, /, *args: P.args, **kwargs: P.kwargs) -> None:
        """Is `send` for an async connection."""
        await self._sender._topic.asend_many([self._sender._message(args, kwargs)], outbox=self._connection)


class Task(Sender[P, R], Controls, ManagedJobs):
    """A function that workers run. Get one from `App.task` or `Queue.task`. It is safe to share between threads."""

    def __init__(
        self, name: str, topic: Topic[Values], arguments: Arguments, function: Callable[P, R], scope: Scope
    ) -> None:
        super().__init__(name, topic, arguments, scope._replace(codec=arguments, sender=name), {})
        self._twins: dict[str, Task[P, R]] = {}
        self._default_queue = topic.name
        """That of the task whose `in_queue` returns this one."""
        self.queue = topic.name
        self.function = function
        self._has_checked_priorities = False
        update_wrapper(self, function, updated=())

    def __repr__(self) -> str:
        return f"<Task {self.name} of {self.queue}>"

    def __call__(self, /, *args: P.args, **kwargs: P.kwargs) -> R:
        """Calls the function here and now."""
        return self.function(*args, **kwargs)

    @overload
    def options(self, *, queue: str | None = None, **options: Unpack[TaskOptions]) -> Sender[P, R]: ...

    @overload
    def options(
        self, *, outbox: Connection | AsyncConnection, queue: str | None = None, **options: Unpack[TaskOptions]
    ) -> OutboxSender[P]: ...

    def options(
        self, *, outbox: Any = DIRECT, queue: str | None = None, **options: Unpack[TaskOptions]
    ) -> Sender[P, R] | OutboxSender[P]:
        """Returns a sender with these options, as in `task.options(delay=60).send(...)`. The task is not changed."""
        task = self if queue is None else self.in_queue(queue)
        sender: Sender[P, R] = Sender(self.name, task._topic, task._arguments, task._scope, options)
        sender._is_rerouted = task is not self
        if options.get("priority") is not None and not task._has_checked_priorities:
            task._check_priorities()
        return sender if outbox is DIRECT else OutboxSender(sender, outbox)

    def in_queue(self, name: str) -> "Task[P, R]":
        """Returns this task in one of its `other_queues`, for the calls that concern one queue, such as `jobs`."""
        if name != self.queue and name not in self._twins:
            problem = f"no worker would run the task {self.name} in the queue {name!r}"
            raise ValueError(f"{problem}; add that queue to the task's other_queues, and choose it by its name")
        return self._twins.get(name, self)

    @overload
    def send_many(self, messages: Iterable[Message[Values]]) -> list[SentJob[R]]: ...

    @overload
    def send_many(self, messages: Iterable[Message[Values]], *, outbox: Connection) -> None: ...

    def send_many(self, messages: Iterable[Message[Values]], *, outbox: Any = DIRECT) -> list[SentJob[R]] | None:
        """Sends the results of `message` in order, in as few requests as possible, like `Topic.send_many`.

        They go to the queue that `in_queue` has chosen, unless a message has chosen one of `other_queues` itself.
        """
        if outbox is DIRECT:
            own = list(map(self._own, messages))
            return self._handles(own, self._topic.send_many(own))
        self._topic.send_many(map(self._own, messages), outbox=outbox)
        return None

    @overload
    async def asend_many(self, messages: Iterable[Message[Values]]) -> list[SentJob[R]]: ...

    @overload
    async def asend_many(self, messages: Iterable[Message[Values]], *, outbox: AsyncConnection) -> None: ...

    async def asend_many(self, messages: Iterable[Message[Values]], *, outbox: Any = DIRECT) -> list[SentJob[R]] | None:
        """Is `send_many` for async code."""
        if outbox is DIRECT:
            own = list(map(self._own, messages))
            return self._handles(own, await self._topic.asend_many(own))
        await self._topic.asend_many(map(self._own, messages), outbox=outbox)
        return None

    def handle(self, id: str | None = None, *, idempotency_key: str | None = None) -> Handle[R]:
        """Returns the handle of the job with this ID, or of the last one with this idempotency key or unique key.

        A job of another task is unknown.
        """
        # A stored key includes its task.
        scope = self._scope if id is None else self._scope._replace(task=self.name)
        if id is not None and self._twins:
            # An ID names its queue.
            queues = {name: twin._scope for name, twin in self._twins.items()}
            scope = scope.unlocated()._replace(topic=None, homes=None, queues=queues)
        return Handle(scope.unlocated(), job_name(id, idempotency_key, self.name))

    def schedule(
        self, name: str, *, arguments: Mapping[str, Any] | None = None, **settings: Unpack[ScheduleSettings]
    ) -> None:
        """Declares a schedule that sends this task with `arguments`, which are given by name. It does no I/O.

        Call it at import. The application's workers create the schedule, and keep it as the code says. At run time,
        use `set_schedule`.
        """
        self._declare_schedule(name, arguments or {}, settings)
        self._topic._client.note_schedule(name, self.__module__)

    def _declare_schedule(self, name: str, arguments: Mapping[str, Any], settings: Mapping[str, Any]) -> None:
        fields = to_schedule(name, self.name, self._arguments, arguments, settings)
        self._topic._client.declared.add_schedule(name.encode().decode(), fields | {"topic": self.queue})

    def set_schedule(
        self, name: str, *, arguments: Mapping[str, Any] | None = None, **settings: Unpack[ScheduleSettings]
    ) -> ScheduleRecord:
        """Creates or replaces a schedule now, from any process. It lasts until `remove_schedule`.

        Its name is unique in the queue, and separate from declared schedules. Without `enabled`, a pause stays.
        """
        stored = stored_name(place := self._place(), name)
        fields = to_schedule(name, self.name, self._arguments, arguments or {}, settings)
        if settings.get("enabled") is None:
            del fields["paused"]
        return set_schedule(place, stored, in_project_time_zone(fields))

    async def aset_schedule(
        self, name: str, *, arguments: Mapping[str, Any] | None = None, **settings: Unpack[ScheduleSettings]
    ) -> ScheduleRecord:
        """Is `set_schedule` for async code."""
        return await asyncio.to_thread(lambda: self.set_schedule(name, arguments=arguments, **settings))

    def dead_letters(self, **conditions: Unpack[DeadLetterConditions]) -> Iterator[DeadLetter[Values]]:
        """Yields this task's dead letters, oldest first. Their `data` has the arguments by name."""
        return self._topic.dead_letters(SUBSCRIPTION, **self._narrowed(conditions))

    def redrive(self, *, limit: int | None = None, **conditions: Unpack[DeadLetterConditions]) -> int:
        """Returns this task's matching dead letters to its queue, waits until that is done, and gives their number."""
        if unknown := conditions.keys() - DeadLetterConditions.__optional_keys__:
            known = ", ".join(sorted(DeadLetterConditions.__optional_keys__))
            raise TypeError(f"{min(unknown)!r} is not an option of redrive, which has {known} and limit")
        stated(**conditions)
        conditions = self._narrowed(conditions)
        done = 0

        def redrive_on(client: Client) -> None:
            nonlocal done
            if done and done == limit:
                return
            selection = {**conditions} if limit is None else {**conditions, "limit": limit - done}
            returned, left = redrive(client, self._place().spec.path, selection)
            done += returned
            if left:
                remedy = "if its queue is at its limit, redrive again once workers have made room"
                log.warning(
                    "the redrive of %s has left %d of %d dead jobs; %s", self.name, left, returned + left, remedy
                )

        self._topic._homes.gather(redrive_on)
        return done

    async def aredrive(self, *, limit: int | None = None, **conditions: Unpack[DeadLetterConditions]) -> int:
        """Is `redrive` for async code."""
        return await asyncio.to_thread(lambda: self.redrive(limit=limit, **conditions))

    def _control(self, change: Fields) -> None:
        super()._control(change)
        for twin in self._twins.values():
            twin._control(change)

    def _narrowed(self, conditions: DeadLetterConditions) -> DeadLetterConditions:
        given = conditions.get("filter", ())
        return {**conditions, "filter": [task_filter([self.name]), *([given] if isinstance(given, str) else given)]}

    def _place(self) -> Place:
        assert self._scope.spec, "a task's scope has its queue"
        return Place(self._topic._homes, self._scope.spec(), self.name, self._arguments)

    def _check_priorities(self) -> None:
        self._has_checked_priorities = True
        spec = self._scope.spec() if self._scope.spec else None
        if spec and spec.tasks and not spec.settings.get("priorities"):
            remedy = f'state that with app.queue("{self.queue}", priorities=True)'
            log.warning("the priority of a job of %s counts only if its queue has priorities; %s", self.name, remedy)

    def _handles(self, messages: list[Message[Values]], results: list[Sent]) -> list[SentJob[R]]:
        scopes = (self._scope if self._topic._destination_of(one) is self._topic else one._scope for one in messages)
        return [SentJob(scope, sent) for scope, sent in zip(scopes, results, strict=True)]

    def _own(self, message: Message[Values]) -> Message[Values]:
        if not isinstance(message, Message) or (message.options.get("headers") or {}).get(TASK_HEADER) != self.name:
            raise TypeError(f"send_many takes the results of this task's method message, as in {self.name}.message(1)")
        if message._topic and message._topic.name == self._default_queue != self.queue:
            message = copy.copy(message)
            message._topic = self._topic
        return message
