"""Tests the pages and the guards of a run. The reports are invented, and have only the fields that are read."""

import json
import re
import shutil
import subprocess
from collections.abc import Mapping
from pathlib import Path
from typing import Any
from xml.etree import ElementTree

import pytest

import comparisons
import goals
import pages
from context import ROOT, Context, check_source
from parts import PARTS
from processes import MeasurementError
from tables import number

CONTEXT = Context("0123abcd", "dist", "", 2, "Test CPU", True, 4, "6.1", "ext4", "2030-01-02")


def spread(median: float) -> dict[str, float]:
    return {"median": median, "min": median / 2, "max": median * 2}


def servers(rates: Mapping[tuple[str, str], float]) -> dict[str, Any]:
    """A server's latency and memory are the inverse of its rate, so the faster server is ahead in everything."""
    results = []
    for (server, durability), rate in rates.items():
        costs = {name: spread(1e9 / rate) for name in ("p50_us", "p99_us", "server_anon_mib")}
        for workload in ("publish_1k", "publish_128", "consume_ack_1k", "end_to_end", "redelivery", "fail_once"):
            key = {"server": server, "durability": durability, "workload": workload}
            unable = server == "redis" and workload in ("redelivery", "fail_once")
            results.append({**key, "summary": {"per_second": spread(rate), **costs}, "failures": [], "unable": unable})
    return {"versions": {server: f"{server} server v=1.2.3 bits=64" for server, _ in rates}, "results": results}


def asked(part: str, peers: Mapping[tuple[str, bool], float]) -> dict[str, Any]:
    """Millpond has 100 in every figure, and each peer is worse by its factor."""
    tables = [*(columns for _, columns in comparisons.QUESTIONS.values()), comparisons.FAST]
    signs = {
        figure: 1 if measure.better == "lower" else -1
        for columns in tables
        for measure, source, figure in columns
        if source == part
    }
    systems = [
        {
            "name": name,
            "syncs": syncs,
            "rounds": [{figure: 100 * factor**sign for figure, sign in signs.items()} for _ in range(2)],
        }
        for (name, syncs), factor in {("Millpond", True): 1, **peers}.items()
    ]
    return {"backlog": 1_000_000, "seconds": 3, "systems": systems}


def rust(scale: float) -> dict[str, Any]:
    counts = {"packets_per_job": 2.5, "syncs_per_job": 0.1}
    systems = [
        ("millpond", "Millpond, Rust", 500),
        ("apalis", "apalis 1.0-rc.1 on Redis 8.0", 400),
        ("stream", "Redis 8.0 streams", 100),
    ]
    loads = [
        {
            "clients": clients,
            "system": system,
            "name": name,
            "rounds": [{"jobs_per_s": scale * share * rate, "cpu_us_per_job": 1e5 / rate, **counts}],
        }
        for clients, share in [("separate", 1), ("shared", 2)]
        for system, name, rate in systems
    ]
    return {"loads": loads}


def measured(redis_per_s: float = 500) -> dict[str, Any]:
    """Millpond leads everywhere, except that an unsynced Redis may have a higher rate than its 1,000 a second."""
    own = {"system": "Millpond, Python", "jobs_per_s": [3, 9, 4], "memory_mib": [60]}
    celery = {"system": "Celery", "jobs_per_s": [2], "memory_mib": [400]}
    celery_workers = [{**own, "system": "Celery's worker", "jobs_per_s": [3]}, {**own, "system": "Millpond's worker"}]
    waits = [("Millpond, Python", 1), ("Millpond, TypeScript", 1), ("BullMQ", 2)]
    rates = {("millpond", "strict"): 1000.0, ("redis", "strict"): 100.0, ("redis", "default"): redis_per_s}
    bullmq, nats = ("BullMQ 6.0 on Redis 8.0", True), "NATS 2.0 JetStream"
    reports = {
        "questions": asked("questions", {bullmq: 2, (nats, True): 4}),
        "serial": asked("serial", {bullmq: 5, (nats, True): 10}),
        "backlog": asked("backlog", {bullmq: 2, (nats, True): 4}),
        "cluster": asked("cluster", {(nats, True): 4, (nats, False): 2}),
        "fast": asked("fast", {bullmq: 1.25}),
        "rust": rust(1),
        "rust-serial": rust(0.5),
        "rust-fast": rust(10),
        "workers": {
            "comparisons": [{"millpond": own, "peer": celery}],
            "recovery": [{"system": name, "median_wait_ms": ms, "longest_wait_ms": ms} for name, ms in waits],
        },
        "celery": {"comparisons": [{"millpond": worker, "peer": celery} for worker in celery_workers]},
        "servers": servers({**rates, ("postgres", "strict"): 200, ("beanstalkd", "strict"): 300}),
    }
    assert reports.keys() == {part.name for part in PARTS}
    return {name: {"stolen_percent": 0, "sync_ms": 0.07, "report": report} for name, report in reports.items()}


def render(results: dict[str, Any]) -> dict[Path, str]:
    return pages.render(CONTEXT, results, (ROOT / pages.README).read_text())


def rows(page: str, heading: str) -> list[str]:
    """Returns the rows of the tables in a section, without their headings."""
    section = page.partition(f"\n## {heading}\n")[2].partition("\n## ")[0]
    return re.findall(r"^(\| .*)$(?!\n\|-)", section, re.MULTILINE)


def git(root: Path, *arguments: str) -> str:
    identity = ["-c", "user.name=Test", "-c", "user.email=test@example.com", "-c", "commit.gpgsign=false"]
    return subprocess.check_output(["git", "-C", root, *identity, *arguments], text=True)


def test_a_table_joins_the_two_kinds_of_disk() -> None:
    assert rows(render(measured())[pages.PAGE], "One job per request") == [
        "| **Millpond** | yes | 100 | 100 | 100 |",
        "| BullMQ 6.0 on Redis 8.0 | yes | 50 | 20 | 50 |",
        "| NATS 2.0 JetStream | yes | 25 | 10 | 25 |",
        "| **Millpond, Rust** | yes | 500 | 1,000 | 250 | 200 |",
        "| apalis 1.0-rc.1 on Redis 8.0 | yes | 400 | 800 | 200 | 250 |",
        "| Redis 8.0 streams | yes | 100 | 200 | 50 | 1,000 |",
    ]


def test_a_cluster_that_does_not_sync_has_its_own_row() -> None:
    assert rows(render(measured())[pages.PAGE], "Clusters")[1:] == [
        "| NATS 2.0 JetStream | yes | 25 | 400 | 400 | 400 | 400 |",
        "| NATS 2.0 JetStream | no | 50 | 200 | 200 | 200 | 200 |",
    ]


def test_the_fast_disk_has_one_table_with_the_best_peers_that_support_each_load() -> None:
    page = render(measured())[pages.PAGE]
    assert page.partition("\n## On a fast disk\n")[2].partition("\n## ")[0].count("\n|---") == 1
    fast = rows(page, "On a fast disk")
    assert "| retries: jobs a second | 1,000 (500-2,000) | 300 (beanstalkd 1.2.3) |  |" in fast
    assert "| the same, against no retries: jobs a second | 5,000 | 1,000 (Redis 8.0 streams) |  |" in fast
    assert any(row.endswith("| 300 (beanstalkd 1.2.3) | 500 (Redis 1.2.3 streams) |") for row in fast)


def test_every_worker_is_compared_with_a_synced_redis() -> None:
    assert "--strict" in next(part for part in PARTS if part.name == "workers").options
    found = [row for row in rows(render(measured())[pages.PAGE], "Workers") if "Celery" in row or "Python" in row]
    assert found[:2] == ["| **Millpond, Python** | yes | 4 (3-9) | 60 |", "| Celery | yes | 2 | 400 |"]
    assert found[-2:] == ["| **Celery's worker** | yes | 3 | 60 |", "| Celery | yes | 2 | 400 |"]


def test_the_readme_has_the_best_synced_peers_and_both_pages_admit_the_simulation() -> None:
    written = render(measured())
    assert rows(written[pages.README], "Performance") == [
        "| a send, median ms | 100 | 200 (BullMQ) |",
        "| from a send to its handler, p99 ms | 100 | 200 (BullMQ) |",
        "| jobs a second in TypeScript, one per request | 100 | 50 (BullMQ) |",
        "| the same in Rust | 500 | 400 (apalis) |",
        "| the same, against a bare stream without retries | 500 | 100 (Redis streams) |",
        "| a cluster's failover, ms | 100 | 400 (NATS JetStream) |",
    ]
    [section] = pages.README_SECTION.findall(written[pages.README])
    assert "simulated" in section
    assert "simulated" in written[pages.PAGE].partition("\n## ")[0]


def test_the_run_fits_its_time() -> None:
    assert sum(part.minutes for part in PARTS) <= 25


def test_each_goal_is_reported_with_its_figure() -> None:
    reports = {name: part["report"] for name, part in measured().items()}
    assert [row.split(" | ", 1)[1] for row in goals.report(reports).splitlines()[2:]] == [
        "1.25 | at least 2 | missed |",
        "1.25 | at least 2 | missed |",
        "5 | at least 1.1 | met |",
        "2 | at least 2 | met |",
        "1.25 | at least 1.6 | missed |",
        "1.25 | at least 1.5 | missed |",
        "2.5 | at most 2.4 | missed |",
        "0.1 | at most 0.11 | met |",
        " | at least 1.6 | not measured |",
        "10 | at least 2 | met |",
    ]
    assert goals.report({}).count("not measured") == len(goals.GOALS)


def test_iggy_is_measured_only_with_its_server() -> None:
    part = next(part for part in PARTS if part.name == "servers")
    assert "iggy" not in " ".join(part.arguments(Path("millpond"), Path("data"), [], None, is_quick=False))
    arguments = part.arguments(Path("millpond"), Path("data"), ["redis"], Path("/server"), is_quick=False)
    assert arguments[-3:] == ["millpond,nats,nats-batch,beanstalkd,postgres,rabbitmq,iggy", "--iggy-server", "/server"]


def test_a_peer_is_listed_as_ahead_only_where_it_is() -> None:
    assert rows(render(measured())[pages.PAGE], "Where peers are ahead") == []
    written = render(measured(redis_per_s=2000))
    ahead = rows(written[pages.PAGE], "Where peers are ahead")
    assert "| fast disk, batches: 1 KiB published a second | 1,000 |  | 2,000 (Redis 1.2.3 streams) |" in ahead
    assert "| fast disk, a steady load: median latency, ms | 1,000 |  | 500 (Redis 1.2.3 streams) |" in ahead
    assert len(ahead) == 6
    assert "in 6,\nand a synced one in 0." in written[pages.README]


def test_the_page_names_the_peers_that_are_missing_or_failed() -> None:
    results = measured()
    row = next(row for row in results["servers"]["report"]["results"] if row["server"] == "postgres")
    row.update(failures=["it is full"] * 3, summary={"per_second": None})
    for one in results["questions"]["report"]["systems"][2]["rounds"]:
        del one["peak_per_s"]
    page = render(results)[pages.PAGE]
    assert "NATS JetStream was not measured on the fast disk." in page
    assert "PostgreSQL failed in 3 of its measurements" in page
    assert "NATS 2.0 JetStream failed in some rounds." in page
    assert "| NATS 2.0 JetStream | yes | 25 | 10 | failed |" in rows(page, "One job per request")


def test_only_the_figures_of_the_readme_change() -> None:
    before, after = (ROOT / pages.README).read_text(), render(measured())[pages.README]
    assert "commit 0123abcd" in after
    assert "[100 ms](docs/reference/performance.md#the-time-of-one-job)" in after
    assert pages.render(CONTEXT, measured(), after)[pages.README] == after
    blank = "- [](performance.md#any)\n", "\n"
    assert pages.update_readme(after, *blank) == pages.update_readme(before, *blank)
    assert re.findall(r"^## .*", after, re.MULTILINE) == re.findall(r"^## .*", before, re.MULTILINE)


def test_the_longest_bar_of_a_chart_is_the_highest_rate() -> None:
    bars = ElementTree.fromstring(render(measured())[pages.CHART]).findall("{*}rect[@class]")
    own, synced, unsynced = bars[-3:]
    assert [bar.get("class") for bar in (own, synced, unsynced)] == ["own", "synced", "unsynced"]
    assert float(own.attrib["width"]) == 2 * float(unsynced.attrib["width"])


def test_all_links_hold_with_the_written_pages(tmp_path: Path) -> None:
    for name in git(ROOT, "ls-files").splitlines():
        (copy := tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        text = (ROOT / name).read_text() if name.endswith(".md") else ""
        copy.write_text(text)
    for path, text in render(measured()).items():
        (tmp_path / path).write_text(text)
    shutil.copy(ROOT / ".ci/links", tmp_path / ".ci/links")
    git(tmp_path, "init", "--quiet")
    # Only the listed pages are checked, and checking all would take long.
    linking = git(ROOT, "grep", "--files-with-matches", "performance.md", "--", "*.md").splitlines()
    git(tmp_path, "add", *linking, str(pages.PAGE))
    subprocess.run([tmp_path / ".ci/links"], check=True)


def test_a_run_needs_a_clean_tree_and_a_binary_of_its_commit(tmp_path: Path) -> None:
    (root := tmp_path / "tree").mkdir()
    git(root, "init", "--quiet")
    git(root, "commit", "--quiet", "--allow-empty", "--message=first")
    (binary := tmp_path / "millpond").write_text(
        f"#!/bin/sh\necho 'millpond 1.0.0 ({git(root, 'rev-parse', 'HEAD')[:8]})'"
    )
    binary.chmod(0o755)
    (root / pages.README).touch()
    check_source(root, binary, pages.WRITTEN)
    (root / "main.rs").touch()
    with pytest.raises(MeasurementError, match=r"main\.rs"):
        check_source(root, binary, pages.WRITTEN)
    git(root, "add", "main.rs")
    git(root, "commit", "--quiet", "--message=second")
    with pytest.raises(MeasurementError, match="build it again"):
        check_source(root, binary, pages.WRITTEN)


def test_a_part_fails_with_millpond_but_not_with_a_peer() -> None:
    part, report = next(part for part in PARTS if part.name == "servers"), measured()["servers"]["report"]
    report["results"][-1]["failures"] = ["it is full"]
    assert part.parse(1, json.dumps(report)) == report
    for status, output in [(1, ""), (2, json.dumps(report))]:
        with pytest.raises(MeasurementError, match=f"exited with {status}"):
            part.parse(status, output)
    with pytest.raises(MeasurementError, match="exited with 1"):
        PARTS[0].parse(1, "{}")
    report["results"][0]["failures"] = ["a message is missing"]
    with pytest.raises(MeasurementError, match="a message is missing"):
        part.parse(1, json.dumps(report))


def test_the_option_that_selects_a_program_comes_first() -> None:
    part = next(part for part in PARTS if part.name == "cluster")
    assert part.arguments(Path("millpond"), Path("data"), [], None, is_quick=False)[0] == "--questions"


@pytest.mark.parametrize(("value", "text"), [(0.4321, "0.43"), (9.96, "10"), (66.64, "66.6"), (1e7, "10,000,000")])
def test_a_number_has_few_digits(value: float, text: str) -> None:
    assert number(value) == text
