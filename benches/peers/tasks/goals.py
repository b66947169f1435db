"""The measurements. Each starts its own broker, and returns its figures with its rows of the table."""

import os
import random
import signal
import time
from argparse import Namespace
from base64 import b85encode
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from itertools import cycle, islice
from statistics import median, quantiles
from typing import Any, Literal

from command import directory_on_disk, progress
from processes import MeasurementError
from stack import BATCH, TOPIC, Stack, Version, job, stack

TASKS = 50

OUTAGE_S, OUTAGE_STEP_S, RECOVERY_S_MAX = 7_200, 5, 3_600
FLOOD_JOBS, QUIET_JOBS, QUIET_PAUSE_S, WAIT_RATIO_MAX = 1_000_000, 1_000, 0.025, 2
SINGLE_JOBS, SENDERS, CPU_RATIO_MAX = 10_000, (1, 64), 1.15
BATCHES, PART_RATIO_MAX = 12, 1.2
MANY_TASKS, BACKLOG_PER_TASK, BUDGET_MIB = 1_000, 1_000, 192
STORED_JOBS, JOB_BYTES, BACKUP_RATIO_MAX, PACKING_S = 20_000, 1_024, 1.5, 30
LOOKUPS, LOOKUP_RATIO_MAX = 20_000, 1.05
# The most that the broker keeps of a failure's text.
ERROR_BYTES = 1_024
# The most tasks that one request lists.
PAGE = 200


@dataclass(frozen=True)
class Row:
    figure: str
    value: float
    at_most: float


@dataclass(frozen=True)
class Result:
    rows: list[Row]
    details: dict[str, Any]


def outage(options: Namespace) -> Result:
    """Every 5 s of a manual clock, one job is sent for the task in the outage, and one for another.

    The task has five attempts, but every second job is sent with one. Each healthy job must finish before time passes.
    """
    steps = _scaled(OUTAGE_S // OUTAGE_STEP_S, options, least=12)
    with directory_on_disk(options.directory) as directory:
        (flag := directory / "down").touch()
        with stack(options.current, directory, TASKS, "--manual-clock", OUTAGE_FILE=str(flag)) as queue:
            for step in range(steps):
                queue.publish([job(0) | ({"max_attempts": 1} if step % 2 else {}), job(1 + step % (TASKS - 1))])
                _wait_for_acks(queue, 2 + step)
                queue.advance(OUTAGE_STEP_S)
                if (step + 1) * OUTAGE_STEP_S % 900 == 0:
                    progress(f"outage: {(step + 1) * OUTAGE_STEP_S // 60} minutes have passed")
            flag.unlink()
            recovery_s = _recover(queue)
            dead = queue.show()["ledger"]["dead_lettered"]
    minutes = round(steps * OUTAGE_STEP_S / 60, 1)
    row = Row(f"jobs that die in an outage of {minutes:g} minutes, of one task in {TASKS}", dead, 0)
    return Result([row], {"minutes": minutes, "jobs": steps, "dead": dead, "recovery_s": recovery_s})


def flood(options: Namespace) -> Result:
    """Times a quiet task's jobs from before their send to the start of their handler, alone and beside a backlog."""
    samples, jobs = _scaled(QUIET_JOBS, options, least=50), _scaled(FLOOD_JOBS, options, least=5 * BATCH)
    with stack(options.current, options.directory, TASKS) as queue:
        alone_ms = _quiet_waits_ms(queue, samples)
        progress(f"flood: p99 alone is {_p99(alone_ms)} ms; sending {jobs:,} jobs")
        queue.publish([job(0, sleep_s=options.job_ms / 1000)] * jobs)
        before, began = queue.show()["backlog"], time.monotonic()
        beside_ms = _quiet_waits_ms(queue, samples)
        left, seconds = queue.show()["backlog"], time.monotonic() - began
    limit_ms = round(WAIT_RATIO_MAX * _p99(alone_ms) + options.job_ms, 2)
    if not left and _p99(beside_ms) <= limit_ms:
        raise MeasurementError("the flood has ended before the quiet task's last job; raise --scale or --job-ms")
    details = {
        "jobs": jobs,
        "job_ms": options.job_ms,
        "flood_jobs_per_s": round((before - left) / seconds),
        "samples": samples,
        "alone": {"median_ms": round(median(alone_ms), 2), "p99_ms": _p99(alone_ms)},
        "beside": {"median_ms": round(median(beside_ms), 2), "p99_ms": _p99(beside_ms)},
    }
    figure = f"a quiet task's p99 wait in ms, beside {jobs:,} jobs of {options.job_ms} ms; {_p99(alone_ms)} alone"
    return Result([Row(figure, _p99(beside_ms), limit_ms)], details)


def cpu(options: Namespace) -> Result:
    jobs, rows, details = _scaled(SINGLE_JOBS, options, least=200), [], []
    for senders in SENDERS:
        measure = partial(_cpu_us_per_job, jobs=jobs, senders=senders, options=options)
        current_us, release_us = _in_turns(options, f"cpu, senders: {senders}", measure)
        ratio = _median_ratio(current_us, release_us)
        figure = f"broker CPU per single job, over the release's {median(release_us):.0f} µs; senders: {senders}"
        rows.append(Row(figure, ratio, CPU_RATIO_MAX))
        details.append({"senders": senders, "ratio": ratio, "us_per_job": current_us, "release_us_per_job": release_us})
    return Result(rows, {"jobs": jobs, "loads": details})


def batches(options: Namespace) -> Result:
    """Sends the same jobs in batches and as groups, in turns. Each has an idempotency key and returns a result."""
    count = _scaled(BATCHES, options, least=1)
    job_us, part_us = [], []
    for number in range(1, options.rounds + 1):
        job_us.append(_cpu_us_per_batched_job("batches", count, options))
        part_us.append(_cpu_us_per_batched_job("groups", count, options))
        progress(f"batches, round {number}: {job_us[-1]} µs for a job, {part_us[-1]} µs for a part")
    ratio = _median_ratio(part_us, job_us)
    row = Row(f"broker CPU per part of a group, over a batched job's {median(job_us):.0f} µs", ratio, PART_RATIO_MAX)
    return Result([row], {"jobs": count * BATCH, "ratio": ratio, "us_per_job": job_us, "us_per_part": part_us})


def memory(options: Namespace) -> Result:
    """Gives each task limits, a long error, a point in each hour of a day and each minute of an hour, and a backlog."""
    steps_s = [3_600] * _scaled(24, options, least=1) + [60] * _scaled(60, options, least=1)
    backlog, tasks, samples_mib = _scaled(BACKLOG_PER_TASK, options, least=1), range(MANY_TASKS), []
    with directory_on_disk(options.directory) as directory:
        (config := directory / "small.toml").write_text(f'memory.budget_bytes = "{BUDGET_MIB}MiB"\n')
        arguments = "--manual-clock", "--config", str(config)
        with stack(options.current, directory, MANY_TASKS, *arguments, HAS_LIMITS="1") as queue:
            samples_mib.append(_observed_memory_mib(queue))
            queue.publish([job(task, error=f"{task} ".ljust(ERROR_BYTES, "x")) for task in tasks])
            for number, step_s in enumerate(steps_s, 1):
                queue.publish([job(task) for task in tasks])
                _wait_for_acks(queue, 1 + number * MANY_TASKS)
                queue.advance(step_s)
                samples_mib.append(_observed_memory_mib(queue))
            progress(f"memory: {max(samples_mib):.0f} MiB; sending {backlog * MANY_TASKS:,} jobs")
            queue.worker.kill()
            for _ in range(backlog):
                queue.publish([job(task) for task in tasks])
                samples_mib.append(queue.server.process.anonymous_memory_mib())
            samples_mib.append(_observed_memory_mib(queue))
    peak_mib = round(max(samples_mib), 1)
    row = Row(f"the broker's memory in MiB, with {MANY_TASKS:,} tasks at the smallest budget", peak_mib, BUDGET_MIB)
    details = {"tasks": MANY_TASKS, "backlog": backlog * MANY_TASKS, "idle_mib": round(samples_mib[0], 1)}
    return Result([row], details | {"peak_mib": peak_mib})


def storage(options: Namespace) -> Result:
    """Measures each size with a broker of its own, because a backup or small segments would add to the writes."""
    jobs = _scaled(STORED_JOBS, options, least=200)
    with directory_on_disk(options.directory) as directory:
        with _after_single_jobs(jobs, f'backup.to = "file://{directory}/backups"', options) as queue:
            # A graceful shutdown writes the last backup.
            queue.server.process.kill(signal.SIGTERM)
        backup = sum(file.stat().st_size for file in directory.rglob("*") if file.is_file())
    if backup < jobs * JOB_BYTES // 2:
        raise MeasurementError("the last backup lacks the jobs")
    with _after_single_jobs(jobs, "", options) as queue:
        written = queue.server.process.written_bytes()
    # The newest segments are not packed yet. Small ones keep their share as low as it is in a large log.
    with _after_single_jobs(jobs, 'log.segment_bytes = "1MiB"\nlog.snapshot_every_bytes = "1MiB"', options) as queue:
        time.sleep(PACKING_S)
        kept = sum(queue.server.metric(f'millpond_disk_used_bytes{{by="{by}"}}') for by in ("log", "snapshots"))
    sizes = {"written": written, "kept": round(kept), "backup": backup}
    figure = f"a backup of single jobs of {JOB_BYTES:,} bytes, over their payloads"
    row = Row(figure, round(backup / jobs / JOB_BYTES, 2), BACKUP_RATIO_MAX)
    return Result([row], {"jobs": jobs} | {f"{name}_bytes_per_job": size // jobs for name, size in sizes.items()})


def lookups(options: Namespace) -> Result:
    count = _scaled(LOOKUPS, options, least=200)
    current_us, release_us = _in_turns(options, "lookups", lambda version: _cpu_us_per_lookup(version, count, options))
    ratio = _median_ratio(current_us, release_us)
    row = Row(f"broker CPU per lookup by ID, over the release's {median(release_us):.0f} µs", ratio, LOOKUP_RATIO_MAX)
    return Result([row], {"lookups": count, "ratio": ratio, "us": current_us, "release_us": release_us})


def _in_turns(options: Namespace, name: str, measure: Callable[[Version], float]) -> tuple[list[float], list[float]]:
    """Measures the two versions in turns, so that a busy period of the machine affects both."""
    current_us: list[float] = []
    release_us: list[float] = []
    for number in range(1, options.rounds + 1):
        turns = [(options.current, current_us), (options.released, release_us)]
        for version, results in turns if number % 2 else reversed(turns):
            results.append(measure(version))
        progress(f"{name}, round {number}: {current_us[-1]} µs, the release {release_us[-1]} µs")
    return current_us, release_us


def _median_ratio(values: list[float], baseline: list[float]) -> float:
    return round(median(own / other for own, other in zip(values, baseline, strict=True)), 3)


def _cpu_us_per_lookup(version: Version, count: int, options: Namespace) -> float:
    with stack(version, options.directory, TASKS) as queue:
        sent = queue.server.call("POST", f"{TOPIC}/messages/batch", [job(1)] * min(count, BATCH))
        queue.wait_until_empty()
        queue.worker.kill()
        began_s = queue.server.process.cpu_s()
        for message in islice(cycle(sent["results"]), count):
            if (state := queue.server.call("GET", f"/v1/messages/state?id={message['id']}")["state"]) != "done":
                raise MeasurementError(f"a finished job has the state {state}")
        return round(1e6 * (queue.server.process.cpu_s() - began_s) / count, 1)


@contextmanager
def _after_single_jobs(jobs: int, config: str, options: Namespace) -> Iterator[Stack]:
    """Runs one job at a time, so that no two share a sync. The arguments are random text, which hardly compresses."""
    letters = JOB_BYTES - len(job(0, text="")["payload"])
    with directory_on_disk(options.directory) as directory:
        (file := directory / "broker.toml").write_text(f"{config}\n")
        with stack(options.current, directory, TASKS, "--config", str(file)) as queue:
            for number in range(jobs):
                queue.publish([job(number % TASKS, text=b85encode(os.urandom(letters)).decode()[:letters])])
                _wait_for_acks(queue, 2 + number)
            queue.worker.kill()
            yield queue


def _scaled(size: int, options: Namespace, *, least: int) -> int:
    return max(round(size * float(options.scale)), least)


def _p99(values: list[float]) -> float:
    return round(quantiles(values, n=100, method="inclusive")[-1], 2)


def _wait_for_acks(queue: Stack, count: int) -> None:
    """Also waits until no job runs, because moving the clock would end its lease."""
    queue.wait_until(lambda shown: shown["ledger"]["acked"] >= count and not shown["in_flight"], "run a healthy job")


def _recover(queue: Stack) -> int:
    """Moves the clock until the backlog is gone, and returns the seconds that this takes on it."""
    for seconds in range(0, RECOVERY_S_MAX, OUTAGE_STEP_S):
        before = None
        while (shown := queue.show())["in_flight"] or shown["backlog"] != before:
            queue.worker.check_running()
            before = shown["backlog"]
            time.sleep(0.1)
        if not before:
            return seconds
        queue.advance(OUTAGE_STEP_S)
    raise queue.worker.error(f"has not finished the jobs {RECOVERY_S_MAX} s after the outage")


def _quiet_waits_ms(queue: Stack, count: int) -> list[float]:
    def waits_ms() -> list[float]:
        lines = queue.worker.log.read_text().split("\n")[:-1]
        return [1000 * float(line.split()[1]) for line in lines if line.startswith("waited ")]

    before = len(waits_ms())
    for _ in range(count):
        # A fixed pause could keep in step with the ends of the other task's jobs.
        time.sleep(random.uniform(0, 2 * QUIET_PAUSE_S))
        queue.publish([job(1, sent_at=time.monotonic())])
    queue.wait_until(lambda _: len(waits_ms()) >= before + count, "run the quiet task's jobs")
    return waits_ms()[before:]


def _cpu_us_per_job(version: Version, jobs: int, senders: int, options: Namespace) -> float:
    with stack(version, options.directory, TASKS) as queue:
        queue.send("singly", jobs // 10, senders)
        queue.wait_until_empty()
        began_s = queue.server.process.cpu_s()
        queue.send("singly", jobs, senders)
        queue.wait_until_empty()
        cpu_s = queue.server.process.cpu_s() - began_s
        if (acked := queue.show()["ledger"]["acked"]) != 1 + jobs // 10 + jobs:
            raise queue.worker.error(f"has acknowledged {acked} jobs instead of {1 + jobs // 10 + jobs}")
    return round(1e6 * cpu_s / jobs, 1)


def _cpu_us_per_batched_job(how: Literal["batches", "groups"], count: int, options: Namespace) -> float:
    with stack(options.current, options.directory, TASKS) as queue:
        began_s = queue.server.process.cpu_s()
        queue.send(how, count, BATCH)
        _wait_for_acks(queue, 1 + count * BATCH)
        return round(1e6 * (queue.server.process.cpu_s() - began_s) / (count * BATCH), 1)


def _observed_memory_mib(queue: Stack) -> float:
    """Returns the broker's memory after the requests of a console and of Prometheus."""
    pages = [queue.server.call("GET", f"/v1/tasks?points=true&skip={skip}") for skip in range(0, MANY_TASKS, PAGE)]
    if pages[0]["total"] != MANY_TASKS:
        raise queue.worker.error(f"has registered {pages[0]['total']} tasks instead of {MANY_TASKS}")
    queue.server.metric("millpond_ready")
    return queue.server.process.anonymous_memory_mib()
