"""Checks the posts to the alert webhook, the heartbeat and `millpond alerts test`, with receivers on loopback."""

import json
import re
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from typing import Any
from urllib.parse import unquote

import pytest
import requests

from harness import REPOSITORY, Broker, Cluster, free_address, wait_until
from http_support import ORDERS, Api, metric
from push_support import Endpoint, Receiver, hang, respond
from test_task_problems import RUN, Shop, scrape

Start = Callable[..., Broker]

KEY = "hunter2"
DEAD = "task_new_dead_letters"
# A busy machine may cause these.
NOISE = ["starting", "clock_wrong", "disk_slow", "disk_low", "leader_slow", "link_slow", "link_lossy"]
HOSTILE = "@channel <!here> <@U1> <https://e.test|x> ``` *a* & it's $(false)"


@pytest.fixture
def hook(receiver: Receiver) -> Endpoint:
    return receiver.endpoint(f"?key={KEY}")


def settings(hook: Endpoint, **more: Any) -> str:
    values = {"webhook_url": hook.url, "delay_ms": 100, "ignore": NOISE} | more
    return "".join(f"alerts.{key} = {json.dumps(value)}\n" for key, value in values.items() if value is not None)


def alerts(hook: Endpoint, code: str, state: str = "began") -> list[Any]:
    posted = [alert for call in list(hook.calls) for alert in json.loads(call.body)["alerts"]]
    return [alert for alert in posted if (alert["code"], alert["state"]) == (code, state)]


def wait_for(hook: Endpoint, code: str, state: str = "began") -> Any:
    return wait_until(lambda: alerts(hook, code, state), 60)[0]


def kill_a_job(broker: Broker, task: str = "charge") -> Shop:
    shop = Shop(broker, task)
    # Before its first take, a queue with a ready job has the problem `no_consumers`.
    shop.api.ok("POST", f"{RUN}/take", {})
    shop.run(task, "reject", reason="card 4242 was declined")
    return shop


def repair(broker: Broker) -> None:
    broker.cli("dead-letters", "purge", "tasks", "run", "--all", "--yes")


def test_a_problem_is_posted_once_with_its_remedy_and_link_and_so_is_its_end(
    start_broker: Start, hook: Endpoint
) -> None:
    broker = start_broker(config=settings(hook, name="production") + 'api.public_url = "https://q.example/"')
    kill_a_job(broker)
    began = wait_for(hook, DEAD)
    assert (began["topic"], began["subscription"], began["task"]) == ("tasks", "run", "charge")
    assert began["link"] == "https://q.example/#/tasks/tasks/run/charge"
    [finding] = [one for one in broker.cli("doctor")["findings"] if one["code"] == DEAD]
    assert (began["problem"], began["remedy"]) == (finding["problem"], finding["remedy"])
    assert hook.calls[0].headers["Content-Type"] == "application/json"

    repair(broker)
    ended = wait_for(hook, DEAD, "ended")
    assert ended["ended_at"] > ended["began_at"] == began["began_at"]
    posts = [[(one["code"], one["state"]) for one in json.loads(call.body)["alerts"]] for call in hook.calls]
    assert posts == [[(DEAD, "began")], [(DEAD, "ended")]]
    wait_until(lambda: metric(broker, "millpond_alert_posts_total") == 2)

    page = (REPOSITORY / "docs/operate/alerts.md").read_text()
    example = json.loads(page.split("```json")[1].split("```")[0])
    assert json.loads(hook.calls[0].body).keys() == example.keys()
    assert began.keys() == example["alerts"][0].keys()


def test_refused_sends_and_each_paused_schedule_are_posted(start_broker: Start, hook: Endpoint) -> None:
    config = settings(hook) + 'problems.late_after_ms = "1s"\napi.public_url = "https://q.example/"'
    api = Api(start_broker(config=config, args=["--manual-clock"])).with_billing()
    api.ok("PATCH", ORDERS, {"max_messages": 1})
    for name in ("daily", "weekly"):
        api.ok("PUT", f"/v1/schedules/{name}", {"topic": "orders", "every": "1s", "paused": True})
    for _ in range(15):
        api.send("POST", f"{ORDERS}/messages", b"order")
        api.ok("POST", "/v1/clock/advance", {"by": "1s"})
    assert wait_for(hook, "sends_refused")["link"] == "https://q.example/#/topics/orders"
    wait_until(lambda: len(alerts(hook, "schedule_paused")) == 2, 60)
    links = {alert["schedule"]: alert["link"] for alert in alerts(hook, "schedule_paused")}
    assert links == {name: f"https://q.example/#/schedules/{name}" for name in ("daily", "weekly")}


def test_more_paused_schedules_than_are_listed_hold_up_no_other_end(start_broker: Start, hook: Endpoint) -> None:
    broker = start_broker(config=settings(hook) + 'problems.late_after_ms = "1s"', args=["--manual-clock"])
    api = Api(broker).with_billing()
    for number in range(101):
        api.ok("PUT", f"/v1/schedules/report-{number}", {"topic": "orders", "every": "1s", "paused": True})
    api.ok("POST", "/v1/clock/advance", {"by": "5s"})
    wait_until(lambda: len(alerts(hook, "schedule_paused")) == 100, 60)
    kill_a_job(broker)
    wait_for(hook, DEAD)
    repair(broker)
    wait_for(hook, DEAD, "ended")


@pytest.mark.parametrize("include_errors", [False, True])
def test_errors_are_posted_only_on_request(start_broker: Start, hook: Endpoint, include_errors: bool) -> None:
    config = settings(hook, include_errors=include_errors)
    shop = Shop(start_broker(config=config, args=["--manual-clock"]), "charge")
    for _ in range(6):
        shop.run("charge", "nack", reason="card 4242; declined: twice", delay="1h")
        shop.advance(4)
    problem = wait_for(hook, "task_failing")["problem"]
    assert "times in a row" in problem
    assert any(b"card 4242" in call.body or b"twice" in call.body for call in hook.calls) == include_errors


@pytest.mark.parametrize("service", ["slack", "discord", "mattermost"])
def test_a_name_stays_text_in_a_chat_and_its_command_still_runs(
    start_broker: Start, hook: Endpoint, service: str
) -> None:
    broker = start_broker(config=settings(hook, format=service))
    kill_a_job(broker, HOSTILE)
    call = hook.wait_for()[0]
    body = json.loads(call.body)
    text = body.pop("content" if service == "discord" else "text")
    assert not re.search(r"@\w", text) and text.count("```") == 2
    if service == "slack":
        assert body["parse"] == "none" and "&lt;!here&gt;" in text
        [link] = re.findall(r"<([^|>]*)", text)
    else:
        [link] = re.findall(r"\]\(([^)]*)\)", text)
    if service == "discord":
        assert body["allowed_mentions"] == {"parse": []} and call.path.endswith(f"?key={KEY}&wait=true")
    if service == "mattermost":
        assert "<" not in text
    assert unquote(link) == f"{broker.url}/#/tasks/tasks/run/{HOSTILE}"

    [command] = re.findall(r"`millpond (task show [^`]*)`", text)
    shown = subprocess.check_output(["bash", "-c", f'"$0" {command} -o json', broker.binary], env=broker.env())
    assert json.loads(shown)["task"] == HOSTILE


def test_ignored_problems_and_a_healthy_queue_post_nothing(start_broker: Start, hook: Endpoint) -> None:
    shop = kill_a_job(start_broker(config=settings(hook, ignore=[*NOISE, DEAD])))
    shop.run("charge", "nack", delay="1h")
    shop.run("charge", "ack")
    # A pause is posted only after 30 delays, so anything else would have come first.
    shop.pause("charge")
    wait_for(hook, "task_paused")
    assert [len(json.loads(call.body)["alerts"]) for call in hook.calls] == [1]


def test_a_receiver_that_is_back_hears_what_it_missed_and_nothing_shows_the_url(
    start_broker: Start, hook: Endpoint, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("RUST_LOG", "trace,quinn=off,quinn_proto=off")
    hook.first = [respond(429, headers={"Retry-After": "3"})]
    hook.response = respond(503, hook.url.encode())
    broker = start_broker(config=settings(hook))
    shop = kill_a_job(broker)
    wait_until(lambda: metric(broker, "millpond_alert_post_failures_total"))
    repair(broker)
    first, second, *_ = hook.wait_for(2)
    assert second.monotonic_s - first.monotonic_s >= 3
    wait_for(hook, DEAD, "ended")

    doctor = broker.run("doctor")
    assert "alerts cannot be posted" in doctor.stdout
    shown = [doctor.stdout, scrape(broker), json.dumps(shop.api.ok("GET", "/v1/status"))]
    shown += [broker.run("alerts", "test").stderr, broker.log.read_text()]
    for output in ("human", "json"):
        shown.append(broker.run("serve", "-c", str(broker.config), "--print-config", "-o", output).stdout)
        assert "REDACTED" in shown[-1]
    assert not [text for text in shown if KEY in text or "/hooks/" in text]

    hook.response = respond(200)
    wait_until(lambda: metric(broker, "millpond_alert_posts_total"), 60)
    [alert] = json.loads(hook.calls[-1].body)["alerts"]
    assert (alert["code"], alert["state"]) == (DEAD, "ended")
    wait_until(lambda: "alerts cannot be posted" not in broker.run("doctor").stdout)


@pytest.mark.parametrize(("under", "asked"), [("/api/webhooks", "2000"), ("/api/v10/webhooks", "2")])
def test_discords_wait_has_the_unit_of_its_api_version(
    start_broker: Start, receiver: Receiver, under: str, asked: str
) -> None:
    hook = receiver.endpoint(under=under)
    hook.first = [respond(429, headers={"Retry-After": asked})]
    kill_a_job(start_broker(config=settings(hook, format="discord")))
    first, second, *_ = hook.wait_for(2)
    assert second.monotonic_s - first.monotonic_s >= 2


@pytest.mark.parametrize(
    ("line", "error"),
    [
        ("alerts.webhook_url = URL", "line 1"),
        ('alerts = "URL"', "`alerts`"),
        ('alerts.format = "URL"', "`alerts.format`"),
        ('alerts.webhook_url_file = "URL"', "must be a path"),
        ('alerts.heartbeat_url = "xURL"', "http or https"),
        ('alerts.webhook_url = "URL URL"', "one http or https"),
        ('alerts = { webhook_url = "URL", webhook_url_file = "f" }', "conflicts"),
        ('alerts.webhook_url_file = "config.toml" # URL', "must hold one"),
    ],
)
def test_a_bad_setting_is_refused_without_quoting_the_url(tmp_path: Path, line: str, error: str) -> None:
    broker = Broker(tmp_path)
    broker.config.write_text(line.replace("URL", f"http://127.0.0.1:1/{KEY}"))
    command = [broker.binary, "serve", "-c", "config.toml", "--check-config"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True)
    assert done.returncode == 1 and error in done.stderr and KEY not in done.stderr


def test_the_test_command_reports_what_the_receivers_did(
    start_broker: Start, receiver: Receiver, hook: Endpoint, tmp_path: Path
) -> None:
    (tmp_path / "url").write_text(f"{hook.url}\r\n")
    heart = receiver.endpoint()
    config = settings(hook, webhook_url=None, webhook_url_file=str(tmp_path / "url"), heartbeat_url=heart.url)
    broker = start_broker(config=config, tokens=True)
    heart.wait_for()
    assert broker.cli("alerts", "test")["requests"] == [
        {"target": "webhook", "format": "json", "accepted": True, "error": None},
        {"target": "heartbeat", "format": None, "accepted": True, "error": None},
    ]
    assert json.loads(hook.calls[0].body)["test"] and len(heart.calls) == 2

    redirect = respond(302, headers={"Location": heart.url})
    for response, code, error in [(respond(404), 1, "404"), (redirect, 1, "redirects"), (respond(429), 3, "429")]:
        hook.response = response
        done = broker.run("alerts", "test", "-o", "json")
        assert done.returncode == code and error in json.loads(done.stderr)["error"]["message"]
        assert [one["accepted"] for one in json.loads(done.stdout)["requests"]] == [False, True]
    hook.response = hang
    done = broker.run("alerts", "test")
    assert (done.returncode, done.stdout) == (3, "the heartbeat works\n") and "no response" in done.stderr

    reader = broker.cli("token", "new", "reader", "--allow", "read:*")["token"]
    assert broker.run("alerts", "test", "--token", reader).returncode == 1
    assert len(hook.calls) == 5


@pytest.mark.parametrize(("body", "code"), [(b"OK", 0), (b"OK (not found)", 1), (b"OK (rate limited)", 3)])
def test_a_heartbeat_that_is_refused_with_200_fails(
    start_broker: Start, hook: Endpoint, body: bytes, code: int
) -> None:
    hook.response = respond(200, body)
    broker = start_broker(config=settings(hook, webhook_url=None, heartbeat_url=hook.url))
    assert broker.run("alerts", "test").returncode == code


def test_the_test_command_fails_without_a_url_or_a_receiver(start_broker: Start, only_loopback: None) -> None:
    done = start_broker().run("alerts", "test")
    assert done.returncode == 1 and "alerts.webhook_url" in done.stderr
    done = start_broker(config=f'alerts.webhook_url = "http://{free_address()}/{KEY}"').run("alerts", "test")
    assert done.returncode == 3 and "cannot connect" in done.stderr and KEY not in done.stderr


def test_a_private_certificate_is_trusted_only_as_alerts_ca(
    start_broker: Start, only_loopback: None, tmp_path: Path
) -> None:
    pem = tmp_path / "receiver.pem"
    create = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=localhost"
    create += f" -addext subjectAltName=DNS:localhost -out {pem} -keyout {pem.with_suffix('.key')}"
    subprocess.run(create.split(), check=True, capture_output=True)
    with closing(Receiver(pem)) as private:
        private.start()
        hook = private.endpoint()
        done = start_broker(config=settings(hook)).run("alerts", "test")
        assert done.returncode == 1 and "alerts.ca" in done.stderr and not hook.calls
        assert start_broker(config=settings(hook, ca=str(pem))).run("alerts", "test").returncode == 0


def test_after_a_restart_a_problem_is_repeated_or_ended(start_broker: Start, hook: Endpoint) -> None:
    broker = start_broker(config=settings(hook))
    kill_a_job(broker)
    wait_until((broker.data / "alerts.json").exists)
    broker.kill()
    broker.start()
    wait_until(lambda: len(alerts(hook, DEAD)) == 2)
    assert not alerts(hook, DEAD, "ended")

    hook.response = respond(503)
    repair(broker)
    broker.kill()
    hook.calls.clear()
    hook.response = respond(200)
    broker.start()
    assert wait_for(hook, DEAD, "ended")["task"] == "charge"


def test_a_full_disk_is_posted_and_stops_the_heartbeat(receiver: Receiver, hook: Endpoint, tmp_path: Path) -> None:
    broker, heart = Broker(tmp_path), receiver.endpoint()
    small = 'log.segment_bytes = "2MiB"\nlog.spare_segments = 1\ndisk.reserve_bytes = "4MiB"\n'
    broker.config.write_text(small + settings(hook, heartbeat_url=heart.url, heartbeat_interval_ms=100))
    # Only the broker sees this file system, so it goes away with the broker.
    mount = f'mount -t tmpfs -o size=32m tmpfs {broker.data} && exec "$0" "$@"'
    wrapper = tmp_path / "millpond"
    wrapper.write_text(f"#!/bin/sh\nexec unshare --mount --map-root-user sh -c '{mount}' {broker.binary} \"$@\"\n")
    wrapper.chmod(0o755)
    broker.data.mkdir()
    broker.binary = str(wrapper)
    with ExitStack() as stack:
        stack.callback(broker.kill)
        broker.start()
        assert broker.process
        Shop(broker)
        assert heart.wait_for(2)[0].method == "GET"
        path = Path(f"/proc/{broker.process.pid}/root{broker.data}/filler")
        with path.open("wb", buffering=0) as filler, requests.Session() as session:

            def fill() -> None:
                with suppress(OSError):
                    while True:
                        filler.write(bytes(1 << 16))

            # Commits go on until the preallocated segments are used up.
            with pytest.raises(requests.Timeout):
                for number in range(10_000):
                    fill()
                    session.patch(broker.url + RUN, json={"max_attempts": number + 1}, timeout=2)

            def is_posted() -> bool:
                fill()
                return any("nothing is committed" in one["problem"] for one in alerts(hook, "disk_full"))

            wait_until(is_posted, 60)
            beats = len(heart.calls)
            time.sleep(0.5)
            assert len(heart.calls) <= beats + 1
        path.unlink()
        assert wait_for(hook, "disk_full", "ended")["severity"] == "critical"
        heart.wait_for(beats + 2)


@pytest.fixture
def trio(tmp_path: Path, hook: Endpoint) -> Iterator[Cluster]:
    cluster = Cluster(tmp_path)
    with ExitStack() as stack:
        for member in cluster.members:
            stack.callback(member.kill)
            member.config.write_text(member.config.read_text() + settings(hook, delay_ms=500))
        cluster.start()
        yield cluster


def test_a_cluster_posts_once_and_goes_on_through_a_failover_and_without_a_majority(
    trio: Cluster, hook: Endpoint
) -> None:
    first = trio.leader()
    kill_a_job(first)
    wait_for(hook, DEAD)
    wait_until(lambda: all(DEAD in saved(member) for member in trio.members))
    assert len(alerts(hook, DEAD)) == 1

    # The problem ends while nobody can say so, and the next leader does.
    hook.response = respond(503)
    repair(first)
    first.kill()
    hook.calls.clear()
    hook.response = respond(200)
    wait_for(hook, DEAD, "ended")
    assert wait_for(hook, "member_down")["member"] == first.listen

    second = trio.leader()
    [last] = trio.followers()
    second.kill()
    wait_until(lambda: [one for one in alerts(hook, "no_leader") if first.listen in one["problem"]], 60)
    hook.calls.clear()
    first.start()
    wait_until(lambda: last.listen in [one["member"] for one in alerts(hook, "no_leader", "ended")], 60)


def saved(broker: Broker) -> str:
    with suppress(FileNotFoundError):
        return (broker.data / "alerts.json").read_text()
    return ""
