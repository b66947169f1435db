"""Empty jobs for Celery. Run as a program, it publishes JOBS of them."""

import os

from celery import Celery

if os.environ["SERVER_URL"].startswith("millpond:"):
    import millpond.celery  # noqa: F401

app = Celery("celery_app", broker=os.environ["SERVER_URL"])
app.conf.worker_concurrency = int(os.environ["CONCURRENCY"])
# As in Millpond, a job is acknowledged after it has run, and no result is stored.
app.conf.task_acks_late = True
app.conf.task_ignore_result = True


def run(number: int) -> None:
    pass


tasks = [app.task(name=f"jobs-{kind}")(run) for kind in range(int(os.environ["KINDS"]))]

if __name__ == "__main__":
    with app.producer_or_acquire() as producer:
        for number in range(int(os.environ["JOBS"])):
            tasks[number % len(tasks)].apply_async((number,), producer=producer)
