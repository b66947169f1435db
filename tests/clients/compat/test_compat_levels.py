"""A cluster below feature level 7 rises to that level when a member of today leads, and loses nothing on the way.

`released_cluster.py` has written the archive.
"""

import fcntl
import json
import os
import tarfile

import pytest

from harness import wait_until
from http_support import Api
from outbox_support import create_topics
from push_support import allowing
from released_cluster import LEVEL, WAITING, ArchivedCluster, report_orders
from released_messages import ORIGIN, path, report
from releases import RELEASED_BINARY
from test_compat_data import RELEASED, cause_snapshot, check_states_agree, lead, operate, restart, without_new_fields

TODAY = os.environ["MILLPOND_BINARY"]
RAISED = 7


@pytest.fixture
def stopped(tmp_path, tmp_path_factory, only_loopback):
    """The archived cluster. Its ports are fixed, so one test at a time has it."""
    with tarfile.open(RELEASED / "cluster-0.7.0-level-3.tar.xz") as archive:
        archive.extractall(tmp_path)
    with (tmp_path_factory.getbasetemp().parent / "archived-cluster.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        cluster = ArchivedCluster(tmp_path)
        for member in cluster.members:
            member.args += allowing(ORIGIN)
        yield cluster
        for member in cluster.members:
            member.kill()


def level(cluster):
    return cluster.leader().cli("cluster", "status")["level"]


def check_orders(leader):
    expected = json.loads((leader.data.parents[1] / "report.json").read_text())
    assert without_new_fields(report_orders(leader), expected) == expected


def take_orders(leader):
    return Api(leader).ok("POST", f"{path('orders')}/take", {"count": 10, "wait": "30s", "lease": "1h"})["messages"]


def upgrade(cluster):
    def is_upgraded():
        cluster.leader().run("cluster", "upgrade")
        return level(cluster) > RAISED

    wait_until(is_upgraded, 60)


@pytest.mark.timeout(900)
def test_a_stopped_cluster_serves_at_level_7_although_a_member_is_down(stopped):
    *running, late = stopped.members
    for member in running:
        member.start()
    assert level(stopped) == RAISED
    check_orders(stopped.leader())
    Api(stopped.leader()).ok("PUT", path("orders", "expiring"), {"expire_after": "1d"})
    assert "is not responding" in stopped.leader().run("cluster", "upgrade").stderr

    late.start()
    lead(stopped, late)
    assert level(stopped) == RAISED
    check_orders(late)
    assert Api(late).ok("GET", path("orders", "expiring"))["backlog"] >= len(WAITING)
    assert [message["payload"] for message in take_orders(late)] == WAITING
    upgrade(stopped)


@pytest.mark.timeout(900)
def test_a_recovery_keeps_the_ids_of_a_cluster_that_was_never_upgraded(stopped):
    survivor = stopped.members[0]
    survivor.cli("cluster", "recover", "--config", str(survivor.config), "--accept-loss")
    survivor.start()
    assert level(stopped) == RAISED
    check_orders(survivor)


@pytest.mark.skipif(not RELEASED_BINARY, reason="run .ci/released")
@pytest.mark.timeout(900)
def test_a_member_can_go_back_to_the_release_before_and_after_the_raise(stopped):
    for member in stopped.members:
        member.binary = RELEASED_BINARY
        member.start()
    leader = stopped.leader()
    canary, absent = stopped.followers()
    create_topics(leader, "filler")
    receipts = [message["receipt"] for message in take_orders(leader)]

    # A follower raises nothing, and the release reads the snapshots that it writes.
    restart(canary, TODAY)
    written = {"before": operate(leader, "before")}
    before = set(canary.data.glob("log/snapshot-*"))
    cause_snapshot(leader)
    wait_until(lambda: set(canary.data.glob("log/snapshot-*")) - before)
    assert canary.stop() == 0
    canary.binary = RELEASED_BINARY
    canary.cli("log", "verify")
    canary.start()
    lead(stopped, canary)
    assert level(stopped) == LEVEL
    assert report(canary, "before") == written["before"]

    # It raises the level beside one member of the release, while the other is down.
    lead(stopped, leader)
    restart(canary, TODAY)
    assert absent.stop() == 0
    lead(stopped, canary)
    assert level(stopped) == RAISED
    check_orders(canary)
    acks = [{"receipt": receipt, "outcome": "ack"} for receipt in receipts]
    assert Api(canary).ok("POST", f"{path('orders')}/settle", acks)["settled"] == len(WAITING)
    written["after"] = operate(canary, "after")
    cause_snapshot(canary)

    absent.start()
    restart(canary, RELEASED_BINARY)
    for member in (absent, canary):
        lead(stopped, member)
        assert level(stopped) == RAISED
        read = {topic: report(member, topic) for topic in written}
        assert read == without_new_fields(written, read)

    for member in stopped.members:
        restart(member, TODAY)
    upgrade(stopped)
    check_states_agree(stopped)
