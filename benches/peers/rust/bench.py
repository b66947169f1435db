"""Compares one job per request from Rust: Millpond's tasks, and apalis and a bare stream on a synced Redis."""

import argparse
import json
import os
import secrets
import shutil
import socket
import subprocess
import tomllib
from collections.abc import Callable, Mapping
from dataclasses import asdict, dataclass
from functools import partial
from pathlib import Path
from statistics import median

from broker import HOST, broker
from command import directory_on_disk, positive, progress, run_main
from processes import MeasurementError, Process, clean_environment, free_port, running, wait_for_start
from redis_options import redis_command, redis_name

HERE = Path(__file__).resolve().parent
# The number of clients that the 64 senders have.
CLIENTS = {"separate": 64, "shared": 1}
SYSTEMS = ["millpond", "apalis", "stream"]


@dataclass(frozen=True)
class Round:
    jobs: int
    jobs_per_s: float
    cpu_us_per_job: float
    # All packets on loopback, so the machine must be idle otherwise.
    packets_per_job: float
    # Redis does not count its syncs.
    syncs_per_job: float | None


@dataclass(frozen=True)
class Result:
    clients: str
    slots: int
    system: str
    name: str
    # `None` stands for a round in which a peer has failed.
    rounds: list[Round | None]


@dataclass(frozen=True)
class Ratio:
    """Millpond's figures divided by a peer's. Each is the median of the rounds' ratios."""

    clients: str
    slots: int
    peer: str
    jobs_per_s: float
    cpu_us_per_job: float


def main() -> int:
    options = parse_options()
    lock = tomllib.loads((HERE / "Cargo.lock").read_text())
    apalis = next(package["version"] for package in lock["package"] if package["name"] == "apalis")
    systems: dict[str, tuple[str, Callable[[argparse.Namespace, Result, Path], Round]]] = {
        "millpond": ("Millpond, Rust", on_millpond),
        "apalis": (f"apalis {apalis} on {redis_name()}", partial(on_redis, "apalis")),
        "stream": (f"{redis_name()} streams", partial(on_redis, "stream")),
    }
    results = {
        (clients, slots, system): Result(clients, slots, system, systems[system][0], [])
        for clients in options.clients
        for slots in options.slots
        for system in options.systems
    }
    for number in range(1, options.rounds + 1):
        for (clients, slots, system), result in results.items():
            case = f"round {number}: {result.name}, {clients}, {slots} slots"
            try:
                with directory_on_disk(options.directory) as directory:
                    measured = systems[system][1](options, result, directory)
            except (MeasurementError, OSError, subprocess.SubprocessError) as error:
                if system == "millpond":
                    raise
                result.rounds.append(None)
                progress(f"{case} failed: {error}")
            else:
                result.rounds.append(measured)
                progress(f"{case}: {measured.jobs_per_s:,.0f} jobs/s")
    ratios = [
        ratio(results[clients, slots, "millpond"], result)
        for (clients, slots, system), result in results.items()
        if system != "millpond" and "millpond" in options.systems and any(result.rounds)
    ]
    if options.output == "json":
        settings = {name: vars(options)[name] for name in ("seconds", "apalis_poll_ms")}
        loads = list(map(asdict, results.values()))
        print(json.dumps({**settings, "loads": loads, "ratios": list(map(asdict, ratios))}))
    else:
        print_tables(results, ratios)
    return 0


def on_millpond(options: argparse.Namespace, load: Result, directory: Path) -> Round:
    with broker(options.millpond, directory, is_secure=True) as server:
        command = [str(options.millpond), "bench", "--only", "tasks", "--duration", f"{options.seconds}s"]
        command += ["--repeat", "1", "--clients", str(CLIENTS[load.clients]), "--concurrency", str(load.slots)]
        command += ["--server", server.quic_url, "--data", str(server.data)]
        syncs = partial(server.metric, "millpond_sync_seconds_count")
        return measure(server.process, [*command, "--output", "json"], {"MILLPOND_TOKEN": server.token}, syncs)


def on_redis(system: str, options: argparse.Namespace, load: Result, directory: Path) -> Round:
    port, password = free_port(), secrets.token_hex()
    command = redis_command(directory, port, "always", password)
    with running(command, directory / "redis-server.log") as server:
        wait_for_start(server, lambda: socket.create_connection((HOST, port)).close())
        variables = {
            "SERVER_URL": f"redis://:{password}@{HOST}:{port}",
            "SYSTEM": system,
            "CLIENTS": str(CLIENTS[load.clients]),
            "SLOTS": str(load.slots),
            "DURATION_MS": str(1000 * options.seconds),
            "POLL_INTERVAL_MS": str(options.apalis_poll_ms),
        }
        # The script `run` builds the program, and sets this variable.
        return measure(server, [os.environ["RUST_PEERS"]], variables)


def measure(
    server: Process, command: list[str], variables: Mapping[str, str], syncs: Callable[[], float] | None = None
) -> Round:
    """Runs a load, which fails unless every job has run and the server has its ack."""
    earlier_syncs = syncs() if syncs else 0
    cpu_s, packets = server.cpu_s(), loopback_packets()
    load = subprocess.run(command, env={**clean_environment(), **variables}, stdout=subprocess.PIPE, check=True)
    server.check_running()
    cpu_s, packets = server.cpu_s() - cpu_s, loopback_packets() - packets
    [result] = json.loads(load.stdout)["results"]
    jobs, all_jobs = result["messages"], result["messages"] + result["warm_up_messages"]
    return Round(
        jobs,
        jobs_per_s=round(jobs / result["seconds"], 1),
        cpu_us_per_job=round(1e6 * cpu_s / all_jobs, 1),
        packets_per_job=round(packets / all_jobs, 2),
        syncs_per_job=round((syncs() - earlier_syncs) / all_jobs, 3) if syncs else None,
    )


def loopback_packets() -> int:
    counts = Path("/proc/net/dev").read_text().partition(" lo:")[2]
    return int(counts.split()[1])


def ratio(own: Result, peer: Result) -> Ratio:
    pairs = [(one, other) for one, other in zip(own.rounds, peer.rounds, strict=True) if one and other]
    if not all(other.cpu_us_per_job for _, other in pairs):
        raise MeasurementError(f"{peer.name} has used no measurable CPU time; raise --seconds")
    rate = median(one.jobs_per_s / other.jobs_per_s for one, other in pairs)
    cpu = median(one.cpu_us_per_job / other.cpu_us_per_job for one, other in pairs)
    return Ratio(own.clients, own.slots, peer.system, round(rate, 2), round(cpu, 2))


def print_tables(results: Mapping[tuple[str, int, str], Result], ratios: list[Ratio]) -> None:
    print("| clients | slots | system | jobs a second | server CPU per job, µs | packets per job | syncs per job |")
    print("|---|---|---|---|---|---|---|")
    for result in results.values():
        if not (rounds := [one for one in result.rounds if one]):
            print(f"| {result.clients} | {result.slots} | {result.name} | failed | | | |")
            continue
        rates = spread([one.jobs_per_s for one in rounds], ",.0f")
        cpu = spread([one.cpu_us_per_job for one in rounds], ",.1f")
        packets = median(one.packets_per_job for one in rounds)
        syncs = [one.syncs_per_job for one in rounds if one.syncs_per_job is not None]
        counts = f"{packets:.2f} | {f'{median(syncs):.3f}' if syncs else ''}"
        print(f"| {result.clients} | {result.slots} | {result.name} | {rates} | {cpu} | {counts} |")
    if ratios:
        print("\n| clients | slots | Millpond divided by | jobs a second | server CPU per job |\n|---|---|---|---|---|")
    for one in ratios:
        name = results[one.clients, one.slots, one.peer].name
        print(f"| {one.clients} | {one.slots} | {name} | {one.jobs_per_s:.2f} | {one.cpu_us_per_job:.2f} |")


def spread(values: list[float], style: str) -> str:
    return f"{median(values):{style}} ({min(values):{style}}-{max(values):{style}})"


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="benches/peers/rust/run", description=__doc__)
    add = parser.add_argument
    add("--millpond", type=Path, required=True, metavar="BINARY", help="the broker and its bench, optimized")
    add("--rounds", type=positive, default=3, metavar="N", help="rounds of each system (default: 3)")
    add("--seconds", type=positive, default=3, metavar="N", help="how long the senders of a round send (default: 3)")
    add("--clients", nargs="+", choices=CLIENTS, default=list(CLIENTS), help="a client each, or one (default: both)")
    add("--slots", nargs="+", type=positive, default=[32, 1024], metavar="N", help="jobs held (default: 32 1024)")
    add("--systems", nargs="+", choices=SYSTEMS, default=SYSTEMS, help="the systems to measure (default: all)")
    add("--apalis-poll-ms", type=positive, default=10, metavar="N", help="the poll interval of apalis (default: 10)")
    add("--directory", type=Path, default=Path(), help="where the servers store their data (default: target/peers)")
    add("--output", choices=["text", "json"], default="text", help="the format of the results (default: text)")
    options = parser.parse_args()
    options.millpond, options.directory = options.millpond.resolve(), options.directory.resolve()
    if not options.millpond.is_file():
        parser.error(f"there is no binary at {options.millpond}")
    if not shutil.which("redis-server"):
        parser.error("redis-server is not on the PATH; install Debian's or conda-forge's")
    return options


if __name__ == "__main__":
    run_main(main)
