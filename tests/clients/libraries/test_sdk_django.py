"""The Python library in a Django project: set-up, discovery, the management command, and database connections."""

import importlib.util
import shutil
import sys

import millpond
import pytest

from harness import REPOSITORY, wait_until
from sdk_support import SCENARIOS, blocks, environment

SHOP = REPOSITORY / "examples/django-shop"
SESSIONS = "pg_stat_activity WHERE datname = current_database() AND pid <> pg_backend_pid() AND usename = 'app'"

TASKS = """
import json, os, threading
from concurrent.futures import ThreadPoolExecutor

from asgiref.sync import sync_to_async
from django.db import connection, transaction
from millpond.django import app

from .models import Order

pool = ThreadPoolExecutor(1)

def query(job):
    connection.cursor().execute("SELECT 1")
    fields = {"event": job.data, "attempt": job.attempt, "atomic": connection.in_atomic_block}
    os.write(1, json.dumps(fields | {"topic": job.topic, "logged": len(connection.queries)}).encode() + b"\\n")
    if job.data == "leak":
        transaction.atomic().__enter__()
    if job.data == "hang":
        threading.Event().wait()

app.topic("sync").handler("run", concurrency=1)(query)
app.topic("pool").handler("run", backoff_fixed=0.05)(lambda job: pool.submit(query, job).result())

@app.topic("async").handler("run")
async def query_async(job):
    await sync_to_async(query)(job)
"""


@pytest.fixture
def project(tmp_path, empty_database):
    """Copies the example shop, adds handlers, and returns its variables."""
    shutil.copytree(SHOP / "shop", tmp_path / "shop")
    shutil.copy(SHOP / "manage.py", tmp_path)
    (tmp_path / "shop/tasks.py").write_text(TASKS)
    return {"DATABASE_URL": empty_database.url}


def configure(directory, *lines):
    with (directory / "shop/settings.py").open("a") as settings:
        print(*lines, sep="\n", file=settings)


def run(broker, worker, data, *topics):
    for topic in topics:
        millpond.App(broker.url).topic(topic).send(data)
    return {event["topic"]: event for event in worker.wait_for(data, len(topics))}


def test_persistent_connections_recover_on_every_kind_of_thread(project, programs, broker, empty_database, tmp_path):
    configure(tmp_path, 'DATABASES["default"]["CONN_MAX_AGE"] = None', "DEBUG = True")
    configure(tmp_path, f'MILLPOND = {{"API": "{broker.url}"}}')
    worker = programs.start(["env", "--chdir=/", sys.executable, tmp_path / "manage.py", "millpond_work"], project)
    run(broker, worker, "before", "sync", "async", "pool")
    assert len(empty_database.execute(f"SELECT pg_terminate_backend(pid, 30000) FROM {SESSIONS}")) >= 2
    after = run(broker, worker, "after", "sync", "async", "pool")
    assert (after["sync"]["attempt"], after["async"]["attempt"], after["sync"]["logged"]) == (1, 1, 1)
    assert after["pool"]["attempt"] <= 2

    run(broker, worker, "leak", "sync")
    assert not run(broker, worker, "next", "sync")["sync"]["atomic"]
    assert worker.stop() == 0


def test_a_plain_worker_sets_django_up_and_its_jobs_share_no_connection(project, programs, broker, empty_database):
    env = project | environment(broker) | {"DJANGO_SETTINGS_MODULE": "shop.settings"}
    worker = programs.start([sys.executable, "-m", "millpond", "work", "shop.tasks"], env)
    run(broker, worker, "first", "sync", "async")
    wait_until(lambda: not empty_database.execute(f"SELECT pid FROM {SESSIONS}"))
    run(broker, worker, "hang", "async")
    run(broker, worker, "beside", "async")


POOLED_TASKS = """
import asyncio, multiprocessing

multiprocessing.set_start_method("forkserver")
app.on_startup(lambda: connection.cursor().execute("SELECT 1"))

@app.topic("thread").handler("run")
async def query_on_thread(job):
    await asyncio.to_thread(query, job)
"""


def test_a_small_pool_gets_a_warning_and_no_thread_keeps_its_connection(project, programs, broker, tmp_path):
    """The application also chooses its start method, which only a worker's child can test."""
    configure(tmp_path, 'DATABASES["default"]["OPTIONS"] = {"pool": {"min_size": 1, "timeout": 20}}')
    (tmp_path / "shop/tasks.py").write_text(TASKS + POOLED_TASKS)
    env = project | environment(broker) | {"DJANGO_SETTINGS_MODULE": "shop.settings"}
    worker = programs.start([sys.executable, "-m", "millpond", "work", "shop.tasks", "--concurrency=3"], env)
    for topic in "thread", "async":
        assert run(broker, worker, topic, topic)[topic]["attempt"] == 1
    assert "set the pool's max_size to 3, or the worker's concurrency to 1" in worker.log


def test_mistakes_in_the_settings_and_the_options_are_named(project, programs, broker, tmp_path):
    def error(*options):
        command = programs.start(
            [sys.executable, "manage.py", "millpond_work", *options], project | environment(broker)
        )
        assert command.wait() == 1
        return command.log.splitlines()[-1]

    assert error("shop.models").startswith("CommandError: shop.models.app is not a millpond.App")
    configure(tmp_path, 'MILLPOND = {"url": "http://127.0.0.1:1"}')
    assert "MILLPOND must be a dict" in (line := error()) and "'url'" in line


def test_the_guides_code_is_the_shops_and_its_test_passes(project, programs, postgres):
    sources = "".join(path.read_text() for path in SHOP.glob("shop/*.py"))
    for block in blocks("docs/use/django.md", "python")[:-2]:
        assert [line for line in block.splitlines() if line not in sources] == []
    tests = programs.start([sys.executable, "manage.py", "test", "shop"], {"DATABASE_URL": postgres.admin.url})
    assert tests.wait() == 0 and "Ran 2 tests" in tests.log


def test_the_backend_behaves_as_the_tasks_framework_documents(programs, database):
    checks = programs.start([sys.executable, SCENARIOS / "django_tasks_project.py"], {"DATABASE_URL": database.url})
    assert checks.wait() == 0 and "Ran 7 tests" in checks.log, checks.log


def test_the_worker_runs_the_guides_task_of_that_framework(project, programs, broker, tmp_path):
    *_, settings, source = blocks("docs/use/django.md", "python")
    if not importlib.util.find_spec("django.tasks"):
        source = source.replace("django.tasks", "django_tasks")
    configure(tmp_path, settings)
    (tmp_path / "shop/tasks.py").write_text(source)
    env = project | environment(broker) | {"PYTHONUNBUFFERED": "1"}
    worker = programs.start([sys.executable, "manage.py", "millpond_work"], env)
    enqueue = "from shop.tasks import remind; remind.enqueue('ada@example.com')"
    assert programs.start([sys.executable, "manage.py", "shell", "-c", enqueue], env).wait() == 0
    wait_until(lambda: "reminding ada@example.com" in worker.output, 60)
    broker.cli("schedule", "run-now", "weekly-reminder")
    wait_until(lambda: "reminding ops@example.com" in worker.output, 60)
