"""Long videos and short mails for Millpond's Python worker. As a program, it sends the kind that its argument names."""

import os
import sys
import time

import millpond

LEASE_S = int(os.environ["LEASE_MS"]) / 1000
app = millpond.App(os.environ["SERVER_URL"])


@app.topic("mail", float).handler("run", lease=LEASE_S)
def mail(job: millpond.Job[float]) -> None:
    os.write(1, f"mail {time.monotonic() - job.data}\n".encode())


@app.topic("video", float).handler("run", lease=LEASE_S)
def video(job: millpond.Job[float]) -> None:
    os.write(1, b"video started\n")
    time.sleep(10)


if __name__ == "__main__":
    topic = app.topic(sys.argv[1], float)
    for _ in range(int(os.environ["JOBS"])):
        topic.send(time.monotonic())
        time.sleep(0.1)
