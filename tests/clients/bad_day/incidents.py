"""The incidents of a bad day. To add one, write a function and give it a time in `TIMETABLE`."""

import signal
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

from outbox_support import insert_many

from .day import HANGING_KIND, Day, subscription_path
from .deployment import KINDS, PROXY_ERRORS

CRM_OUTAGE_S, FLOOD_S = 25, 18


def kill_a_worker(day: Day) -> None:
    *_, last = [day.start(kind, seconds=3) for kind in range(1, 9)]
    pid = day.entries(last, "started")[-1].pid
    worker = next((one for one in day.shop.workers if pid in one.tree()), day.shop.workers[0])
    day.shop.replace(worker)
    day.killed_pids |= dict.fromkeys(worker.tree(), time.time())
    worker.kill()


def crash_a_process(day: Day) -> None:
    day.start(10, "crash")


def start_long_jobs(day: Day) -> None:
    """Gives the next incidents neighbors to harm. They are shorter than a drain."""
    for kind in range(11, 17):
        day.send(kind, seconds=18)


def hang_a_job(day: Day) -> None:
    day.start(HANGING_KIND, "hang")


def cancel_a_job(day: Day) -> None:
    """Cancels a job whose handler ignores its signal."""
    job = day.start(18, "hang")
    edit = {"action": "cancel", "offsets": [job.offset], "running": True}
    day.api.ok("POST", f"{subscription_path(job.kind)}/messages/edit", edit)
    job.cancelled_at = time.time()


def restart_the_database(day: Day) -> None:
    down = time.time()
    with day.postgres.stopped(signal.SIGINT):
        time.sleep(0.5)
    day.database_outages.append((down, time.time()))


def return_proxy_errors(day: Day) -> None:
    for status in PROXY_ERRORS:
        # This job ends while the proxy fails, so that its worker meets the error too.
        day.start(19, seconds=0.2)
        with day.shop.nginx.failing(status):
            time.sleep(0.4)


def make_many_jobs_due_at_once(day: Day) -> None:
    """Each holds a connection, and there are more of them than PostgreSQL allows."""
    due_at = time.time() + 4
    kinds = [1 + number % (KINDS - 1) for number in range(130)]
    with ThreadPoolExecutor(4) as pool:
        list(pool.map(lambda kind: day.send(kind, seconds=1.5, delay=due_at - time.time()), kinds))


def import_a_customer_and_kill_the_relay(day: Day) -> None:
    """Puts several rounds of one key in front of the orders and events."""
    day.partner.imported_rows += len(insert_many(day.partner.database, 2_500, "imports", key="'customer'"))
    time.sleep(0.2)
    day.shop.kill_and_restart_relay()


def take_the_crm_down(day: Day) -> None:
    """Makes every job of one task fail for a while. Each has a single attempt."""
    day.shop.crm_outage.touch()
    threading.Timer(CRM_OUTAGE_S, day.shop.crm_outage.unlink, [True]).start()


def flood_a_task(day: Day) -> None:
    """In the order of their sends, these would keep the payments and the quiet task waiting to the end."""
    day.send_flood(800, slow_until=time.time() + FLOOD_S)


def redeploy_the_broker(day: Day) -> None:
    assert day.shop.broker.stop() == 0
    down = time.time()
    time.sleep(1)
    day.shop.broker.start()
    day.broker_outages.append((down, time.time()))


def redeploy_the_workers(day: Day) -> None:
    for worker in list(day.shop.workers):
        day.shop.replace(worker)
        worker.process.terminate()
        day.retired_workers.append(worker)


# The seconds at which the incidents begin. A lease takes 30 s to run out, so the kill and the crash come first.
TIMETABLE: list[tuple[float, Callable[[Day], None]]] = [
    (0, kill_a_worker),
    (1, crash_a_process),
    (3, start_long_jobs),
    (4, hang_a_job),
    (4, cancel_a_job),
    (6, restart_the_database),
    (8, take_the_crm_down),
    (9, return_proxy_errors),
    (13, make_many_jobs_due_at_once),
    (23, redeploy_the_workers),
    (25, flood_a_task),
    (27, start_long_jobs),
    (32, import_a_customer_and_kill_the_relay),
    (38, redeploy_the_broker),
]
LENGTH_S = 45
