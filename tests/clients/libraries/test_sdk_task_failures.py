"""How a task fails in Python, and what hooks learn of it. sdk/typescript/failures.test.js is the twin."""

from contextlib import contextmanager
from dataclasses import dataclass
from datetime import datetime
from itertools import pairwise
from pathlib import Path
from uuid import UUID

import millpond
import pytest


@dataclass
class Document:
    path: Path

    def __post_init__(self):
        if not self.path.read_text():
            raise ValueError("the document is empty")


@pytest.fixture
def app():
    return millpond.App()


def outcomes(runs):
    return [run.outcome for run in runs]


def test_a_tasks_backoff_doubles_up_to_its_maximum(app, millpond_broker):
    @app.task(max_attempts=7, backoff_initial=100, backoff_max=400)
    def fail():
        raise millpond.Retry(after=0) if millpond.current_job().attempt == 6 else OSError()

    fail.send()
    millpond_broker.drain(app, advance=3600)
    [dead] = app.request("GET", "/v1/topics/tasks/subscriptions/run/dead")
    times = [datetime.fromisoformat(failure["at"]).timestamp() for failure in dead["history"]]
    for (before, after), longest_s in zip(pairwise(times), (100, 200, 400, 400, 400, 0), strict=True):
        assert longest_s / 2 - 1 <= after - before <= longest_s + 1


def test_only_the_errors_of_retry_for_are_retried(app, millpond_broker):
    errors = [ConnectionError(), ExceptionGroup("", [KeyError(), OSError()]), millpond.Retry(), KeyError("id")]

    @app.task(retry_for=OSError)
    def fail():
        raise errors.pop(0)

    fail.send()
    assert outcomes(millpond_broker.drain(app, advance=60)) == ["nack", "nack", "nack", "reject"]
    assert [dead.error.splitlines()[0] for dead in fail.dead_letters()] == ["KeyError: 'id'"]


def test_an_empty_retry_for_retries_only_on_request(app, millpond_broker):
    errors = [millpond.Retry(), OSError()]

    @app.task(retry_for=())
    def fail():
        raise errors.pop(0)

    fail.send()
    assert outcomes(millpond_broker.drain(app, advance=60)) == ["nack", "reject"]


@pytest.mark.parametrize("kind", [Document, Document | int])
def test_an_arguments_own_exception_is_a_failed_attempt(app, millpond_broker, tmp_path, kind):
    seen, path = [], tmp_path / "document"

    @app.task(max_attempts=2)
    def consume(document: kind): ...

    @app.around
    @contextmanager
    def track(job):
        try:
            yield
        except FileNotFoundError:
            seen.append(job.data)
            raise

    app.on_settled(lambda job, outcome, error: seen.append(outcome))
    path.write_text("text")
    consume.send(Document(path))
    path.write_text("")
    assert outcomes(millpond_broker.drain(app)) == ["release"]
    path.unlink()
    assert outcomes(millpond_broker.drain(app, advance=60)) == ["nack", "reject"]
    data = {"document": {"path": str(path)}}
    assert seen == [data, "nack", data, "reject"]
    assert [dead.error.split(":")[0] for dead in consume.dead_letters()] == ["FileNotFoundError"]


def test_a_handler_still_rejects_a_payload_whose_class_raises(app, millpond_broker, tmp_path):
    documents = app.topic("documents", Document)
    documents.handler("index")(print)
    app.request("PUT", "/v1/topics/documents", {})
    app.request("POST", "/v1/topics/documents/messages", {"path": str(tmp_path / "missing")})
    millpond_broker.drain(app)
    assert [dead.reason for dead in documents.dead_letters("index")] == ["undecodable"]


def test_on_dead_reports_each_death_and_leaves_the_dead_letter(app, millpond_broker):
    deaths, hooked = [], []

    @app.task
    def fail():
        raise millpond.Reject("no", code=7)

    @app.queue("tasks").on_dead
    async def note(dead):
        deaths.append((dead.task, dead.id, dead.idempotency_key, dead.reason, dead.error, dead.code, dead.attempts))
        if len(deaths) == 1:
            fail.send_on_ack()  # This raises, so the hook is called again.

    app.on_settled(lambda job, outcome, error: hooked.append(job.topic))
    app.around(contextmanager(lambda job: (yield hooked.append(job.topic))))
    job = fail.options(idempotency_key="k").send()
    millpond_broker.drain(app, advance=3600)
    assert deaths == 2 * [("fail", job.id, "k", "rejected", "no", 7, 1)] and hooked == ["tasks", "tasks"]
    assert [dead.error for dead in fail.dead_letters()] == ["no"]

    assert fail.redrive() == 1
    assert app.request("GET", "/v1/topics/tasks.run.dead/subscriptions/on_dead")["dead"] == 0
    millpond_broker.drain(app)
    assert len(deaths) == 3

    fail.options(ttl=1).send()
    millpond_broker.drain(millpond.App(), advance=60)
    millpond_broker.drain(app)
    assert deaths[3][3] == "expired"


def test_a_handler_of_dead_letters_runs_no_task(app, millpond_broker):
    seen = []
    app.task(name="fail", max_attempts=1)(lambda: 1 / 0).send()
    app.topic("tasks.run.dead").handler("rows")(lambda job: seen.append((job.task, job.headers["millpond-task"])))
    assert [run.task for run in millpond_broker.drain(app)] == ["fail", None]
    assert seen == [(None, "fail")]


def test_hooks_see_the_return_value(app, millpond_broker):
    seen = []

    async def six():
        return 6

    @app.around
    @contextmanager
    def track(job):
        yield
        seen.append(job.returned)

    app.on_settled(lambda job, outcome, error: seen.append(job.returned))
    app.task(name="five", keep_result=False)(lambda: {5}).send()
    app.task(six).send()
    millpond_broker.drain(app)
    assert seen == [{5}, {5}, 6, 6]


def test_mistakes_are_refused(app):
    app.queue("tasks").on_dead(print)
    mistakes = [
        ("at most backoff_max", lambda: app.task(backoff_initial=5, backoff_max=4)),
        ("30 days", lambda: app.task(backoff_initial=10**7)),
        ("class of exceptions", lambda: app.task(retry_for=OSError())),
        ("already has an on_dead", lambda: app.queue("tasks").on_dead(print)),
        ("default dead-letter topic", lambda: app.queue("tasks", dead_letter="graves")),
        ("default dead-letter topic", lambda: app.queue("other", dead_letter="graves").on_dead(print)),
    ]
    for text, mistake in mistakes:
        with pytest.raises((TypeError, ValueError), match=text):
            mistake()


def test_on_dead_gets_the_arguments_with_their_types(app, millpond_broker):
    seen, id = [], UUID(int=7)
    app.queue("tasks").on_dead(lambda dead: seen.append(dead.data))

    @app.task
    def fail(typed: UUID, untyped):
        raise millpond.Reject("no")

    fail.send(id, [id])
    millpond_broker.drain(app)
    app.request("POST", "/v1/topics/tasks/messages", ["millpond-typed", {"id": str(id)}, {"id": "uuid"}])
    millpond_broker.drain(app)
    app.request("POST", "/v1/topics/tasks/messages", ["millpond-typed", {}, {"id": "uuid"}])
    millpond_broker.drain(app)
    assert seen == [{"typed": id, "untyped": [id]}, {"id": id}, None]


def test_each_last_attempt_is_logged_once(app, millpond_broker, caplog):
    errors = [ConnectionError("excused"), ValueError("fatal")]

    @app.task(max_attempts=1, outage_for=(ConnectionError,))
    def fail():
        raise errors.pop(0)

    fail.send()
    millpond_broker.drain(app, advance=60)
    logged = [(record.levelname, str(record.exc_info[1])) for record in caplog.records if record.exc_info]
    assert logged == [("WARNING", "excused"), ("ERROR", "fatal")]
