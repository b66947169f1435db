"""A broker on a host with slow syncs or small socket buffers."""

import math
import re
import subprocess
from concurrent.futures import ThreadPoolExecutor, wait

import pytest
import requests

from harness import REPOSITORY, wait_until

SMALL_BUFFERS = """
#include <sys/socket.h>
#include <sys/syscall.h>
#include <unistd.h>

int setsockopt(int socket, int level, int name, const void *value, socklen_t length) {
    int limit = 100 << 10;
    if (level == SOL_SOCKET && name == SO_RCVBUF) value = &limit;
    return syscall(SYS_setsockopt, socket, level, name, value, length);
}
"""


@pytest.fixture
def start_preloaded(start_broker, tmp_path, monkeypatch):
    """A function that starts a broker with a library, which it compiles from C source."""

    def start(source, **variables):
        library = tmp_path / "preload.so"
        subprocess.run(["cc", "-shared", "-fPIC", "-o", library, "-xc", "-"], input=source, text=True, check=True)
        with monkeypatch.context() as patch:
            for name, value in {"LD_PRELOAD": library, **variables}.items():
                patch.setenv(name, str(value))
            return start_broker()

    return start


def metrics(broker):
    return requests.get(f"http://{broker.http}/metrics").text


def total(text, name):
    return sum(map(float, re.findall(rf"^millpond_{name}\S* (\S+)$", text, re.MULTILINE)))


def test_a_slot_of_a_rust_worker_gets_a_job_with_every_second_sync(start_preloaded):
    broker = start_preloaded((REPOSITORY / "benches/peers/workers/apps/syncs.c").read_text(), SYNC_US=100_000)
    options = "--only tasks --duration 1500ms --in-flight 64 --clients 4 --concurrency 32"
    ordinary_slots = 28

    def syncs_per_job_of_a_slot():
        samples = []
        with ThreadPoolExecutor(1) as pool:
            bench = pool.submit(broker.cli, "bench", *options.split())
            while not wait([bench], 0.1).done:
                text = metrics(broker)
                samples.append((total(text, "sync_seconds_count"), total(text, "subscription_delivered_total")))
        [result] = bench.result()["results"]
        # The worker has a backlog between the warm-up and the last round.
        busy = [(syncs, jobs) for syncs, jobs in samples if result["warm_up_messages"] < jobs < result["messages"]]
        if not busy or busy[-1][0] < busy[0][0] + 10 or busy[-1][1] == busy[0][1]:
            return math.inf
        print(ratio := ordinary_slots * (busy[-1][0] - busy[0][0]) / (busy[-1][1] - busy[0][1]))
        return ratio

    # A busy machine can make the worker miss a commit.
    wait_until(lambda: syncs_per_job_of_a_slot() < 2.5, 90)


def test_small_socket_buffers_are_only_a_notice_of_the_doctor(start_preloaded):
    broker = start_preloaded(SMALL_BUFFERS)
    findings = broker.cli("doctor", "--strict")["findings"]
    [found] = [one for one in findings if one["code"] == "socket_buffers_small"]
    assert found["severity"] == "notice" and "100 KiB" in found["problem"] and "net.core.rmem_max" in found["remedy"]
    assert "socket_buffers" not in metrics(broker) and "UDP buffers" not in broker.run("status").stdout
