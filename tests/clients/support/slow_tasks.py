"""A Celery app whose task records its start and its end as files, and waits in between while a file `hold` exists."""

import os
import time
from pathlib import Path

from celery import Celery

app = Celery("slow_tasks", broker=os.environ["TEST_BROKER_URL"])
app.conf.broker_transport_options = {"is_secure": False, "visibility_timeout": 3, "wait_time_seconds": 1}
app.conf.task_acks_late = True


@app.task
def work(directory: str, number: int) -> None:
    (Path(directory) / f"started-{number}").touch()
    while (Path(directory) / "hold").exists():
        time.sleep(0.05)
    (Path(directory) / f"done-{number}").touch()
