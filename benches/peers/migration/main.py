"""Starts Redis and a broker, and runs the tests of both tables against them."""

import os
import subprocess
import sys
import tempfile
from pathlib import Path

HERE = Path(__file__).parent
WORKERS = HERE.parent / "workers"
sys.path.append(str(WORKERS))

from broker import broker  # noqa: E402
from processes import clean_environment  # noqa: E402
from systems import redis_server  # noqa: E402


def main(binary: str, pattern: str) -> bool:
    with (
        tempfile.TemporaryDirectory() as directory,
        redis_server(Path(directory), "no") as (redis_url, _, _),
        broker(Path(binary), Path(directory)) as millpond,
    ):
        path = os.pathsep.join([str(HERE), str(WORKERS), os.environ["PYTHONPATH"]])
        env = clean_environment() | {"REDIS_URL": redis_url, "MILLPOND_API": millpond.api_url}
        env |= {"NOTES": directory, "PYTHONPATH": path}
        env.pop("PYTHONDONTWRITEBYTECODE", None)
        commands = [
            ["node", "--test-reporter=spec", f"--test-name-pattern={pattern or '.'}", "bullmq.mjs"],
            [sys.executable, "celery_rows.py", pattern],
        ]
        codes = [subprocess.run(command, cwd=HERE, env=env).returncode for command in commands]
        return any(codes)


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
