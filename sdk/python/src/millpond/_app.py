"""An application: its connection settings, its tasks, its topics and its handlers."""

import asyncio
import inspect
import json
import os
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Literal, ParamSpec, TypeVar, Unpack, overload
from urllib.parse import urlencode

from ._client import TraceSource
from ._clusters import Clusters, ClusterSettings
from ._codec import Codec, to_json
from ._config import Config, checked_version
from ._declare import checked_concurrency
from ._durations import Duration, seconds
from ._handle import Handle, Scope, job_name
from ._handler import Consumer, Hook
from ._headers import checked_headers
from ._lifecycle import Lifecycle, LifecycleHook, SettledHook, check_hook
from ._outbox import DEFAULT_TABLE
from ._settings import SubscriptionSettings, TopicSettings, to_body
from ._tasks import DEFAULT_QUEUE, Queue, Task, TaskSettings
from ._topic import Topic
from ._worker.options import DRAIN_TIMEOUT_S, Options, split_patterns
from ._worker.review import Review

P = ParamSpec("P")
T = TypeVar("T")
H = TypeVar("H", bound=Hook)
L = TypeVar("L", bound=LifecycleHook)
S = TypeVar("S", bound=SettledHook)


class App:
    """The tasks, topics and handlers of an application. It may be shared between threads, and used after a fork.

    Creating it does no I/O. The environment is read at the first request.

    - `api`: the URL of the broker's HTTP API, or those of a cluster's members. Default: `MILLPOND_API`, or else
      `MILLPOND_URL`, which can also hold the token, as in `https://TOKEN@HOST:PORT`.
    - `token`, `token_file`: the API token. Default: `MILLPOND_TOKEN_FILE` or `MILLPOND_TOKEN`.
    - `ca`: a file with the certificate of the broker's CA, or "system". Default: `MILLPOND_CA`, or the text in
      `MILLPOND_CA_PEM`.
    - `headers`: further HTTP headers for each request, as for an access gateway. They are no part of any message.
    - `send_timeout`: how long a publish or another request is retried.
    - `fail_fast`: after a send has timed out, later ones get one quick try until the broker is back. For web servers.
    - `consumer`: the worker's name in histories. Default: the host name and the process ID.
    - `trace_context`: returns the headers `traceparent` and `tracestate` for a message that is being sent.
      Default: the current trace of OpenTelemetry and of Sentry, if the application uses them.
    - `outbox_table`: the table into which a send with `outbox` inserts, as `TABLE` or `SCHEMA.TABLE`.
    - `concurrency`: the maximum number of jobs that a worker runs at once, over all its handlers and processes.
    - `clusters`: further clusters by name, on which `cluster=` places a topic or a queue.
    - `version`: the application's version, which the list of workers shows. Default: `MILLPOND_APP_VERSION`.
    """

    def __init__(
        self,
        api: str | Sequence[str] | None = None,
        *,
        token: str | None = None,
        token_file: str | os.PathLike[str] | None = None,
        ca: str | os.PathLike[str] | None = None,
        send_timeout: Duration = 30,
        consumer: str | None = None,
        trace_context: TraceSource | None = None,
        outbox_table: str = DEFAULT_TABLE,
        fail_fast: bool = False,
        concurrency: int | None = None,
        clusters: Mapping[str, ClusterSettings] | None = None,
        version: str | None = None,
        headers: Mapping[str, str] | None = None,
    ) -> None:
        timeout_s = seconds(send_timeout, "send_timeout")
        version = checked_version(version)
        fields = checked_headers(headers)
        config = Config(timeout_s, api, token, token_file, ca, consumer, fail_fast, version, headers=fields)
        self._clusters = Clusters(config, trace_context, outbox_table, clusters or {})
        self._client = self._clusters.client(None)
        self._handlers: list[Consumer] = []
        self._queues: dict[str, Queue] = {}
        self._hooks: list[Hook] = []
        self._lifecycle = Lifecycle()
        self._concurrency = checked_concurrency(concurrency)

    @overload
    def task(self, function: Callable[P, T], /, **settings: Unpack[TaskSettings]) -> Task[P, T]: ...

    @overload
    def task(self, /, **settings: Unpack[TaskSettings]) -> Callable[[Callable[P, T]], Task[P, T]]: ...

    def task(self, function: Any = None, /, **settings: Unpack[TaskSettings]) -> Any:
        """Makes a function or a coroutine function a task of the queue "tasks". Use it as a decorator.

        `task.send(...)` then has a worker call it with those arguments. Their annotations may be any type of a topic's
        fields. Calling the task itself runs the function at once.
        """
        return self.queue(DEFAULT_QUEUE).task(function, **settings)

    def queue(
        self,
        name: str,
        /,
        *,
        concurrency: int | None = None,
        topic: TopicSettings | None = None,
        cluster: str | None = None,
        also_on: Sequence[str] | None = None,
        task_order: Literal["auto", "fair", "sent"] | None = None,
        **settings: Unpack[SubscriptionSettings],
    ) -> Queue:
        """Returns the queue of this name, which is a topic with the subscription "run", and adds settings to it.

        `max_attempts` is the default of its tasks, and `concurrency` is as in `Topic.handler`. The subscription follows
        the other `settings`, and the topic those in `topic`, except where an operator has changed them.

        With the `task_order` "fair", the next job is of the task with the fewest running jobs. With "sent", jobs start
        in the order of their sends. The default, "auto", is fair unless the queue seems to rely on that order.

        Sends and schedules use `cluster`. Workers also serve the clusters in `also_on`, so that it can move or spread.
        """
        homes = self._clusters.place(str(name), cluster, also_on)
        queue = self._queues.setdefault(str(name), Queue(str(name), homes, self._handlers, self._hooks))
        order = {} if task_order is None else {"task_order": task_order}
        queue._configure(concurrency, topic or {}, {**settings, **order})
        return queue

    @overload
    def topic(
        self,
        name: str,
        /,
        *,
        cluster: str | None = None,
        also_on: Sequence[str] | None = None,
        **settings: Unpack[TopicSettings],
    ) -> Topic[Any]: ...

    @overload
    def topic(
        self,
        name: str,
        kind: type[T],
        /,
        *,
        cluster: str | None = None,
        also_on: Sequence[str] | None = None,
        **settings: Unpack[TopicSettings],
    ) -> Topic[T]: ...

    @overload
    def topic(
        self,
        name: str,
        kind: object,
        /,
        *,
        cluster: str | None = None,
        also_on: Sequence[str] | None = None,
        **settings: Unpack[TopicSettings],
    ) -> Topic[Any]: ...

    def topic(
        self,
        name: str,
        kind: Any = Any,
        /,
        *,
        cluster: str | None = None,
        also_on: Sequence[str] | None = None,
        **settings: Unpack[TopicSettings],
    ) -> Topic[Any]:
        """Returns a topic whose messages have the type `kind`, or are any JSON value.

        `kind` is `bytes`, `str`, a class with `model_validate_json` and `model_dump_json`, or a type with a JSON form,
        such as a dataclass.

        The topic follows `settings`, except where an operator has changed them. `also_on` is as in `queue`.
        """
        homes = self._clusters.place(str(name), cluster, also_on)
        spec = homes.spec(str(name), to_body(settings))
        homes.first.declared.add_topic(spec)
        return Topic(spec, Codec(kind, spec.name), homes, self._handlers, self._hooks)

    def handle(self, id: str, *, subscription: str | None = None, cluster: str | None = None) -> Handle[Any]:
        """Returns the handle of a job of any queue or topic, on any cluster. Its result is plain JSON."""
        clients = self._clusters.clients()
        candidates = clients if cluster is None and len(clients) > 1 else ()
        scope = Scope(self._clusters.client(cluster), None, subscription, candidates=candidates)
        return Handle(scope, job_name(id, None))

    def around(self, hook: H) -> H:
        """Registers a function that returns a context manager for a job. Every handler runs inside it.

        If it suppresses the handler's exception, the job is acked.
        """
        if inspect.isgeneratorfunction(hook) or inspect.isasyncgenfunction(inspect.unwrap(hook)):
            raise TypeError("a hook must return a sync context manager; decorate it with contextlib.contextmanager")
        self._hooks.append(hook)
        return hook

    def on_settled(self, hook: S) -> S:
        """Registers a sync or async function of a job, the outcome that the broker has recorded, and any exception.

        The outcome is "ack", "nack", "reject" or "release", or "lost" if the job no longer had its lease. A task's
        last attempt is a "reject" if the job has died of it, and a "nack" if an outage has excused it.
        """
        check_hook(hook)
        self._lifecycle.settled.append(hook)
        return hook

    def on_startup(self, hook: L) -> L:
        """Registers a sync or async function that each handler process runs before its first job."""
        check_hook(hook)
        self._lifecycle.startup.append(hook)
        return hook

    def on_shutdown(self, hook: L) -> L:
        """Registers a sync or async function that each handler process runs after its last job."""
        check_hook(hook)
        self._lifecycle.shutdown.append(hook)
        return hook

    async def work(
        self,
        stop: asyncio.Event | None = None,
        *,
        drain_timeout: Duration = DRAIN_TIMEOUT_S,
        concurrency: int | None = None,
        only: str | Sequence[str] = (),
        exclude: str | Sequence[str] = (),
    ) -> None:
        """Runs the handlers in this process, until `stop` is set or the call is cancelled, and then drains.

        Without `stop`, SIGTERM and SIGINT end it. `python -m millpond work` is safer, because it also copes with
        handlers that hold the GIL, never return or kill their process.

        `concurrency` overrides the application's. `only` and `exclude` choose handlers by patterns of the form `TOPIC`
        or `TOPIC/SUBSCRIPTION`, in which `*` stands for any text.
        """
        # Most processes only send, and this is an eighth of the library's import time.
        from ._worker.in_process import work_in_process

        limit = checked_concurrency(concurrency) or self._concurrency
        options = Options(seconds(drain_timeout, "drain_timeout"), limit, split_patterns(only), split_patterns(exclude))
        with self._review() as review:
            await work_in_process(self._clusters, self._handlers, self._lifecycle, review, stop, options)

    def _review(self) -> Review:
        return Review(self._clusters, self._handlers, self._queues, self._lifecycle)

    def request(
        self,
        method: str,
        path: str,
        body: object = None,
        *,
        query: Mapping[str, object] | None = None,
        cluster: str | None = None,
    ) -> Any:
        """Calls any route of the HTTP API, such as "/v1/topics", and returns the decoded response.

        `body` is sent as JSON, unless it is bytes. Raises `Refused` or `Unavailable`. Only a GET is repeated after a
        lost response.
        """
        if not path.startswith("/v1/"):
            raise ValueError(f"the path must start with /v1/, but is {path!r}")
        if query:
            given = {name: str(value).lower() if isinstance(value, bool) else value for name, value in query.items()}
            path += ("&" if "?" in path else "?") + urlencode(given, doseq=True)
        method = method.upper()
        data = body if body is None or isinstance(body, bytes) else to_json(body)
        transport = self._clusters.client(cluster).transport
        response = transport.request(method, path, data, repeatable=method == "GET", retry_proxy=False)
        if response.headers.get("content-type", "").lower().startswith("application/x-ndjson"):
            return [json.loads(line) for line in response.body.splitlines()]
        return response.json()

    async def arequest(
        self,
        method: str,
        path: str,
        body: object = None,
        *,
        query: Mapping[str, object] | None = None,
        cluster: str | None = None,
    ) -> Any:
        """Is `request` for async code."""
        return await asyncio.to_thread(self.request, method, path, body, query=query, cluster=cluster)
