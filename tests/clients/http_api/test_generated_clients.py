"""Generates clients from the OpenAPI document that a broker serves, and uses that broker through them."""

import collections
import importlib
import inspect
import io
import json
import os
import pkgutil
import shutil
import subprocess
from pathlib import Path

import pytest

from http_support import BILLING, ORDERS, Api

CLIENTS = Path(__file__).parents[1]
NAMES = {"topic": "orders", "subscription": "billing", "offset": 0, "token": "worker", "schedule": "report"}


@pytest.fixture
def project(broker, tmp_path):
    """A directory that holds the broker's document."""
    directory = tmp_path / "project"
    directory.mkdir()
    (directory / "openapi.json").write_text(json.dumps(Api(broker).ok("GET", "/v1/openapi.json")))
    return directory


def run(directory, *command):
    done = subprocess.run(command, cwd=directory, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr


def unknown_fields(value):
    """Returns the fields of a parsed response that its models do not declare."""
    if isinstance(value, list):
        return [name for item in value for name in unknown_fields(item)]
    declared = [field.name for field in getattr(value, "__attrs_attrs__", [])]
    # A model without fields of its own is a map, such as the headers of a message.
    own = list(getattr(value, "additional_properties", [])) if len(declared) > 1 else []
    return own + unknown_fields([getattr(value, name) for name in declared])


def test_the_python_client_has_every_operation_and_reads_its_responses(broker, project, monkeypatch):
    # A warning means that the generator has left out an operation or a schema.
    (project / "config.yml").write_text("post_hooks: []\ncontent_type_overrides: {application/x-ndjson: text/plain}\n")
    options = ["--config", "config.yml", "--meta", "none", "--output-path", "generated", "--fail-on-warning"]
    run(project, "openapi-python-client", "generate", "--path", "openapi.json", *options)
    monkeypatch.syspath_prepend(project)
    package, models = importlib.import_module("generated"), importlib.import_module("generated.models")
    modules = pkgutil.walk_packages([str(project / "generated/api")], "generated.api.")
    operations = {one.name.split(".")[-1]: importlib.import_module(one.name) for one in modules if not one.ispkg}
    document = json.loads((project / "openapi.json").read_text())
    assert len(operations) == sum(len(item.keys() - {"parameters"}) for item in document["paths"].values())
    client, names = package.Client(broker.url), dict(NAMES)

    def call(name, **arguments):
        function = operations[name].sync_detailed
        required = [one.name for one in inspect.signature(function).parameters.values() if one.default is one.empty]
        response = function(client=client, **{key: names[key] for key in required if key in names}, **arguments)
        assert response.status_code in (200, 201), f"{name}: {response.content}"
        assert response.parsed is not None or name == "export_dead_letters", name
        assert unknown_fields(response.parsed) == [], name
        return response.parsed

    assert call("create_topic", body=models.TopicSettings(retention="1h", max_bytes=1 << 30)).created
    backoff = models.Backoff(fixed=models.BackoffFixed(wait_ms=5))
    call("create_subscription", body=models.NewSubscription(max_attempts=1, backoff=backoff, fair=True))
    assert call("show_subscription").config.backoff.fixed.wait_ms == 5

    payload = importlib.import_module("generated.types").File(io.BytesIO(b"\xff"))
    assert call("publish", body=payload, key="k", header=["a=1", "a=2"]).offset == 0
    call("publish_batch", body=[models.NewMessage(payload="second"), models.NewMessage(payload="late", delay="1h")])
    first, second = sorted(call("take", body=models.Take(count=2, wait="20s")).messages, key=lambda one: one.offset)
    assert (first.payload_base64, first.header_list[0].value, second.payload) == ("/w==", "1", "second")
    nack = models.Nack(receipt=first.receipt, outcome="nack", reason="not text")
    ack = models.Ack(receipt=second.receipt, outcome="ack")
    assert call("settle", body=[nack, ack]).settled == 2
    assert call("list_dead_letters", reason=models.DeadReason.MAX_ATTEMPTS)[0].history[0].error == "not text"

    # These responses have two forms.
    change = models.SubscriptionSettings(lease="1m")
    assert isinstance(call("update_subscription", body=change, preview=True), models.UpdatePreview)
    assert call("update_subscription", body=change).config.lease_ms == 60_000
    purge = models.NewDeadLetterJob(action=models.NewDeadLetterJobAction.PURGE, code=7)
    assert call("start_dead_letter_job", body=purge, preview=True).matched == 0
    assert call("start_dead_letter_job", body=purge).selection.code == 7

    call("create_schedule", body=models.NewSchedule(topic="orders", cron="@yearly", payload="report"))
    names["job"] = call("redrive", body=models.NewRedrive(reason=models.DeadReason.EXPIRED)).job
    readers = [name for name, module in operations.items() if '"method": "get"' in inspect.getsource(module)]
    assert "status" in readers
    for name in sorted(set(readers) - {"show_cluster", "show_sqs_key", "show_token", "look_up_message", "list_parts"}):
        call(name)
    assert call("look_up_message", id=second.id).state == "succeeded"
    assert operations["list_parts"].sync_detailed(client=client, id=second.id).status_code == 404
    call("create_token", body=models.NewToken(allow=["read:*"]))
    assert call("show_token").allow == ["read:*"]

    missing = operations["show_topic"].sync("missing", client=client)
    assert missing.class_ == models.ErrorClass.REQUEST_FATAL


def test_a_typescript_client_passes_the_type_checker_and_works(broker, project):
    shutil.copy(CLIENTS / "generators/worker.ts", project)
    (project / "package.json").write_text('{"type": "module"}')
    (project / "node_modules").symlink_to(CLIENTS / "node_modules")
    run(project, CLIENTS / "generators/node_modules/.bin/openapi-typescript", "openapi.json", "--output", "api.d.ts")
    options = ["--strict", "--skipLibCheck", "--module", "nodenext", "--target", "es2025", "--types", "node"]
    run(project, "tsc", *options, "worker.ts")
    run(project, "node", "worker.js", broker.url)


@pytest.mark.skipif("GO_SOAK" not in os.environ, reason="installs and compiles for over a minute; .ci/soak runs it")
@pytest.mark.timeout(600)
def test_a_go_client_from_the_defaults_of_openapi_generator_works(broker, project, monkeypatch):
    tools = CLIENTS.parents[1] / "target/clients/go"
    jar = tools / "generator/openapi_generator_cli/openapi-generator.jar"
    run(project, "java", "-jar", jar, "generate", "-i", "openapi.json", "-g", "go", "-o", "millpond")
    shutil.copy(CLIENTS / "generators/go/main.go", project)
    # Without modules, Go finds the client's one dependency in Debian's package, and needs no network.
    monkeypatch.setenv("GO111MODULE", "off")
    monkeypatch.setenv("GOPATH", "/usr/share/gocode")
    monkeypatch.setenv("GOCACHE", str(tools / "cache"))
    monkeypatch.setenv("CGO_ENABLED", "0")
    run(project, tools / "runtime/bin/go", "run", "main.go", broker.url)


def objects_in(value):
    """Yields every JSON object within a value."""
    if isinstance(value, dict):
        yield value
    if isinstance(value, dict | list):
        for child in value.values() if isinstance(value, dict) else value:
            yield from objects_in(child)


def test_the_document_suits_the_defaults_of_openapi_generator(broker):
    """A failure here is usually fixed by an entry in crates/api/src/openapi/portable.rs."""
    document = Api(broker).ok("GET", "/v1/openapi.json")
    schemas = document["components"]["schemas"]
    names = collections.Counter([*schemas, *(f"New{name}" for name in schemas)])
    for schema in schemas.values():
        names.update(schema.get("x-enum-varnames") or [word.upper() for word in schema.get("enum", [])])
    assert [name for name, count in names.items() if count > 1] == [], "Go has one namespace for these"

    integers = [one for one in objects_in(document) if "integer" in str(one.get("type")).split("'")]
    wide = [one for one in integers if isinstance(one["type"], str | list) and one.get("maximum", 2**64) >= 2**31]
    assert len(wide) > 100
    for schema in wide:
        assert schema.get("format") == "int64" and schema["type"] in ("integer", ["integer", "null"]), schema


def test_a_null_body_counts_as_none_unless_that_selects_everything(broker):
    api = Api(broker)
    for path in (ORDERS, BILLING):
        assert api.ok("PUT", path, b"null")["created"]
    api.publish("a")
    [message] = api.ok("POST", f"{BILLING}/take", b"null")["messages"]
    api.settle(message, "reject")
    for route in ("dead/purge", "dead/redrive", "finished/purge"):
        assert "is null" in api.refused(400, "POST", f"{BILLING}/{route}", b" null\n")
    assert api.ok("GET", BILLING)["dead"] == 1
