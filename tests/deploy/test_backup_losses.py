"""Damages a broker or fills its backup disk, lets it prune, and recovers as the manual says.

MILLPOND_ACCIDENTS sets the number of random accidents, and MILLPOND_ACCIDENTS_SEED the first seed.
"""

import json
import os
import pty
import random
import re
import shlex
import shutil
import signal
import subprocess
from contextlib import suppress
from datetime import datetime, timedelta

import pytest
import requests

from harness import REPOSITORY, Broker, Cluster, wait_until

FIRST_SEED = int(os.environ.get("MILLPOND_ACCIDENTS_SEED", "0"))
SEEDS = range(FIRST_SEED, FIRST_SEED + int(os.environ.get("MILLPOND_ACCIDENTS", "4")))
BLOCK = 4096
SMALL_LOG = 'log.segment_bytes = "1MiB"\nlog.snapshot_every_bytes = "1MiB"\ndisk.reserve_bytes = "1MiB"\n'


class Site:
    """A broker with a continuous backup, and the names of the jobs that it has acknowledged."""

    def __init__(self, directory):
        self.directory = directory
        self.backups = directory / "backups"
        self.url = f"file://{self.backups}"
        self.broker = Broker(directory / "broker")
        self.sent = []

    def start(self, *args, to=None, keep="1s", more=""):
        """Kills the broker if it runs, and starts it. With an empty `to`, it writes no backups."""
        to = self.url if to is None else to
        backup = f'backup.to = "{to}"\nbackup.lag_ms = "100ms"\nbackup.keep_ms = "{keep}"\n' if to else ""
        self.broker.kill()
        self.broker.config.write_text(f'{SMALL_LOG}disk.soft_bytes = "2GiB"\n{backup}{more}')
        self.broker.start(*args)

    def call(self, method, path, body=None):
        response = requests.request(method, f"{self.broker.url}/v1/topics/{path}", json=body)
        assert response.ok, response.text
        return response.json()

    def declare(self):
        self.call("PUT", "orders", {})
        self.call("PUT", "orders/subscriptions/billing", {})
        self.call("PUT", "busy", {"max_messages": 1, "on_limit": "drop"})

    def send(self, count):
        for _ in range(count):
            name = f"job-{len(self.sent):04}"
            self.call("POST", "orders/messages/batch", [{"payload": f"{name} {os.urandom(30_000).hex()}"}])
            self.sent.append(name)

    def churn(self):
        """Writes half a segment of messages that nothing keeps."""
        for _ in range(2):
            self.call("POST", "busy/messages/batch", [{"payload": "x" * 250_000}])

    def drain(self):
        """Acks every job that is served, and returns their names."""
        served = set()

        def is_empty():
            messages = self.call("POST", "orders/subscriptions/billing/take", {"count": 100})["messages"]
            served.update(message["payload"].split()[0] for message in messages)
            if acks := [{"receipt": message["receipt"], "outcome": "ack"} for message in messages]:
                self.call("POST", "orders/subscriptions/billing/settle", acks)
            return self.call("GET", "orders/subscriptions/billing")["backlog"] == 0

        wait_until(is_empty, 120)
        return served

    def finding(self, code):
        report = json.loads(self.broker.run("doctor", "--output", "json").stdout)
        return next((finding for finding in report["findings"] if finding["code"] == code), None)

    def numbers(self):
        return sorted(int(path.name) for path in self.backups.glob("backups/*") if path.name.isdigit())

    def newest_time(self):
        return datetime.fromisoformat(self.broker.cli("backup", "list", "--from", self.url, "--limit", "1")["time"])

    def back_up(self):
        """Returns the number of a backup that has all jobs."""
        return self.broker.cli("backup", "create", "--to", self.url)["number"]

    def is_pruned(self, number):
        """Keeps the broker busy, and returns whether a backup is gone."""
        self.churn()
        return number not in self.numbers()

    def outlast_pruning(self):
        """Works until the log has been renewed, and until the backups of now have been too old for a while."""
        until = self.newest_time() + timedelta(seconds=2)
        for _ in range(8):
            self.churn()

        def is_over():
            self.churn()
            is_refused = "another broker writes" in str(self.finding("backup_failing"))
            return is_refused or self.newest_time() > until

        wait_until(is_over, 120)

    def find(self, name):
        """Returns the segment that has a job, and the job's position in it."""
        for path in sorted(self.broker.data.glob("log/seg-*")):
            if (position := path.read_bytes().find(name.encode())) >= 0:
                return path, position
        raise AssertionError(f"no segment has {name}")

    def follow(self, heading, start, **values):
        """Runs the first command with this start from a section of the manual."""
        section = (REPOSITORY / "docs/operate/backups.md").read_text().split(f"# {heading}\n")[1].split("\n#")[0]
        line = re.search(rf"millpond ({start}[^`\n]*)", section)[1]
        return self.broker.cli(*[str((values | {"URL": self.url}).get(word, word)) for word in line.split()])


@pytest.fixture
def site(tmp_path):
    made = Site(tmp_path)
    yield made
    made.broker.kill()


def overwrite(path, position, data):
    with path.open("r+b") as file:
        file.seek(position)
        file.write(data)


def delete_segment(site, rng):
    site.find(rng.choice(site.sent))[0].unlink()


def roll_back(site, _):
    shutil.rmtree(site.broker.data)
    shutil.copytree(site.directory / "copy", site.broker.data)


def corrupt_job(site, rng):
    path, position = site.find(rng.choice(site.sent))
    overwrite(path, position, b"JOB")


def crash_repeatedly(site, rng):
    for _ in range(rng.randint(1, 3)):
        site.start(to=rng.choice(["", site.url]))
    site.broker.kill()


def zero_end(site, rng):
    path, position = site.find(rng.choice(site.sent[-3:]))
    start = position // BLOCK * BLOCK
    overwrite(path, start, bytes(path.stat().st_size - start))


def truncate_segment(site, rng):
    os.truncate(*site.find(rng.choice(site.sent)))


def zero_block(site, rng):
    path = site.find(rng.choice(site.sent))[0]
    overwrite(path, rng.randrange(path.stat().st_size // BLOCK) * BLOCK, bytes(BLOCK))


def delete_snapshot(site, rng):
    if snapshots := sorted(site.broker.data.glob("log/snapshot-*")):
        rng.choice(snapshots).unlink()


def empty_volume(site, _):
    shutil.rmtree(site.broker.data)


ACCIDENTS = [delete_segment, roll_back, corrupt_job, crash_repeatedly]
ACCIDENTS += [zero_end, truncate_segment, zero_block, delete_snapshot, empty_volume]


def copy_volume(site):
    """Copies the data directory of the running broker, as a snapshot of its volume would."""
    process = site.broker.process
    process.send_signal(signal.SIGSTOP)
    os.waitpid(process.pid, os.WUNTRACED)
    shutil.copytree(site.broker.data, site.directory / "copy")
    process.send_signal(signal.SIGCONT)


@pytest.mark.parametrize("seed", SEEDS)
def test_after_an_accident_each_job_is_served_or_else_restorable_and_reported(site, seed):
    rng, accident = random.Random(seed), ACCIDENTS[seed % len(ACCIDENTS)]
    site.start()
    site.declare()
    site.send(rng.randint(5, 30))
    copy_volume(site)
    if rng.random() < 0.5:
        site.start()
    site.send(rng.randint(5, 30))
    before = site.back_up()
    rng.choice([site.broker.kill, site.broker.stop])()
    accident(site, rng)

    # The broker may come back without its backups, and drop every trace of the loss before it sees them again.
    is_cut_off, is_read_first = rng.random() < 0.5, rng.random() < 0.5
    site.start(to="" if is_cut_off else None)
    if site.finding("log_corrupt"):
        site.broker.kill()
        site.broker.cli("log", "salvage", str(site.broker.data), "--accept-loss")
        site.start(to="" if is_cut_off else None)
    site.declare()
    served = set()
    if is_read_first:
        served = site.drain()
        site.broker.cli("dead-letters", "purge", "orders", "billing", "--all")
    if is_cut_off:
        for _ in range(12):
            site.churn()
        site.start()
    site.outlast_pruning()
    if not is_read_first:
        served = site.drain()
        site.outlast_pruning()
    site.start()

    if accident in (crash_repeatedly, delete_snapshot):
        assert served == set(site.sent)
        wait_until(lambda: site.is_pruned(before), 120)
        assert not site.finding("data_lost")
    if missing := set(site.sent) - served:
        remedy = wait_until(lambda: site.finding("data_lost"))["remedy"]
        restore = re.search(r"`millpond (backup restore [^`]*)`", remedy)[1]
        site.broker.data = site.directory / "restored"
        site.broker.cli(*shlex.split(restore.replace("NEW_DIR", str(site.broker.data))))
        site.start(to="")
        assert missing <= site.drain()


def lose_a_segment(site, **options):
    """Returns the finding of a broker that has lost the segment of its first job, and the last intact backup."""
    site.start()
    site.declare()
    site.send(50)
    site.broker.stop()
    intact = site.numbers()[-1]
    site.find(site.sent[0])[0].unlink()
    site.start(**options)
    return wait_until(lambda: site.finding("data_lost")), intact


def test_the_runbook_for_a_lost_part_of_the_log(site):
    heading = "Part of the log is lost"
    finding, intact = lose_a_segment(site, more='erasure.within_ms = "10s"\n')
    assert f"backup {intact} of" in finding["problem"]
    site.outlast_pruning()
    refused = site.broker.run("backup", "prune", "--from", site.url, "--keep", "1")
    assert refused.returncode == 1 and "--accept-loss" in refused.stderr
    assert site.broker.cli("backup", "list", "--from", site.url, "--limit", "1")["losses"]
    wait_until(lambda: "in the backups beyond" in site.broker.run("doctor").stdout, 120)

    restored = Site(site.directory / "restored")
    site.follow(heading, "backup restore", NUMBER=intact, DIR=restored.broker.data)
    try:
        restored.start()
        assert restored.drain() == set(site.sent)
    finally:
        restored.broker.kill()

    site.follow(heading, "backup prune")
    wait_until(lambda: not site.finding("data_lost"))
    # Neither a restart nor reading the lost jobs is a new loss.
    site.start()
    assert site.sent[0] not in site.drain()
    newest = site.back_up()
    wait_until(lambda: site.is_pruned(newest), 120)
    assert not site.finding("data_lost")


def test_a_prune_accepts_no_loss_that_is_found_after_its_start(site):
    site.start(to="")
    site.declare()
    for _ in range(2):
        site.send(20)
        site.back_up()
    site.broker.stop()
    keyboard, terminal = pty.openpty()
    command = [site.broker.binary, "backup", "prune", "--from", site.url, "--keep", "1", "--accept-loss"]
    prune = subprocess.Popen(command, stdin=terminal, stderr=terminal)
    os.close(terminal)
    try:
        shown = b""
        while b"[y/N]" not in shown:
            shown += os.read(keyboard, BLOCK)
        site.find(site.sent[0])[0].unlink()
        site.start(to="")
        site.back_up()
        os.write(keyboard, b"y\n")
        assert prune.wait(120) == 1
    finally:
        prune.kill()
        os.close(keyboard)
    assert site.numbers() == [1, 2, 3]
    assert (site.backups / "hold").exists()


def test_a_backup_with_a_loss_is_served_or_founded_on_only_if_that_is_accepted(site):
    _, intact = lose_a_segment(site)
    site.back_up()
    site.broker.kill()
    site.broker.data = site.directory / "restored"
    with pytest.raises(RuntimeError, match=rf"backup {intact} of .* --accept-loss"):
        site.start("--restore-from", site.url, to="")
    site.start("--restore-from", site.url, "--accept-loss", to="")
    site.broker.stop()

    cluster = Cluster(site.directory)
    founder = cluster.members[0]
    shutil.move(site.broker.data, founder.data)
    init = ["cluster", "init", "--config", str(founder.config), "--advertise", founder.listen]
    init += ["--peer-advertise", founder.args[1]]
    refused = founder.run(*init)
    assert refused.returncode != 0 and "--accept-loss" in refused.stderr
    founder.cli(*init, "--accept-loss")
    site.broker = founder
    founder.start()
    cluster.leader()
    served = site.drain()
    assert site.sent[-1] in served and site.sent[0] not in served

    founder.cli("dead-letters", "purge", "orders", "billing", "--all")
    joiner = cluster.members[1]
    try:
        joiner.start("--join", founder.cli("cluster", "invite")["token"])
        wait_until(lambda: requests.get(f"http://{joiner.http}/ready").ok, 120)
    finally:
        joiner.kill()


@pytest.mark.parametrize("remedy", ["command", "setting"])
def test_the_runbook_for_a_full_backup_disk(site, remedy):
    site.backups.mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=64m", "tmpfs", site.backups], check=True)
    try:
        site.start(keep="7d")
        site.declare()
        site.send(1)
        site.back_up()
        first = site.newest_time()

        def has_old_backups():
            site.call("POST", "busy/messages/batch", [{"payload": os.urandom(250_000).hex()}])
            site.back_up()
            return site.newest_time() > first + timedelta(seconds=2) and len(site.numbers()) > 30

        wait_until(has_old_backups, 120)
        site.broker.stop()
        with suppress(OSError), (site.backups / "other").open("wb", buffering=0) as other:
            while other.write(bytes(BLOCK)):
                pass
        site.start(keep="7d")
        site.send(1)
        assert "No space left" in wait_until(lambda: site.finding("backup_failing"))["problem"]

        full = site.numbers()[-1]
        if remedy == "command":
            site.follow("The backup disk is full", "backup prune")
        else:
            site.start(keep="1s")
        wait_until(lambda: site.numbers()[-1] > full and not site.finding("backup_failing"), 120)
        assert site.broker.stop() == 0
        assert site.broker.cli("backup", "verify", "--from", site.url)["problems"] == []
    finally:
        site.broker.kill()
        subprocess.run(["umount", site.backups], check=True)


def test_the_runbook_for_a_lost_volume_after_a_rollback(site):
    site.start()
    site.declare()
    copy_volume(site)
    site.send(3)
    site.broker.stop()
    roll_back(site, None)
    site.start()
    wait_until(lambda: site.finding("data_lost"))
    site.broker.data = site.directory / "restored"
    site.follow("The volume is lost", "backup restore", DIR=site.broker.data)
    site.start(to=f"{site.url}-2")
    assert site.drain() == set(site.sent)
    assert not site.finding("data_lost")


def test_a_copy_that_takes_over_the_prefix_is_named_and_its_backup_is_not_advised(site):
    site.start()
    site.declare()
    site.send(3)
    site.broker.stop()
    copy = Site(site.directory / "copy")
    shutil.copytree(site.broker.data, copy.broker.data)
    try:
        copy.start(to=site.url)
        copy.send(1)
        copy.broker.stop()
    finally:
        copy.broker.kill()
    site.start()
    finding = wait_until(lambda: site.finding("data_lost"))
    assert str(copy.broker.data) in finding["problem"]
    assert "restore" not in finding["remedy"] and "new prefix" in finding["remedy"]
