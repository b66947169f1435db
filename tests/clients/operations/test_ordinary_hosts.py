"""A broker on a host with slow syncs or small socket buffers."""

import re
import subprocess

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


def test_a_rust_worker_fills_its_slots_in_fewer_than_three_syncs(start_preloaded):
    broker = start_preloaded((REPOSITORY / "benches/peers/workers/apps/syncs.c").read_text(), SYNC_US=40_000)

    def syncs():
        return int(re.findall(r"^millpond_sync_seconds_count (\d+)", metrics(broker), re.MULTILINE)[0])

    def jobs_per_sync():
        before = syncs()
        options = "--only tasks --duration 1500ms --in-flight 64 --clients 8 --concurrency 32"
        [result] = broker.cli("bench", *options.split())["results"]
        print(ratio := (result["messages"] + result["warm_up_messages"]) / (syncs() - before))
        return ratio

    # A busy machine can make the worker miss a commit.
    wait_until(lambda: jobs_per_sync() > 32 / 3, 90)


def test_small_socket_buffers_are_only_a_notice_of_the_doctor(start_preloaded):
    broker = start_preloaded(SMALL_BUFFERS)
    findings = broker.cli("doctor", "--strict")["findings"]
    [found] = [one for one in findings if one["code"] == "socket_buffers_small"]
    assert found["severity"] == "notice" and "100 KiB" in found["problem"] and "net.core.rmem_max" in found["remedy"]
    assert "socket_buffers" not in metrics(broker) and "UDP buffers" not in broker.run("status").stdout
