"""The shop's background jobs. A job can run twice, so each is safe to repeat."""

import csv
import logging
import tempfile
from datetime import timedelta
from pathlib import Path

from django.db.models import Sum
from millpond import Reject, current_job
from millpond.django import app

from .models import Order

log = logging.getLogger(__name__)

# The rate applies to each key, and not to jobs without one.
mail = app.queue("mail", rate_per_key="1/min")
# Slow jobs have a queue of their own, so that they delay no payment.
exports = app.queue("exports", concurrency=2)


@app.task(max_attempts=20, processing_timeout=60)
def charge(order_id: int, cents: int) -> None:
    if cents == 0:
        raise Reject("nothing to charge")  # Any other exception is retried.
    # A real shop calls its payment provider here, with current_job().id as the idempotency key.
    Order.objects.filter(id=order_id, state="placed").update(state="paid")
    mail_receipt.send_on_ack(order_id)
    remind_of_warranty.options(delay=timedelta(days=335)).send_on_ack(order_id)
    # A burst of payments causes one update, 3 s after the last of them, or 30 s after the first.
    update_dashboard.options(coalesce_key="sales", debounce=3).send_on_ack()


@mail.task
async def mail_receipt(order_id: int) -> None:
    order = await Order.objects.aget(id=order_id)
    log.info("mail to %s: you have paid %d cents", order.email, order.cents)
    order.state = "confirmed"
    await order.asave(update_fields=["state"])


@mail.task
def remind_of_warranty(order_id: int) -> None:
    log.info("mail to %s: your warranty ends in a month", Order.objects.get(id=order_id).email)


@mail.task
def welcome(email: str) -> None:
    log.info("mail to %s: welcome", email)


@app.task
def update_dashboard() -> None:
    sales = Order.objects.exclude(state="placed").aggregate(cents=Sum("cents", default=0))
    log.info("dashboard: sales are %d cents", sales["cents"])


@app.task(cron="0 7 * * *", time_zone="Europe/Berlin")
def report_unpaid() -> None:
    log.info("mail to the owner: unpaid orders: %d", Order.objects.filter(state="placed").count())


@exports.task(max_attempts=3, processing_timeout=3600)
def export_orders() -> Path:
    """Writes a CSV file, and returns its path. A real shop uploads it, and returns a link."""
    job = current_job()
    rows = Order.objects.order_by("id").values_list("id", "cents", "state")
    path = Path(tempfile.gettempdir(), f"orders-{job.id}.csv")
    with path.open("w", newline="") as file:
        writer = csv.writer(file)
        for done, row in enumerate(rows.iterator(), 1):
            writer.writerow(row)
            job.progress({"orders": done})
    return path
