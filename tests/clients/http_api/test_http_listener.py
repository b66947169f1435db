"""The listener of both APIs: its settings, guards, limits and deadlines."""

import contextlib
import json
import os
import resource
import socket
import ssl
import subprocess
import time

import pytest
import requests

from harness import wait_until
from http_support import BILLING, NOTHING_TAKEN, ORDERS, Api, connect, head, metric, read_response, start_take

CONNECTIONS = "millpond_api_connections"
INBOUND = 'millpond_memory_bytes{budget="inbound"}'
OUTBOUND = 'millpond_memory_bytes{budget="outbound"}'
PUBLISH = f"POST {ORDERS}/messages"


@pytest.fixture
def many_files():
    """Lets this process open as many connections as the broker can."""
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))


def is_closed(connection):
    with contextlib.suppress(ConnectionResetError):
        return connection.recv(1) == b""
    return True


def test_the_listener_is_on_by_default_only_without_other_addresses(tmp_path):
    (tmp_path / "empty.toml").touch()
    for flags, expected in [
        ([], "127.0.0.1:7480"),
        (["--api", "off"], "off"),
        (["--listen", "127.0.0.1:7400"], "off"),
        (["--config", "empty.toml"], "off"),
        (["--config", "empty.toml", "--api", "localhost:1"], "127.0.0.1:1"),
    ]:
        command = [os.environ["MILLPOND_BINARY"], "serve", "--print-config", "--output", "json", *flags]
        assert json.loads(subprocess.check_output(command, cwd=tmp_path))["api"]["listen"] == expected


def test_a_proxy_needs_tokens_and_may_use_any_host(start_broker):
    with pytest.raises(RuntimeError, match=r"api\.listen.*--first-token"):
        start_broker(args=["--api-tls", "proxy"])
    broker = start_broker(args=["--api-tls", "proxy", "--first-token", "admin"])
    anonymous = requests.get(f"{broker.url}/v1/status")
    assert (anonymous.status_code, anonymous.headers["WWW-Authenticate"]) == (401, "Bearer")
    assert requests.get(f"{broker.url}/v1/openapi.json").ok
    assert Api(broker).send("GET", "/v1/status", headers={"Host": "queue.example.org"}).ok


@pytest.mark.parametrize("version", [ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3])
def test_tls_uses_the_certificate_of_the_broker(start_broker, version):
    broker = start_broker(args=["--api-tls", "always"])
    context = ssl.create_default_context(cafile=broker.data / "tls/ca.pem")
    context.minimum_version = context.maximum_version = version
    with context.wrap_socket(connect(broker), server_hostname="localhost") as connection:
        for _ in range(2):
            connection.sendall(head(broker, "GET /v1/topics"))
            assert read_response(connection) == (200, [])
    assert "https://" in Api(broker).refused(400, "GET", "/v1/topics")


def test_without_tokens_web_pages_are_refused(start_broker):
    broker = start_broker(config='api.allowed_hosts = ["queue"]\n')
    api = Api(broker).with_billing()
    assert "web page" in api.refused(403, "POST", f"{ORDERS}/messages", b"a", headers={"Origin": "http://a.example"})
    assert "require_tokens = true" in api.refused(403, "GET", ORDERS, headers={"Host": "a.example:7480"})
    assert api.send("GET", ORDERS, headers={"Host": "queue:7480"}).json()["next_offset"] == 0
    assert api.send("POST", f"{ORDERS}/messages", b"a", headers={"Origin": broker.url}).ok


def test_oversized_and_malformed_requests_get_the_error_format(start_broker):
    broker = start_broker(config='api.max_body_bytes = "1MiB"\n')
    api = Api(broker).with_billing()
    for request, status, problem in [
        (head(broker, PUBLISH, "Content-Length: 99999999999"), 413, "the limit is 1MiB"),
        (head(broker, f"PUT {ORDERS}", "Content-Length: 65537"), 413, "the limit is 64KiB"),
        (head(broker, "GET /v1/status", "A: " + "a" * 100_000), 431, "16 KiB"),
        (head(broker, "GET /v1/status", *["A: a"] * 101), 431, "100 headers"),
        (head(broker, PUBLISH, "Transfer-Encoding: chunked") + b"zz\r\n", 400, "malformed"),
        (b"hello\r\n\r\n", 400, "not valid HTTP"),
    ]:
        with connect(broker, request) as connection:
            found, error = read_response(connection)
            assert (found, problem in error["message"]) == (status, True), error
    # These clients send the whole body before they read.
    assert "the limit is 1MiB" in api.refused(413, "POST", f"{ORDERS}/messages", bytes(20 << 20))
    for chunks, status in [(17, 413), (16, 200)]:
        body = (bytes(64 << 10) for _ in range(chunks))
        assert requests.post(f"{broker.url}{ORDERS}/messages", data=body).status_code == status
    assert api.ok("GET", ORDERS)["next_offset"] == 1


def test_a_body_is_charged_before_it_is_read_and_only_with_a_token(secured):
    Api(secured).with_billing()
    announce = "Host: localhost\r\nContent-Length: 1000000\r\n\r\n"
    for request, status in [(f"{PUBLISH} HTTP/1.1\r\n", b"401"), ("POST / HTTP/1.1\r\n", b"403")]:
        with connect(secured, (request + announce).encode()) as stranger:
            assert stranger.recv(12).endswith(status)
            assert metric(secured, INBOUND) == 0
    chunk = b"f4240\r\n" + bytes(999_999)
    for request in [
        head(secured, PUBLISH, "Content-Length: 1000000"),
        head(secured, PUBLISH, "Transfer-Encoding: chunked") + chunk,
    ]:
        with connect(secured, request):
            wait_until(lambda: metric(secured, INBOUND) >= 1_000_000)
        wait_until(lambda: metric(secured, INBOUND) == 0)


def test_slow_and_idle_clients_are_disconnected(start_broker):
    broker = start_broker(config='api.stall_timeout_ms = "1s"\napi.idle_timeout_ms = "2s"\n')
    api = Api(broker).with_billing()
    api.ok("PUT", "/v1/topics/large")
    api.ok("POST", "/v1/topics/large/messages", b"a" * (15 << 20))
    silent = connect(broker)
    unfinished = connect(broker, b"GET /v1/status HTTP/1.1\r\n")
    stalled = connect(broker, head(broker, PUBLISH, "Content-Length: 100000") + b"a")
    idle = connect(broker, head(broker, "GET /v1/status"))
    patient = start_take(broker, "3s")
    assert read_response(idle)[0] == 200
    with connect(broker, head(broker, "GET /v1/topics/large/messages")) as deaf:
        deaf.recv(1)
        assert read_response(stalled)[0] == 408
        assert all(map(is_closed, [silent, unfinished, stalled, idle]))
        assert read_response(patient) == (200, NOTHING_TAKEN)
        wait_until(lambda: metric(broker, OUTBOUND) + metric(broker, INBOUND) == 0)


def test_a_connection_over_the_limit_is_told_so(start_broker):
    broker = start_broker(config="api.max_connections = 2\n")
    first, second = Api(broker).with_billing(), Api(broker)
    second.ok("GET", ORDERS)
    assert "limit of 2 API connections" in Api(broker).refused(503, "GET", ORDERS)
    first.session.close()
    wait_until(lambda: Api(broker).send("GET", ORDERS).ok)


def test_connections_without_a_token_cannot_lock_clients_out(secured, many_files):
    api = Api(secured).with_billing()
    with contextlib.ExitStack() as strangers:
        oldest, *_ = (strangers.enter_context(connect(secured)) for _ in range(1500))
        assert Api(secured).ok("GET", ORDERS)["name"] == "orders"
        assert is_closed(oldest)
        assert metric(secured, CONNECTIONS) < 1100
        assert api.take() == []


def test_an_abandoned_long_poll_takes_nothing(broker):
    api = Api(broker).with_billing()
    with start_take(broker):
        wait_until(lambda: metric(broker, CONNECTIONS) == 2)
        time.sleep(0.2)
    wait_until(lambda: metric(broker, CONNECTIONS) == 1, seconds=5)
    api.publish("mine")
    assert [(message["payload"], message["attempt"]) for message in api.take(wait="5s")] == [("mine", 1)]


def test_five_thousand_long_polls_fit_in_the_default_budget(start_broker, many_files):
    broker = start_broker(tokens=True, config='memory.budget_bytes = "512MiB"\n')
    api = Api(broker).with_billing()
    with contextlib.ExitStack() as stack:
        polls = [stack.enter_context(start_take(broker)) for _ in range(5000)]
        wait_until(lambda: metric(broker, 'millpond_memory_bytes{budget="sessions"}') >= 5000 * (24 << 10))
        assert api.ok("GET", "/v1/status")["memory"]["used"] < 256 << 20
        for _ in range(5):
            api.publish(*["a"] * 1000)
        assert {read_response(poll)[1]["messages"][0]["offset"] for poll in polls} == set(range(5000))


def test_a_shutdown_ends_long_polls_and_frees_the_port(broker):
    api = Api(broker).with_billing()
    with start_take(broker) as poll:
        wait_until(lambda: metric(broker, CONNECTIONS) == 2)
        time.sleep(0.2)
        assert broker.stop() == 0
        assert read_response(poll) == (200, NOTHING_TAKEN)
    broker.start()
    assert api.ok("GET", BILLING)["name"] == "billing"
    assert metric(broker, 'millpond_api_requests_total{api="native",status="200"}') == 1


def test_a_taken_port_that_was_asked_for_is_an_error(broker, tmp_path):
    with socket.create_server(("127.0.0.1", 0)) as other:
        address = f"127.0.0.1:{other.getsockname()[1]}"
        flags = ["--data", str(tmp_path / "other"), "--config", str(broker.config), "--http", "off"]
        done = broker.run("serve", *flags, "--listen", "127.0.0.1:0", "--api", address)
    assert done.returncode == 1
    assert f"{address}, which is already in use" in done.stderr


def test_each_request_of_a_connection_has_the_rights_of_its_own_token(secured):
    admin = Api(secured).with_billing()
    sender, worker = (
        admin.ok("PUT", f"/v1/tokens/{action}", {"allow": [f"{action}:orders"]})["token"]
        for action in ("publish", "consume")
    )
    with connect(secured) as connection:

        def publish(token):
            lines = [f"{PUBLISH} HTTP/1.1", "Host: localhost", f"Authorization: Bearer {token}", "Content-Length: 0"]
            connection.sendall("\r\n".join([*lines, "", ""]).encode())
            return read_response(connection)[0]

        assert [publish(token) for token in (sender, sender, worker, sender)] == [200, 200, 403, 200]
        admin.ok("DELETE", "/v1/tokens/publish")
        assert publish(sender) == 401


def test_a_path_names_its_methods_and_answers_head_without_a_body(broker):
    api = Api(broker).with_billing()
    assert api.send("POST", ORDERS).headers["Allow"] == "GET,HEAD,PUT,PATCH,DELETE"
    assert api.send("HEAD", "/v1/take").headers["Allow"] == "POST"
    whole, headers = api.send("GET", "/v1/topics/%6frders"), api.send("HEAD", ORDERS)
    assert (whole.json()["name"], headers.content) == ("orders", b"")
    assert int(headers.headers["Content-Length"]) == len(whole.content)
    assert "UTF-8" in api.refused(400, "GET", "/v1/topics/%ff")
