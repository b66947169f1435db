"""Handles and counts in Python. sdk/typescript/handles.test.js has the same cases."""

import asyncio
import dataclasses
import json
import pickle
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta
from decimal import Decimal

import millpond
import pytest

from harness import CLIENTS
from http_support import Api
from sdk_support import blocks, environment, lose_response, refuse

RUN = "/v1/topics/tasks/subscriptions/run"


@dataclasses.dataclass
class Invoice:
    total: Decimal
    at: datetime


NOON = datetime(2027, 1, 1, 12, tzinfo=UTC)


class Shop:
    def __init__(self, *api):
        self.app = millpond.App(*api)
        self.queue = self.app.queue("tasks", backoff_fixed=60)

        @self.app.task(max_attempts=2)
        def bill(cents: int) -> Invoice:
            if cents < 0:
                raise ValueError("negative")
            return Invoice(Decimal(cents) / 100, NOON)

        @self.app.task
        def repeat(count: int) -> str:
            return "x" * count

        self.bill, self.repeat = bill, repeat


@pytest.fixture
def shop():
    return Shop()


def test_a_send_has_an_id_and_keeps_its_released_shape(shop, millpond_broker):
    orders, seen = shop.app.topic("orders"), []
    orders.handler("billing")(lambda job: seen.append(job.id))
    sent, repeated = (orders.send(1, idempotency_key="k") for _ in range(2))
    assert (sent, repr(sent)) == (millpond.Sent(0, False), "Sent(offset=0, duplicate=False)")
    assert dataclasses.astuple(repeated) == (0, True)
    millpond_broker.drain(shop.app)
    assert [sent.id] == [repeated.id] == [pickle.loads(pickle.dumps(sent)).id] == seen
    assert orders.handle(sent.id).wait(0).state == orders.handle(idempotency_key="k").status().state == "succeeded"
    assert orders.counts("billing") == millpond.Counts(succeeded=1)


def test_a_handle_says_where_its_id_is(millpond_recorder):
    @millpond.App().task
    def work() -> None: ...

    sent, handle = work.options(idempotency_key="x").send(), work.handle(idempotency_key="x")
    with pytest.raises(AttributeError, match=r"use status\(\)\.id"):
        _ = handle.id  # type: ignore[attr-defined]
    with pytest.raises(AttributeError, match="'Handle' object has no attribute 'state'"):
        _ = handle.state  # type: ignore[attr-defined]
    assert handle.status().id == sent.id


def test_a_result_has_its_type_and_every_other_end_its_error(shop, millpond_broker):
    good, bad = shop.bill.options(idempotency_key="7").send(250), shop.bill.send(-1)
    later, large = shop.bill.options(delay=3600).send(1), shop.repeat.send(70_000)
    with pytest.raises(TimeoutError, match="is still ready: the subscription does not exist"):
        good.result(0.05)
    millpond_broker.drain(shop.app)
    for handle in (good, Shop().bill.handle(good.id), shop.bill.handle(idempotency_key="7")):
        assert handle.result(0) == Invoice(Decimal("2.5"), NOON)
    assert shop.app.handle(good.id).result(0)["total"] == "2.5"
    assert shop.repeat.handle(idempotency_key="7").status().state == "unknown"
    assert (bad.status().state, bad.status().failures, later.status().state) == ("retrying", 1, "delayed")
    assert later.status().due - bad.status().due > timedelta(minutes=50)
    assert shop.queue.counts() == millpond.Counts(delayed=1, retrying=1, succeeded=2)

    foreign = shop.repeat.handle(later.id)
    for call in (foreign.cancel, lambda: foreign.wait(600)):
        with pytest.raises(millpond.JobUnknown):
            call()
    assert later.status().state == "delayed"

    @millpond.App().task(name="bill")
    def changed() -> str: ...

    millpond_broker.drain(shop.app, advance=120)
    assert (later.cancel(), later.cancel(), good.cancel(), bad.cancel()) == (True, True, False, False)
    for handle, error, text in [
        (bad, millpond.JobFailed, "is dead: ValueError: negative"),
        (later, millpond.JobCancelled, "was cancelled"),
        (large, millpond.ResultLost, "its result was not kept"),
        (changed.handle(good.id), millpond.ResultLost, "does not have the task's type"),
        (shop.repeat.handle(good.id), millpond.JobUnknown, "no job of the task repeat"),
        (shop.repeat.handle(bad.id), millpond.JobUnknown, "no job of the task repeat"),
        (shop.bill.handle("nonsense"), millpond.JobUnknown, "not the ID of a job"),
        (shop.bill.handle(good.id[:-2] + "ff"), millpond.JobUnknown, "is unknown"),
    ]:
        with pytest.raises(error, match=text) as raised:
            handle.result(600)
        assert pickle.loads(pickle.dumps(raised.value)).status == handle.status()

    millpond_broker.drain(shop.app, advance=timedelta(days=2))
    with pytest.raises(millpond.JobUnknown, match=r"is forgotten.*millpond topic update tasks --history"):
        good.result(600)


def test_a_job_is_cancelled_before_any_worker_has_started_or_while_it_runs(broker):
    shop, api = Shop(broker.url), Api(broker)
    early, running = shop.bill.send_many(shop.bill.message(cents) for cents in (1, 2))
    assert early.cancel()
    [message] = api.ok("POST", f"{RUN}/take", {"count": 2})["messages"]
    api.ok("POST", f"{RUN}/settle", [{"receipt": message["receipt"], "outcome": "extend", "progress": {"done": 3}}])
    assert (running.status().state, running.status().progress) == ("running", {"done": 3})
    assert (running.cancel(), running.cancel(running=True), running.status().state) == (False, True, "cancelled")
    with pytest.raises(millpond.JobUnknown):
        shop.bill.handle(idempotency_key="in the outbox").cancel()
    for mistake in ({}, {"id": 7}, {"id": early.id, "idempotency_key": "7"}):
        with pytest.raises(TypeError):
            shop.bill.handle(**mistake)


def test_a_cancel_that_may_not_create_the_subscription_names_the_scope(secured):
    api = Api(secured)
    api.ok("PUT", "/v1/topics/tasks")
    token = api.ok("PUT", "/v1/tokens/web", {"allow": ["publish:tasks", "read:tasks"]})["token"]

    @millpond.App(api=secured.url, token=token).task
    def remind() -> None: ...

    with pytest.raises(millpond.Error, match="scope admin"):
        remind.send().cancel()

    script = """
        import { Millpond } from "millpond";
        const [api, token] = process.argv.slice(1);
        await (await new Millpond({ api, token, startWorkers: false }).task("remind").send({})).cancel();
    """
    command = ["node", "--input-type=module", "-e", script, secured.url, token]
    assert "scope admin" in subprocess.run(command, cwd=CLIENTS, capture_output=True, text=True).stderr


def test_waits_and_cancels_outlast_faults_and_name_an_old_broker(broker, proxy):
    shop = Shop(proxy.url)
    shop.queue._router.spec.declare(shop.app._client.transport)
    job = shop.bill.send(1)
    proxy.faults["edit"] = [lose_response]
    assert job.cancel()
    proxy.faults["state"] = [lose_response, refuse(503, 3), refuse(429, 21)]
    assert (job.wait(60).state, proxy.faults["state"]) == ("cancelled", [])
    no_route = json.dumps({"code": 48, "class": "request_fatal", "message": "there is no such route"}).encode()
    proxy.faults["state"] = proxy.faults["counts"] = [lambda forward: (404, no_route)] * 2
    for call in (job.status, shop.queue.counts):
        with pytest.raises(millpond.Error, match="upgrade the broker"):
            call()


def test_a_handle_follows_a_debounce(shop, millpond_broker):
    sender = shop.bill.options(coalesce_key="cart", debounce=5)
    first, _, last = (sender.send(cents) for cents in (100, 200, 300))
    assert (first.status().id, first.status().state) == (last.id, "delayed")
    with ThreadPoolExecutor() as pool:
        waiting = pool.submit(first.result, 60)
        millpond_broker.drain(shop.app)
        sender.send(400)
        millpond_broker.drain(shop.app, advance=10)
        assert waiting.result().total == 4
    first = sender.send(500)
    last = sender.send(600)
    assert first.cancel() and last.status().state == "cancelled"


def test_async_waits_share_no_pool_and_wait_for_jobs_that_have_not_arrived(broker):
    shop = Shop(broker.url)

    async def main():
        asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(4))
        handles = [shop.repeat.handle(idempotency_key=str(count)) for count in range(20)]
        results = asyncio.gather(*(handle.aresult(100) for handle in handles))
        with pytest.raises(millpond.JobUnknown, match="has not arrived"):
            await handles[0].await_finished(0.1)
        assert (await handles[0].astatus()).state == "unknown"
        later = await shop.repeat.options(delay=3600).asend(1)
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(later.aresult(3600), 0.1)
        assert await later.acancel()
        worker = asyncio.create_task(shop.app.work(stop := asyncio.Event()))
        for count in range(20):
            await shop.repeat.options(idempotency_key=str(count)).asend(count)
        assert await results == ["x" * count for count in range(20)]
        assert await shop.queue.acounts() == millpond.Counts(succeeded=20, cancelled=1)
        stop.set()
        await worker

    asyncio.run(main())
    for thread in threading.enumerate():
        if thread.name == "millpond wait":
            thread.join(10)
            assert not thread.is_alive()


def test_a_recorder_gives_handles_and_results(shop, millpond_recorder):
    good, unwanted = shop.bill.options(idempotency_key="7").send(250), shop.bill.send(1)
    large, bad = shop.repeat.send(70_000), shop.bill.send(-1)
    with pytest.raises(millpond.JobTimeout, match="when the test calls its run"):
        good.result(600)
    assert unwanted.cancel()
    with pytest.raises(ValueError):
        millpond_recorder.run(shop.app)
    assert shop.bill.handle(good.id).result(0) == shop.bill.handle(idempotency_key="7").result(0)
    assert (good.result(0), good.cancel()) == (Invoice(Decimal("2.5"), NOON), False)
    with pytest.raises(millpond.JobCancelled):
        unwanted.result(600)
    with pytest.raises(millpond.ResultLost):
        large.result(600)
    with pytest.raises(millpond.JobFailed, match="negative"):
        bad.result(600)
    with pytest.raises(millpond.JobUnknown):
        shop.repeat.handle(idempotency_key="7").result(600)
    assert shop.repeat.handle(good.id).status().state == shop.bill.handle("nonsense").status().state == "unknown"


def test_an_id_is_found_on_any_cluster_and_is_not_unknown_while_one_is_down(start_broker):
    home, far = start_broker(), start_broker()
    clusters = {"eu": {"api": far.url}}
    app = millpond.App(home.url, clusters=clusters)
    job = app.queue("mail", cluster="eu").task(lambda: None, name="welcome").send()
    missing = "f" * 8 + job.id[8:]
    assert app.handle(job.id, cluster="default").status().state == app.handle(missing).status().state == "unknown"
    assert job.cancel() and app.handle(job.id).wait(60).state == "cancelled"
    partial = millpond.App("http://127.0.0.1:1", clusters=clusters, send_timeout=2)
    assert partial.handle(job.id).status().state == "cancelled"
    with pytest.raises(millpond.Unavailable):
        partial.handle(missing).status()


@pytest.mark.parametrize(
    ("settings", "history_ms"),
    [({}, 86_400_000), ({"history": "7d"}, 604_800_000), ({"retention": "7d"}, None)],
)
def test_a_queue_gets_a_history_only_if_it_has_none(shop, millpond_broker, caplog, settings, history_ms):
    shop.app.request("PUT", "/v1/topics/tasks", settings)
    for _ in range(2):
        millpond_broker.drain(shop.app)
        assert shop.app.request("GET", "/v1/topics/tasks")["rules"]["history_ms"] == history_ms
    assert "as in the code" not in caplog.text


def test_an_operators_settings_stay_and_max_attempts_is_called_a_cap(shop, millpond_broker, caplog):
    millpond_broker.drain(shop.app)
    shop.app.request("PATCH", RUN, {"max_attempts": 5})
    shop.app.request("PATCH", "/v1/topics/tasks", {"history": "0s"})
    millpond_broker.drain(shop.app)
    assert shop.app.request("GET", "/v1/topics/tasks")["rules"]["history_ms"] is None
    assert "tasks/run: max_attempts is 5, which caps the attempts of its tasks" in caplog.text


def test_mistakes_are_refused_by_name_before_any_request(shop):
    with pytest.raises(TypeError, match="'rate_perkey' is not a setting of the queue mail"):
        shop.app.queue("mail", rate_perkey="1/s")
    with pytest.raises(TypeError, match="'histroy' is not a setting of the topic of the queue mail"):
        shop.app.queue("mail", topic={"histroy": 60})
    with pytest.raises(ValueError, match=r"^at is .* 366 days"):
        shop.bill.options(at=datetime.now(UTC) + timedelta(367)).send(1)


def test_the_guides_example_gets_its_result_from_a_worker(broker, programs, tmp_path):
    (tmp_path / "sums.py").write_text(blocks("docs/use/manage-jobs.md", "python")[0])
    sender = programs.start([sys.executable, "sums.py"], environment(broker))
    programs.start([sys.executable, "-m", "millpond", "work", "sums"], environment(broker))
    assert (sender.wait(), sender.output) == (0, "5\n"), sender.log
