"""Passes each dead letter of a queue to a hook, and leaves it in place.

The hook has a subscription of the dead-letter topic, so it also learns of the jobs whose end no worker saw. An ack
there would remove the dead letter. A reject finishes it for that subscription alone, and changes nothing in it.
"""

from collections.abc import Callable
from typing import Any, TypeAlias

from .._codec import Codec, typed_values
from .._declare import SubscriptionSpec, TopicSpec
from .._handler import Handler, Result, is_async_function
from .._job import Job, running_job
from .._messages import Content, Fields
from .._outcomes import reject
from .router import SUBSCRIPTION


class DeadJob(Content):
    """A job that has become a dead letter. Its `payload` is the JSON of its arguments."""

    def __init__(self, fields: Fields) -> None:
        super().__init__(fields)
        headers = self.headers
        self.id: str = fields["id"]
        self.reason = headers.get("mp-dead-reason", "")
        """Why it died, such as `max_attempts`, `rejected`, `expired` or `undecodable`."""
        self.error = headers.get("mp-dead-error", "")
        self.code = int(headers.get("mp-dead-error-code", 0))
        self.attempts = int(headers.get("mp-dead-failures", 0))

    @property
    def payload(self) -> bytes:
        return typed_values.without_types(super().payload)

    def __repr__(self) -> str:
        return f"<DeadJob {self.id}, task {self.task}, {self.reason}: {self.error!r}>"


DeadHook: TypeAlias = Callable[[DeadJob], object]


class DeadHandler(Handler):
    """The other hooks do not see its runs, which are not jobs of the application."""

    def __init__(self, queue: TopicSpec, hook: DeadHook) -> None:
        def call(job: Job[bytes]) -> object:
            # This makes `send_on_ack` raise, because there will be no ack.
            running_job.set(None)
            return hook(DeadJob(job._fields))

        topic = TopicSpec(f"{queue.name}.{SUBSCRIPTION}.dead", {}, queue.cluster, queue.also_on)
        super().__init__(SubscriptionSpec(topic, "on_dead", {}, None), Codec(bytes), call, ())
        self.is_async = is_async_function(hook)

    def _succeeded(self, job: Job[Any], returned: object) -> Result:
        return Result(reject("the hook on_dead has run"))

    def _failed(self, job: Job[Any], error: BaseException) -> Result:
        return super()._failed(job, error)._replace(job=None)
