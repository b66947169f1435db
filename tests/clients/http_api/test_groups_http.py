"""Groups of jobs over HTTP: a follow-up runs after its parts, and never early, whatever an operator or a token does."""

import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from harness import Broker, Cluster, wait_until
from http_support import Api
from push_support import Held, Hook
from sqs_support import Queue, connect

TRACE = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01"
HOUR_MS = 3_600_000


def run(topic: str) -> str:
    return f"/v1/topics/{topic}/subscriptions/run"


def photo(payload: Any = "p", **fields: Any) -> dict[str, Any]:
    return {"topic": "photos", "payload": payload, **fields}


def album(parts: list[Any], after: dict[str, Any] | None = None, **fields: Any) -> dict[str, Any]:
    return {"topic": "albums", "payload": "a", "after": {"parts": parts, **(after or {})}, **fields}


class Shop(Api):
    """Runs follow-ups in the queue `albums`, and their parts in `photos`."""

    def with_queues(self) -> "Shop":
        for topic in ("albums", "photos"):
            self.ok("PUT", f"/v1/topics/{topic}", {"history": "1h"})
            self.ok("PUT", run(topic))
        return self

    def start(self, parts: int = 2, **after: Any) -> str:
        return str(self.ok("POST", "/v1/groups", album([photo(n) for n in range(parts)], after))["id"])

    def lease(self, topic: str, count: int = 1) -> list[Any]:
        """Waits for exactly this many jobs."""
        jobs: list[Any] = []
        while len(jobs) < count:
            taken = self.ok("POST", f"{run(topic)}/take", {"count": count - len(jobs), "wait": "20s", "lease": "12h"})
            assert taken["messages"], f"{topic} had only {len(jobs)} jobs"
            jobs += taken["messages"]
        return jobs

    def end(self, topic: str, job: Any, outcome: str = "ack", **fields: Any) -> None:
        settlement = {"receipt": job["receipt"], "outcome": outcome, **fields}
        assert self.ok("POST", f"{run(topic)}/settle", [settlement])["settled"] == 1

    def state(self, job_id: str, wait: str = "0s") -> Any:
        return self.ok("GET", "/v1/messages/state", params={"id": job_id, "wait": wait, "subscription": "run"})

    def parts(self, job_id: str, **query: Any) -> Any:
        return self.ok("GET", "/v1/messages/parts", params={"id": job_id, **query})

    def states(self, job_id: str) -> list[str]:
        return [part["state"] for part in self.parts(job_id)["parts"]]

    def stored(self) -> list[int]:
        return [len(self.ok("GET", f"/v1/topics/{topic}/messages")["messages"]) for topic in ("albums", "photos")]

    def advance(self, ms: int) -> None:
        self.ok("POST", "/v1/clock/advance", {"by_ms": ms})

    def finished(self, bulk_action: Any) -> Any:
        def probe() -> Any:
            found = self.ok("GET", f"/v1/jobs/{bulk_action['job']}")
            return found if found["state"] == "finished" else None

        return wait_until(probe)

    def assert_waits(self, job_id: str) -> None:
        assert self.ok("POST", f"{run('albums')}/take")["messages"] == []
        assert self.state(job_id)["state"] == "delayed"

    def dead_group(self) -> str:
        """Returns a follow-up that has died, because the second of its two parts did."""
        follow_up = self.start()
        first, second = self.lease("photos", 2)
        self.end("photos", first, result="kept")
        self.end("photos", second, "reject", reason="blurred")
        assert self.state(follow_up, wait="20s")["state"] == "dead"
        return follow_up


@pytest.fixture
def timed(start_broker: Callable[..., Broker]) -> Broker:
    return start_broker(args=["--manual-clock"])


@pytest.fixture
def shop(timed: Broker) -> Shop:
    return Shop(timed).with_queues()


def scoped(broker: Broker, *scopes: str) -> Shop:
    name = "-".join(scopes).replace(":", ".")
    return Shop(broker, Api(broker).ok("PUT", f"/v1/tokens/{name}", {"allow": scopes})["token"])


def counts(parts: Any) -> tuple[int, ...]:
    assert parts["failed"] == parts["dead"] + parts["removed"]
    return tuple(parts[name] for name in ("total", "succeeded", "dead", "removed", "unfinished"))


def test_a_follow_up_runs_after_its_parts_and_reads_their_results_across_kills(timed: Broker, shop: Shop) -> None:
    parts = [photo(n, headers={"millpond-task": f"resize{n}"}) for n in range(3)]
    started = shop.ok("POST", "/v1/groups", album(parts), headers={"traceparent": TRACE})
    follow_up = started["id"]
    assert (started["offset"], started["duplicate"]) == (0, False) and started["published_at"]
    jobs = shop.lease("photos", 3)
    for job in jobs:
        assert job["part_of"] == {"id": follow_up, "topic": "albums", "subscription": "run"} and "parts" not in job
        assert job["headers"]["traceparent"] == TRACE
    shop.end("photos", jobs[2], result={"z": 1, "result": None})
    shop.end("photos", jobs[0], result="first")
    timed.kill()
    timed.start()

    shop.assert_waits(follow_up)
    explained = shop.ok("GET", f"{run('albums')}/messages/0/explain")
    assert explained["reasons"][0]["code"] == "parts" and "2 of 3" in explained["reasons"][0]["text"]
    assert counts(explained["parts"]) == (3, 2, 0, 0, 1) and explained["part_of"] is None
    assert shop.state(jobs[1]["id"])["part_of"]["id"] == follow_up
    shop.end("photos", jobs[1])
    timed.kill()
    timed.start()

    [job] = shop.lease("albums")
    assert job["id"] == follow_up and counts(job["parts"]) == (3, 3, 0, 0, 0) and "part_of" not in job
    listed = shop.parts(follow_up, results="true")["parts"]
    assert [(it["index"], it["id"], it["task"]) for it in listed] == [
        (n, jobs[n]["id"], f"resize{n}") for n in range(3)
    ]
    assert [it["result"] for it in listed] == ["first", None, {"z": 1, "result": None}]
    assert [it["result"] for it in shop.parts(follow_up)["parts"]] == [None] * 3


def test_an_ordinary_job_shows_no_group_and_an_empty_group_runs_at_once(shop: Shop) -> None:
    plain = shop.ok("POST", "/v1/topics/photos/messages", b"x")["id"]
    assert not {"parts", "part_of"} & set(shop.lease("photos")[0])
    assert (shop.state(plain)["parts"], shop.state(plain)["part_of"]) == (None, None)
    assert "no parts" in shop.refused(404, "GET", f"/v1/messages/parts?id={plain}")
    assert "ID" in shop.refused(404, "GET", "/v1/messages/parts?id=00000000-0000-8fff-8000-000000000000")
    assert "UUID" in shop.refused(400, "GET", "/v1/messages/parts?id=7")
    follow_up = shop.start(0)
    assert counts(shop.lease("albums")[0]["parts"]) == (0, 0, 0, 0, 0)
    assert shop.parts(follow_up)["parts"] == []


def test_the_key_of_the_follow_up_deduplicates_the_whole_group(shop: Shop) -> None:
    group = album([photo(), photo()], idempotency_key="k")
    first, second = (shop.ok("POST", "/v1/groups", group) for _ in range(2))
    assert second == first | {"duplicate": True, "published_at": None}
    assert shop.stored() == [1, 2]


def test_a_retry_of_a_dead_follow_up_repeats_only_its_dead_parts(shop: Shop) -> None:
    follow_up = shop.dead_group()
    assert shop.state(follow_up)["error"] == "1 of 2 parts died"
    assert shop.ok("GET", f"{run('albums')}/dead")[0]["error"] == "1 of 2 parts died"
    [failed] = shop.parts(follow_up, state="failed")["parts"]
    assert (failed["index"], failed["state"], failed["error"]) == (1, "dead", "blurred")
    shop.finished(shop.ok("POST", f"{run('albums')}/dead/redrive"))
    [again] = shop.lease("photos")
    assert again["id"] == failed["id"]
    shop.assert_waits(follow_up)
    shop.end("photos", again, result="sharp")
    assert shop.lease("albums")[0]["id"] == follow_up
    assert [it["result"] for it in shop.parts(follow_up, results="true")["parts"]] == ["kept", "sharp"]


def test_the_deadline_kills_a_follow_up_unless_it_is_partial(shop: Shop) -> None:
    strict, partial = shop.start(timeout="2h"), shop.start(timeout_ms=2 * HOUR_MS, partial=True)
    shop.advance(2 * HOUR_MS - 1_000)
    shop.assert_waits(strict)
    shop.advance(1_000)
    assert shop.state(strict, wait="20s")["error"] == "2 of 2 parts were unfinished after 2h"
    [job] = shop.lease("albums")
    assert job["id"] == partial and job["parts"]["partial"] and counts(job["parts"]) == (2, 0, 0, 0, 2)
    assert len(shop.lease("photos", 4)) == 4


def test_results_outlast_the_history_of_their_queue(shop: Shop) -> None:
    follow_up = shop.start()
    shop.end("photos", shop.lease("photos")[0], result="early")
    shop.advance(48 * HOUR_MS)
    shop.end("photos", shop.lease("photos")[0], result="late")
    shop.lease("albums")
    assert [it["result"] for it in shop.parts(follow_up, results="true")["parts"]] == ["early", "late"]
    shop.ok("POST", "/v1/topics/photos/purge")
    # A later step of the broker erases the group's copies.
    wait_until(lambda: all(it["result"] is None for it in shop.parts(follow_up, results="true")["parts"]))
    gone = shop.parts(follow_up, results="true")["parts"]
    assert [(it["state"], it["result"], bool(it["result_error"])) for it in gone] == [("succeeded", None, True)] * 2


def test_a_part_adds_parts_once_with_its_ack(shop: Shop) -> None:
    follow_up = shop.ok("POST", "/v1/groups", album([photo("root", part_key="root")]))["id"]
    nested = album([photo("inner")], join=True, payload="nested")
    outputs = [
        photo("root", join=True, part_key="root"),
        nested,
        photo("new", join=True, part_key="new"),
        photo("free"),
    ]
    step = {"receipt": shop.lease("photos")[0]["receipt"], "messages": outputs}
    first, second = (shop.ok("POST", f"{run('photos')}/ack-and-publish", step) for _ in range(2))
    assert [(it["offset"], it["duplicate"]) for it in first["messages"]] == [
        (0, True),
        (1, False),
        (2, False),
        (3, False),
    ]
    assert second == first | {"resent": True}
    assert shop.states(follow_up) == ["succeeded", "unfinished", "unfinished"]

    inner, new, free = shop.lease("photos", 3)
    refused = {"receipt": free["receipt"], "messages": [photo(join=True)]}
    assert "part" in shop.refused(400, "POST", f"{run('photos')}/ack-and-publish", refused)
    for job in (inner, new, free):
        shop.end("photos", job)
    [middle] = shop.lease("albums")
    assert (
        middle["id"] == inner["part_of"]["id"]
        and middle["part_of"]["id"] == follow_up
        and middle["parts"]["total"] == 1
    )
    shop.assert_waits(follow_up)
    shop.end("albums", middle)
    assert counts(shop.lease("albums")[0]["parts"]) == (3, 3, 0, 0, 0)


def test_payloads_stay_as_written_at_every_level(shop: Shop) -> None:
    written = '{"z": 12345678901234567890123, "payload": [1.50]}'
    tree = photo("PAYLOAD", header_list=[{"name": "payload", "value": 1}])
    for _ in range(4):
        tree = album([tree])
    shop.ok("POST", "/v1/groups", json.dumps(tree).replace('"PAYLOAD"', written).encode())
    [job] = shop.lease("photos")
    step = json.dumps({"receipt": job["receipt"], "messages": [tree]}).replace('"PAYLOAD"', written)
    shop.ok("POST", f"{run('photos')}/ack-and-publish", step.encode())
    for taken in (job, *shop.lease("photos")):
        assert (taken["payload"], taken["headers"]) == (written, {"payload": "1"})


def test_the_largest_group_is_listed_in_bounded_pages(shop: Shop) -> None:
    parts = [photo(n, part_key=f"{n:01024}") for n in range(999)]
    follow_up = shop.ok("POST", "/v1/groups", album(parts))["id"]
    for job in shop.lease("photos", 40):
        shop.end("photos", job, result="r" * 60_000)
    indexes: list[int] = []
    start = 0
    while start is not None:
        response = shop.send("GET", f"/v1/messages/parts?id={follow_up}&results=true&limit=1000&from={start}")
        assert response.ok and len(response.content) < 1_500_000
        indexes += [part["index"] for part in response.json()["parts"]]
        start = response.json()["next"]
    assert indexes == list(range(999))
    assert shop.parts(follow_up, state="unfinished", limit=2, **{"from": 39})["parts"][0]["index"] == 40
    assert shop.parts(follow_up, **{"from": 2**64 - 1})["parts"] == []
    for query in ("limit=0", "limit=1001", "state=running", "from=-1", "results=1"):
        assert query.split("=")[0] in shop.refused(400, "GET", f"/v1/messages/parts?id={follow_up}&{query}")


def test_a_bad_group_is_refused_with_its_reason_and_stores_nothing(shop: Shop) -> None:
    deep = photo()
    for _ in range(5):
        deep = album([deep])
    shop.ok("PUT", "/v1/topics/photos/subscriptions/stream", {"mode": "stream"})
    for status, reason, group in [
        (400, '"after" is missing', photo()),
        (400, '"after" must be an object', photo(after=[photo()])),
        (400, '"parts" must be an array', photo(after={})),
        (400, '"wait" is not known', album([], {"wait": 1})),
        (400, "timeout", album([], {"timeout_ms": 0})),
        (400, "366d", album([], {"timeout": "367d"})),
        (400, 'after.parts[1]: the field "payload" is missing', album([photo(), {"topic": "photos"}])),
        (400, "after.parts[0]: after.parts[0]: a part must be a JSON object", album([album([7])])),
        (400, "4 levels", deep),
        (413, "more than 1000 messages", album([photo()] * 1000)),
        (413, "16 topics", album([photo(topic=f"t{n}") for n in range(16)])),
        (400, '"join"', album([], join=True)),
        (400, '"join"', album([photo(join=True)])),
        (400, '"part_key"', album([], part_key="k")),
        (400, "1025 bytes", album([photo(part_key="k" * 1025)])),
        (400, "key", album([photo(idempotency_key="k")])),
        (400, "key", album([photo(idempotency_key="k", unique=True)])),
        (400, "coalesce", album([photo(coalesce_key="k")])),
        (400, "coalesce", album([], coalesce_key="k")),
        (400, "delay", album([], delay="1s")),
        (400, "name", album([photo(subscription="a b")])),
        (400, "stream", album([photo(subscription="stream")])),
        (404, "missing", album([photo(), photo(topic="missing")])),
        (404, "missing", album([photo(), photo(subscription="missing")])),
    ]:
        assert reason in shop.refused(status, "POST", "/v1/groups", group), group
    for path, body in [
        ("/v1/topics/albums/messages/batch", [{"payload": "a", "after": {"parts": []}}]),
        ("/v1/messages/batch", {"batches": [], "after": {"parts": []}}),
    ]:
        assert '"after"' in shop.refused(400, "POST", path, body)
    assert shop.stored() == [0, 0]


def test_no_edit_and_no_seek_starts_a_follow_up_early(shop: Shop) -> None:
    follow_up = shop.start()
    for place in (f"{run('albums')}/messages", "/v1/topics/albums/delayed"):
        for action in ({"action": "run_now"}, {"action": "reschedule", "delay": "1s"}):
            edited = shop.ok("POST", f"{place}/edit", action | {"offsets": [0]})
            assert edited["changed"] == 0, edited
            assert shop.finished(shop.ok("POST", f"{place}/jobs", action))["changed"] == 0
    edited = shop.ok("POST", f"{run('albums')}/messages/edit", {"action": "run_now", "offsets": [0]})
    assert edited["results"][0]["result"] == "waits_for_parts"
    shop.advance(HOUR_MS)
    shop.ok("POST", f"{run('albums')}/seek", {"to": "earliest"})
    shop.ok("POST", f"{run('albums')}/replay", {"from": "earliest"})
    shop.assert_waits(follow_up)
    shop.ok("PUT", "/v1/topics/albums/subscriptions/late", {"from": "earliest"})
    shop.advance(8 * 24 * HOUR_MS)
    assert shop.state(follow_up, wait="20s")["state"] == "dead"
    assert shop.ok("POST", "/v1/topics/albums/subscriptions/late/take")["messages"] == []


def test_a_resent_follow_up_retries_its_dead_part_and_waits_for_it(shop: Shop) -> None:
    shop.dead_group()
    shop.ok("POST", f"{run('albums')}/dead/0/resend", {"payload": "edited"})
    [part] = shop.lease("photos")
    copy = part["part_of"]["id"]
    shop.assert_waits(copy)
    shop.end("photos", part, result="sharp")
    assert [(job["id"], job["payload"]) for job in shop.lease("albums")] == [(copy, "edited")]
    assert [it["result"] for it in shop.parts(copy, results="true")["parts"]] == ["kept", "sharp"]


def test_a_cancelled_follow_up_cancels_its_parts_and_a_cancelled_part_is_counted(shop: Shop) -> None:
    first, second = shop.start(), shop.start()
    shop.ok("POST", f"{run('albums')}/messages/edit", {"action": "cancel", "offsets": [0]})
    wait_until(lambda: shop.states(first) == ["removed"] * 2 or None)
    shop.ok("POST", f"{run('photos')}/messages/edit", {"action": "cancel", "offsets": [2]})
    shop.end("photos", shop.lease("photos")[0])
    dead = shop.state(second, wait="20s")
    assert dead["state"] == "dead" and counts(dead["parts"]) == (2, 1, 0, 1, 0)


def test_an_sqs_queue_hides_a_follow_up_and_no_move_task_starts_it(
    only_loopback: None, timed: Broker, shop: Shop
) -> None:
    sqs = connect(timed)
    dead = Queue(sqs, "dead")
    mail = Queue(sqs, "mail", RedrivePolicy={"deadLetterTargetArn": dead.arn, "maxReceiveCount": 3})
    other = Queue(sqs, "other")
    follow_up = shop.ok("POST", "/v1/groups", album([photo()], topic="mail", subscription="sqs"))["id"]
    assert mail.receive() == []
    shop.end("photos", shop.lease("photos")[0], "reject")
    wait_until(lambda: dead.counts()[0] == 1 or None)
    for destination in ({}, {"DestinationArn": mail.arn}, {"DestinationArn": other.arn}):
        sqs.start_message_move_task(SourceArn=dead.arn, **destination)
        shop.advance(1_000)
        wait_until(lambda: sqs.list_message_move_tasks(SourceArn=dead.arn)["Results"][0]["Status"] != "RUNNING" or None)
        assert (mail.receive(), other.receive(), dead.counts()[0]) == ([], [], 1)
    assert shop.states(follow_up) == ["dead"]


def test_a_pushed_follow_up_waits_for_a_pushed_part(hook: Callable[..., Hook]) -> None:
    after, before = hook(), hook()
    before.endpoint.response = held = Held()
    part = photo(topic=before.topic, subscription="billing")
    after.api.ok("POST", "/v1/groups", album([part], topic=after.topic, subscription="billing"))
    before.endpoint.wait_for()
    assert after.endpoint.calls == [] and after.explain()["reasons"][0]["code"] == "parts"
    held.release()
    after.wait_for_acks()
    assert counts(after.explain()["parts"]) == (1, 1, 0, 0, 0)


def test_undoing_a_purge_names_the_jobs_of_a_group_and_returns_its_parts_on_request(
    broker: Broker, tmp_path: Path
) -> None:
    shop = Shop(broker).with_queues()
    follow_up = shop.ok("POST", "/v1/groups", album([photo(topic="albums")]))["id"]
    part = shop.parts(follow_up)["parts"][0]["id"]
    shop.ok("POST", "/v1/topics/albums/messages", b"plain")
    backups = (tmp_path / "backups").as_uri()
    moment = broker.cli("backup", "create", "--to", backups)["time"]
    shop.ok("POST", "/v1/topics/albums/purge")
    broker.cli("backup", "create", "--to", backups)

    def undo(*flags: str) -> tuple[str, list[str]]:
        undone = broker.run("backup", "undo-purge", "albums", "--from", backups, "--after", moment, "--yes", *flags)
        assert undone.returncode == 5 and follow_up in undone.stderr
        return undone.stderr, [it["payload"] for it in shop.ok("GET", "/v1/topics/albums/messages")["messages"]]

    error, stored = undo()
    assert part in error and "--accept-repeats" in error and stored == ["plain"]
    for _ in range(2):
        error, stored = undo("--accept-repeats")
        assert part not in error and stored == ["plain", "p"]


def test_a_token_needs_every_topic_to_publish_or_to_read_a_group(secured: Broker) -> None:
    shop = Shop(secured).with_queues()
    half = scoped(secured, "publish:albums", "consume:albums", "read:albums")
    assert "publish:photos" in half.refused(403, "POST", "/v1/groups", album([photo()]))
    assert "publish:albums" in scoped(secured, "publish:photos").refused(403, "POST", "/v1/groups", album([photo()]))
    shop.ok("POST", "/v1/topics/albums/messages", b"x")
    step = {"receipt": half.lease("albums")[0]["receipt"], "messages": [album([photo()])]}
    assert "publish:photos" in half.refused(403, "POST", f"{run('albums')}/ack-and-publish", step)
    assert shop.stored() == [1, 0]

    follow_up = shop.dead_group()
    listing = f"/v1/messages/parts?id={follow_up}&results=true"
    assert "photos" in half.refused(403, "GET", listing)
    assert "albums" not in scoped(secured, "read:photos").refused(403, "GET", listing)
    assert "blurred" not in json.dumps([half.state(follow_up), half.ok("GET", f"{run('albums')}/dead")])
    assert scoped(secured, "read:albums", "read:photos").ok("GET", listing)["parts"][0]["result"] == "kept"
    denied = secured.data / "audit" / "denied.jsonl"
    wait_until(lambda: (denied.exists() and denied.read_text().count('"message.parts"') == 2) or None)


def test_a_token_cannot_cancel_parts_through_their_follow_up(secured: Broker) -> None:
    shop = Shop(secured).with_queues()
    follow_up = shop.start()
    # Its own parts are within the token's rights, but those of its nested group are not.
    outer = shop.ok("POST", "/v1/groups", album([album([photo()])]))["id"]
    half = scoped(secured, "admin:albums")
    for offset in (0, 1):
        cancel = {"action": "cancel", "offsets": [offset]}
        for query in ("", "?preview=true"):
            assert "photos" in half.refused(403, "POST", f"{run('albums')}/messages/edit{query}", cancel)
        assert half.ok("POST", "/v1/topics/albums/delayed/edit", cancel)["changed"] == 0
    for place in (f"{run('albums')}/messages", "/v1/topics/albums/delayed"):
        assert half.finished(half.ok("POST", f"{place}/jobs", {"action": "cancel"}))["changed"] == 0
    shop.assert_waits(follow_up)
    shop.assert_waits(outer)
    both = scoped(secured, "admin:albums", "admin:photos")
    assert both.ok("POST", f"{run('albums')}/messages/edit", {"action": "cancel", "offsets": [0]})["changed"] == 1
    wait_until(lambda: shop.states(follow_up) == ["removed"] * 2 or None)


@pytest.mark.parametrize(
    ("method", "path", "body"),
    [
        ("POST", "/v1/topics/albums/purge", None),
        ("POST", f"{run('albums')}/seek", {"to": "latest"}),
        ("DELETE", run("albums"), None),
        ("DELETE", "/v1/topics/albums?force=true", None),
    ],
)
def test_a_token_that_removes_the_follow_ups_queue_leaves_foreign_parts(
    secured: Broker, method: str, path: str, body: Any
) -> None:
    shop = Shop(secured).with_queues()
    shop.start()
    scoped(secured, "admin:albums").ok(method, path, body)
    for job in shop.lease("photos", 2):
        shop.end("photos", job)


def test_a_token_cannot_retry_parts_through_their_follow_up(secured: Broker) -> None:
    shop = Shop(secured).with_queues()
    follow_up = shop.dead_group()
    half, dead = scoped(secured, "admin:albums"), f"{run('albums')}/dead"
    for path, body in [(f"{dead}/redrive", {}), (f"{dead}/jobs", {"action": "redrive"})]:
        assert "photos" in half.refused(403, "POST", path, body | {"offsets": [0]})
        assert half.finished(half.ok("POST", path, body))["changed"] == 0
    # This one reads each message, in steps that the broker logs on its own.
    assert half.finished(half.ok("POST", f"{dead}/jobs", {"action": "redrive", "search": "a"}))["changed"] == 0
    assert shop.states(follow_up) == ["succeeded", "dead"]
    both = scoped(secured, "admin:albums", "admin:photos")
    assert both.finished(both.ok("POST", f"{dead}/jobs", {"action": "redrive", "search": "a"}))["changed"] == 1
    assert shop.lease("photos")[0]["part_of"]["id"] == follow_up


def test_a_group_survives_a_failover_and_any_member_serves_it(cluster: Cluster) -> None:
    shop = Shop(cluster.followers()[0]).with_queues()
    follow_up = shop.start()
    first, second = shop.lease("photos", 2)
    shop.end("photos", first, result=1)
    cluster.leader().kill()
    wait_until(lambda: shop.send("GET", f"/v1/messages/parts?id={follow_up}").ok or None)
    shop.assert_waits(follow_up)
    shop.end("photos", second, result=2)
    assert shop.lease("albums")[0]["id"] == follow_up
    assert [it["result"] for it in shop.parts(follow_up, results="true")["parts"]] == [1, 2]
