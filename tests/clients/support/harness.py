"""Runs the `millpond` binary named by MILLPOND_BINARY as a single broker or as a cluster, on loopback only."""

import itertools
import json
import os
import socket
import subprocess
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, TypeVar

T = TypeVar("T")

CLIENTS = Path(__file__).resolve().parents[1]
EXAMPLES = CLIENTS / "examples"
REPOSITORY = CLIENTS.parents[1]

# Small files, so that a broker starts quickly. With this soft limit, a host with little free disk slows no producer.
SMALL_FILES = """
log.segment_bytes = "8MiB"
log.snapshot_every_bytes = "4MiB"
disk.reserve_bytes = "8MiB"
disk.soft_bytes = "2GiB"
"""

# Each pytest worker has its own block of ports. They lie below the ephemeral range, from which any client could take a
# port while its broker is down.
_WORKER = int(os.environ.get("PYTEST_XDIST_WORKER", "gw0").removeprefix("gw"))
_FIRST_PORT = 10_000 + (os.getppid() % 20) * 1_000 + (_WORKER % 5) * 200
_PORTS = itertools.cycle(range(_FIRST_PORT, _FIRST_PORT + 200))


def free_address() -> str:
    """Returns a loopback address whose port is free for both TCP and UDP."""
    for port in itertools.islice(_PORTS, 200):
        with socket.socket() as tcp, socket.socket(type=socket.SOCK_DGRAM) as udp:
            try:
                tcp.bind(("127.0.0.1", port))
                udp.bind(("127.0.0.1", port))
            except OSError:
                continue
        return f"127.0.0.1:{port}"
    raise RuntimeError("no free port")


def wait_until(probe: Callable[[], T | None], seconds: float = 30) -> T:
    """Calls `probe` until it returns a true value, and returns that value."""
    deadline = time.monotonic() + seconds
    while not (value := probe()):
        if time.monotonic() > deadline:
            raise TimeoutError(f"the condition did not hold within {seconds} s")
        time.sleep(0.05)
    return value


class Broker:
    """A broker process. Its addresses and its data stay the same across restarts."""

    def __init__(self, directory: Path, *, tokens: bool = False, config: str = "", args: Sequence[str] = ()) -> None:
        """With `tokens`, the broker requires tokens and `token` has full rights. `config` is TOML with dotted keys."""
        directory.mkdir(parents=True, exist_ok=True)
        self.binary = os.environ["MILLPOND_BINARY"]
        self.data = directory / "data"
        self.log = directory / "broker.log"
        self.config = directory / "config.toml"
        self.config.write_text(SMALL_FILES + ("require_tokens = true\n" if tokens else "") + config)
        self.listen, self.api, self.http = free_address(), free_address(), free_address()
        self.url = f"http://{self.api}"
        self.args = [*args, *(["--first-token", "admin"] if tokens else [])]
        # Environment variables that only the broker's process gets.
        self.variables: dict[str, str] = {}
        self.token: str | None = None
        self.process: subprocess.Popen[bytes] | None = None

    def start(self, *args: str) -> None:
        """Starts the broker and waits for its ready line."""
        command = [self.binary, "serve", "--config", str(self.config), "--data", str(self.data)]
        command += ["--listen", self.listen, "--api", self.api, "--http", self.http, *self.args, *args]
        with self.log.open("ab") as log:
            self.process = subprocess.Popen(
                command, env=os.environ | self.variables, stdout=subprocess.PIPE, stderr=log
            )
        assert self.process.stdout is not None
        if not self.process.stdout.readline():
            raise RuntimeError(f"the broker did not start:\n{self.log.read_text()}")
        _, found, rest = self.log.read_text().partition("API token, shown only once: ")
        if found:
            self.token = rest.split()[0]

    def kill(self) -> None:
        """Ends the broker with SIGKILL, if it is running."""
        if self.process is not None:
            self.process.kill()
            self.process.communicate()
            self.process = None

    def stop(self) -> int:
        """Shuts the broker down gracefully and returns its exit code."""
        assert self.process is not None
        process, self.process = self.process, None
        process.terminate()
        process.communicate()
        return process.returncode

    def resident_bytes(self) -> int:
        """Returns the resident memory without mapped files, which is what the budget limits."""
        assert self.process is not None
        status = Path(f"/proc/{self.process.pid}/status").read_text()
        return int(status.partition("RssAnon:")[2].split()[0]) << 10

    def env(self) -> dict[str, str]:
        """Returns an environment in which `millpond` commands reach this broker."""
        env = os.environ | {"MILLPOND_SERVER": f"millpond://{self.listen}", "MILLPOND_DATA": str(self.data)}
        return env | ({"MILLPOND_TOKEN": self.token} if self.token else {})

    def run(self, *args: str) -> subprocess.CompletedProcess[str]:
        """Runs a `millpond` command against this broker, whatever its exit code."""
        command = [self.binary, *args]
        return subprocess.run(command, env=self.env(), stdin=subprocess.DEVNULL, capture_output=True, text=True)

    def cli(self, *args: str) -> Any:
        """Runs a `millpond` command that must succeed. Returns its JSON, or a list if it prints several lines."""
        done = self.run("--output", "json", *args)
        if done.returncode != 0:
            raise RuntimeError(f"millpond {' '.join(args)} exited with {done.returncode}: {done.stderr}")
        values = [json.loads(line) for line in done.stdout.splitlines()]
        return values[0] if len(values) == 1 else values


class Cluster:
    """Three brokers that form a cluster."""

    def __init__(self, directory: Path) -> None:
        self._peers = [free_address() for _ in range(3)]
        self.members = [
            Broker(directory / f"member-{number}", args=["--peer-listen", peer])
            for number, peer in enumerate(self._peers)
        ]

    def start(self, *, tokens: bool = False) -> None:
        """Founds the cluster and waits until it has three voters."""
        founder, *others = self.members
        init = ["cluster", "init", "--config", str(founder.config)]
        init += ["--advertise", founder.listen, "--peer-advertise", self._peers[0]]
        token = founder.cli(*init, *(["--first-token", "admin"] if tokens else []))["first_token"]
        for member in self.members:
            member.token = token
            if tokens:
                member.config.write_text(member.config.read_text() + "require_tokens = true\n")
        founder.start()
        for member in others:
            member.start("--join", founder.cli("cluster", "invite")["token"])
        wait_until(lambda: sum(row["role"] != "learner" for row in founder.cli("cluster", "status")["members"]) == 3)

    def leader(self) -> Broker:
        """Waits until a running member leads, and returns it."""
        running = [member for member in self.members if member.process]

        def find() -> Broker | None:
            done = running[0].run("--output", "json", "cluster", "status")
            address = json.loads(done.stdout)["leader"] if done.returncode == 0 else None
            return next((member for member in running if member.listen == address), None)

        return wait_until(find)

    def followers(self) -> list[Broker]:
        """Returns the running members other than the leader."""
        leader = self.leader()
        return [member for member in self.members if member.process and member is not leader]


def audit_entries(broker: Broker, file: str, token: str | None, count: int) -> list[Any]:
    """Waits until a file of the audit log has `count` entries of a token, and returns all of them."""

    def read() -> list[Any] | None:
        path = broker.data / "audit" / file
        lines = path.read_text().split("\n")[:-1] if path.exists() else []
        found = [entry for entry in map(json.loads, lines) if entry["token"] == token]
        return found if len(found) >= count else None

    return wait_until(read, seconds=10)
