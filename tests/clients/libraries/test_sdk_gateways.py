"""The Python library behind a gateway or a load balancer. `sdk/typescript/gateways.test.js` is the twin."""

import http.client
import json
import subprocess
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from uuid import uuid4

import millpond
import pytest

from harness import CLIENTS, wait_until


def reply(status, body, *lines):
    text = json.dumps(body)
    return "\r\n".join([f"HTTP/1.1 {status} X", *lines, f"Content-Length: {len(text)}", "", text]).encode()


def refusal(status, code):
    return reply(status, {"code": code, "class": "retriable", "message": "injected"})


class Gateway(ThreadingHTTPServer):
    """Each connection keeps the `member` of its start, a function from a request to the bytes of its response."""

    def __init__(self):
        self.member, self.seen, self.connections = lambda request: reply(200, 7), [], 0
        gateway = self

        class Handler(BaseHTTPRequestHandler):
            protocol_version = "HTTP/1.1"

            def setup(self):
                super().setup()
                self.member = gateway.member
                gateway.connections += 1

            def do_GET(self):
                self.rfile.read(int(self.headers.get("Content-Length", 0)))
                gateway.seen.append(self.headers)
                self.wfile.write(self.member(self))

            do_POST = do_GET

        super().__init__(("127.0.0.1", 0), Handler)
        self.url = f"http://127.0.0.1:{self.server_port}"

    def warm(self, app, then):
        """Gives `app` four connections to a member that responds with `then` afterwards."""
        together = threading.Barrier(4)
        self.member = lambda request: reply(200, together.wait(60)) if request.path == "/v1/warm" else then()
        with ThreadPoolExecutor(4) as pool:
            list(pool.map(app.request, ["GET"] * 4, ["/v1/warm"] * 4))
        self.member = lambda request: reply(200, "moved")
        self.seen.clear()


@pytest.fixture
def gateway():
    with Gateway() as server:
        threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True).start()
        yield server
        server.shutdown()


@pytest.mark.timeout(300)
def test_the_node_tests_pass():
    command = ["node", "--test-reporter=tap", "sdk/typescript/gateways.test.js"]
    done = subprocess.run(command, cwd=CLIENTS, capture_output=True, text=True)
    assert done.returncode == 0 and "# fail 0" in done.stdout, done.stdout + done.stderr


def test_one_refusal_ends_all_connections_to_a_member_without_a_leader(gateway):
    gateway.warm(app := millpond.App(gateway.url), lambda: refusal(503, 2))
    assert (app.request("GET", "/v1/a"), len(gateway.seen)) == ("moved", 2)


def test_backpressure_costs_no_connection(gateway):
    replies = [reply(200, "stayed"), refusal(503, 1), refusal(429, 10), reply(503, "a proxy's rate limit")]
    gateway.warm(app := millpond.App(gateway.url), replies.pop)
    assert (app.request("GET", "/v1/a"), gateway.connections) == ("stayed", 4)


def test_no_connection_is_reused_after_the_machine_was_suspended(gateway, monkeypatch):
    gateway.warm(app := millpond.App(gateway.url), lambda: reply(200, "stale"))
    monkeypatch.setattr("millpond._members.wall_time", lambda: time.time() + 60, raising=False)
    assert app.request("GET", "/v1/a") == "moved"


def test_a_timeout_also_ends_the_long_polls_on_a_frozen_member(gateway):
    gateway.warm(app := millpond.App(gateway.url, send_timeout=3), lambda: b"")
    done = {"id": (id := str(uuid4())), "state": "succeeded", "finished": True, "result": 5}
    gateway.member = lambda request: reply(200, done | {"results": [{"index": 0, "message": done}]})
    with ThreadPoolExecutor(1) as pool:
        result = pool.submit(app.handle(id).result, 60)
        wait_until(lambda: gateway.seen)
        with pytest.raises(millpond.Unavailable):
            app.request("GET", "/v1/a")
        assert result.result(15) == 5


@pytest.mark.parametrize("is_patched", [False, True])
def test_each_cluster_gets_the_librarys_name_and_its_own_headers(gateway, monkeypatch, is_patched):
    if is_patched:
        original = http.client.HTTPConnection.getresponse
        monkeypatch.setattr(http.client.HTTPConnection, "getresponse", lambda self: original(self))
    clusters = {"eu": {"api": gateway.url, "headers": {"user-agent": "shop"}}}
    app = millpond.App(gateway.url, headers={"X-Access": "secret\n"}, clusters=clusters)
    assert [app.request("GET", "/v1/a", cluster=cluster) for cluster in (None, "eu")] == [7, 7]
    first, second = gateway.seen
    assert first["User-Agent"].startswith("millpond-python/0.") and first["X-Access"] == "secret"
    assert (second.get_all("User-Agent"), second["X-Access"]) == (["shop"], None)


def test_a_workers_supervisor_sends_the_headers(gateway, programs, tmp_path):
    source = "import millpond\napp = millpond.App(headers={'X-Access': 'secret'})\napp.task(name='a')(lambda: None)"
    (tmp_path / "shop.py").write_text(source)
    programs.start(["python", "-m", "millpond", "work", "shop"], {"MILLPOND_API": gateway.url})
    assert wait_until(lambda: gateway.seen, 60)[0]["X-Access"] == "secret"


def test_bad_headers_are_refused_without_their_values(gateway):
    bad = [{"a": "secret\r\nb: c"}, {"a: secret": ""}, {"a": None}, {"Content-Length": "1"}, {"a": "secret" * 2_000}]
    for headers in [*bad, "a: secret", {"Authorization": "Basic secret"}]:
        with pytest.raises((TypeError, ValueError, millpond.Error), match=r"header(s| Authorization)( |;)") as caught:
            millpond.App(gateway.url, token="mp_a", headers=headers).request("GET", "/v1/a")
        assert "secret" not in str(caught.value)
    assert not gateway.seen


def test_interim_responses_are_skipped_up_to_a_limit(gateway):
    interim = b"HTTP/1.1 103 Early Hints\r\nLink: </a>\r\n\r\nHTTP/1.1 102 Processing\r\n\r\n"
    gateway.member = lambda request: interim * int(request.path[4:]) + reply(200, 7)
    app = millpond.App(gateway.url)
    assert ([app.request("POST", "/v1/1") for _ in range(2)], gateway.connections) == ([7, 7], 1)
    with pytest.raises(millpond.Unavailable, match="more than 100 interim"):
        app.request("POST", "/v1/51")


def test_the_error_of_a_redirect_names_its_target(gateway):
    gateway.member = lambda request: reply(302, "", f"Location: {gateway.url}/login")
    with pytest.raises(millpond.SendError, match=f"302: it redirects to {gateway.url}/login;"):
        millpond.App(gateway.url, send_timeout=3).topic("orders").send(1)
