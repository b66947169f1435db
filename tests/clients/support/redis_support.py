"""Runs Redis on loopback, as a server, a Sentinel or a node of a cluster."""

import socket
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from harness import free_address, wait_until


def free_port() -> int:
    return int(free_address().partition(":")[2])


@contextmanager
def running_redis(parent: Path, settings: str, *arguments: str) -> Iterator[int]:
    """Yields the port of a server that keeps no data."""
    port = free_port()
    directory = parent / f"redis-{port}"
    directory.mkdir()
    (directory / "redis.conf").write_text(f"bind 127.0.0.1\nport {port}\n{settings}\n")
    process = subprocess.Popen(["redis-server", "redis.conf", *arguments], cwd=directory, stdout=subprocess.DEVNULL)

    def is_listening() -> bool:
        assert process.poll() is None, f"Redis has exited with these settings: {settings}"
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", port)) == 0

    try:
        wait_until(is_listening)
        yield port
    finally:
        process.kill()
        process.wait()
