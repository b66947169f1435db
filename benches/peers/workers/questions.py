"""Measures what an application sees of Millpond, BullMQ and NATS JetStream from Node, on a simulated cloud disk.

For round trips as well, run it under `benches/peers/conditions/run network 1000`.
"""

import argparse
import json
import os
import re
import secrets
import shutil
import signal
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from statistics import median

from broker import HOST
from command import directory_on_disk, positive, progress, run_main
from processes import MeasurementError, Process, running, wait_until
from question_servers import Disk, Member, Millpond, Nats, Redis, Replica, ReplicatedSystem, System
from redis_options import redis_name
from systems import bullmq_name

Figures = dict[str, float]
MILLION = 1_000_000
MIB = 1 << 20
CATCH_UP_MAX_S = 20
POLL_INTERVAL_S = 0.1
LOAD_MAX_S = 600
IDLE_WAIT_MAX_S = 5
# A bare stream has no retries, so it answers only the questions about a rate.
STREAM_QUESTIONS = {"rate", "shared"}


@dataclass(frozen=True)
class Trial:
    """One question's servers in one round."""

    system: System
    members: Sequence[Member]
    disk: Disk
    options: argparse.Namespace

    @contextmanager
    def start_load(self, load: str, name: str = "") -> Iterator[Process]:
        """Starts a load of apps/questions.js. Its worker counts only the jobs that were sent under the same name."""
        variables = {
            "SYSTEM": self.system.adapter,
            "SERVER_URL": ",".join(f"{self.system.scheme}://{HOST}:{member.port}" for member in self.members),
            "LOAD": name or secrets.token_hex(4),
            "LOAD_SECONDS": str(self.options.seconds),
            "JOBS": str(self.options.backlog),
        }
        with running(["node", "questions.js", load], self.members[0].directory / "load.log", **variables) as process:
            yield process

    def run_load(self, load: str, name: str = "") -> Figures:
        with self.start_load(load, name) as process:
            return figures_of(process)


def main() -> int:
    options = parse_options()
    systems: list[System] = [Millpond(options.millpond)]
    if "bullmq" in options.peers and options.only != ["cluster"]:
        systems.append(Redis(bullmq_name(), "bullmq"))
    if "nats" in options.peers:
        # Most users of a NATS cluster rely on its replicas instead of syncs.
        systems += [Nats(syncs=True), Nats(syncs=False)] if options.only == ["cluster"] else [Nats(syncs=True)]
    if "stream" in options.peers and STREAM_QUESTIONS.issuperset(options.only):
        systems.append(Redis(f"{redis_name()} streams", "stream"))
    results: dict[System, list[Figures]] = {system: [{} for _ in range(options.rounds)] for system in systems}
    for number in range(options.rounds):
        for question in options.only:
            for system in systems:
                try:
                    figures = ask(question, system, options)
                except (MeasurementError, OSError) as error:
                    if system is systems[0]:
                        raise
                    progress(f"round {number + 1}: {system.name}, {question} failed: {error}")
                    continue
                results[system][number] |= figures
                shown = ", ".join(f"{name} {value:,.1f}" for name, value in figures.items())
                progress(f"round {number + 1}: {system.name}, {question}: {shown}")
    if options.output == "json":
        rows = [{"name": system.name, "syncs": system.syncs, "rounds": rounds} for system, rounds in results.items()]
        print(json.dumps({"backlog": options.backlog, "seconds": options.seconds, "systems": rows}))
    else:
        print_medians(results)
    return 0


def ask(question: str, system: System, options: argparse.Namespace) -> Figures:
    """Measures one question on new servers."""
    with directory_on_disk(options.directory) as directory, ExitStack() as stack:
        members = [Member(directory / f"node{number}", stack) for number in range(3 if question == "cluster" else 1)]
        trial = Trial(system, members, Disk(options.sync_us, options.disk), options)
        # The backlog is stored on the real disk, which only saves time.
        system.launch(members, Disk(0, options.disk) if question == "backlog" else trial.disk)
        wait_until_idle(members)
        return QUESTIONS[question](trial)


def wait_until_idle(members: Sequence[Member]) -> None:
    """Waits until new servers have prepared their files. Those writes are no cost of the jobs, and would delay them."""
    deadline, before = time.monotonic() + IDLE_WAIT_MAX_S, -MIB
    while time.monotonic() < deadline:
        if (written := sum(member.process.written_bytes() for member in members)) - before < MIB:
            return
        before = written
        time.sleep(2 * POLL_INTERVAL_S)


def rate_and_costs(trial: Trial) -> Figures:
    [server] = trial.members
    cpu_s, syncs, written = server.process.cpu_s(), server.syncs(), server.process.written_bytes()
    figures = trial.run_load("rate")
    millions = figures.pop("jobs") / MILLION
    figures["cpu_s_per_million"] = (server.process.cpu_s() - cpu_s) / millions
    figures["written_mib_per_million"] = (server.process.written_bytes() - written) / MIB / millions
    if trial.disk.sync_us:
        figures["syncs_per_million"] = (server.syncs() - syncs) / millions
    return figures


def cold_backlog(trial: Trial) -> Figures:
    """Stores a backlog, kills the server, evicts its files from the page cache, and times the restart and the drain."""
    [server] = trial.members
    figures = {"empty_disk_mib": server.disk_mib()}
    trial.run_load("fill", "backlog")
    figures["backlog_memory_mib"] = server.process.anonymous_memory_mib()
    server.process.kill()
    for path in server.files():
        with path.open("rb") as file:
            os.fsync(file)
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
    figures["backlog_disk_mib"] = server.disk_mib()
    began = time.monotonic()
    trial.system.launch(trial.members, trial.disk)
    figures["restart_s"] = time.monotonic() - began
    figures["drain_s"] = trial.options.backlog / trial.run_load("drain", "backlog")["drained_per_s"]
    return figures


def cluster(trial: Trial) -> Figures:
    """Measures a healthy cluster. Then kills its leader under load, and later starts that member again."""
    system, members = trial.system, trial.members
    assert isinstance(system, ReplicatedSystem), "`main` gives this question no other system"
    figures = trial.run_load("send") | {"jobs_per_s": trial.run_load("rate")["jobs_per_s"]}
    with trial.start_load("failover") as load:
        wait_until([load], lambda: "sending" in load.log.read_text(), "start to send")
        killed = find_leader(system, members)
        killed.process.kill()
        # The downtime counts from the election, so that each system's member misses the same time of sends.
        leader = find_leader(system, [member for member in members if member is not killed])
        time.sleep(2 * trial.options.seconds)
        system.start(killed, members, trial.disk)
        figures["catch_up_s"] = time_catch_up(system, killed, leader)
        os.kill(load.pid, signal.SIGUSR2)
        return figures | figures_of(load)


def find_leader(system: ReplicatedSystem, members: Sequence[Member]) -> Member:
    leaders: list[Member] = []

    def has_leader() -> bool:
        leaders.extend(member for member in members if replica_of(system, member).is_leader)
        return bool(leaders)

    wait_until([member.process for member in members], has_leader, "elect a leader")
    return leaders[0]


def time_catch_up(system: ReplicatedSystem, member: Member, leader: Member) -> float:
    """Returns the seconds until the member is at most one poll behind the leader, or `CATCH_UP_MAX_S`."""
    began = time.monotonic()
    while time.monotonic() < began + CATCH_UP_MAX_S:
        member.process.check_running()
        target = replica_of(system, leader).position
        time.sleep(POLL_INTERVAL_S)
        if 0 < target <= replica_of(system, member).position:
            return time.monotonic() - began
    return CATCH_UP_MAX_S


def replica_of(system: ReplicatedSystem, member: Member) -> Replica:
    with suppress(OSError):
        return system.replica(member)
    return Replica(is_leader=False, position=0)


def figures_of(load: Process) -> Figures:
    if not load.has_succeeded(LOAD_MAX_S):
        raise load.error(f"did not end within {LOAD_MAX_S} s")
    if not (found := re.search(r"^figures (.+)$", load.log.read_text(), re.MULTILINE)):
        raise load.error("has printed no figures")
    return dict(json.loads(found[1]))


def print_medians(results: dict[System, list[Figures]]) -> None:
    names = [system.name + ("" if system.syncs else ", not synced") for system in results]
    print(f"| median | {' | '.join(names)} |\n|---|{'---|' * len(names)}")
    for figure in next(iter(results.values()))[0]:
        values = ([one[figure] for one in rounds if figure in one] for rounds in results.values())
        print(f"| {figure} | {' | '.join(f'{median(them):,.1f}' if them else 'failed' for them in values)} |")


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="benches/peers/workers/run --questions", description=__doc__)
    add, peers = parser.add_argument, ["bullmq", "nats", "stream"]
    usual = [question for question in QUESTIONS if question not in ("backlog", "cluster")]
    add("--millpond", type=Path, required=True, metavar="BINARY", help="the broker, built with optimization")
    text = "the questions to measure; cluster must come alone (default: all but backlog and cluster)"
    add("--only", nargs="+", choices=QUESTIONS, default=usual, help=text)
    text = "the systems beside Millpond; stream runs only if the questions are rate or shared (default: all)"
    add("--peers", nargs="*", choices=peers, default=peers, help=text)
    add("--sync-us", type=int, default=2000, metavar="N", help="the time added to each sync, or 0 (default: 2000)")
    text = "whether syncs overlap, or run one at a time (default: overlapping)"
    add("--disk", choices=["overlapping", "serial"], default="overlapping", help=text)
    add("--rounds", type=positive, default=3, metavar="N", help="rounds of each system (default: 3)")
    add("--seconds", type=float, default=3, metavar="N", help="the scale of every load, from 0.3 to 30 (default: 3)")
    add("--backlog", type=positive, default=MILLION, metavar="N", help=f"the jobs of backlog (default: {MILLION})")
    add("--directory", type=Path, default=Path(), help="where the servers store their data (default: target/peers)")
    add("--output", choices=["text", "json"], default="text", help="the format of the results (default: text)")
    options = parser.parse_args()
    options.millpond, options.directory = options.millpond.resolve(), options.directory.resolve()
    if not options.millpond.is_file():
        parser.error(f"there is no binary at {options.millpond}")
    if "cluster" in options.only and len(options.only) > 1:
        parser.error("cluster has its own peers, so it must be the only question")
    if not 0.3 <= options.seconds <= 30:
        parser.error(f"--seconds must be from 0.3 to 30, not {options.seconds}")
    if "nats" in options.peers and not shutil.which("nats-server"):
        parser.error("nats-server is not on the PATH; install it, or give --peers bullmq")
    return options


QUESTIONS: dict[str, Callable[[Trial], Figures]] = {
    "send": lambda trial: trial.run_load("send"),
    "peak": lambda trial: trial.run_load("peak"),
    "rate": rate_and_costs,
    "shared": lambda trial: trial.run_load("shared"),
    "slots": lambda trial: trial.run_load("slots"),
    "import": lambda trial: trial.run_load("import"),
    "storm": lambda trial: trial.run_load("storm"),
    "backlog": cold_backlog,
    "cluster": cluster,
}

if __name__ == "__main__":
    run_main(main)
