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

import goals
import pages
from context import ROOT, Context, check_source
from parts import PARTS, RATES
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


def measured(redis_per_s: float = 500) -> dict[str, Any]:
    """Millpond leads everywhere, except that an unsynced Redis may have a higher rate than its 1,000 a second."""
    loads = [
        {
            "system": system,
            "disk": disk,
            "clients": clients,
            "rounds": [{"jobs_per_s": rate, "cpu_us_per_job": 1e5 / rate}],
        }
        for disk, clients in [("real", "separate"), ("3 ms syncs", "separate"), ("real", "shared")]
        for system, rate in [
            ("Millpond, TypeScript", 1000),
            ("BullMQ 6.0 on Redis 8.0", 250),
            ("Redis 8.0 streams", 500),
        ]
    ]
    counts = {"packets_per_job": 2.5, "syncs_per_job": 0.1}
    rust = [
        {
            "clients": clients,
            "slots": slots,
            "name": name,
            "rounds": [{"jobs_per_s": share * rate + slots, "cpu_us_per_job": 1e5 / rate, **counts}],
        }
        for clients, share in [("separate", 1), ("shared", 2)]
        for slots in (32, 1024)
        for name, rate in [("Millpond, Rust", 500), ("apalis 1.0-rc.1 on Redis 8.0", 400), ("Redis 8.0 streams", 100)]
    ]
    own = {"system": "Millpond, Python", "jobs_per_s": [3, 9, 4], "memory_mib": [60]}
    celery = {"system": "Celery", "jobs_per_s": [2], "memory_mib": [400]}
    celery_workers = [{**own, "system": "Celery's worker", "jobs_per_s": [3]}, {**own, "system": "Millpond's worker"}]
    waits = [("Millpond, Python", 1), ("Millpond, TypeScript", 1), ("BullMQ", 2)]
    rates = {("millpond", "strict"): 1000.0, ("redis", "strict"): 100.0, ("redis", "default"): redis_per_s}
    member = {"under_load_mib": None, "during_catch_up_mib": 70}
    cluster = {
        "failovers": [{"fault": "kill", "summary_ms": spread(900), "rounds_ms": [450, 900, 1800]}],
        "memory": {"missed_mib": 1024, "catch_up_s": 10, "brokers": [member]},
        "failures": [],
    }
    names = RATES.split(",")
    shares = {"publish_128": {"program_ratio": spread(0.75)}, "consume_ack_1k": {"program_ratio": spread(0.5)}}
    lines = [{"name": name, "summary": {"per_second": spread(5000), "p50_us": spread(400)}} for name in names]
    cost = {"value": spread(5), "baseline": spread(1)}
    outage = dict.fromkeys(["messages", "peak_mib", "tenth_peak_mib", "restart_ms"], spread(100))
    backlog = dict.fromkeys(["rows", "commits_per_s", "relayed_per_s", "peak_memory_mib"], 100)
    reports = {
        "requests": {"loads": loads, "syncs_to_delivery": 1, "kept_bytes_per_job": {"directory": 600}},
        "workers": {
            "comparisons": [{"millpond": own, "peer": celery}],
            "recovery": [{"system": name, "median_wait_ms": ms, "longest_wait_ms": ms} for name, ms in waits],
            "idle": [{"workers": 200, "connections": 200, "core_percent": 0.5}],
        },
        "rust": {"loads": rust},
        "celery": {"comparisons": [{"millpond": worker, "peer": celery} for worker in celery_workers]},
        "groups": {"parts": 10_000, "seconds": {"Millpond, TypeScript": [1, 2, 4], "BullMQ 6.0 on Redis 8.0": [5]}},
        "tasks": {
            "outage": {"minutes": 120.0, "jobs": 1440, "dead": 0, "recovery_s": 15},
            "batches": {"us_per_job": [40, 50, 55], "us_per_part": [60]},
        },
        "servers": servers({**rates, ("postgres", "strict"): 200, ("beanstalkd", "strict"): 300}),
        "clusters": {**servers({("millpond", "strict"): 1000, ("rabbitmq", "strict"): 100}), "cluster": cluster},
        "rates": {"baselines": lines[:1], "workloads": lines[1:], "headlines": shares},
        "costs": {
            "headlines": {"cost_retries": {**cost, "ratio": spread(5)}, "cost_order": {**cost, "ratio": spread(20)}}
        },
        "outage": {"workloads": [{"summary": {"figures": outage}}]},
        "outbox": {"postgres": "15.1", "backlogs": [backlog], "one_key": {"one_key_per_s": 100}},
        "push": {"hanging": 100, "rounds": [{"wrk_per_s": 9, "alone_per_s": 3, "beside_hanging_per_s": 2}]},
    }
    return {name: {"stolen_percent": 0, "report": report} for name, report in reports.items()}


def render(results: dict[str, Any]) -> dict[Path, str]:
    return pages.render(CONTEXT, results, (ROOT / pages.README).read_text())


def rows(page: str, heading: str) -> list[str]:
    """Returns the rows of the tables in a section, without their headings."""
    section = page.partition(f"\n## {heading}\n")[2].partition("\n## ")[0]
    return re.findall(r"^(\| .*)$(?!\n\|-)", section, re.MULTILINE)


def git(root: Path, *arguments: str) -> str:
    identity = ["-c", "user.name=Test", "-c", "user.email=test@example.com", "-c", "commit.gpgsign=false"]
    return subprocess.check_output(["git", "-C", root, *identity, *arguments], text=True)


def test_a_table_has_medians_and_ranges_and_omits_a_server_without_the_workload() -> None:
    page = render(measured())[pages.PAGE]
    assert "| **Millpond, Python** | yes | 4 (3-9) | 60 |" in rows(page, "One job per request")
    assert rows(page, "Retries") == [
        "| **Millpond** | yes | 1,000 (500-2,000) | 1,000 (500-2,000) | 1,000 (500-2,000) |",
        "| PostgreSQL 1.2.3 | yes | 200 (100-400) | 5,000 (2,500-10,000) | 5,000 (2,500-10,000) |",
        "| beanstalkd 1.2.3 | yes | 300 (150-600) | 3,330 (1,670-6,670) | 3,330 (1,670-6,670) |",
    ]


def test_every_worker_is_compared_with_a_synced_redis() -> None:
    assert "--strict" in next(part for part in PARTS if part.name == "workers").options
    found = [row for row in rows(render(measured())[pages.PAGE], "One job per request") if "Celery" in row]
    assert found == [
        "| Celery | yes | 2 | 400 |",
        "| **Celery's worker** | yes | 3 | 60 |",
        "| Celery | yes | 2 | 400 |",
    ]


def test_the_page_has_rust_groups_and_tasks() -> None:
    page = render(measured())[pages.PAGE]
    single = rows(page, "One job per request")
    assert "| apalis 1.0-rc.1 on Redis 8.0 | yes | 432 | 250 | 832 | 1,420 | 1,820 |" in single
    assert "| BullMQ 6.0 on Redis 8.0 | yes | 250 | 400 | 250 | 250 |" in single
    assert rows(page, "Groups") == [
        "| **Millpond, TypeScript** | yes | 5,000 (2,500-10,000) |",
        "| BullMQ 6.0 on Redis 8.0 | yes | 2,000 |",
    ]
    assert "It got 1,440 jobs meanwhile" in page
    assert "it takes the broker 50 (40-55) µs" in page


def test_the_readme_has_five_rows_with_the_strongest_synced_peer_for_topics() -> None:
    assert rows(render(measured())[pages.README], "Performance") == [
        "| tasks in TypeScript, one job per request | 1,000 | 250 (BullMQ) |",
        "| tasks in Rust, one job per request | 532 | 432 (apalis) |",
        "| the same, against a bare stream without retries | 532 | 132 (Redis streams) |",
        "| topics, publishing 1 KiB in batches | 1,000 | 300 (beanstalkd) |",
        "| topics, when every message fails once | 1,000 | 300 (beanstalkd) |",
    ]


def test_each_goal_is_reported_with_its_figure() -> None:
    reports = {name: part["report"] for name, part in measured().items()}
    assert [row.split(" | ", 1)[1] for row in goals.report(reports).splitlines()[2:]] == [
        "1.23 | at least 1.2 | met |",
        "1.07 | at least 1.1 | missed |",
        "4 | at least 1.5 | met |",
        "4 | at least 2.5 | met |",
        "2.5 | at most 2.4 | missed |",
        "0.1 | at most 0.11 | met |",
        " | at least 1.6 | not measured |",
        "10 | at least 2 | met |",
        "0.5 | at least 0.7 | missed |",
        "0.75 | at least 0.7 | met |",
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
    assert "| batches: 1 KiB published a second | 1,000 |  | 2,000 (Redis 1.2.3 streams) |" in ahead
    assert "| a steady load: median latency, ms | 1,000 |  | 500 (Redis 1.2.3 streams) |" in ahead
    assert len(ahead) == 6
    assert "in 6,\nand a synced one in 0." in written[pages.README]


def test_the_page_names_the_peers_that_are_missing_or_failed() -> None:
    results = measured()
    row = next(row for row in results["servers"]["report"]["results"] if row["server"] == "postgres")
    row.update(failures=["it is full"] * 3, summary={"per_second": None})
    page = render(results)[pages.PAGE]
    assert "NATS JetStream was not measured as a single server." in page
    assert "NATS JetStream was not measured as a cluster." in page
    assert "PostgreSQL failed in 3 of its measurements" in page
    assert "| PostgreSQL 1.2.3 | yes | failed | 200 (100-400) | 200 (100-400) |" in rows(page, "Batches")


def test_the_readme_names_the_profile_and_a_missing_peer_and_calls_none_the_best() -> None:
    results = measured()
    [section] = pages.README_SECTION.findall(render(results)[pages.README])
    assert "best" not in section
    assert "`dist` profile" in section
    assert "\nIggy was not measured as a single server.\n\n" in section

    rates = {"nats": 500, "nats-batch": 600, "rabbitmq": 100, "iggy": 100}
    others = servers({(server, "strict"): rate for server, rate in rates.items()})
    for part in ("servers", "clusters"):
        results[part]["report"]["results"] += others["results"]
        results[part]["report"]["versions"] |= others["versions"]
    [section] = pages.README_SECTION.findall(render(results)[pages.README])
    assert "not measured" not in section
    assert "| topics, when every message fails once | 1,000 | 600 (NATS JetStream in batches) |" in section


def test_only_the_figures_of_the_readme_change() -> None:
    before, after = (ROOT / pages.README).read_text(), render(measured())[pages.README]
    assert "commit 0123abcd" in after
    assert "and key order\n  20 times." in after
    assert pages.render(CONTEXT, measured(), after)[pages.README] == after
    blank = "- [](performance.md#the-cost-of-features)\n", "\n"
    assert pages.update_readme(after, *blank) == pages.update_readme(before, *blank)
    assert re.findall(r"^## .*", after, re.MULTILINE) == re.findall(r"^## .*", before, re.MULTILINE)


def test_the_longest_bar_of_a_chart_is_the_highest_rate() -> None:
    bars = ElementTree.fromstring(render(measured(redis_per_s=2000))[pages.CHART]).findall("{*}rect[@class]")
    own, synced, unsynced = bars[-5:-2]
    assert [bar.get("class") for bar in (own, synced, unsynced)] == ["own", "synced", "unsynced"]
    assert float(unsynced.attrib["width"]) == 2 * float(own.attrib["width"])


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
    part, report = next(part for part in PARTS if part.name == "clusters"), measured()["clusters"]["report"]
    report["results"][-1]["failures"] = ["it is full"]
    report["cluster"]["failures"] = ["rabbitmq: failed: it did not stop"]
    assert part.parse(1, json.dumps(report)) == report
    with pytest.raises(MeasurementError, match="exited with 1"):
        part.parse(1, "")
    report["cluster"]["failures"] = ["leader killed: failed: a message is missing"]
    with pytest.raises(MeasurementError, match="a message is missing"):
        part.parse(1, json.dumps(report))


def test_a_missed_goal_is_published_but_a_crash_is_not() -> None:
    part = next(part for part in PARTS if part.name == "tasks")
    assert part.parse(1, '{"all_met": false}') == {"all_met": False}
    for status, output in [(1, ""), (1, '{"all_met": true}'), (1, "{}"), (2, '{"all_met": false}')]:
        with pytest.raises(MeasurementError, match=f"exited with {status}"):
            part.parse(status, output)


def test_the_option_that_selects_a_program_comes_first() -> None:
    part = next(part for part in PARTS if part.name == "groups")
    assert part.arguments(Path("millpond"), Path("data"), [], None, is_quick=False)[0] == "--groups"


@pytest.mark.parametrize(("value", "text"), [(0.4321, "0.43"), (9.96, "10"), (66.64, "66.6"), (1e7, "10,000,000")])
def test_a_number_has_few_digits(value: float, text: str) -> None:
    assert number(value) == text
