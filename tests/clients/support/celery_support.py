"""The fixtures of the tests of Celery. "Ours" is Millpond's worker, and "own" is Celery's."""

import json
import os
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from functools import cache
from pathlib import Path
from typing import Any
from uuid import uuid4

import pytest

import celery_jobs
from harness import Broker, wait_until
from http_support import Api
from sdk_support import Program, Programs

WAIT_S = 60
RUN = "/v1/topics/celery/subscriptions/run"

in_soak = pytest.mark.skipif("CELERY_SOAK" not in os.environ, reason=".ci/celery runs it")
in_both = pytest.mark.parametrize("site", ["millpond.celery", "celery"], ids=["ours", "own"], indirect=True)
in_both_if_soak = pytest.mark.parametrize(
    "site", ["millpond.celery", pytest.param("celery", marks=in_soak)], ids=["ours", "own"], indirect=True
)
in_own = pytest.mark.parametrize("site", ["celery"], ids=["own"], indirect=True)


class Site:
    """An application, with a sender in this process."""

    def __init__(
        self,
        broker: Broker,
        programs: Programs,
        token: str = "",
        prefix: str = "",
        module: str = "millpond.celery",
        **settings: Any,
    ) -> None:
        self.module, self.prefix = module, prefix
        self.broker, self.programs, self.api = broker, programs, Api(broker)
        self.settings = {"broker_url": f"millpond://:{token}@{broker.api}/{prefix}", **settings}
        if module == "celery":
            self.settings["worker_lost_wait"] = 1
        self.app = celery_jobs.create(**self.settings)

    def __getattr__(self, name: str) -> Any:
        return self.app.tasks[name]

    def another(self, programs: Programs, **settings: Any) -> "Site":
        """Returns a further application on this broker."""
        return Site(self.broker, programs, **{"prefix": uuid4().hex, "module": self.module, **settings})

    def command(self, *arguments: str, module: str = "millpond.celery") -> Program:
        path = os.pathsep.join(filter(None, [str(Path(__file__).parent), os.environ.get("PYTHONPATH")]))
        variables = {"CONF": json.dumps(self.settings), "PYTHONPATH": path, "C_FORCE_ROOT": "1"}
        return self.programs.start([sys.executable, "-m", module, "-A", "celery_jobs", *arguments], variables)

    def work(self, *arguments: str) -> Program:
        self.worker = self.command("worker", "-c", "1", *arguments, module=self.module)
        self.worker.wait_for("signal", kind="worker_ready")
        return self.worker

    def topic(self, name: str = "celery") -> str:
        return f"{self.prefix}.{name}" if self.prefix else name

    def jobs(self, result: Any) -> Any:
        """Returns the jobs with a Celery ID, oldest first."""
        return self.api.ok("GET", f"/v1/messages?topic={self.topic()}&key={result.id}")["messages"][::-1]

    def explained(self, result: Any) -> Any:
        path = f"/v1/topics/{self.topic()}/subscriptions/run"
        return [self.api.ok("GET", f"{path}/messages/{job['offset']}/explain") for job in self.jobs(result)]

    def ended(self, result: Any) -> Any:
        """Waits for the end of those jobs, and returns their explanations."""

        def probe() -> Any:
            found = self.explained(result)
            return all(one["outcome"] for one in found) and found

        return wait_until(probe)

    def starts(self, result: Any) -> Any:
        return [event["retries"] for event in self.worker.events("start", id=result.id)]


@pytest.fixture(scope="module")
def shared(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Callable[[str], Site]]:
    """Returns the running application for a worker's module, which it starts at the first call."""

    def kill(programs: Programs) -> None:
        for program in programs.started:
            program.kill()

    @cache
    def start(module: str) -> Site:
        programs = Programs(tmp_path_factory.mktemp("celery"))
        stack.callback((broker := Broker(programs.directory / "broker")).kill)
        stack.callback(kill, programs)
        broker.start()
        site = Site(broker, programs, module=module)
        site.work("-c", "2", "-n", "one@here")
        # Millpond's worker registers only after it has declared its queues.
        wait_until(site.app.control.ping, WAIT_S)
        return site

    with ExitStack() as stack:
        yield start


@pytest.fixture
def site(shared: Callable[[str], Site], request: pytest.FixtureRequest) -> Iterator[Site]:
    """A running application that several tests share."""
    running = shared(getattr(request, "param", "millpond.celery"))
    start = len(running.worker.log)
    yield running
    print(running.worker.log[start:])


def fails(result: Any, kind: type[Exception]) -> bool:
    with pytest.raises(kind):
        result.get(WAIT_S)
    return True


def wait_for_end(pid: int) -> None:
    wait_until(lambda: not Path(f"/proc/{pid}/cwd").exists())
