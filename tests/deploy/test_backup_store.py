"""Backs up to stores that refuse, hang, lack a feature or stand behind a proxy."""

import base64
import hashlib
import json
import os
import ssl
import subprocess
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import pytest

from fake_store import HANG, FakeStore, Response, error
from harness import Broker, wait_until
from programs import run

BINARY = os.environ["MILLPOND_BINARY"]
URL = "s3://bucket/p"


@pytest.fixture
def store(monkeypatch):
    with FakeStore() as server:
        monkeypatch.setenv("AWS_ACCESS_KEY_ID", "test")
        monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "test")
        monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "true")
        monkeypatch.setenv("AWS_ENDPOINT_URL", server.url)
        threading.Thread(target=server.serve_forever, args=[0.05]).start()
        yield server
        server.shutdown()


@pytest.fixture
def running(broker):
    broker.start()
    broker.cli("topic", "create", "orders")
    return broker


def create(broker):
    return broker.cli("backup", "create", "--to", URL)["number"]


def refusal(broker, *args):
    """Runs a backup command that must fail for good, and returns its error."""
    done = broker.run("backup", *(args or ("create", "--to", URL)))
    assert done.returncode == 1, done.stdout + done.stderr
    return done.stderr


def script(store, part_of_key, responses):
    """Gives these responses to the next uploads whose key has this part, and returns the list as it shrinks."""

    def intercept(request):
        is_next = request.method == "PUT" and part_of_key in request.key and responses
        return responses.pop(0) if is_next else None

    store.intercept = intercept
    return responses


def add_unneeded_piece(store, key=0):
    name = f"p/data/{key:032x}/{0:012x}-{1:012x}-{0:032x}"
    store.objects[name] = b"x"
    return name


def prune_continuously(broker: Broker) -> None:
    settings = f'backup.to = "{URL}"\nbackup.lag_ms = "100ms"\nbackup.keep_ms = "1s"\n'
    broker.config.write_text(broker.config.read_text() + settings)


def test_errors_that_ask_for_another_attempt_get_one(store, running):
    for part_of_key, responses in [
        ("data/", [error(400, "RequestTimeout"), error(400, "BadDigest")]),
        ("latest", [error(409, "OperationAborted"), error(503, "SlowDown")]),
        ("backups/", [error(409, "ConditionalRequestConflict")]),
    ]:
        left = script(store, part_of_key, responses)
        create(running)
        assert left == []
    assert running.cli("backup", "verify", "--from", URL)["backups"] == 3


def test_an_upload_that_hangs_is_repeated(store, running):
    # The library would repeat no conditional write after a timeout.
    left = script(store, "backups/", [HANG])
    assert (create(running), left) == (1, [])


def test_a_missing_feature_is_named_with_its_remedy_and_not_asked_for_again(store, running, monkeypatch):
    store.intercept = lambda request: error(501, "NotImplemented") if "If-None-Match" in request.headers else None
    assert "AWS_CONDITIONAL_PUT=disabled" in refusal(running)
    assert sum("If-None-Match" in request.headers for request in store.requests) == 1
    monkeypatch.setenv("AWS_CONDITIONAL_PUT", "disabled")
    assert [create(running), create(running)] == [1, 2]

    store.intercept = lambda request: error(501, "NotImplemented") if request.method == "POST" else None
    assert "AWS_DISABLE_BULK_DELETE=true" in refusal(running, "prune", "--from", URL, "--keep", "1")
    monkeypatch.setenv("AWS_DISABLE_BULK_DELETE", "true")
    assert running.cli("backup", "prune", "--from", URL, "--keep", "1")["removed_backups"] == 1


def test_a_redirect_is_not_followed(store, running):
    headers = [("Location", f"{store.url}/elsewhere"), ("x-amz-bucket-region", "eu-west-1")]
    store.intercept = lambda _: error(307, "TemporaryRedirect", *headers)
    assert "set AWS_REGION=eu-west-1" in refusal(running)
    assert len(store.requests) == 1


def test_checksums_and_encryption_are_passed_on(store, running, monkeypatch):
    def require_checksum(request):
        digest = base64.b64encode(hashlib.sha256(request.body).digest()).decode()
        is_refused = request.method == "PUT" and request.headers["x-amz-checksum-sha256"] != digest
        return error(400, "InvalidRequest") if is_refused else None

    store.intercept = require_checksum
    assert "AWS_CHECKSUM_ALGORITHM=sha256" in refusal(running)
    monkeypatch.setenv("AWS_CHECKSUM_ALGORITHM", "SHA256")
    monkeypatch.setenv("AWS_SSE_KMS_KEY_ID", "alias/queue")
    assert "needs AWS_SERVER_SIDE_ENCRYPTION=aws:kms" in refusal(running)
    monkeypatch.setenv("AWS_SERVER_SIDE_ENCRYPTION", "aws:kms")
    store.requests.clear()
    create(running)
    names = ["x-amz-server-side-encryption", "x-amz-server-side-encryption-aws-kms-key-id"]
    uploads = [request.headers for request in store.requests if request.method == "PUT"]
    assert {tuple(headers[name] for name in names) for headers in uploads} == {("aws:kms", "alias/queue")}


def test_a_store_may_present_the_self_signed_certificate_that_is_trusted(store, running, tmp_path, monkeypatch):
    request = "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout key.pem -out cert.pem -subj /CN=s3"
    extensions = ["-addext", "subjectAltName=IP:127.0.0.1", "-addext", "basicConstraints=CA:TRUE"]
    run("openssl", *request.split(), *extensions, cwd=tmp_path)
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(tmp_path / "cert.pem", tmp_path / "key.pem")
    store.socket = tls.wrap_socket(store.socket, server_side=True)
    monkeypatch.setenv("AWS_ENDPOINT_URL", store.url.replace("http", "https"))
    assert "set AWS_CA_BUNDLE" in refusal(running)
    monkeypatch.setenv("AWS_CA_BUNDLE", str(tmp_path / "cert.pem"))
    assert create(running) == 1
    assert len({request.client_port for request in store.requests}) < len(store.requests) / 2, "connections are reused"


def test_a_proxy_carries_requests_to_the_store_but_not_those_for_credentials(store, running, tmp_path, monkeypatch):
    keys = {"AccessKeyId": "pod", "SecretAccessKey": "test", "Token": "test", "Expiration": "2999-01-01T00:00:00Z"}
    store.intercept = lambda request: Response(200, json.dumps(keys)) if request.key == "/credentials" else None
    (tmp_path / "token").write_text("test")
    monkeypatch.delenv("AWS_ACCESS_KEY_ID")
    monkeypatch.delenv("AWS_SECRET_ACCESS_KEY")
    monkeypatch.setenv("AWS_CONTAINER_CREDENTIALS_FULL_URI", f"{store.url}/credentials")
    monkeypatch.setenv("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE", str(tmp_path / "token"))
    # The server is its own proxy. Only a request to a proxy has the whole URL as its target.
    monkeypatch.setenv("http_proxy", store.url)
    create(running)
    assert [request.target for request in store.requests if request.target.startswith("/")] == ["/credentials"]

    monkeypatch.setenv("NO_PROXY", "127.0.0.1")
    store.requests.clear()
    create(running)
    assert {request.target[0] for request in store.requests} == {"/"}


def test_a_prune_that_fails_or_is_killed_holds_up_no_backup(store, running):
    prune = ["prune", "--from", URL, "--keep", "1"]
    assert [create(running), create(running)] == [1, 2]
    piece = add_unneeded_piece(store)
    store.intercept = lambda request: error(403, "AccessDenied") if request.method == "POST" else None
    assert "AccessDenied" in refusal(running, *prune)
    assert create(running) == 3

    store.intercept = lambda request: HANG if piece.encode() in request.body else None
    with subprocess.Popen([BINARY, "backup", *prune], stdin=subprocess.DEVNULL) as pruner:
        try:
            wait_until(lambda: any(piece.encode() in request.body for request in store.requests), 120)
        finally:
            pruner.kill()
    assert create(running) == 4
    store.intercept = lambda _: None
    running.cli("backup", *prune)
    assert piece not in store.objects
    assert running.cli("backup", "verify", "--from", URL)["backups"] == 1


def test_a_continuous_backup_goes_on_while_its_prune_hangs(store, broker):
    prune_continuously(broker)
    hanging, released = threading.Event(), threading.Event()

    def hold_back_deletion(request):
        if request.method == "POST" and b"p/backups/" in request.body:
            hanging.set()
            released.wait()

    def backups_after_a_change():
        broker.cli("send", "orders", "a")
        return sum(key.startswith("p/backups/") for key in store.objects.copy())

    store.intercept = hold_back_deletion
    broker.start()
    try:
        broker.cli("topic", "create", "orders")
        wait_until(lambda: backups_after_a_change() and hanging.is_set(), 120)
        before = backups_after_a_change()
        wait_until(lambda: backups_after_a_change() > before + 1, 100)
    finally:
        released.set()


@contextmanager
def deletion_in_flight(store: FakeStore, broker: Broker) -> Iterator[str]:
    """Holds back the next deletion of pieces by this broker's prune, and yields the name of its marker."""
    piece = add_unneeded_piece(store)
    hanging = threading.Event()
    released = threading.Event()

    def hold_back_deletion(request):
        if request.method == "POST" and piece.encode() in request.body:
            hanging.set()
            released.wait()

    def hangs_after_a_change():
        broker.cli("send", "orders", "a")
        return hanging.is_set()

    store.intercept = hold_back_deletion
    try:
        broker.cli("topic", "create", "orders")
        wait_until(hangs_after_a_change, 120)
        [marker] = [key for key in store.objects.copy() if key.startswith("p/pruning/")]
        yield marker
    finally:
        released.set()


def test_a_shutdown_removes_the_marker_of_its_prune_after_the_last_deletion(store, broker):
    prune_continuously(broker)
    broker.start()
    with ThreadPoolExecutor() as pool:
        with deletion_in_flight(store, broker) as marker:
            stopped = pool.submit(broker.stop)
            time.sleep(2)
            assert marker in store.objects
        assert stopped.result() == 0
    assert marker not in store.objects
    assert "could not be pruned" not in broker.log.read_text()


def test_a_shutdown_leaves_the_marker_of_a_prune_whose_deletion_hangs(store, broker):
    prune_continuously(broker)
    broker.start()
    with deletion_in_flight(store, broker) as marker:
        broker.stop()
        assert marker in store.objects


def test_a_shutdown_begins_no_further_single_deletions(store, broker, monkeypatch):
    monkeypatch.setenv("AWS_DISABLE_BULK_DELETE", "true")
    pieces = {add_unneeded_piece(store, key) for key in range(900)}
    deleting = threading.Event()

    def slow_down_deletion(request):
        if request.method == "DELETE" and request.key in pieces:
            deleting.set()
            time.sleep(0.5)

    def deletes_after_a_change():
        broker.cli("send", "orders", "a")
        return deleting.is_set()

    store.intercept = slow_down_deletion
    prune_continuously(broker)
    broker.start()
    broker.cli("topic", "create", "orders")
    wait_until(deletes_after_a_change, 120)
    broker.stop()
    left = set(store.objects.copy())
    assert left & pieces
    assert not [key for key in left if key.startswith("p/pruning/")]


def test_a_leader_that_hands_over_removes_the_marker_of_its_prune(store, cluster):
    for member in cluster.members:
        prune_continuously(member)
    cluster.start()
    leader = cluster.leader()
    with deletion_in_flight(store, leader) as marker:
        leader.cli("cluster", "transfer", cluster.followers()[0].listen)
        assert marker in store.objects
    wait_until(lambda: marker not in store.objects, 30)


def test_a_store_that_hangs_delays_a_shutdown_only_by_the_time_of_the_last_backup(store, broker):
    broker.config.write_text(broker.config.read_text() + f'backup.to = "{URL}"\n')
    released = threading.Event()

    def hold_back(request):
        released.wait()

    store.intercept = hold_back
    broker.start()
    try:
        assert broker.stop() == 1
    finally:
        released.set()
    assert "the last backup was not written" in broker.log.read_text()
    assert "it took more than 10 s" in broker.log.read_text()


def test_a_directory_needs_no_hard_links(running, tmp_path):
    url = f"file://{tmp_path}/backups"

    def create_despite(*faults):
        command = ["strace", "-f", "-o", os.devnull, *(f"--inject={fault}" for fault in faults)]
        command += [BINARY, "backup", "create", "--to", url]
        return subprocess.run(command, env=running.env(), capture_output=True, text=True)

    assert "refuses both a hard link" in create_despite("linkat:error=EPERM", "renameat2:error=EINVAL").stderr
    assert create_despite("linkat:error=EPERM").returncode == 0
    assert running.cli("backup", "verify", "--from", url)["backups"] == 1


def test_a_restore_explains_an_archived_object(running, store, tmp_path):
    create(running)
    store.intercept = lambda request: error(403, "InvalidObjectState") if "/data/" in request.key else None
    assert "the object is archived" in refusal(running, "restore", "--from", URL, "--data", str(tmp_path / "restored"))


def test_a_store_that_garbles_uploads_costs_no_verified_backup_and_is_reported(store, broker):
    prune_continuously(broker)

    def garble(request):
        if request.method == "PUT" and "/data/" in request.key:
            request.body = request.body[::-1]

    def findings_after_a_change():
        broker.cli("send", "orders", "a")
        return {row["code"] for row in json.loads(broker.run("doctor", "--output", "json").stdout)["findings"]}

    broker.start()
    broker.cli("topic", "create", "orders")
    wait_until(lambda: "p/verified" in store.objects, 120)
    store.intercept = garble
    wait_until(lambda: {"backup_failing", "erasure_overdue"} <= findings_after_a_change(), 120)
    broker.kill()
    oldest = broker.cli("backup", "list", "--from", URL)[0]["number"]
    assert broker.cli("backup", "verify", "--from", URL, "--backup", str(oldest))["restored"] == 1
    pruned = broker.run("backup", "prune", "--from", URL, "--keep", "1")
    assert f"backup {oldest} was kept" in pruned.stderr and "cannot be restored" in pruned.stderr
    assert broker.cli("backup", "list", "--from", URL)[0]["number"] == oldest


def test_a_backup_starts_afresh_after_a_bad_piece_although_the_broker_is_idle(store, broker):
    broker.config.write_text(broker.config.read_text() + f'backup.to = "{URL}"\nbackup.lag_ms = "100ms"\n')
    garbled = []

    def garble_first(request):
        if request.method == "PUT" and "/data/" in request.key and not garbled:
            garbled.append(request.key)
            request.body = request.body[::-1]

    store.intercept = garble_first
    broker.start()
    wait_until(lambda: "a later backup is intact" in broker.run("doctor").stdout, 120)
    newest = broker.cli("backup", "list", "--from", URL, "--limit", "1")["number"]
    assert broker.cli("backup", "verify", "--from", URL, "--backup", str(newest))["restored"] == 1
    assert garbled[0] in broker.run("backup", "verify", "--from", URL).stdout


def add_piece(broker, store):
    """Backs up one more message, and returns the name of the piece that has it."""
    before = set(store.objects)
    broker.cli("send", "orders", "a")
    create(broker)
    return next(key for key in store.objects if "/data/" in key and key not in before)


def prune(broker, keep):
    broker.cli("backup", "prune", "--from", URL, "--keep", str(keep))


def test_a_prune_spares_an_earlier_backup_if_the_verified_one_has_lost_a_piece(running, store):
    pieces = [add_piece(running, store) for _ in range(4)]
    prune(running, 3)
    del store.objects[pieces[2]]
    prune(running, 1)
    assert running.cli("backup", "verify", "--from", URL, "--backup", "2")["restored"] == 1


def test_a_missing_piece_is_uploaded_again_for_every_backup_that_needs_it(running, store):
    pieces = [add_piece(running, store) for _ in range(3)]
    del store.objects[pieces[1]]
    prune(running, 2)
    create(running)
    assert len({key.split("/")[2] for key in store.objects if "/data/" in key}) == 1
    assert running.run("backup", "verify", "--from", URL).returncode == 0


def test_an_unreadable_record_of_verification_stops_no_backup_and_no_prune(running, store):
    create(running)
    store.intercept = lambda request: error(403, "AccessDenied") if request.key == "p/verified" else None
    assert create(running) == 2
    prune(running, 1)
    assert "p/backups/000000000001" not in store.objects
