"""Tests the pages and the guards of a run. The reports are invented, and have only the fields that are read."""

import argparse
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
import main
import pages
from context import ROOT, Context, check_source
from parts import PARTS, Part
from processes import MeasurementError
from tables import number

CONTEXT = Context("0123abcd", "dist", "", 2, "Test CPU", True, 4, "6.1", "ext4", "2030-01-02")


def part_named(name: str) -> Part:
    return next(part for part in PARTS if part.name == name)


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


def rust_output(scale: float) -> dict[str, Any]:
    systems = [
        ("Millpond, Rust", 500, 0.1),
        ("apalis 1.0-rc.1 on Redis 8.0", 400, None),
        ("Redis 8.0 streams", 100, None),
    ]
    loads = []
    for clients, share in [("separate", 1), ("shared", 2)]:
        for name, rate, syncs in systems:
            costs = {"cpu_us_per_job": 1e5 / rate, "packets_per_job": 2.5, "syncs_per_job": syncs}
            loads.append({"clients": clients, "name": name, "rounds": [{"jobs_per_s": scale * share * rate, **costs}]})
    return {"loads": loads}


def rust(scale: float) -> Any:
    return part_named("rust").parse(0, json.dumps(rust_output(scale)))


def measured(redis_per_s: float = 500, factor: float = 2) -> dict[str, Any]:
    """Millpond leads, unless an unsynced Redis beats its 1,000 a second, or the peers' `factor` is below 1."""
    own = {"system": "Millpond, Python", "jobs_per_s": [3, 9, 4], "memory_mib": [60]}
    celery = {"system": "Celery", "jobs_per_s": [4 / factor], "memory_mib": [200 * factor]}
    celery_workers = [{**own, "system": "Celery's worker", "jobs_per_s": [3]}, {**own, "system": "Millpond's worker"}]
    waits = [("Millpond, Python", 1), ("Millpond, TypeScript", 1), ("BullMQ", factor)]
    rates = {("millpond", "strict"): 1000.0, ("redis", "strict"): 100.0, ("redis", "default"): redis_per_s}
    bullmq, stream, nats = ("BullMQ 6.0 on Redis 8.0", True), ("Redis 8.0 streams", True), "NATS 2.0 JetStream"
    with_retries = ["send", "peak", "slots", "import", "storm", "backlog"]
    reports = {
        **{name: asked(name, {bullmq: factor, (nats, True): 4}) for name in with_retries},
        "rate": asked("rate", {bullmq: factor, (nats, True): 4, stream: 1}),
        "serial": asked("serial", {bullmq: 5, (nats, True): 10, stream: 2}),
        "local": asked("local", {bullmq: 4, stream: 1}),
        "fast": asked("fast", {bullmq: 1.6, stream: 1}),
        "cluster": asked("cluster", {(nats, True): 2 * factor, (nats, False): 2}),
        "rust": rust(1),
        "rust-serial": rust(0.5),
        "rust-slots": rust(3),
        "rust-local": rust(2),
        "rust-fast": rust(10),
        "rust-fast-slots": rust(20),
        "workers": {
            "comparisons": [{"millpond": own, "peer": celery}],
            "recovery": [{"system": name, "median_wait_ms": ms, "longest_wait_ms": ms} for name, ms in waits],
        },
        "celery": {"comparisons": [{"millpond": worker, "peer": celery} for worker in celery_workers]},
        "servers": servers({**rates, ("postgres", "strict"): 200, ("beanstalkd", "strict"): 300}),
        "cluster-batches": servers({("millpond", "strict"): 10, ("nats", "default"): 5}),
    }
    assert reports.keys() == {part.name for part in PARTS}
    calls = [{"stolen_percent": 0, "sync_ms": 0.07}]
    return {name: {"calls": calls, "report": report} for name, report in reports.items()}


def render(results: dict[str, Any]) -> dict[Path, str]:
    return pages.render(CONTEXT, results, (ROOT / pages.README).read_text())


def rows(page: str, heading: str) -> list[str]:
    """Returns the rows of the tables in a section, without their headings."""
    section = page.partition(f"\n## {heading}\n")[2].partition("\n## ")[0]
    return re.findall(r"^(\| .*)$(?!\n\|-)", section, re.MULTILINE)


def git(root: Path, *arguments: str) -> str:
    identity = ["-c", "user.name=Test", "-c", "user.email=test@example.com", "-c", "commit.gpgsign=false"]
    return subprocess.check_output(["git", "-C", root, *identity, *arguments], text=True)


def test_a_table_joins_several_parts() -> None:
    assert rows(render(measured())[pages.PAGE], "One job per request")[:7] == [
        "| **Millpond** | 100 | 100 | 100 | 100 |",
        "| BullMQ | 50 | 50 | 20 | withheld |",
        "| NATS JetStream | withheld | withheld | withheld | withheld |",
        "| Redis streams | 100 | 100 | 50 | not measured |",
        "| **Millpond, Rust** | 500 | 1,000 | 1,500 | 3,000 | 250 | 200 |",
        "| apalis | 400 | 800 | 1,200 | 2,400 | 200 | 250 |",
        "| Redis streams | 100 | 200 | 300 | 600 | 50 | 1,000 |",
    ]


def test_a_ratio_is_the_median_of_the_rounds_in_which_the_peer_ran() -> None:
    results = measured()
    own, bullmq, _ = results["local"]["report"]["systems"]
    own["rounds"] = [{"jobs_per_s": rate, "shared_jobs_per_s": rate} for rate in (10, 30, 80, 1000)]
    bullmq["rounds"] = [{"jobs_per_s": 10}, {"jobs_per_s": 20}, {"jobs_per_s": 20}, {}]
    results["local"]["report"]["systems"][2]["rounds"] *= 2
    found = rows(render(results)[pages.PAGE], "One job per request")
    assert "| Node over BullMQ | separate | 2.00 (2.00-2.00) | 1.50 (1.00-4.00) | 1.60 (1.60-1.60) |" in found
    assert "| Node over BullMQ | shared | 2.00 (2.00-2.00) | not measured | 1.60 (1.60-1.60) |" in found
    assert "| Rust over a bare Redis stream | shared | 5.00 | 5.00 | 5.00 |" in found


def test_a_cluster_that_does_not_sync_has_its_own_row() -> None:
    assert rows(render(measured())[pages.PAGE], "Clusters")[1:] == [
        "| NATS JetStream | 25 | 400 | 400 | 400 | 400 |",
        "| NATS JetStream, not synced | 50 | 200 | 200 | 200 | 200 |",
    ]


def test_the_fast_disk_has_one_table_with_the_best_peers_that_support_each_load() -> None:
    page = render(measured())[pages.PAGE]
    assert page.partition("\n## On a fast disk\n")[2].partition("\n## ")[0].count("\n|---") == 1
    fast = rows(page, "On a fast disk")
    assert "| retries: jobs a second | 1,000 (500-2,000) | 300 (beanstalkd), 200 (PostgreSQL) |  |" in fast
    peers = "4,000 (apalis), 1,000 (Redis streams)"
    assert f"| single jobs in Rust: jobs a second | 5,000 | {peers} |  |" in fast
    assert any(row.endswith("200 (PostgreSQL) | 500 (Redis streams) |") for row in fast)


def test_every_worker_is_compared_with_a_synced_redis() -> None:
    assert "--strict" in part_named("workers").options
    written = render(measured())
    assert rows(written[pages.DETAILS], "Workers")[:2] == [
        "| **Millpond, Python** | 4 (3-9) | 60 |",
        "| Celery | withheld | 400 |",
    ]
    assert rows(written[pages.PAGE], "Workers")[-3::2] == [
        "| **Celery's worker** | 3 | 60 |",
        "| Celery | withheld | 400 |",
    ]


def test_a_withheld_figure_affects_no_page() -> None:
    results = measured()
    for peer, part, figure in comparisons.WITHHELD:
        [system] = (one for one in results[part]["report"]["systems"] if one["name"].startswith(peer))
        for one in system["rounds"]:
            one[figure] = 1e-6 if figure.endswith(("_ms", "_million")) else 1e6
    results["celery"]["report"]["comparisons"][0]["peer"]["jobs_per_s"] = [1e6]
    assert render(results) == render(measured())


def test_a_measure_counts_only_if_a_peer_has_a_figure() -> None:
    results = measured()
    [before] = re.findall(r"all (\d+) measures", render(results)[pages.README])
    pair = results["workers"]["report"]["comparisons"][0]
    pair["peer"] = pair["peer"] | {"system": "BullMQ"}
    assert f"all {int(before) + 1} measures" in render(results)[pages.README]


def test_the_page_lists_each_version_once() -> None:
    page = render(measured())[pages.PAGE]
    assert "The peers are BullMQ 6.0, Redis 8.0, NATS 2.0, apalis 1.0-rc.1," in page
    assert page.count("BullMQ 6.0") == 1


def test_the_readme_has_the_best_synced_peers_and_both_pages_admit_the_simulation() -> None:
    written = render(measured())
    assert rows(written[pages.README], "Performance") == [
        "| a send, median ms | 100 | 200 (BullMQ) |",
        "| from a send to its handler, p99 ms | 100 | 400 (NATS JetStream) |",
        "| single jobs a second, TypeScript | 100 | 50 (BullMQ) |",
        "| single jobs a second, Rust | 500 | 400 (apalis) |",
        "| the same, against a bare stream without retries | 500 | 100 (Redis streams) |",
        "| a cluster's failover, ms | 100 | 400 (NATS JetStream) |",
    ]
    [section] = pages.README_SECTION.findall(written[pages.README])
    assert "simulated" in section
    assert "simulated" in written[pages.PAGE].partition("\n## ")[0]


def test_a_run_outlasts_a_failed_part_keeps_its_time_and_resumes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    results, failing, now_s = measured(), {"send"}, 0

    def measure(part: Part, *_: object) -> tuple[dict[str, Any], Any]:
        nonlocal now_s
        now_s += part.seconds
        if part.name in failing:
            raise MeasurementError("it is broken")
        return {"seconds": part.seconds}, results[part.name]["report"]

    def run(minutes: float) -> list[str]:
        options = argparse.Namespace(only=None, quick=False, minutes=minutes)
        return main.measure_all(PARTS, {part.program: Path() for part in PARTS}, tmp_path, options)

    monkeypatch.setattr(main, "measure", measure)
    monkeypatch.setattr("time.monotonic", lambda: now_s)
    assert run(main.MINUTES) == ["send failed: it is broken"]
    assert now_s <= 60 * main.MINUTES < 20 * 60
    kept = main.read_parts(tmp_path)
    assert kept.keys() == results.keys() - failing
    assert len(kept["rust-local"]["report"]["systems"][0]["rounds"]) >= 2
    failing.clear()
    assert run((part_named("send").seconds + 1) / 60) == []
    assert main.read_parts(tmp_path) == kept | {"send": main.read(tmp_path, "send")}
    assert run(60) == []
    assert all(len(main.read(tmp_path, part.name)["calls"]) == part.calls for part in PARTS)


def test_each_goal_is_reported_with_its_figure() -> None:
    reports = {name: part["report"] for name, part in measured().items()}
    assert [row.split(" | ", 1)[1] for row in goals.report(reports).splitlines()[2:]] == [
        *2 * ["1.25 | at least 2 | missed |"],
        *2 * ["5 | at least 1.1 | met |"],
        *2 * ["4 | at least 2 | met |"],
        *2 * ["1.25 | at least 1.6 | missed |"],
        "1.6 | at least 1.55 | met |",
        "1.6 | at least 2 | missed |",
        "2.5 | at most 2.4 | missed |",
        "0.1 | at most 0.11 | met |",
        " | at least 1.6 | not measured |",
        "10 | at least 2 | met |",
    ]
    assert goals.report({}).count("not measured") == len(goals.GOALS)


def test_iggy_is_measured_only_with_its_server() -> None:
    part = part_named("servers")
    assert "iggy" not in " ".join(part.arguments(Path("millpond"), Path("data"), [], None, is_quick=False))
    arguments = part.arguments(Path("millpond"), Path("data"), ["redis"], Path("/server"), is_quick=False)
    assert arguments[-3:] == ["millpond,nats,nats-batch,beanstalkd,postgres,rabbitmq,iggy", "--iggy-server", "/server"]


def test_a_peer_is_listed_as_ahead_only_where_it_is() -> None:
    assert rows(render(measured())[pages.PAGE], "Where peers are ahead") == []
    written = render(measured(redis_per_s=2000))
    assert rows(written[pages.PAGE], "Where peers are ahead") == [
        "| fast disk, batches | Redis streams (not synced) |",
        "| fast disk, a steady load | Redis streams (not synced) |",
    ]
    ahead = rows(written[pages.DETAILS], "Every measure that a peer leads")
    assert "| fast disk, batches: 1 KiB published a second | 1,000 |  | 2,000 (Redis streams) |" in ahead
    assert "| fast disk, a steady load: median latency, ms | 1,000 |  | 500 (Redis streams) |" in ahead
    assert len(ahead) == 6
    assert "ahead) in 6 of [all" in written[pages.README]
    assert "a synced peer leads" not in written[pages.README]


def test_the_readme_names_every_loss_and_stays_short() -> None:
    results = measured(redis_per_s=2000, factor=0.1)
    del results["serial"]
    readme = render(results)[pages.README]
    [lost] = re.findall(r"a synced peer leads in some measure of: (.*)", readme)
    assert len(lost.split(", ")) == 11
    assert len(readme.split()) <= 1300


def test_the_readme_agrees_with_the_costs_of_features() -> None:
    written = render(measured())
    costs = [r"in batches, takes (\S+) µs", r"A retry takes (\S+) µs", r"(\S+) µs with key order"]
    plain, retry, order = (float(re.findall(cost, written[pages.PAGE])[0]) for cost in costs)
    assert f"A retry takes about [{retry / plain:.0f} times the CPU time]" in written[pages.README]
    assert f"key order about {order / plain:.0f} times" in written[pages.README]


def test_the_lead_of_iggy_is_reported_unless_it_was_measured_again() -> None:
    results = measured()
    assert "Iggy, which was ahead" in render(results)[pages.README]
    assert "Iggy 0.8.0 is ahead" in render(results)[pages.PAGE]
    results["servers"]["report"] = servers({("millpond", "strict"): 1, ("iggy", "strict"): 2})
    written = render(results)
    assert "Iggy 0.8.0" not in written[pages.PAGE]
    assert "| fast disk, batches: 1 KiB consumed a second | 1 | 2 (Iggy) |  |" in written[pages.DETAILS]


@pytest.mark.parametrize("name", [part.name for part in PARTS])
def test_the_pages_say_that_a_part_has_no_results(name: str) -> None:
    results = measured()
    written = render({other: part for other, part in results.items() if other != name})
    assert f"not listed: `{name}`." in written[pages.PAGE]
    assert "The run is incomplete." in written[pages.README]
    assert "incomplete" not in render(results)[pages.README]


def test_the_page_names_the_peers_that_are_missing_or_failed() -> None:
    results = measured()
    row = next(row for row in results["servers"]["report"]["results"] if row["server"] == "postgres")
    row.update(failures=["it is full"] * 3, summary={"per_second": None})
    for one in results["storm"]["report"]["systems"][2]["rounds"]:
        del one["lateness_p99_ms"]
    assert "Redis 8.0 streams failed" not in render(results)[pages.PAGE]
    output = rust_output(1)
    output["loads"][2]["rounds"] = [None]
    results["rust"]["report"] = part_named("rust").parse(0, json.dumps(output))
    page = render(results)[pages.PAGE]
    assert "This run did not measure NATS JetStream as a single server on the fast disk." in page
    assert "Redis 8.0 streams failed in some rounds." in page
    assert "PostgreSQL failed in 3 of its measurements" in page
    assert "NATS 2.0 JetStream failed in some rounds." in page
    assert "| NATS JetStream | 400 | failed |" in rows(page, "Retries in a storm")


def test_only_the_figures_of_the_readme_change() -> None:
    before, after = (ROOT / pages.README).read_text(), render(measured())[pages.README]
    assert "commit 0123abcd" in after
    assert pages.render(CONTEXT, measured(), after)[pages.README] == after
    assert pages.update_readme(after, "") == pages.update_readme(before, "")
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
    git(tmp_path, "add", *linking, str(pages.PAGE), str(pages.DETAILS))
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
    part, report = part_named("servers"), measured()["servers"]["report"]
    report["results"][-1]["failures"] = ["it is full"]
    assert part.parse(1, json.dumps(report)) == report
    for status, output in [(1, ""), (2, json.dumps(report))]:
        with pytest.raises(MeasurementError, match=f"exited with {status}"):
            part.parse(status, output)
    with pytest.raises(MeasurementError, match="exited with 1"):
        part_named("rate").parse(1, "{}")
    report["results"][0]["failures"] = ["a message is missing"]
    with pytest.raises(MeasurementError, match="a message is missing"):
        part.parse(1, json.dumps(report))


def test_the_option_that_selects_a_program_comes_first() -> None:
    part = part_named("cluster")
    assert part.arguments(Path("millpond"), Path("data"), [], None, is_quick=False)[0] == "--questions"


@pytest.mark.parametrize(("value", "text"), [(0.4321, "0.43"), (9.96, "10"), (66.64, "66.6"), (1e7, "10,000,000")])
def test_a_number_has_few_digits(value: float, text: str) -> None:
    assert number(value) == text
