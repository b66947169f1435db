"""An application for test_sdk_declare.py, whose `VERSION` decides its settings. declare.js is its twin."""

import os

import millpond

VERSION = int(os.environ["VERSION"])

app = millpond.App()
orders = app.topic("orders", max_messages=100 * VERSION)
audit = app.topic("audit", max_messages=100 * VERSION)
app.topic("audit", description=f"version {VERSION}")


@orders.handler("billing", max_attempts=VERSION, start="earliest")
def bill(job: millpond.Job[object]) -> None:
    pass


@app.task(cron=f"0 {VERSION} * * *", time_zone="Europe/Berlin")
def clean(days: int = 7) -> None:
    by = millpond.current_job().headers.get("by", "")
    os.write(1, b'{"event": "clean", "days": %d, "by": "%s"}\n' % (days, by.encode()))


if VERSION == 1:
    clean.schedule("deep-clean", every=86_400, arguments={"days": 30}, overlap="skip", headers={"by": "clock"})
clean.schedule("optional", every=86_400, enabled=VERSION == 1)

if __name__ == "__main__":
    audit.send({})
