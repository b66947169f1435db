"""The example shops start with one command, and survive a bad day on the default settings.

With `BAD_DAY_ROUNDS`, further rounds of the incidents follow in a random order, which `BAD_DAY_SEED` repeats.
"""

import os
import random
import signal
import statistics
import time
from contextlib import suppress

import pytest
import requests

from bad_day import checks
from bad_day.day import HANGING_KIND, Day, repeating, subscription_path
from bad_day.deployment import KINDS, QUIET_TASK, SHOPS, Deployment, shop_environment, wait_for_listener
from bad_day.incidents import LENGTH_S, TIMETABLE
from bad_day.webhooks import Partner
from harness import REPOSITORY, Broker, free_address, wait_until
from push_support import allowing

ROUNDS = int(os.environ.get("BAD_DAY_ROUNDS", 1))
SEED = int(os.environ.get("BAD_DAY_SEED", 0))
DEFAULT_PROCESSING_TIMEOUT_S = 300


@pytest.fixture
def default_broker(tmp_path, receiver):
    broker = Broker(tmp_path / "broker", args=allowing(receiver.origin))
    broker.config.write_text("")
    broker.start()
    yield broker
    broker.kill()


def run_incidents(day):
    times, incidents = map(list, zip(*TIMETABLE, strict=True))
    order = random.Random(SEED)
    for _ in range(ROUNDS):
        began = time.monotonic()
        for second, incident in zip(times, incidents, strict=True):
            time.sleep(max(began + second - time.monotonic(), 0))
            print(time.strftime("%X"), incident.__name__)
            incident(day)
        time.sleep(max(began + LENGTH_S - time.monotonic(), 0))
        order.shuffle(incidents)


@pytest.mark.timeout(300 + ROUNDS * 180)
@pytest.mark.parametrize("shop", SHOPS)
def test_a_shop_survives_a_bad_day(shop, default_broker, postgres, empty_database, programs, receiver):
    print(f"BAD_DAY_ROUNDS={ROUNDS} BAD_DAY_SEED={SEED}")
    day = Day(Deployment(shop, programs, default_broker, empty_database), postgres, Partner(receiver, empty_database))
    day.partner.subscribe(day.api)
    if ROUNDS * LENGTH_S < DEFAULT_PROCESSING_TIMEOUT_S:
        # This is the only setting that is not the default, which a short day would never reach.
        day.api.ok("PUT", f"/v1/topics/kind-{HANGING_KIND}")
        day.api.ok("PUT", subscription_path(HANGING_KIND), {"processing_timeout": "4s"})
    began = time.monotonic()
    day.shop.start()
    for kind in range(KINDS):
        wait_until(lambda kind=kind: day.api.send("GET", subscription_path(kind)).ok, 60)
    day.startup_s = time.monotonic() - began

    with repeating(0.2, day.shop.restart_ended_workers):
        with day.customers():
            run_incidents(day)
        with suppress(TimeoutError):  # The checks name whatever is left.
            wait_until(lambda: all(day.entries(job, "finished") for job in day.healthy_jobs), 120 + 30 * ROUNDS)
            wait_until(lambda: not any(checks.every_order_is_confirmed(day)), 60)
            wait_until(lambda: not any(checks.every_outbox_row_is_stored_once(day)), 60)
            wait_until(lambda: not any(checks.every_event_reaches_the_partner_in_its_customers_order(day)), 60)
            wait_until(lambda: not any(checks.an_outage_or_a_flood_costs_no_task_a_job(day)), 90)
            wait_until(lambda: not any(checks.a_job_that_hangs_or_crashes_is_tried_again(day)), 60)

    waits, slowest = [wait for _, wait in checks.waits(day)], max(visit.seconds for visit in day.visits)
    print(f"{len(waits)} jobs waited {statistics.median(waits):.2f} s (median) and up to {max(waits):.1f} s")
    print("the quiet task's waits in s:", *(f"{wait:.1f}" for job, wait in checks.waits(day) if job.kind == QUIET_TASK))
    print(f"the workers started in {day.startup_s:.1f} s")
    print(f"{len(day.orders)} orders were placed, and the slowest request took {slowest:.1f} s")
    print(f"the partner accepted {len(day.partner.accepted)} events, and {len(day.partner.failed)} met a fault")
    breaches = {check.__name__: list(check(day)) for check in checks.CHECKS}
    report = [f"{name}, {len(found)} times: {one}" for name, found in breaches.items() for one in found[:3]]
    assert not report, "\n".join(report)
    assert day.orders and day.partner.failed and day.flood
    assert {job.kind for job in day.healthy_jobs} == {*range(KINDS), QUIET_TASK}


def test_one_command_starts_each_shop_and_ctrl_c_ends_it(postgres, empty_database, programs, tmp_path):
    """The shops take turns, because their brokers use the default ports."""
    address = free_address()
    env = shop_environment(tmp_path, empty_database, address)

    def post(path, **form):
        return requests.post(f"http://{address}{path}", {"email": "ada@example.com"} | form, timeout=60).status_code

    def try_out(run):
        wait_for_listener(run, address)
        assert [post("/orders", cents=250), post("/orders", cents="many"), post("/signups")] == [201, 400, 202]
        wait_until(lambda: requests.get(f"http://{address}/orders/1", timeout=60).json()["state"] == "confirmed", 60)
        wait_until(lambda: "mail to ada@example.com: welcome" in run.output + run.log)

    for shop in SHOPS:
        # A shell's background jobs, which the tests may be, inherit an ignored SIGINT.
        command = ["env", "--default-signal=INT", REPOSITORY / "examples" / shop / "run"]
        run = programs.start(command, env | {"MILLPOND_DATA": str(tmp_path / shop)})
        try:
            try_out(run)
            parts = run.tree()
        finally:
            run.process.send_signal(signal.SIGINT)
            assert run.wait() == 0
        assert len(parts) == 5 and not any(os.path.exists(f"/proc/{pid}") for pid in parts)
