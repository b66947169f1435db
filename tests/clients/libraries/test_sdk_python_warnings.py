"""A Python client warns of a problem once, however many calls meet it."""

import asyncio
import time

import millpond


def test_delayed_waits_share_a_warning(broker, caplog, monkeypatch):
    interval_s = 0.5
    monkeypatch.setattr("millpond._handle._WARNING_S", interval_s)
    task = millpond.App(broker.url).task(lambda: None, name="run")
    task.send()

    async def wait_until_warned():
        waits = [asyncio.create_task(task.handle(idempotency_key=str(key)).aresult(60)) for key in range(100)]
        while "still waiting" not in caplog.text and not waits[0].done():
            await asyncio.sleep(interval_s)
        await asyncio.sleep(interval_s)

    started_at = time.monotonic()
    asyncio.run(wait_until_warned())
    assert 1 <= caplog.text.count("still waiting") <= (time.monotonic() - started_at) / interval_s


def test_a_ca_argument_without_tls_gets_a_warning(broker, caplog, monkeypatch):
    monkeypatch.setenv("MILLPOND_CA", "for-commands.pem")
    app = millpond.App(broker.url, clusters={"plain": {"api": broker.url, "ca": "ca.pem"}})
    for topic in [app.topic("a"), app.topic("b", cluster="plain")] * 2:
        topic.send(1)
    assert caplog.text.count("ca has no effect") == 1 and "the cluster plain" in caplog.text
