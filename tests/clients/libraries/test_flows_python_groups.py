"""Groups of the Python library, with a broker and live workers. FLOWS_SOAK=1 gives the larger ones their full size."""

import asyncio
import os
import sys

import millpond
import pytest

from flows_python_support import ONE_PROCESS, SUPERVISOR, seen, start_worker, with_short_leases
from flows_python_tasks import Photo, Tasks
from harness import wait_until
from http_support import Api
from sdk_support import environment, lose_response, refuse, stored

IS_SOAK = "FLOWS_SOAK" in os.environ
WAIT_S = 60


@pytest.fixture
def tasks(broker):
    return Tasks(broker.url)


def album(tasks, count, gate="", failures=0, **options):
    return tasks.publish.options(after=[tasks.resize.message(n, gate, failures) for n in range(count)], **options)


def photos(count):
    return [Photo(number) for number in range(count)]


def test_a_follow_up_completes_although_a_deployment_kills_its_parts(programs, broker, monkeypatch, tmp_path):
    done = album(with_short_leases(broker, monkeypatch), 3, gate="go").send("a")
    old = start_worker(programs, broker, SUPERVISOR)
    old.wait_for("part", 3)
    old.kill()
    status = done.status()
    assert (status.state, str(status.parts), status.parts.unfinished) == ("delayed", "0 of 3", 3)
    (tmp_path / "go").touch()
    new = start_worker(programs, broker, SUPERVISOR)
    assert done.result(WAIT_S) == photos(3) and seen(new, "follow-up", "parts") == ["3 of 3"]


def test_retries_and_repeated_acks_start_a_follow_up_once_and_never_early(programs, proxy, tasks):
    proxy.faults["settle"] = [lose_response] * 3
    done = album(tasks, 8, failures=2).send("a")
    worker = start_worker(programs, proxy)
    assert done.result(WAIT_S) == photos(8) and worker.stop() == 0
    before, *after = worker.output.split('"event": "follow-up"')
    assert before.count('"resized"') == 8 and len(after) == 1 and len(worker.events("part")) == 24


def test_a_follow_up_learns_that_an_operator_has_removed_a_part(programs, broker, tasks):
    strict, lenient = album(tasks, 2).send("strict"), album(tasks, 2, partial=True).send("lenient")
    for done in (strict, lenient):
        part = tasks.app.handle(list(done.parts())[1].id)
        assert part.status().part_of == millpond.PartOf(done.id, "tasks", "run") and part.cancel()
    worker = start_worker(programs, broker)
    assert lenient.result(WAIT_S) == photos(1)
    with pytest.raises(millpond.JobFailed, match="1 of 2 parts"):
        strict.result(WAIT_S)
    assert seen(worker, "follow-up", "parts") == ["1 of 2, 1 removed"]
    [removed] = strict.parts(state="failed")
    with pytest.raises(millpond.JobCancelled):
        removed.result()


def test_parts_that_could_merge_are_refused_and_equal_ones_all_run(programs, broker, tasks):
    with pytest.raises(ValueError, match="a part cannot have unique"):
        tasks.publish.options(after=[tasks.resize.options(idempotency_key="k", unique=True).message(0)]).send("a")
    equal = tasks.publish.options(after=[tasks.resize.message(0)] * 3).send("equal")
    keyed = tasks.publish.options(after=[tasks.resize.options(part_key="k").message(0)] * 3).send("keyed")
    part = {"topic": "images", "payload": "{}", "idempotency_key": "k", "unique": True}
    Api(broker).refused(400, "POST", "/v1/groups", {"topic": "tasks", "payload": "{}", "after": {"parts": [part]}})
    start_worker(programs, broker)
    assert (equal.result(WAIT_S), keyed.result(WAIT_S)) == (photos(1) * 3, photos(1))


def test_a_failed_part_brings_its_follow_up_to_on_dead(programs, broker, tasks, tmp_path):
    (tmp_path / "broken-1").touch()
    done = album(tasks, 3).send("a")
    worker = start_worker(programs, broker, SUPERVISOR)
    [dead] = worker.wait_for("dead")
    assert (dead["task"], dead["error"], dead["parts"]) == ("publish", "1 of 3 parts died", "2 of 3, 1 dead")
    assert done.status().state == "dead" and not worker.events("follow-up")
    [failed] = done.parts(state="dead")
    with pytest.raises(millpond.JobFailed, match="bad photo"):
        failed.result()


def test_retrying_a_failed_tree_repeats_only_the_failures(programs, broker, tasks, tmp_path):
    (tmp_path / "broken-1").touch()
    done = tasks.publish.options(after=[album(tasks, 3).message("inner"), tasks.resize.message(9)]).send("outer")
    worker = start_worker(programs, broker)
    assert str(done.wait(WAIT_S).parts) == "1 of 2, 1 dead"
    (tmp_path / "broken-1").unlink()
    assert done.retry() and done.result(WAIT_S) == [Photo(9)]
    assert sorted(seen(worker, "part", "number")) == [0, 1, 1, 2, 9]
    assert seen(worker, "follow-up", "name") == ["inner", "outer"]


def test_cancelling_a_follow_up_cancels_all_its_parts(programs, broker, tasks):
    delayed = tasks.publish.options(after=[tasks.resize.options(delay=3600).message(1)]).message("inner")
    done = tasks.publish.options(after=[tasks.resize.message(0, "never"), delayed]).send("outer")
    worker = start_worker(programs, broker)
    worker.wait_for("part")
    assert not done.run_now() and not done.reschedule(delay=0) and done.cancel()
    wait_until(lambda: tasks.app.queue("images").counts().cancelled == 2)
    assert [part.state for part in done.parts()] == ["removed"] * 2 and not worker.events("follow-up")


def test_an_interrupted_fan_out_stores_all_its_parts_once_or_none(programs, broker, proxy):
    tasks, api = Tasks(proxy.url), Api(broker)
    first = album(tasks, 1).send("creates the queues")
    proxy.faults["groups"] = [lose_response, refuse(503, 2), lose_response]
    done = album(tasks, 20).send("repeated")
    assert not done.duplicate and not proxy.faults["groups"] and len(stored(api, "images")) == 21

    proxy.faults["groups"] = [lose_response] * 100
    hasty = Tasks(proxy.url, send_timeout=0.2)
    with pytest.raises(millpond.SendError) as failure:
        album(hasty, 2).send("ambiguous")
    proxy.faults.clear()
    # On a busy machine, the send times out before the proxy has forwarded it.
    wait_until(lambda: len(stored(api, "tasks")) == 3)
    assert (
        failure.value.ambiguous and album(tasks, 2, idempotency_key=failure.value.idempotency_key).send("a").duplicate
    )

    orphan = tasks.app.topic("images").message({}, subscription="missing")
    with pytest.raises(millpond.SendError, match=r"was not stored: .*start their workers first"):
        tasks.publish.options(after=[tasks.resize.message(0), orphan]).send("refused")
    assert (len(stored(api, "images")), len(stored(api, "tasks"))) == (23, 3)
    start_worker(programs, broker)
    assert (first.result(WAIT_S), done.result(WAIT_S)) == (photos(1), photos(20))


@pytest.mark.parametrize("command", [SUPERVISOR, ONE_PROCESS], ids=["supervisor", "one_process"])
def test_nested_follow_ups_run_once_each(programs, proxy, tasks, command):
    proxy.faults["ack-and-publish"] = [lose_response]
    deep = tasks.resize.message(0)
    for level in range(3):
        deep = tasks.publish.options(after=[deep]).message(f"level {level}")
    done = tasks.publish.options(after=[deep, tasks.add_album.message("joined", 2), album(tasks, 0).message("empty")])
    done = done.send("outer")
    worker = start_worker(programs, proxy, command)
    assert str(done.wait(WAIT_S).parts) == "4 of 4" and done.result(0) == [] and worker.stop() == 0
    *inner, last = seen(worker, "follow-up", "name")
    assert (sorted(inner), last) == (["empty", "joined", "level 0", "level 1", "level 2"], "outer")


@pytest.mark.timeout(3600 if IS_SOAK else 120)
def test_many_large_groups_fit_the_smallest_memory_budget(programs, start_broker):
    broker = start_broker(config='memory.budget_bytes = "192MiB"\n')
    tasks, (groups, parts) = Tasks(broker.url), (100, 999) if IS_SOAK else (4, 50)
    sent = tasks.publish.send_many(album(tasks, parts).message(str(number)) for number in range(groups))
    peak = broker.resident_bytes()
    start_worker(programs, broker, SUPERVISOR)
    for done in sent:
        assert done.result(3000) == photos(parts)
        peak = max(peak, broker.resident_bytes())
    print(f"the broker's peak was {peak >> 20} MiB")
    assert peak < 192 << 20


def test_results_reach_a_follow_up_after_the_history_has_ended(programs, start_broker):
    broker = start_broker(args=["--manual-clock"])
    tasks, api = Tasks(broker.url), Api(broker)
    slow = tasks.resize.options(delay=3 * 86_400).message(1)
    done, ordinary = tasks.publish.options(after=[tasks.resize.message(0), slow]).send("a"), tasks.resize.send(2)
    late = tasks.publish.options(after=[slow], after_timeout=3600).send("late")
    worker = start_worker(programs, broker)
    wait_until(lambda: done.status().parts.succeeded and ordinary.status().finished)
    assert worker.stop() == 0
    api.ok("POST", "/v1/clock/advance", {"by": "4d"})
    wait_until(lambda: ordinary.status().state == "forgotten")
    assert "unfinished after 1h" in late.wait(WAIT_S).error
    start_worker(programs, broker)
    assert done.result(WAIT_S) == photos(2)


@pytest.mark.timeout(3600 if IS_SOAK else 120)
def test_a_growing_crawl_survives_kills_of_workers_and_the_broker(programs, broker, monkeypatch, tmp_path):
    tasks = with_short_leases(broker, monkeypatch)
    pages, kills = (6_000, 12) if IS_SOAK else (60, 2)
    done = tasks.index.options(after=[tasks.crawl.options(part_key="0").message(0, pages, pages // kills)]).send()
    worker = start_worker(programs, broker, SUPERVISOR)
    for kill in range(kills):
        wait_until(lambda: any(one.events("gate", number=kill) for one in programs.started), 600)  # noqa: B023
        assert done.status().state == "delayed"
        victim = worker if kill % 2 else broker
        victim.kill()
        (tmp_path / f"gate-{kill}").touch()
        if victim is broker:
            broker.start()
        else:
            worker = start_worker(programs, broker, ONE_PROCESS if kill % 4 == 1 else SUPERVISOR)
    assert sorted(done.result(600)) == list(range(pages))
    assert {parts for one in programs.started for parts in seen(one, "index", "parts")} == {f"{pages} of {pages}"}


def test_async_code_sends_groups_among_other_jobs_and_pages_through_parts(broker, tasks):
    async def main():
        messages = [tasks.publish.message("a"), album(tasks, 2).message("b"), tasks.publish.message("c")]
        sent = [*await tasks.publish.asend_many(messages), await album(tasks, 999).asend("d")]
        assert [one.offset for one in sent] == [0, 1, 2, 3]
        return [(await one.astatus()).parts for one in sent], [part async for part in sent[3].aparts()]

    counts, parts = asyncio.run(main())
    assert [one and one.total for one in counts] == [None, 2, None, 999]
    assert [part.index for part in parts] == list(range(999))
    with pytest.raises(millpond.JobTimeout):
        parts[0].result()


def test_a_broker_without_groups_is_named_as_the_cause(proxy):
    proxy.hidden.add("/v1/groups")
    with pytest.raises(millpond.SendError, match=r"was not stored: .* upgrade the broker"):
        album(Tasks(proxy.url), 1).send("a")


def test_the_test_broker_runs_a_group_that_an_ack_starts_and_that_grows_by_pages(millpond_broker):
    app, totals = millpond.App(), []
    audit = app.topic("audit", str)
    audit.handler("log")(lambda job: totals.append(job.part_of.topic))

    @app.queue("elsewhere").task
    def square(number: int) -> int:
        return number * number

    @app.task
    def page(start: int) -> None:
        for number in range(start, start + 2):
            square.options(join=True).send_on_ack(number)
        if start < 4:
            page.options(join=True).send_on_ack(start + 2)

    @app.task
    def total() -> None:
        totals.append(sum(part.result() or 0 for part in millpond.current_job().part_results()))

    parts = [page.message(0), audit.message("started", subscription="log")]
    app.task(lambda: total.options(after=parts).send_on_ack(), name="start").send()
    millpond_broker.drain(app)
    assert totals == ["tasks", 55]


def test_large_results_arrive_page_by_page_and_a_missing_one_says_why(millpond_broker):
    app = millpond.App()
    text = app.task(lambda size: "x" * size, name="text")
    sizes = [*range(60_000, 60_020), 70_000]
    done = text.options(after=map(text.message, sizes)).send(0)
    millpond_broker.drain(app)
    *kept, lost = done.parts()
    assert [len(part.result()) for part in kept] == sizes[:-1]
    with pytest.raises(millpond.ResultLost, match="the limit is 65536"):
        lost.result()


DJANGO = """
from contextlib import suppress

import django
from django.conf import settings
from django.db import transaction

database = {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}
settings.configure(INSTALLED_APPS=["millpond.django"], DATABASES={"default": database})
django.setup()
from millpond.django import app

resize = app.queue("images").task(lambda number: None, name="resize", remote=True)
publish = app.task(lambda name: None, name="publish", remote=True)
for name in ("rolled back", "committed"):
    with suppress(ZeroDivisionError), transaction.atomic():
        transaction.on_commit(lambda: publish.options(after=map(resize.message, range(2))).send(name))
        1 / (name == "committed")
"""


def test_django_sends_a_group_only_after_its_commit(programs, broker):
    worker = start_worker(programs, broker)
    assert programs.start([sys.executable, "-c", DJANGO], environment(broker)).wait() == 0
    assert worker.wait_for("follow-up") == [{"event": "follow-up", "name": "committed", "parts": "2 of 2"}]
    assert Tasks(broker.url).app.queue("images").counts() == millpond.Counts(succeeded=2)


def test_a_hook_for_dead_jobs_is_told_why_it_has_no_current_job(millpond_broker):
    app, errors = millpond.App(), []

    @app.task
    def work() -> None:
        raise millpond.Reject("bad photo")

    @app.queue("tasks").on_dead
    def report(dead: millpond.DeadJob) -> None:
        try:
            millpond.current_job()
        except millpond.Error as error:
            errors.append(str(error))

    work.send()
    millpond_broker.drain(app)
    assert len(errors) == 1 and "in an on_dead hook, use its argument" in errors[0]
