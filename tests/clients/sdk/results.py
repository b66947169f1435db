"""An application whose tasks have results, for test_sdk_results.py. results.js is its twin."""

import asyncio
from pathlib import Path

import millpond

app = millpond.App()


@app.task
def total(items: list[int]) -> dict[str, int]:
    return {"total": sum(items)}


@app.task
async def text(size: int, fill: str = "x") -> str:
    return fill * size


@app.task
def unencodable() -> object:
    return object()


@app.task(keep_result=False)
def private() -> str:
    return "secret"


@app.task
def chain() -> int:
    total.send_on_ack([1, 2])
    return 7


@app.task
def busy(until: str) -> bool:
    job, done = millpond.current_job(), 0
    job.progress("x" * 2000)
    while not Path(until).exists():
        done += 1
        job.progress({"done": done})
        job.signal.wait(0.002)
    return True


def descend(depth: int) -> None:
    if depth:
        descend(depth - 1)
    raise ValueError("too deep " + "x" * 1500)


@app.task(max_attempts=1)
def failing() -> None:
    try:
        descend(2)
    except ValueError as error:
        raise RuntimeError("outer") from error


@app.topic("orders").handler("billing")
def plain(job: millpond.Job[object]) -> str:
    return "ignored"


if __name__ == "__main__":
    asyncio.run(app.work())
