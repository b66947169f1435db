"""Archives a stopped cluster of three members at feature level 3, as 0.7.0 has left it.

usage: MILLPOND_BINARY=RELEASE released_cluster.py FOUNDER ARCHIVE

A release founds a cluster at its newest level, so FOUNDER is a 0.7.0 whose `Shard::open_within` raises the level only
to 3. It runs nothing but `cluster init`. A cluster's time follows the wall clock, so no archived state may expire.
"""

import json
import shutil
import sys
import tarfile
import tempfile
from pathlib import Path
from typing import Any

from harness import Broker, Cluster, wait_until
from http_support import Api
from released_data import check_anonymous, without_owner
from released_messages import FOREVER, path

LEVEL = 3
WAITING = ["first", "second", "third"]
# A member's addresses cannot change. These lie below the ports of `harness.free_address`.
FIRST_PORT = 9_700


class ArchivedCluster(Cluster):
    """A cluster with the addresses of the archived one."""

    def __init__(self, directory: Path) -> None:
        super().__init__(directory)
        for number, member in enumerate(self.members):
            self._peers[number] = f"127.0.0.1:{FIRST_PORT + 2 * number + 1}"
            member.listen = f"127.0.0.1:{FIRST_PORT + 2 * number}"
            member.args = ["--peer-listen", self._peers[number]]

    def found(self, binary: str) -> None:
        """Like `start`, but `binary` founds the cluster."""
        founder, *others = self.members
        own = founder.binary
        founder.binary = binary
        addresses = ["--advertise", founder.listen, "--peer-advertise", self._peers[0]]
        founder.cli("cluster", "init", "--config", str(founder.config), *addresses)
        founder.binary = own
        founder.start()
        for member in others:
            member.start("--join", founder.cli("cluster", "invite")["token"])
        wait_until(lambda: all(row["role"] != "learner" for row in founder.cli("cluster", "status")["members"]))


def report_orders(leader: Broker) -> dict[str, Any]:
    api = Api(leader)
    ids = [api.ok("GET", f"{path('orders')}/messages/{offset}/explain")["id"] for offset in range(1, len(WAITING) + 1)]
    return {"ids": ids, "ledger": api.ok("GET", path("orders"))["ledger"]}


def fill_orders(leader: Broker) -> None:
    api = Api(leader)
    api.ok("PUT", "/v1/topics/orders", FOREVER)
    api.ok("PUT", path("orders"))
    api.ok("POST", "/v1/topics/orders/messages/batch", [{"payload": payload} for payload in ["acked", *WAITING]])
    (message,) = api.ok("POST", f"{path('orders')}/take", {"wait": "30s"})["messages"]
    api.ok("POST", f"{path('orders')}/settle", [{"receipt": message["receipt"], "outcome": "ack"}])


def write(directory: Path, founder: str, archive: str) -> None:
    cluster = ArchivedCluster(directory / "running")
    try:
        cluster.found(founder)
        leader = cluster.leader()
        assert leader.cli("cluster", "status")["level"] == LEVEL
        fill_orders(leader)
        report = report_orders(leader)
        for member in [*cluster.followers(), leader]:
            assert member.stop() == 0
    finally:
        for member in cluster.members:
            member.kill()
    kept = directory / "kept"
    # Unlike the authorities, a server's certificate expires.
    unneeded = shutil.ignore_patterns("server.*", "audit", "reserve", "spare-*", "clock", "LOCK")
    for member in cluster.members:
        shutil.copytree(member.data, kept / member.data.relative_to(directory / "running"), ignore=unneeded)
    (kept / "report.json").write_text(json.dumps(report, indent=2))
    check_anonymous(kept)
    with tarfile.open(archive, "w:xz") as file:
        for entry in sorted(kept.iterdir()):
            file.add(entry, entry.name, filter=without_owner)


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as scratch:
        write(Path(scratch), sys.argv[1], sys.argv[2])
