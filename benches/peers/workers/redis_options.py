"""The command line of a Redis server. It needs no Redis client, so benches without packages can use it too."""

import subprocess
from pathlib import Path


def redis_command(directory: Path, port: int, appendfsync: str, password: str) -> list[str]:
    command = ["redis-server", "--bind", "127.0.0.1", "--port", str(port), "--dir", str(directory)]
    # A rewrite of its file would only slow Redis down in so short a run.
    command += ["--auto-aof-rewrite-percentage", "0"]
    return [*command, "--save", "", "--appendonly", "yes", "--appendfsync", appendfsync, "--requirepass", password]


def redis_name() -> str:
    words = subprocess.check_output(["redis-server", "--version"], text=True).split()
    return "Redis " + next(word.removeprefix("v=") for word in words if word.startswith("v="))
