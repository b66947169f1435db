"""Sends the broker's spans through a real OpenTelemetry collector, and to receivers that fail."""

import gzip
import os
import re
import ssl
import subprocess
import threading
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from importlib.metadata import distribution

import pytest
import requests
from opentelemetry.proto.collector.trace.v1.trace_service_pb2 import (
    ExportTraceServiceRequest,
    ExportTraceServiceResponse,
)
from opentelemetry.proto.trace.v1.trace_pb2 import Span, Status

from harness import free_address, wait_until
from programs import listens, run

TRACE, PARENT = "4bf92f3577b34da6a3ce929d0e0e4736", "00f067aa0ba902b7"
CONTEXT = {"traceparent": f"00-{TRACE}-{PARENT}-01", "tracestate": "shop=1"}


class Sink(ThreadingHTTPServer):
    """Decodes requests with OpenTelemetry's own definitions. `script` has the first responses, and None hangs."""

    def __init__(self):
        super().__init__(("127.0.0.1", 0), Handler)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.spans, self.requests, self.script, self.resource = [], [], [], {}

    def wait_for(self, count):
        wait_until(lambda: len(self.spans) >= count, 120)
        return sorted(self.spans, key=lambda span: span.end_time_unix_nano)


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def do_POST(self):
        body = self.rfile.read(int(self.headers["Content-Length"]))
        is_compressed = self.headers["Content-Encoding"] == "gzip"
        request = ExportTraceServiceRequest.FromString(gzip.decompress(body) if is_compressed else body)
        self.server.requests.append((self.path, self.headers))
        response = self.server.script.pop(0) if self.server.script else (200, b"")
        if response is None:
            self.rfile.read()
            return
        for resource in request.resource_spans if response[0] == 200 else []:
            self.server.resource = attributes(resource.resource)
            self.server.spans += [span for scope in resource.scope_spans for span in scope.spans]
        self.send_response(response[0])
        self.send_header("Content-Type", "application/x-protobuf")
        self.send_header("Content-Length", str(len(response[1])))
        self.end_headers()
        self.wfile.write(response[1])


def attributes(owner):
    return {item.key: getattr(item.value, item.value.WhichOneof("value")) for item in owner.attributes}


@pytest.fixture
def sink(monkeypatch):
    """A receiver to which brokers send their spans."""
    with Sink() as server:
        threading.Thread(target=server.serve_forever, args=[0.05]).start()
        monkeypatch.setenv("OTEL_EXPORTER_OTLP_ENDPOINT", server.url)
        monkeypatch.setenv("OTEL_BSP_SCHEDULE_DELAY", "20")
        yield server
        server.shutdown()


@pytest.fixture
def collected(sink, programs, monkeypatch):
    """The sink, behind a collector that decodes the spans and encodes them again."""
    address = free_address()
    flags = [f"--otlp-http-endpoint={address}", f"--otlp-grpc-endpoint={free_address()}", "--batch-timeout=20ms"]
    flags += [f"--otlp-exporter-endpoint={sink.url}", "--otlp-exporter-protocol=http"]
    programs.start("collector", [distribution("rotel").locate_file("rotel/rotel-agent"), "start", *flags], env={})
    wait_until(lambda: listens(address), 60)
    monkeypatch.setenv("OTEL_EXPORTER_OTLP_ENDPOINT", f"http://{address}")
    return sink


def create(broker, *options):
    broker.cli("topic", "create", "orders")
    broker.cli("subscription", "create", "orders", "billing", *options)


def post(broker, path, **options):
    response = requests.post(f"{broker.url}/v1/topics/orders/{path}", timeout=60, **options)
    response.raise_for_status()
    return response.json()


def take(broker, outcome=None):
    messages = post(broker, "subscriptions/billing/take", json={"count": 100, "wait": "30s"})["messages"]
    if outcome:
        post(broker, "subscriptions/billing/settle", json=[{"receipt": one["receipt"], **outcome} for one in messages])
    return messages


def millpond(broker, *words, **env):
    command = [os.environ["MILLPOND_BINARY"], *words]
    return subprocess.run(command, env=broker.env() | env, capture_output=True, text=True, check=True).stdout


def metric(broker, name):
    text = requests.get(f"http://{broker.http}/metrics").text
    return int(re.search(rf"^millpond_spans_{re.escape(name)} (\d+)", text, re.MULTILINE)[1])


def dropped(broker, reason):
    return metric(broker, f'dropped_total{{reason="{reason}"}}')


def outline(spans):
    return [(span.name, attributes(span).get("millpond.outcome"), span.status.message) for span in spans]


def test_one_trace_has_the_publish_each_attempt_the_dead_letter_and_the_redrive(collected, broker, monkeypatch):
    monkeypatch.setenv("OTEL_RESOURCE_ATTRIBUTES", "deployment.environment.name=test")
    broker.start()
    create(broker, "--max-attempts=2", "--backoff-initial=10ms")
    began = time.time_ns()
    post(broker, "messages", data="order", headers=CONTEXT)
    failing = 'echo "$TRACEPARENT $TRACESTATE"; sleep 0.05; echo "card declined" >&2; exit 3'
    output = millpond(broker, "receive", "orders", "billing", "--limit=2", "--exec", failing)
    assert output.splitlines() == [" ".join(CONTEXT.values())] * 2
    broker.cli("dead-letters", "redrive", "orders", "billing", "--all")
    assert take(broker, {"outcome": "ack"})[0]["headers"] == CONTEXT

    spans = collected.wait_for(5)
    assert sorted(outline(spans[2:4])) == [
        ("attempt orders", "nack", "card declined"),
        ("dead_letter orders", None, "max_attempts"),
    ]
    publish, first, *_, last = spans
    assert outline([publish, first, last]) == [
        ("publish orders", None, ""),
        ("attempt orders", "nack", "card declined"),
        ("attempt orders", "ack", ""),
    ]
    assert {(span.trace_id.hex(), span.parent_span_id.hex(), span.trace_state) for span in spans} == {
        (TRACE, PARENT, "shop=1")
    }
    assert len({span.span_id for span in spans}) == 5
    assert (publish.kind, first.kind) == (Span.SPAN_KIND_PRODUCER, Span.SPAN_KIND_CONSUMER)
    assert (first.status.code, last.status.code) == (Status.STATUS_CODE_ERROR, Status.STATUS_CODE_UNSET)
    assert began < publish.start_time_unix_nano < last.end_time_unix_nano < time.time_ns()
    assert first.end_time_unix_nano - first.start_time_unix_nano >= 50_000_000
    expected = {"millpond.attempt": 1, "millpond.error_code": 3, "messaging.destination.subscription.name": "billing"}
    assert attributes(first).items() >= expected.items() and "millpond.retry_delay_ms" in attributes(first)
    assert collected.resource.items() >= {"service.name": "millpond", "deployment.environment.name": "test"}.items()


def test_only_the_leader_exports_and_a_trace_goes_on_after_a_failover(collected, cluster):
    cluster.start()
    follower, leader = cluster.followers()[0], cluster.leader()
    create(leader, "--backoff-initial=10ms")
    post(follower, "messages", data="order", headers=CONTEXT)
    take(follower, {"outcome": "nack", "reason": "busy"})
    collected.wait_for(2)
    leader.kill()
    take(cluster.leader(), {"outcome": "reject", "reason": "invalid"})
    spans = collected.wait_for(4)
    assert sorted(span.status.message for span in spans) == ["", "busy", "invalid", "rejected"]
    assert {span.trace_id.hex() for span in spans} == {TRACE}


def test_a_message_that_expires_after_a_restart_has_its_dead_letter_in_the_trace(sink, broker, monkeypatch):
    monkeypatch.setenv("OTEL_BSP_SCHEDULE_DELAY", "60000")
    broker.start()
    create(broker)
    millpond(broker, "send", "orders", "order", TRACEPARENT=CONTEXT["traceparent"])
    assert broker.stop() == 0
    assert outline(sink.wait_for(1)) == [("publish orders", None, "")]

    monkeypatch.setenv("OTEL_BSP_SCHEDULE_DELAY", "20")
    broker.start()
    broker.cli("topic", "update", "orders", "--ttl=1s")
    letter = sink.wait_for(2)[1]
    assert (letter.name, letter.status.message, letter.trace_id.hex()) == ("dead_letter orders", "expired", TRACE)


def test_a_stream_delivery_and_a_lease_that_a_seek_ends_have_spans(sink, broker):
    broker.start()
    create(broker)
    broker.cli("subscription", "create", "orders", "audit", "--mode=stream")
    post(broker, "messages", data="order", headers=CONTEXT)
    millpond(broker, "receive", "orders", "audit", "--limit=1")
    take(broker)
    broker.cli("subscription", "seek", "orders", "billing", "latest")
    assert outline(sink.wait_for(3)[1:]) == [("deliver orders", None, ""), ("attempt orders", "lost", "")]


def test_the_broker_starts_a_trace_only_for_messages_without_a_valid_context(sink, broker):
    broker.config.write_text(broker.config.read_text() + "traces.sample_ratio = 1\n")
    broker.start()
    create(broker)
    unsampled = CONTEXT["traceparent"][:-1] + "0"
    own = [{"payload": "own", "headers": {"traceparent": unsampled}}]
    post(broker, "messages/batch", json=own, headers=CONTEXT)
    post(broker, "messages/batch", json=[{"payload": "inherits"}], headers={"traceparent": unsampled})
    post(broker, "messages", data="invalid", headers={"traceparent": "00-nonsense"})
    script = 'echo "$(cat) ${TRACEPARENT-unset}"'
    output = millpond(broker, "receive", "orders", "billing", "-n3", "-x", script, TRACEPARENT=CONTEXT["traceparent"])
    assert output.splitlines() == [f"own {unsampled}", f"inherits {unsampled}", "invalid unset"]

    publish, attempt = sink.wait_for(2)
    assert attributes(publish)["millpond.offset"] == 2 and publish.parent_span_id == b""
    assert (attempt.trace_id, attempt.parent_span_id) == (publish.trace_id, publish.span_id)


def test_a_receiver_that_hangs_costs_spans_and_no_messages(sink, broker):
    broker.config.write_text(broker.config.read_text() + 'traces = { buffer_spans = 10, timeout_ms = "1m" }\n')
    sink.script = [None]
    broker.start()
    create(broker)
    post(broker, "messages", data="first", headers=CONTEXT)
    wait_until(lambda: sink.requests)
    post(broker, "messages/batch", json=[{"payload": "order"}] * 99, headers=CONTEXT)
    assert len(take(broker, {"outcome": "ack"})) == 100
    # Of 200 spans, one is in the request and ten are in the buffer.
    assert (dropped(broker, "buffer_full"), metric(broker, "exported_total")) == (189, 0)
    assert broker.stop() == 0


def test_a_busy_receiver_is_asked_again_and_refused_spans_are_counted(sink, broker):
    partly = ExportTraceServiceResponse(partial_success={"rejected_spans": 1, "error_message": "no"})
    sink.script = [(401, b""), (503, b""), (200, partly.SerializeToString())]
    broker.start()
    create(broker)
    post(broker, "messages", data="refused", headers=CONTEXT)
    wait_until(lambda: dropped(broker, "rejected") == 1)
    post(broker, "messages/batch", json=[{"payload": "order"}] * 3, headers=CONTEXT)
    wait_until(lambda: metric(broker, "exported_total") == 2)
    assert (dropped(broker, "rejected"), len(sink.spans)) == (2, 3)
    assert broker.log.read_text().count("spans cannot be exported") == 1


def test_spans_go_through_the_proxy_that_the_environment_names(sink, broker, monkeypatch):
    with monkeypatch.context() as patched:
        patched.setenv("HTTP_PROXY", sink.url)
        broker.start()
    create(broker)
    post(broker, "messages", data="order", headers=CONTEXT)
    sink.wait_for(1)
    # Only a request to a proxy has the whole URL as its target.
    assert sink.requests[0][0] == f"{sink.url}/v1/traces"


def test_spans_go_over_mutual_tls_with_the_configured_headers(broker, tmp_path, monkeypatch):
    cert, key = tmp_path / "cert.pem", tmp_path / "key.pem"
    extensions = ["-addext", "subjectAltName=DNS:localhost", "-addext", "basicConstraints=CA:TRUE"]
    new_key = ["-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes", "-keyout", key]
    run("openssl", "req", "-x509", "-subj", "/CN=test", *extensions, *new_key, "-out", cert)
    tls = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH, cafile=cert)
    tls.load_cert_chain(cert, key)
    tls.verify_mode = ssl.CERT_REQUIRED
    (tmp_path / "headers").write_text("api-key=from the file\n")
    monkeypatch.setenv("OTEL_EXPORTER_OTLP_HEADERS", "tenant=from%20the%20environment")
    with Sink() as sink:
        sink.socket = tls.wrap_socket(sink.socket, server_side=True)
        threading.Thread(target=sink.handle_request, daemon=True).start()
        settings = {"endpoint": f"https://localhost:{sink.server_port}", "headers_file": tmp_path / "headers"}
        settings |= {"ca": cert, "cert": cert, "key": key, "interval_ms": "20ms"}
        lines = "".join(f'traces.{name} = "{value}"\n' for name, value in settings.items())
        broker.config.write_text(broker.config.read_text() + lines)
        broker.start()
        create(broker)
        post(broker, "messages", data="order", headers=CONTEXT)
        sink.wait_for(1)
    [(path, headers)] = sink.requests
    assert (path, headers["api-key"], headers["tenant"]) == ("/v1/traces", "from the file", "from the environment")

    key.unlink()
    checked = broker.run("serve", "--config", str(broker.config), "--check-config")
    assert checked.returncode == 1 and "`traces.key`" in checked.stderr
