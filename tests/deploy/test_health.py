"""Causes real faults, and checks that `doctor`, `status`, `/ready`, the metrics and the log all report them."""

import contextlib
import functools
import json
import os
import platform
import re
import shutil
import socket
import ssl
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
import requests

from harness import wait_until
from programs import run


@pytest.fixture
def switch(faults_library, monkeypatch):
    """Returns a function that prepares a broker for faults, and returns the directory whose files turn them on."""

    def prepare(broker):
        start, directory = broker.start, broker.config.parent

        def start_with_library(*args):
            with monkeypatch.context() as patch:
                patch.setitem(os.environ, "LD_PRELOAD", str(faults_library))
                patch.setitem(os.environ, "FAULTS", str(directory))
                start(*args)

        broker.start = start_with_library
        return directory

    return prepare


def configure(broker, text):
    broker.config.write_text(broker.config.read_text() + text + "\n")


def doctor(broker, *args):
    """Returns the exit code and the report, without the notices that this machine's file system may cause."""
    done = broker.run("doctor", "--output", "json", *args)
    report = json.loads(done.stdout)
    assert report["healthy"] == (done.returncode == 0), done
    report["findings"] = [one for one in report["findings"] if one["severity"] != "notice"]
    assert all(one["remedy"] for one in report["findings"]), done
    return done.returncode, report


def diagnosed(broker, *codes, exit_code=1, args=()):
    """Waits until `doctor` makes findings with these codes, and returns the first of each."""

    def find():
        code, report = doctor(broker, *args)
        print(report["findings"])
        found = {one["code"]: one for one in reversed(report["findings"])}
        return code == exit_code and found.keys() >= set(codes) and [found[code] for code in codes]

    return wait_until(find, 90)


def metric(broker, series):
    text = requests.get(f"http://{broker.http}/metrics").text
    return sum(float(value) for value in re.findall(rf"^millpond_{series}(?!\w)\S* (\S+)$", text, re.MULTILINE))


def assert_announced(broker, code):
    """Waits until the broker's metrics and log have a finding."""
    wait_until(lambda: metric(broker, f'findings{{code="{code}"}}') > 0)
    wait_until(lambda: re.search(f"WARN.*{code}", broker.log.read_text()))


def wait_until_unready(broker, text):
    def is_unready():
        response = requests.get(f"http://{broker.http}/ready")
        return response.status_code == 503 and text in response.text

    wait_until(is_unready, 60)
    assert metric(broker, "ready") == 0


def wait_until_well(broker):
    """Waits until `doctor` finds nothing. A starved machine may hold elections that it rightly reports."""

    def find():
        _, report = doctor(broker)
        print(report["findings"])
        return all(one["code"] == "frequent_elections" for one in report["findings"]) and report

    return wait_until(find, 90)


def test_a_slow_and_then_hung_disk_of_a_single_broker_is_reported_until_it_recovers(broker, switch):
    faults = switch(broker)
    broker.start()
    [figures] = wait_until_well(broker)["brokers"]
    assert figures["address"] == broker.listen
    assert min(figures["sync_us"], figures["client_round_trip_us"]) > 0
    assert broker.run("doctor").stdout.endswith("all is well\n")

    # The broker is idle, so only a probe can find this.
    (faults / "slow").touch()
    diagnosed(broker, "disk_slow")
    assert_announced(broker, "disk_slow")
    (faults / "slow").unlink()

    (faults / "hung").touch()
    with pytest.raises(requests.Timeout):
        requests.put(f"{broker.url}/v1/topics/orders", json={}, timeout=1)
    wait_until_unready(broker, "its disk has not responded")
    assert "its disk has not responded" in requests.get(f"{broker.url}/v1/status").text
    assert "its disk has not responded" in broker.run("status", "--connect-timeout", "2s").stderr
    assert_announced(broker, "disk_hung")
    (faults / "hung").unlink()
    wait_until_well(broker)

    broker.kill()
    diagnosed(broker, "unreachable", "not_serving", exit_code=3, args=["--connect-timeout", "200ms"])


def send_around_a_bad_sector(broker):
    """Sends `1`, a batch of three that the fault `sector` can make unreadable, and `2`."""
    topic = f"{broker.url}/v1/topics/t"
    requests.put(topic, json={}).raise_for_status()
    for payloads in (["1"], ["BAD-SECTOR", "x", "y"], ["2"]):
        requests.post(f"{topic}/messages/batch", json=[{"payload": it} for it in payloads]).raise_for_status()


def segment_with(broker, text):
    return next(path for path in (broker.data / "log").glob("seg-*") if text in path.read_bytes())


def take_all(broker, subscription):
    """Takes and acks single messages until a response is empty. Returns their payloads."""
    url = f"{broker.url}/v1/topics/t/subscriptions/{subscription}"
    payloads = []
    while messages := requests.post(f"{url}/take", json={}).json()["messages"]:
        payloads.append(messages[0]["payload"])
        requests.post(f"{url}/settle", json=[{"receipt": messages[0]["receipt"], "outcome": "ack"}]).raise_for_status()
    return payloads


def receive(broker, subscription, count):
    done = broker.run("receive", "t", subscription, "--limit", str(count), "--timeout", "60s")
    assert done.returncode == 0, done
    return done.stdout.split()


def test_unreadable_messages_are_reported_and_wait_while_the_others_are_delivered(broker, switch):
    faults = switch(broker)
    broker.start()
    send_around_a_bad_sector(broker)
    for queue in ("quic", "http"):
        broker.cli(
            "subscription", "create", "t", queue, "--from", "earliest", "--max-attempts", "1", "--max-deliveries", "1"
        )
    broker.cli("subscription", "create", "t", "stream", "--from", "earliest", "--mode", "stream")
    broker.stop()
    broker.start()
    (faults / "sector").hardlink_to(segment_with(broker, b"BAD-SECTOR"))

    assert take_all(broker, "http") == ["1", "2"]
    assert receive(broker, "quic", 2) == ["1", "2"]
    assert receive(broker, "stream", 1) == ["1"]
    assert broker.run("receive", "t", "stream", "--timeout", "200ms").stdout == ""
    [finding] = diagnosed(broker, "disk_unreadable")
    assert "for 3 of the stored messages (cannot read seg-" in finding["problem"]
    assert_announced(broker, "disk_unreadable")

    (faults / "sector").unlink()
    assert receive(broker, "stream", 4) == ["BAD-SECTOR", "x", "y", "2"]
    for queue in ("quic", "http"):
        assert sorted(receive(broker, queue, 3)) == ["BAD-SECTOR", "x", "y"]
    wait_until_well(broker)


def test_a_leader_that_cannot_read_a_message_hands_over_and_is_repaired(cluster, switch):
    faults = {member: switch(member) for member in cluster.members}
    cluster.start()
    leader = cluster.leader()
    # Without a subscription, the bodies are not cached.
    send_around_a_bad_sector(leader)
    leader.cli("subscription", "create", "t", "s", "--from", "earliest")
    (faults[leader] / "sector").hardlink_to(segment_with(leader, b"BAD-SECTOR"))
    assert set(receive(leader, "s", 5)) >= {"BAD-SECTOR", "x", "y"}
    wait_until(lambda: "replaced with an intact copy" in leader.log.read_text(), 90)


def test_brief_read_errors_cost_no_member_a_copy_of_the_log(cluster, switch):
    faults = {member: switch(member) for member in cluster.members}
    cluster.start()
    leader = cluster.leader()
    follower = next(member for member in cluster.members if member is not leader)
    send_around_a_bad_sector(leader)
    leader.cli("subscription", "create", "t", "s", "--from", "earliest")
    wait_until(lambda: any(b"BAD-SECTOR" in path.read_bytes() for path in (follower.data / "log").glob("seg-*")))
    follower.kill()

    def fail_during(member, action):
        """Fails the reads of the sector from just before the action until the member has noticed."""
        sector = faults[member] / "sector"
        sector.hardlink_to(segment_with(member, b"BAD-SECTOR"))
        with ThreadPoolExecutor() as pool:
            done = pool.submit(action)
            wait_until(lambda: "the disk has failed a read" in member.log.read_text())
            sector.unlink()
            return done.result()

    fail_during(follower, follower.start)
    assert sorted(fail_during(leader, lambda: receive(leader, "s", 5))) == ["1", "2", "BAD-SECTOR", "x", "y"]
    wait_until_well(leader)
    for member in cluster.members:
        assert "corrupt" not in member.log.read_text()


def test_a_page_that_the_kernel_cannot_supply_does_not_kill_the_broker(broker):
    """Through a memory map, a page beyond the file's end raises SIGBUS, as one on an unreadable sector does."""
    broker.start()
    send_around_a_bad_sector(broker)
    broker.stop()
    broker.start()
    os.truncate(segment_with(broker, b"BAD-SECTOR"), 0)
    broker.run("peek", "t")
    assert broker.run("status").returncode == 0


def test_a_zeroed_end_of_the_log_is_reported_until_its_loss_is_accepted(broker):
    broker.start()
    send_around_a_bad_sector(broker)
    path = segment_with(broker, b"BAD-SECTOR")
    log = path.read_bytes()
    start = log.index(b"BAD-SECTOR") // 4096 * 4096
    # Each entry has one block. So in the first segment, the number of a block is its entry's index.
    durable = broker.data / "log" / "durable"
    wait_until(lambda: durable.exists() and int.from_bytes(durable.read_bytes()[24:32], "little") >= start // 4096)
    broker.kill()
    path.write_bytes(log[:start].ljust(len(log), b"\0"))

    broker.start()
    diagnosed(broker, "log_corrupt")
    broker.stop()
    assert broker.run("log", "verify", str(broker.data)).returncode == 4
    broker.cli("log", "salvage", str(broker.data), "--accept-loss")
    broker.start()
    sent = requests.post(f"{broker.url}/v1/topics/t/messages", data="3")
    assert sent.json()["offset"] > 4, "no offset of a lost message is used again"


def aged_certificate(directory):
    """Returns the files of a self-signed certificate with 2 of its 30 days left. Only `openssl ca` can backdate one."""
    cert, key, request, index, config = (directory / name for name in ["cert.pem", "key.pem", "csr", "index", "ca.cnf"])
    new = "req -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=localhost"
    run("openssl", *new.split(), "-addext", "subjectAltName=DNS:localhost", "-keyout", key, "-out", request)
    index.touch()
    config.write_text(f"[own]\ndatabase = {index}\nrand_serial = yes\ncopy_extensions = copy\n[names]\nCN = supplied\n")
    start = time.strftime("%Y%m%d%H%M%SZ", time.gmtime(time.time() - 28 * 86400))
    sign = f"ca -batch -selfsign -notext -name own -policy names -md sha256 -startdate {start} -days 2"
    files = ["-config", config, "-keyfile", key, "-in", request, "-outdir", directory, "-out", cert]
    run("openssl", *sign.split(), *files)
    return cert, key


def test_an_expiring_certificate_and_a_failing_backup_are_reported(broker, tmp_path):
    cert, key = aged_certificate(tmp_path)
    store = tmp_path / "store"
    store.write_text("a file where a directory belongs")
    configure(broker, f'tls = {{ cert = "{cert}", key = "{key}" }}')
    configure(broker, f'backup = {{ to = "file://{store}/backups", lag_ms = "1s" }}')
    broker.start()
    trust = ["--ca", str(cert)]
    expiring, _ = diagnosed(broker, "certificate", "backup_failing", args=trust)
    remarks = broker.cli("status", *trust)["remarks"]
    assert f"{expiring['problem']}; {expiring['remedy']}" in remarks
    assert any("backup is failing" in remark and str(store) in remark for remark in remarks)
    assert 1 < (metric(broker, "certificate_expiry_timestamp_seconds") - time.time()) / 86400 <= 2
    assert_announced(broker, "certificate")
    store.unlink()
    wait_until(lambda: metric(broker, 'findings{code="backup_failing"}') == 0)


def test_an_emptied_backup_directory_of_an_idle_broker_is_reported_and_filled_again(broker, tmp_path):
    store = tmp_path / "store"
    configure(broker, f'backup.to = "file://{store}"')
    broker.start()
    wait_until(lambda: metric(broker, "backups_completed_total") > 0)
    store.rename(tmp_path / "unmounted")
    [lost] = diagnosed(broker, "backups_lost")
    assert "backups 1 to" in lost["problem"]
    assert broker.cli("backup", "verify", "--from", f"file://{store}")["problems"] == []
    assert (store / "data").stat().st_mode & 0o777 == 0o700


def start_in(directory, start, *args):
    with contextlib.chdir(directory):
        start(*args)


def test_a_member_with_a_backup_directory_of_its_own_is_reported_until_it_shares_one(cluster, tmp_path):
    """The setting is the same everywhere, but leads into each process's own working directory."""
    shared, own = tmp_path / "shared", tmp_path / "own"
    for member, directory in zip(cluster.members, (shared, shared, own), strict=True):
        directory.mkdir(exist_ok=True)
        configure(member, 'backup.to = "file:///proc/self/cwd/backups"')
        member.start = functools.partial(start_in, directory, member.start)
    first, _, third = cluster.members
    cluster.start()

    def unshared():
        first.run("cluster", "transfer", first.listen)
        return [one["member"] for one in doctor(first)[1]["findings"] if one["code"] == "backup_not_shared"]

    wait_until(lambda: unshared() == [third.listen], 90)
    assert_announced(third, "backup_not_shared")
    shutil.rmtree(own / "backups", ignore_errors=True)
    (own / "backups").symlink_to(shared / "backups")
    wait_until(lambda: unshared() == [], 90)


def test_a_tcp_health_check_is_no_failed_handshake(broker):
    broker.start("--api-tls", "always")
    host, port = broker.api.split(":")
    for _ in range(5):
        socket.create_connection((host, int(port))).close()
    with socket.create_connection((host, int(port))) as untrusting, pytest.raises(ssl.SSLError):
        ssl.create_default_context().wrap_socket(untrusting, server_hostname="localhost")
    wait_until(lambda: metric(broker, "handshakes_failed_total") > 0 and metric(broker, "api_connections") == 0)
    assert metric(broker, "handshakes_failed_total") == 1


def test_a_follower_counts_no_redirects_and_blames_a_wrong_token_on_the_token(cluster):
    cluster.start(tokens=True)
    assert len(wait_until_well(cluster.members[0])["brokers"]) == 3

    def refusals_of_a_redirect():
        follower = cluster.followers()[0]
        before = metric(follower, "refused_total")
        return follower.run("status").returncode == 0 and metric(follower, "refused_total") == before

    # A refusal during an election does count.
    wait_until(refusals_of_a_redirect)

    token = cluster.members[0].token
    wrong = token[:10] + ("B" if token[10] == "A" else "A") + token[11:]
    for given, cause in ((wrong, "the token is not known here"), ("nonsense", "token")):

        def is_blamed(given=given, cause=cause):
            done = cluster.followers()[0].run("status", "--token", given, "--connect-timeout", "1s")
            return done.returncode == 1 and "failed on a follower" in done.stderr and cause in done.stderr

        wait_until(is_blamed)


@pytest.mark.skipif(platform.machine() != "x86_64", reason="the wrong clock is made with machine code")
def test_differences_between_members_are_reported_by_the_leader(cluster, switch, tmp_path):
    first, second, third = cluster.members
    configure(first, f'backup.to = "file://{tmp_path}/backups"')
    configure(second, 'memory.budget_bytes = "300MiB"')
    (switch(second) / "clock").touch()
    cluster.start()

    def third_leads():
        first.run("cluster", "transfer", third.listen)
        found = {(one["code"], one["member"]): one["problem"] for one in doctor(first)[1]["findings"]}
        print(found)
        expected = {("backup_missing", None), ("settings_differ", second.listen), ("clocks_differ", second.listen)}
        return found.keys() >= expected and third.listen in found["backup_missing", None] and found

    found = wait_until(third_leads, 90)
    assert "`memory.budget_bytes` is 300MiB instead of" in found["settings_differ", second.listen]
    assert re.search("is (29|30) s ahead", found["clocks_differ", second.listen])
    assert any("other settings" in remark for remark in first.cli("status")["remarks"])

    def is_frequent():
        first.run("cluster", "transfer")
        return metric(first, 'findings{code="frequent_elections"}') > 0

    wait_until(is_frequent, 90)
    # A restarted member learns of the elections from the others.
    first.kill()
    first.start()
    assert_announced(first, "frequent_elections")


def test_every_member_says_why_commits_stall_or_no_leader_is_left(cluster, switch):
    faults = {member: switch(member) for member in cluster.members}
    cluster.start()
    leader, followers = cluster.leader(), cluster.followers()
    for follower in followers:
        (faults[follower] / "hung").touch()
    with pytest.raises(requests.Timeout):
        requests.put(f"{leader.url}/v1/topics/orders", json={}, timeout=1)
    for member in cluster.members:
        wait_until_unready(member, "its disk has not responded")
    briefly = ["--connect-timeout", "2s"]
    wait_until(lambda: "its disk has not responded" in followers[0].run("status", *briefly).stderr)
    for follower in followers:
        (faults[follower] / "hung").unlink()
    wait_until_well(leader)

    followers[0].kill()
    [down] = diagnosed(leader, "member_down")
    assert down["member"] == followers[0].listen
    leader.kill()
    survivor = followers[1]
    wait_until_unready(survivor, f"cannot reach member {leader.listen}")
    assert_announced(survivor, "no_leader")
    no_leader, _ = diagnosed(survivor, "no_leader", "unreachable", exit_code=3, args=briefly)
    assert f"cannot reach member {leader.listen}" in no_leader["problem"]
