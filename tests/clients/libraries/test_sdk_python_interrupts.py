"""How the Python worker ends a sync job that ignores its signal, and what it runs on the main thread."""

import sys

import pytest

from harness import wait_until
from http_support import BILLING, Api
from sdk_support import environment, wait_until_finished

WORK = [sys.executable, "-u", "-m", "millpond", "work", "shop"]
ALONE = "--one-job-per-process"

SLOW = """
import time, millpond

app = millpond.App()

@app.topic("orders", str).handler("billing")
def export(job):
    if job.attempt > 1:
        return print("retry")
    try:
        print("start")
        while True:
            time.sleep(0.02 if job.data == "loops" else 600)
    finally:
        print("cleanup")
        if job.data == "resists":
            time.sleep(600)
"""


@pytest.mark.parametrize(("kind", "options"), [("loops", []), ("resists", [ALONE])])
def test_a_job_that_times_out_runs_its_finally_block_before_its_retry(programs, broker, tmp_path, kind, options):
    (tmp_path / "shop.py").write_text(SLOW)
    api = Api(broker).with_billing(processing_timeout="2s", backoff="10ms")
    api.publish(kind)
    worker = programs.start([*WORK, *options], environment(broker))
    wait_until(lambda: "start" in worker.output, 60)
    api.ok("PATCH", BILLING, {"processing_timeout": "1h"})
    assert wait_until_finished(api)["failed"] == 1
    assert worker.output.split() == ["start", "cleanup", "retry"]


ON_MAIN = """
import asyncio, signal, millpond

app = millpond.App()

def note(name):
    signal.signal(signal.SIGALRM, signal.SIG_IGN)  # It raises on any other thread.
    print(name)

app.on_startup(lambda: note("open"))
app.on_startup(lambda: note("open"))
app.on_shutdown(lambda: note("close"))

@app.on_startup
async def connect():
    global loop
    loop = asyncio.get_running_loop()

@app.topic("orders").handler("billing")
def bill(job):
    asyncio.run_coroutine_threadsafe(asyncio.sleep(0), loop).result()
    asyncio.get_event_loop().run_until_complete(asyncio.sleep(0))
    note("sync")

@app.topic("orders").handler("mail", start="earliest")
async def mail(job):
    note("async")
"""


def test_one_job_per_process_runs_jobs_and_hooks_on_the_main_thread(programs, broker, tmp_path):
    (tmp_path / "shop.py").write_text(ON_MAIN)
    Api(broker).with_billing().publish(*["0"] * 10)
    worker = programs.start([*WORK, ALONE], environment(broker))
    wait_until(lambda: worker.output.count("sync") == 20 or "Traceback" in worker.log, 60)
    assert worker.stop() == 0 and "Traceback" not in worker.log
    assert sorted(worker.output.split()) == ["async"] * 10 + ["close", "open", "open"] + ["sync"] * 10
