"""Runs the examples that docs/use/sqs.md shows, with the scopes that it recommends, and kills a Celery worker."""

import os
import subprocess
import sys

import pytest

from harness import CLIENTS, EXAMPLES, REPOSITORY, wait_until
from sqs_support import Queue, connect, environment, new_keys, running

SUPPORT = CLIENTS / "support"
WORKER = ["worker", "--concurrency=2", "--without-mingle", "--without-gossip"]


@pytest.mark.parametrize("name", ["sqs_boto3.py", "sqs_celery.py", "sqs_celery_tls.py", "sqs_consumer.js"])
def test_the_page_shows_the_example_that_is_tested(name):
    assert (EXAMPLES / name).read_text() in (REPOSITORY / "docs/use/sqs.md").read_text()


def test_the_boto3_example_prints_and_deletes_its_message(secured):
    env = environment(secured, new_keys(secured, "app", "admin:orders"))
    printed = subprocess.check_output([sys.executable, EXAMPLES / "sqs_boto3.py"], env=env, text=True)
    assert printed == "order 1\n"
    assert Queue(connect(secured), "orders").counts() == (0, 0, 0)


def test_the_node_example_prints_and_deletes_its_message(secured, tmp_path):
    queue, log = Queue(connect(secured), "emails"), tmp_path / "node.log"
    env = environment(secured, new_keys(secured, "app", "publish:emails", "consume:emails"))
    with running(["node", "sqs_consumer.js"], env, EXAMPLES, log):
        wait_until(lambda: "welcome\n" in log.read_text())
        wait_until(lambda: queue.counts() == (0, 0, 0))


def test_the_celery_example_runs_its_task(secured, tmp_path):
    queue, log = Queue(connect(secured), "celery"), tmp_path / "worker.log"
    worker = environment(secured, new_keys(secured, "worker", "publish:celery", "consume:celery"))
    with running(["celery", "--app", "sqs_celery", *WORKER], worker, EXAMPLES, log):
        sender = environment(secured, new_keys(secured, "web", "publish:celery"))
        subprocess.run([sys.executable, EXAMPLES / "sqs_celery.py"], env=sender, check=True)
        wait_until(lambda: "hello, world" in log.read_text(), 60)
        wait_until(lambda: queue.counts() == (0, 0, 0))


def test_the_celery_example_for_tls_runs_its_task(start_broker, monkeypatch, tmp_path):
    broker, log = start_broker(tokens=True, config='api.tls = "always"'), tmp_path / "worker.log"
    broker.url = f"https://{broker.api}"
    monkeypatch.setenv("AWS_CA_BUNDLE", str(broker.data / "tls" / "ca.pem"))
    env = environment(broker, new_keys(broker, "app", "admin:celery"))
    with running(["celery", "--app", "sqs_celery_tls", *WORKER], env, EXAMPLES, log):
        subprocess.run([sys.executable, EXAMPLES / "sqs_celery.py"], env=env, check=True)
        wait_until(lambda: "hello, world" in log.read_text(), 60)


def test_a_celery_worker_killed_in_mid_task_loses_nothing(secured, tmp_path):
    access_key, secret = new_keys(secured, "celery", "admin:celery")
    env = os.environ | {"TEST_BROKER_URL": f"sqs://{access_key}:{secret}@{secured.api}"}
    worker = (["celery", "--app", "slow_tasks", *WORKER], env, SUPPORT, tmp_path / "worker.log")
    send = f"import slow_tasks\nfor number in range(12): slow_tasks.work.delay({str(tmp_path)!r}, number)"
    (tmp_path / "hold").touch()
    with running(*worker):
        subprocess.run([sys.executable, "-c", send], env=env, cwd=SUPPORT, check=True)
        wait_until(lambda: any(tmp_path.glob("started-*")), 60)
    assert not any(tmp_path.glob("done-*"))

    (tmp_path / "hold").unlink()
    queue = Queue(connect(secured), "celery")
    with running(*worker):
        wait_until(lambda: queue.counts() == (0, 0, 0), 60)
    assert {path.name for path in tmp_path.glob("done-*")} == {f"done-{number}" for number in range(12)}
