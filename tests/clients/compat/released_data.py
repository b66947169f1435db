"""Archives a data directory that a release's binary and Python library write, and what it reports after a restart.

The archive has `data/`, the jobs' IDs in `job-ids.json`, and the reports `report.json`, `job-report.json`,
`task-report.json`, `flow-report.json`, `send-report.json` and `expiry-report.json`. `held/` has another broker's data
and backups, which `hold-report.json` describes. The timestamps lie a century ahead. A broker's time never goes back, so
one that opens an archive continues from the last record, and no delay or history has ended, whatever the date.

docs/internals/releasing.md has the command.
"""

import json
import logging
import os
import re
import shutil
import socket
import sys
import tarfile
import tempfile
import time
import traceback
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any
from unittest import mock

import millpond

from harness import REPOSITORY, Broker, wait_until
from http_support import Api
from push_support import allowing
from released_backups import Site, lose_segment
from released_celery import CELERY_QUEUES, charge, fill_celery
from released_flows import FLOW_QUEUES, fill_flows, report_flows
from released_jobs import QUEUES, bill, fill_queue, report_queue
from released_messages import FOREVER, ORIGIN, SOUGHT, TARGET, TOPICS, fill, path, report_all
from released_sends import SEND_QUEUES, fill_sends, report_sends
from released_tasks import TASK_QUEUES, fill_tasks, report_tasks
from released_topics import EXPIRING_TOPICS, fill_expiring, report_expiring
from releases import source_of, version_of

# The flags of a packed segment, at byte 10 of its header. See `wal/src/format/segment.rs`.
PACKED = b"\x03\x00"

JobIds = dict[str, dict[str, str]]


def start_in_the_future(broker: Broker) -> None:
    broker.start("--manual-clock")
    for _ in range(100):
        Api(broker).ok("POST", "/v1/clock/advance", {"by": "365d"})
    Api(broker).ok("PUT", "/v1/topics/filler")
    assert broker.stop() == 0
    broker.start()


def start_snapshot(broker: Broker) -> None:
    Api(broker).ok("POST", "/v1/topics/filler/messages", bytes(4 << 20))


def packed_queues(broker: Broker) -> list[bool]:
    """Returns for each queue so far whether the segment with its waiting job is packed."""
    try:
        segments = [file.read_bytes() for file in sorted(broker.data.glob("log/seg-*.log"))]
    except FileNotFoundError:  # The broker has just replaced one.
        return []
    return [segment[10:12] == PACKED for segment in segments if b'{"job":"waiting"' in segment]


def pack(broker: Broker) -> None:
    """Has the first queue's segment packed, for which both retained snapshots must cover it."""

    def take_snapshot() -> None:
        before = set(broker.data.glob("log/snapshot-*"))
        start_snapshot(broker)
        wait_until(lambda: set(broker.data.glob("log/snapshot-*")) - before)

    take_snapshot()
    # The filler shares that segment, and would keep most of it live.
    Api(broker).ok("DELETE", "/v1/topics/filler")
    Api(broker).ok("PUT", "/v1/topics/filler")
    take_snapshot()
    take_snapshot()
    wait_until(lambda: packed_queues(broker) == [True])


def during_seek(broker: Broker, subscription: str, delay_s: float, action: Callable[[], object]) -> None:
    with ThreadPoolExecutor() as pool:
        pool.submit(Api(broker).ok, "POST", f"{path('sought', subscription)}/seek", {"to": TARGET})
        time.sleep(delay_s)
        action()


def write(broker: Broker, delay_s: float) -> JobIds | None:
    """Tries to take a snapshot during one seek, and to kill the broker during another. Returns None unless both hit."""
    start_in_the_future(broker)
    packed, snapshotted, logged = QUEUES
    ids = {packed: fill_queue(broker, packed)}
    pack(broker)
    api = Api(broker)
    api.ok("PUT", "/v1/topics/sought", FOREVER)
    for _ in range(SOUGHT // 1000):
        api.ok("POST", "/v1/topics/sought/messages/batch", [{"payload": "x"}] * 1000)
    for name in TOPICS:
        api.ok("PUT", path("sought", name), {"backoff": "1h", "jitter": "none"})
        assert broker.run("receive", "sought", name, "--nack", "--limit", str(SOUGHT)).returncode == 0
    fill(broker, TOPICS[0])
    ids[snapshotted] = fill_queue(broker, snapshotted)
    ids[TASK_QUEUES[0]] = fill_tasks(broker, TASK_QUEUES[0])
    ids[CELERY_QUEUES[0]] = fill_celery(broker, CELERY_QUEUES[0])
    ids[FLOW_QUEUES[0]] = fill_flows(broker, FLOW_QUEUES[0])
    ids[SEND_QUEUES[0]] = fill_sends(broker, SEND_QUEUES[0])
    fill_expiring(broker, EXPIRING_TOPICS[0])
    during_seek(broker, TOPICS[0], delay_s / 4, lambda: start_snapshot(broker))
    fill(broker, TOPICS[1])
    ids[logged] = fill_queue(broker, logged)
    ids[TASK_QUEUES[1]] = fill_tasks(broker, TASK_QUEUES[1])
    ids[CELERY_QUEUES[1]] = fill_celery(broker, CELERY_QUEUES[1])
    ids[FLOW_QUEUES[1]] = fill_flows(broker, FLOW_QUEUES[1])
    ids[SEND_QUEUES[1]] = fill_sends(broker, SEND_QUEUES[1])
    fill_expiring(broker, EXPIRING_TOPICS[1])
    during_seek(broker, TOPICS[1], delay_s, broker.kill)

    steps = re.findall(
        r"(?m)^ +(\d+)\..* Bulk\(Step .*Offset\((\d+)\).*Offset\((\d+)\)", broker.run("log", "dump").stdout
    )
    ends = [int(index) for index, low, high in steps if low == high]
    snapshot: int = broker.cli("log", "verify")["snapshot_index"]
    # The first seek lies between the last two queues, so this also puts them on either side of the snapshot.
    both_hit = len(ends) == 1 and int(steps[0][0]) <= snapshot < ends[0] < int(steps[-2][0])
    return ids if both_hit and packed_queues(broker) == [True, False, False] else None


def hide_directories() -> None:
    """Leaves only the names of files in the errors and stacks that the worker reports."""
    format_exception, walk_tb = traceback.format_exception, traceback.walk_tb

    def shortened(*args: Any, **options: Any) -> list[str]:
        return [re.sub(r'File "[^"]*/', 'File "', part) for part in format_exception(*args, **options)]

    def without_packages(stack: Any) -> list[Any]:
        return [entry for entry in walk_tb(stack) if "site-packages" not in entry[0].f_code.co_filename]

    mock.patch.object(traceback, "walk_tb", without_packages).start()
    mock.patch.object(traceback, "format_exception", shortened).start()
    for task in (bill, charge):
        task.__code__ = task.__code__.replace(co_filename=Path(task.__code__.co_filename).name)


def check_anonymous(directory: Path) -> None:
    """Exits if a file names this machine or one of its directories."""
    names = [f"{socket.gethostname()}:", str(REPOSITORY), f"{tempfile.gettempdir()}/", f"{sys.base_prefix}/"]
    for file in filter(Path.is_file, directory.rglob("*")):
        content = file.read_bytes()
        if found := [name for name in names if name.encode() in content]:
            sys.exit(f"{file.name} contains {found}; keep that out of what the broker is sent")


def without_owner(entry: tarfile.TarInfo) -> tarfile.TarInfo:
    entry.uid = entry.gid = 0
    entry.uname = entry.gname = ""
    return entry


def copy_data(broker: Broker, kept: Path) -> None:
    # Certificates expire, so of the keys only the one behind the push secrets is kept.
    unneeded = shutil.ignore_patterns("ca.*", "server.*", "identity.key", "reserve", "spare-*", "clock", "LOCK")
    shutil.copytree(broker.data, kept / "data", ignore=unneeded)


def write_hold(directory: Path, kept: Path) -> dict[str, Any]:
    site = Site(directory)
    try:
        start_in_the_future(site.broker)
        report = lose_segment(site)
    finally:
        site.broker.kill()
    copy_data(site.broker, kept)
    shutil.copytree(site.backups, kept / "backups")
    return report


def try_to_archive(directory: Path, delay_s: float, file: str) -> bool:
    broker, kept = Broker(directory, args=allowing(ORIGIN)), directory / "kept"
    try:
        if not (ids := write(broker, delay_s)):
            return False
        copy_data(broker, kept)
        broker.start()
        jobs = {name: report_queue(broker, name, ids[name]) for name in QUEUES}
        tasks = {name: report_tasks(broker, name, ids[name]) for name in TASK_QUEUES}
        reports = {"report": report_all(broker), "job-ids": ids, "job-report": jobs, "task-report": tasks}
        reports["flow-report"] = {name: report_flows(broker, name, ids[name]) for name in FLOW_QUEUES}
        reports["send-report"] = {name: report_sends(broker, name, ids[name]) for name in SEND_QUEUES}
        reports["expiry-report"] = {name: report_expiring(broker, name) for name in EXPIRING_TOPICS}
        reports["hold-report"] = write_hold(directory / "held", kept / "held")
        for name, content in reports.items():
            (kept / f"{name}.json").write_text(json.dumps(content, indent=2))
    finally:
        broker.kill()
    check_anonymous(kept)
    with tarfile.open(file, "x:xz") as archive:
        for part in kept.iterdir():
            archive.add(part, part.name, filter=without_owner)
    return True


def main(file: str) -> None:
    library = source_of(version_of(os.environ["MILLPOND_BINARY"])) / "sdk/python/src"
    if not Path(millpond.__file__).is_relative_to(library):
        sys.exit(f"{millpond.__file__} is not the released library; set PYTHONPATH={library}")
    hide_directories()
    # Some jobs fail on purpose.
    logging.disable(logging.ERROR)
    for delay_s in [0.1, 0.05, 0.2, 0.02, 0.005] * 2:
        with tempfile.TemporaryDirectory() as directory:
            if try_to_archive(Path(directory), delay_s, file):
                return
    sys.exit("no attempt caught both seeks between their steps; use a debug build")


if __name__ == "__main__":
    main(sys.argv[1])
