"""Runs the tests of the TypeScript library's HTTP client and of its connections."""

import json
import re
import socket
import subprocess
import threading
from contextlib import ExitStack
from http.server import BaseHTTPRequestHandler, HTTPServer

import pytest

from harness import CLIENTS, Broker
from http_support import Api


@pytest.mark.timeout(600)
@pytest.mark.parametrize("name", ["connections", "wire"])
def test_the_node_tests_pass(name: str) -> None:
    command = ["node", "--test-reporter=tap", f"sdk/typescript/{name}.test.js"]
    done = subprocess.run(command, cwd=CLIENTS, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
    assert re.search(r"^# pass [1-9]", done.stdout, re.M)


@pytest.mark.parametrize("client", ["own sockets", "node:http"])
@pytest.mark.parametrize("first", ["slow", "silent"])
def test_a_slow_address_is_reached_and_a_silent_one_is_tried_once(broker: Broker, client: str, first: str) -> None:
    class ClosingProxy(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            body = json.loads(self.rfile.read(int(self.headers["content-length"])))
            response = json.dumps(api.ok("POST", self.path, body)).encode()
            self.wfile.write(b"HTTP/1.1 200 OK\r\nConnection: close\r\n\r\n" + response)

    api = Api(broker).with_billing()
    with ExitStack() as stack:
        server = stack.enter_context(HTTPServer(("127.0.0.1", 0), ClosingProxy))
        port = server.server_port
        # While a backlog is full, the kernel ignores further connections. A client repeats its attempt after a second.
        full = server.socket if first == "slow" else stack.enter_context(socket.create_server(("127.0.0.2", port)))
        full.listen(0)
        socket.create_connection(full.getsockname()).close()
        addresses = ["127.0.0.1", "127.0.0.2"] if first == "slow" else ["127.0.0.2", "127.0.0.1"]
        command = ["node", "sdk/addresses.js", str(port), client, *addresses]
        sender = stack.enter_context(subprocess.Popen(command, cwd=CLIENTS, stdout=subprocess.PIPE, text=True))
        tried = [sender.stdout.readline().strip()]
        threading.Timer(0.1, server.serve_forever, [0.05]).start()
        stack.callback(server.shutdown)
        tried += sender.stdout.read().split()
        assert sender.wait() == 0
    assert tried == (["127.0.0.1"] * 2 if first == "slow" else ["127.0.0.2", "127.0.0.1", "127.0.0.1"])
