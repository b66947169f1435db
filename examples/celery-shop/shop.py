"""An ordinary Celery application. Only the first import, the URLs and `outage_for` are Millpond's."""

from pathlib import Path
from typing import Any

import millpond.celery  # noqa: F401 (adds millpond:// to Celery)
from celery import Celery

app = Celery("shop", broker="millpond://", backend="millpond://")

PRICES = {"tea": 250, "cake": 400}


@app.task
def price(item: str) -> int:
    return PRICES[item]


@app.task(bind=True)
def charge(self: Any, prices: list[int]) -> int:
    if self.request.retries == 0:
        raise self.retry(exc=TimeoutError("the bank is slow"), countdown=1)
    return sum(prices)


@app.task(outage_for=ConnectionError, rate_limit="10/s")
def mail_receipt(cents: int) -> str:
    if Path("mail-is-down").exists():
        raise ConnectionError("the mail server is down")
    return f"mailed a receipt for {cents} cents"
