"""Backs up clusters through failovers and damage, and restores every backup.

MILLPOND_BACKUP_HISTORIES sets the number of random histories, and MILLPOND_BACKUP_SEED the first seed.
"""

import json
import os
import random
import signal
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress

import pytest
import requests

from harness import Broker, wait_until
from seaweed import BUCKET, Seaweed

FIRST_SEED = int(os.environ.get("MILLPOND_BACKUP_SEED", "0"))
SEEDS = range(FIRST_SEED, FIRST_SEED + int(os.environ.get("MILLPOND_BACKUP_HISTORIES", "2")))
SENDERS = 4
SMALL_LOG = 'log.segment_bytes = "1MiB"\nlog.snapshot_every_bytes = "1MiB"\ndisk.reserve_bytes = "2MiB"\n'


@pytest.fixture(scope="module")
def s3(tmp_path_factory):
    server = Seaweed(tmp_path_factory.mktemp("s3"))
    try:
        server.start()
        yield server
    finally:
        server.kill()


class Site:
    """A cluster with a continuous backup, whose members have the faults of `faults.c`."""

    def __init__(self, cluster, url, library):
        self.cluster = cluster
        self.url = url
        self.library = library
        self.sync_ms = {}
        self.known_leader = None
        # The messages that each burst has had acknowledged, and the first backup that must have begun after it.
        self.bursts = []

    def found(self, more=""):
        """Starts the cluster. Its followers join together, and so start their logs at the same entry."""
        for member in self.cluster.members:
            backup = f'backup.to = "{self.url}"\nbackup.lag_ms = "1s"\n'
            member.config.write_text(f'{SMALL_LOG}disk.soft_bytes = "2GiB"\n{backup}{more}')
            faults = {"FAULTS": str(member.data.parent), "SYNC_MS": str(self.sync_ms.get(member, 0))}
            member.variables = faults | {"LD_PRELOAD": str(self.library)}
        founder, *others = self.cluster.members
        init = ["cluster", "init", "--config", str(founder.config), "--advertise", founder.listen]
        founder.cli(*init, "--peer-advertise", founder.args[1])
        founder.start()
        tokens = [founder.cli("cluster", "invite")["token"] for _ in others]
        with ThreadPoolExecutor() as pool:
            list(pool.map(lambda member, token: member.start("--join", token), others, tokens))
        self.wait_until_whole()
        founder.cli("topic", "create", "orders")
        founder.cli("subscription", "create", "orders", "billing")

    def leader(self):
        return self.known_leader or self.cluster.leader()

    @contextmanager
    def follower_paused(self, rng):
        """Stops a follower, which then stores several entries with each write."""
        process = rng.choice(self.cluster.followers()).process
        self.known_leader = self.cluster.leader()
        process.send_signal(signal.SIGSTOP)
        try:
            yield
        finally:
            process.send_signal(signal.SIGCONT)
            self.known_leader = None

    def wait_until_whole(self):
        def is_whole():
            members = self.cluster.leader().cli("cluster", "status")["members"]
            return sum(row["role"] != "learner" and not row.get("lag") for row in members) == 3

        wait_until(is_whole, 120)

    def transfer(self, member):
        def leads():
            self.cluster.leader().run("cluster", "transfer", member.listen)
            return self.cluster.leader() is member

        wait_until(leads, 120)

    def send(self, count, size=10):
        url = f"{self.leader().url}/v1/topics/orders/messages"

        def send_one(name):
            payload = f"{name} {os.urandom(size // 2).hex()}"

            def is_stored():
                with suppress(requests.ConnectionError):
                    return requests.post(url, payload, headers={"Idempotency-Key": name}).ok

            wait_until(is_stored, 120)

        names = [f"{len(self.bursts):03}-{number:04}" for number in range(count)]
        with ThreadPoolExecutor(SENDERS) as pool:
            list(pool.map(send_one, names))
        self.bursts.append((names, max(self.numbers(), default=0) + 2))

    def numbers(self):
        listed = self.cluster.members[0].run("--output", "json", "backup", "list", "--from", self.url).stdout
        return [json.loads(line)["number"] for line in listed.splitlines()]

    def findings(self):
        report = json.loads(self.cluster.leader().run("doctor", "--output", "json").stdout)
        return {finding["code"] for finding in report["findings"]}

    def back_up(self):
        """Waits until the continuous backup has everything that was acknowledged before this call."""
        called = time.monotonic()

        def is_current():
            text = requests.get(f"http://{self.cluster.leader().http}/metrics").text
            lag = float(text.split("\nmillpond_backup_lag_seconds ")[1].split()[0])
            return 0 < lag < time.monotonic() - called and "backup_failing" not in self.findings()

        wait_until(is_current, 120)

    def restore_each(self, directory):
        """Stops the cluster, and compares each backup with its final state and with what had been acknowledged."""
        final = stored(self.cluster.leader())
        assert not self.findings() & {"data_lost", "backup_failing"}
        leader = self.cluster.leader()
        assert leader.stop() == 0
        for member in self.cluster.members:
            member.kill()
        numbers = self.numbers()
        for number in numbers:
            copy = Broker(directory / f"backup-{number}")
            copy.config.write_text(f'{SMALL_LOG}disk.soft_bytes = "2GiB"\n')
            copy.cli("backup", "restore", "--from", self.url, "--backup", str(number), "--config", str(copy.config))
            try:
                copy.start()
                found = stored(copy)
            finally:
                copy.kill()
            assert found == final[: len(found)], f"backup {number}"
            expected = {name for names, first in self.bursts if first <= number for name in names}
            assert expected <= {payload.split()[0] for _, payload in found}, f"backup {number}"
        assert found == final, "the last backup has everything"


def stored(broker):
    done = broker.run("--output", "json", "peek", "orders")
    assert done.returncode == 0 or "orders" in done.stderr, done.stderr
    return [(row["offset"], row["payload"]) for row in map(json.loads, done.stdout.splitlines())]


def expire_markers(directory, server, prefix):
    """Deletes the markers of prunes that a kill has cut short, for which a backup may otherwise wait 10 minutes."""

    def markers():
        if server:
            return set(server.objects(f"{prefix}/pruning"))
        return {path for path in directory.glob("backups/pruning/*") if path.is_file()}

    left = markers()
    # A running prune removes its own.
    with suppress(TimeoutError):
        wait_until(lambda: not left & markers(), 10)
    for marker in left & markers():
        if server:
            server.delete(marker)
        else:
            marker.unlink(missing_ok=True)


@pytest.fixture
def site(cluster, tmp_path, faults_library):
    return Site(cluster, f"file://{tmp_path}/backups", faults_library)


@pytest.mark.parametrize("seed", SEEDS)
def test_every_backup_of_a_random_history_restores(site, seed, request, tmp_path, monkeypatch):
    rng = random.Random(seed)
    server = request.getfixturevalue("s3") if seed % 2 else None
    if server:
        for name, value in server.env().items():
            monkeypatch.setenv(name, value)
        site.url = f"s3://{BUCKET}/history-{seed}"
    members = site.cluster.members
    site.sync_ms = {member: rng.choice([0, 2, 10]) for member in members}
    site.found(rng.choice(["", 'backup.keep_ms = "2s"\n']))
    site.send(4)
    # Each member leads at least once.
    followers = rng.sample(members[1:], 2)
    for successor in [*followers, rng.choice(members)]:
        with site.follower_paused(rng):
            site.send(rng.randint(4, 24), rng.choice([10, 10, 60_000]))
        leader = site.cluster.leader()
        if end := rng.choice([None, None, leader.kill, leader.stop]):
            end()
            leader.start()
        site.transfer(successor)
        if end == leader.kill:
            expire_markers(tmp_path, server, f"history-{seed}")
        site.send(rng.randint(4, 24))
        if rng.random() < 0.8:
            site.back_up()
    site.restore_each(tmp_path)


def spoil(member, damage):
    """Damages the first message on a stopped member, whose snapshot covers it."""
    segment = next(path for path in sorted(member.data.glob("log/seg-*")) if b"BAD-SECTOR" in path.read_bytes())
    if damage == "flipped byte":
        with segment.open("r+b") as file:
            file.seek(segment.read_bytes().index(b"BAD-SECTOR"))
            file.write(b"b")
    else:
        os.link(segment, member.data.parent / "sector")


@pytest.mark.parametrize("damage", ["flipped byte", "bad sector"])
def test_a_member_whose_damage_only_the_backup_meets_is_repaired_and_holds_nothing(site, damage, tmp_path):
    site.found()
    site.cluster.leader().cli("send", "orders", "first BAD-SECTOR")
    site.send(60, 60_000)
    site.wait_until_whole()
    rotten = site.cluster.followers()[0]
    rotten.stop()
    spoil(rotten, damage)
    rotten.start()

    def has_met_it():
        if "data is corrupt and needs to be repaired" in rotten.log.read_text():
            return True
        site.transfer(rotten)
        return False

    wait_until(has_met_it, 120)
    wait_until(lambda: "replaced with an intact copy" in rotten.log.read_text(), 120)
    site.wait_until_whole()
    site.transfer(rotten)
    site.send(4)
    site.back_up()
    assert not (tmp_path / "backups/hold").exists()
    site.restore_each(tmp_path)
