"""Checks a broker with more queues than a status lists or its memory holds, and with more segments than open files."""

import json
import shlex
from collections.abc import Callable
from pathlib import Path

from harness import Broker, wait_until
from http_support import BILLING, ORDERS, Api, metric
from push_support import Receiver
from sqs_support import error_code, fetch, keys_of, signed

Start = Callable[..., Broker]

# Each has a dead-letter topic, and all of those sort before `orders`.
OTHERS = 5000


def test_a_queue_after_thousands_is_watched_and_stays_served_under_a_smaller_budget(
    start_broker: Start, receiver: Receiver, tmp_path: Path
) -> None:
    broker = start_broker(config='memory.budget_bytes = "512MiB"\n')
    topics = tmp_path / "topics.toml"
    topics.write_text("[topics.a]\n" + "".join(f"[topics.a.subscriptions.s{n}]\n" for n in range(OTHERS)))
    broker.cli("apply", "--file", str(topics))
    api = Api(broker).with_billing()
    api.ok("POST", f"{BILLING}/pause")
    api.publish("order")

    assert "paused" in [finding["code"] for finding in broker.cli("doctor")["findings"]]
    overview = api.ok("GET", "/v1/overview?search=billing")
    assert (overview["totals"]["subscriptions"], overview["totals"]["backlog"]) == (OTHERS + 1, 1)
    assert [row["name"] for row in overview["attention"] + overview["subscriptions"]] == ["billing", "billing"]
    assert [row["backlog"] for row in api.ok("GET", "/v1/overview/topics?search=orders")["topics"]] == [1]

    hook = receiver.endpoint()
    assert broker.stop() == 0
    smaller = broker.config.read_text().replace("512MiB", "192MiB")
    broker.config.write_text(f'{smaller}alerts.webhook_url = "{hook.url}"\nalerts.delay_ms = 100\n')
    broker.start()

    def posted() -> set[str]:
        return {alert["code"] for call in list(hook.calls) for alert in json.loads(call.body)["alerts"]}

    wait_until(lambda: posted() >= {"paused", "too_many_queues"}, 60)
    for path in ("/v1/topics/new", f"{ORDERS}/subscriptions/new"):
        assert "memory.budget_bytes" in api.refused(409, "PUT", path)
    create = signed(keys_of(broker), broker.url, '{"QueueName": "new"}', "CreateQueue")
    assert error_code(fetch(create)) == (403, "OverLimit")
    api.ok("POST", f"{BILLING}/resume")
    assert len(api.take()) == 1


def test_a_backlog_of_more_segments_than_open_files_is_stored_recovered_and_delivered(tmp_path: Path) -> None:
    files, messages = 64, 70
    broker = Broker(tmp_path)
    broker.config.write_text('log.segment_bytes = "1MiB"\ndisk.reserve_bytes = "8MiB"\nlog.mmap = false\n')
    limited = tmp_path / "limited"
    limited.write_text(f'#!/bin/sh\nulimit -n {files}\nexec {shlex.quote(broker.binary)} "$@"\n')
    limited.chmod(0o755)
    broker.binary = str(limited)
    try:
        broker.start()
        api = Api(broker).with_billing()
        for _ in range(messages):
            assert api.send("POST", f"{ORDERS}/messages", b"x" * 600_000).status_code == 200
        assert metric(broker, "millpond_log_segments") > files
        broker.kill()
        broker.start()
        for offset in range(messages):
            (taken,) = api.take()
            assert taken["offset"] == offset
            api.settle(taken, "ack")
    finally:
        broker.kill()
