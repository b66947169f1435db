"""Groups and steps of the Python library without a broker: the eager mode, the recorder, and the checks of a call."""

import asyncio
import sqlite3
import subprocess
import sys
from dataclasses import dataclass
from datetime import UTC, date, datetime
from decimal import Decimal
from functools import partial
from uuid import uuid4

import millpond
import pytest
from millpond import current_job
from millpond.testing import Recorder


@dataclass(frozen=True)
class Scan:
    text: str
    day: date


def scan() -> Scan:
    return Scan("total: 7", date(2030, 1, 2))


async def ascan() -> "Scan":
    return scan()


class Album:
    """An application whose parts fail while their photo is in `broken`."""

    def __init__(self):
        self.app, self.ran, self.broken, self.dead = millpond.App(), [], set(), []
        self.app.queue("tasks").on_dead(self.dead.append)

        @self.app.queue("images").task
        def resize(photo: int) -> Scan:
            self.ran.append(photo)
            if photo in self.broken:
                raise OSError("bad photo")
            return Scan(str(photo), date(2030, 1, 2))

        @self.app.task
        def publish(name: str) -> str:
            self.ran.append(name)
            return str(current_job().parts)

        self.resize, self.publish = resize, publish

    def after(self, *photos, **options):
        return self.publish.options(after=(self.resize.message(photo) for photo in photos), **options)


@pytest.fixture
def album():
    album = Album()
    with Recorder(eager=album.app, raise_errors=False, on_dead=True) as album.recorder:
        yield album


def test_an_eager_follow_up_runs_after_its_parts_and_reads_their_typed_results(album):
    sender = album.after(1, 2)
    done = sender.send("a")
    assert done.result(0) == "2 of 2" and album.ran == [1, 2, "a"]
    assert [part.result() for part in done.parts()] == [Scan(text, date(2030, 1, 2)) for text in "12"]
    assert album.app.handle(next(done.parts()).id).status().part_of == millpond.PartOf(done.id, "tasks", "run")
    assert album.recorder.calls(album.resize) == [{"photo": 1}, {"photo": 2}]
    assert sender.send("the generator is not used up").result(0) == "2 of 2"
    assert album.after().send("empty").result(0) == "0 of 0"
    assert asyncio.run(album.after(3).asend("async")).result(0) == "1 of 1"
    plain = album.publish.options(after=None, partial=False, join=False).send("plain")
    assert plain.status().parts is None
    with pytest.raises(millpond.Error, match="was not sent with after"):
        list(plain.parts())


def test_an_eager_follow_up_dies_of_a_part_and_its_retry_repeats_only_that(album):
    album.broken.add(2)
    done = album.after(1, 2, 3).send("a")
    status = done.status()
    assert (status.state, status.error, str(status.parts)) == ("dead", "1 of 3 parts died", "2 of 3, 1 dead")
    assert [(job.id, job.parts.dead) for job in album.dead] == [(done.id, 1)]
    [failed] = done.parts(state="failed")
    with pytest.raises(millpond.JobFailed, match="bad photo"):
        failed.result()
    assert album.after(2, partial=True).send("anyway").result(0) == "0 of 1, 1 dead"
    album.broken.clear()
    album.ran.clear()
    assert done.retry() and done.result(0) == "3 of 3" and album.ran == [2, "a"]


def test_an_eager_follow_up_waits_for_a_delayed_part(album):
    later = album.publish.options(after=[album.resize.options(delay=60).message(1)])
    hurried, cancelled, abandoned = (later.send(name) for name in "abc")
    assert hurried.status().state == "delayed" and not hurried.run_now() and album.ran == []
    assert album.app.handle(next(hurried.parts()).id).run_now() and hurried.result(0) == "1 of 1"
    assert cancelled.cancel() and [part.state for part in cancelled.parts()] == ["removed"]
    assert album.app.handle(next(abandoned.parts()).id).cancel()
    assert (abandoned.status().state, str(abandoned.status().parts)) == ("dead", "0 of 1, 1 removed")


def test_a_recorded_group_grows_and_nests_when_the_test_runs_it(millpond_recorder):
    app, ran = millpond.App(), []
    links = {"/": ["/a", "/b"], "/a": ["/", "/b"], "/b": ["/a"]}
    note = app.task(lambda text: ran.append(text), name="note")

    @app.task
    async def crawl(url: str) -> str:
        for link in links[url]:
            crawl.options(join=True, part_key=link).send_on_ack(link)
        note.options(join=True, part_key="once", after=[note.message("inner part")]).send_on_ack("inner")
        return url

    @app.task
    async def index() -> list[str]:
        ran.append("index")
        return [part.result() async for part in current_job().apart_results() if part.task == "crawl"]

    done = index.options(after=[crawl.options(part_key="/").message("/")]).send()
    assert (done.status().state, str(done.status().parts)) == ("delayed", "0 of 1")
    millpond_recorder.run(app)
    assert done.result(0) == ["/", "/a", "/b"] and ran == ["inner part", "inner", "index"]


def test_a_bad_group_is_refused_and_nothing_is_sent(album):
    resize, publish = album.resize, album.publish
    deep = resize.message(0)
    for _ in range(4):
        deep = publish.options(after=[deep]).message("nested")
    cases = {
        "join=True\\).send_on_ack": {"after": (resize.message(n) for n in range(10**9))},
        "at most 1,000 messages": {"after": [album.after(*range(500)).message("half")] * 2},
        "4 levels": {"after": [deep]},
        "task.message": {"after": [millpond.Message({"photo": 1})]},
        "already a part": {"after": [resize.options(join=True).message(1)]},
        "cannot have coalesce_key": {"after": [resize.options(coalesce_key="a").message(1)]},
        "cannot have delay": {"after": [], "delay": 1},
        "partial needs after": {"partial": True},
        "part_key needs": {"part_key": "a"},
        "1,024 bytes": {"after": [resize.options(part_key="é" * 513).message(1)]},
        "after takes a list": {"after": resize.message(1)},
        "after_timeout must be": {"after": [], "after_timeout": "2h"},
        "join needs send_on_ack": {"join": True},
        "outbox cannot hold a group": {"after": [], "outbox": type("Connection", (), {"cursor": 0, "commit": 0})()},
    }
    for problem, options in cases.items():
        with pytest.raises((ValueError, TypeError, millpond.Error), match=problem):
            publish.options(**options).send("a")
    assert album.recorder.sent == []


def test_an_ack_refuses_a_join_outside_a_group_and_too_many_parts(album):
    @album.app.task
    def add(count: int) -> None:
        for photo in range(count):
            album.resize.options(join=True).send_on_ack(photo)

    assert "no part of a group" in add.send(1).status().error
    [part] = album.publish.options(after=[add.message(1001)]).send("a").parts()
    assert "one ack may have at most 1,000 messages" in part.error and "page" in part.error and album.ran == []


def test_a_group_stays_on_one_cluster(millpond_recorder):
    app = millpond.App(clusters={"eu": {}})
    home = app.task(lambda: None, name="home")
    abroad = app.queue("abroad", cluster="eu").task(lambda: None, name="abroad")
    both = app.queue("both", cluster="eu", also_on=["default"]).task(lambda: None, name="both")
    with pytest.raises(millpond.Error, match="a group stays on one cluster"):
        home.options(after=[abroad.message()]).send()
    assert home.options(after=[both.message()]).send().status().parts.total == 1


def run_twice(body):
    """Runs `body` in a job that fails afterwards, and in its retry. Returns the handle and what `body` returned."""
    app, returned = millpond.App(), []

    @app.task
    async def work() -> None:
        value = body(current_job())
        returned.append(await value if asyncio.iscoroutine(value) else value)
        assert len(returned) > 1

    with Recorder(eager=app, raise_errors=False):
        sent = work.send()
        first = sent.status()
        sent.retry()
        assert sent.status().saved == () or sent.status().state == "dead"
    return first, returned


@pytest.mark.parametrize(
    ("body", "expected"),
    [
        (lambda job: job.step("s", scan), scan()),
        (lambda job: job.step("s", partial(scan)), scan()),
        (lambda job: job.astep("s", ascan), scan()),
        (lambda job: job.step("s", lambda: [scan()], type=list[Scan]), [scan()]),
        (lambda job: job.step("s", lambda: (1, b"\xff"), type=tuple[int, bytes]), (1, b"\xff")),
        (lambda job: job.step("s", lambda: {"due": [Decimal("1.10")]}), {"due": [Decimal("1.10")]}),
        (lambda job: job.step("s", lambda: ["millpond-typed", "1", "decimal"]), ["millpond-typed", "1", "decimal"]),
        (lambda job: job.step("s", lambda: None), None),
        (lambda job: job.step("s", lambda: {"size": (1, 2)}, type=dict), {"size": [1, 2]}),
        (lambda job: job.step("s", lambda: (1, {2: {3}})), [1, {"2": [3]}]),
        (lambda job: job.step("s", lambda: scan()), {"text": "total: 7", "day": date(2030, 1, 2)}),
        (lambda job: job.step("s", lambda: {"\udc80": "😀\\ud800 \ud800"}), {"\ufffd": "😀\\ud800 \ufffd"}),
    ],
)
def test_a_step_returns_the_same_value_and_type_whether_it_ran_or_was_skipped(body, expected):
    status, returned = run_twice(body)
    assert [repr(value) for value in returned] == [repr(expected)] * 2
    assert [(one.name, one.step) for one in status.saved] == [("s", True)]


def test_a_retry_skips_finished_steps_and_finds_saved_values():
    def body(job):
        job.save("runs", job.saved("runs", 0) + 1)
        return job.saved("runs"), job.step("id", uuid4), job.step("now", lambda: datetime.now(UTC))

    _, (first, second) = run_twice(body)
    assert (first[0], second[0]) == (1, 2) and first[1:] == second[1:] and isinstance(second[2], datetime)


@pytest.mark.parametrize(
    ("value", "problem"),
    [
        (float("nan"), "JSON"),
        (sqlite3, "has no JSON form"),
        ("x" * 65_535, "the limit is 65536"),
    ],
    ids=lambda value: type(value).__name__,
)
def test_a_value_without_a_json_form_fails_the_job_for_good(value, problem):
    job = millpond.Job.example(None)
    with pytest.raises(millpond.Reject, match=f'"s" cannot be saved: .*{problem}'):
        job.step("s", lambda: value)
    assert job.saved("s", "missing") == "missing"


def test_a_value_that_does_not_fit_its_stated_type_fails_the_job_for_good():
    with pytest.raises(millpond.Reject, match='"s" cannot be saved'):
        millpond.Job.example(None).step("s", lambda: (1, 2), type=Scan)


def test_a_step_beyond_the_limits_of_a_job_is_refused():
    job = millpond.Job.example(None, saved={str(number): 0 for number in range(1000)})
    with pytest.raises(millpond.Reject, match="1,000 names"):
        job.step("one more", pytest.fail)
    job = millpond.Job.example(None)
    with pytest.raises(millpond.Reject, match="the limit is 1048576"):
        for number in range(20):
            job.save(str(number), "x" * 60_000)


def test_a_misused_step_raises_an_error():
    job = millpond.Job.example(None, saved={"old": scan(), "text": "7"})
    assert job.step("old", pytest.fail, type=Scan) == scan()
    job.save("page", 1)
    cases = [
        ("already used the name", lambda: job.step("old", scan)),
        ("already used the name", lambda: job.save("old", 1)),
        ("already used the name", lambda: job.step("page", scan)),
        ("does not have its type", lambda: job.step("text", scan)),
        ("await job.astep", lambda: job.step("async", ascan)),
        ("takes a function", lambda: job.step("called", scan())),
        ("1 to 200 bytes", lambda: job.step("", scan)),
    ]
    for problem, call in cases:
        with pytest.raises((ValueError, TypeError, millpond.Error), match=problem):
            call()
    assert job.step("s", lambda: "a step that has failed may be called again")


def test_an_error_keeps_its_class_and_names_its_innermost_step():
    def body(job):
        try:
            job.step("outer", lambda: job.step("inner", lambda: 1 / 0))
        except ZeroDivisionError as error:
            raise LookupError("no price") from error

    assert run_twice(body)[0].error == 'LookupError: no price (in step "inner")'


TYPED = """
from typing import Any, assert_type
import millpond

app = millpond.App()

@app.task
def resize(photo: int) -> None: ...

async def fetch() -> bytes:
    return b""

async def work(job: millpond.Job[None]) -> None:
    assert_type(job.step("a", lambda: len("a")), int)
    assert_type(await job.astep("b", fetch), bytes)
    assert_type(job.saved("c", 0, type=int), int)
    assert_type(job.saved("c", type=str), str | None)
    assert_type(job.saved("c", 0), Any)
    assert_type(job.parts, millpond.PartCounts | None)
    done = resize.options(after=[resize.message(1), app.topic("t", str).message("a")], partial=True).send(2)
    assert_type([part async for part in done.aparts(state="failed")], list[millpond.Part])
    job.step("d", "text")  # type: ignore[arg-type]
"""


def test_the_type_checker_follows_steps_and_parts(tmp_path):
    (tmp_path / "typed.py").write_text(TYPED)
    command = [sys.executable, "-m", "mypy", "--strict", "typed.py"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout
