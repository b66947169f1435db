"""Tests the Prometheus rules, and runs every query of the dashboard against a Prometheus that scrapes real brokers."""

import json
import os
import re
import time
from functools import partial

import pytest
import requests
import yaml

from harness import REPOSITORY, free_address, wait_until
from programs import DEPLOY, query, run, status

DASHBOARD = json.loads((DEPLOY / "grafana/millpond.json").read_text())
TASKS = ["charge", 'a"b\\c\nd\r} 1 # \u00e9']


def alerts_in(name):
    groups = yaml.safe_load((DEPLOY / "prometheus" / name).read_text())["groups"]
    return [rule for group in groups for rule in group["rules"]]


@pytest.mark.parametrize(("rules", "tests"), [("alerts.yml", "tests.yml"), ("outbox.yml", "outbox-tests.yml")])
def test_the_rules_pass_their_tests_and_every_alert_fires_in_one(rules, tests):
    run("promtool", "check", "rules", "--lint-fatal", "recording.yml", rules, cwd=DEPLOY / "prometheus")
    run("promtool", "test", "rules", DEPLOY / "prometheus" / tests)
    tested = re.findall(r'alertname="(\w+)"', (DEPLOY / "prometheus" / tests).read_text())
    assert set(tested) == {alert["alert"] for alert in alerts_in(rules)}


@pytest.mark.parametrize(
    ("rules", "listing"), [("alerts.yml", "operate/troubleshooting.md"), ("outbox.yml", "use/outbox.md")]
)
def test_every_alert_links_to_a_runbook_and_is_in_the_manual(rules, listing):
    manual = (REPOSITORY / "docs" / listing).read_text()
    for alert in alerts_in(rules):
        page, anchor = alert["annotations"]["runbook_url"].split("}}/")[1].split("#")
        headings = re.findall(r"^#+ (.*)", (REPOSITORY / "docs" / page).read_text(), re.MULTILINE)
        assert anchor in [re.sub(r"[^\w -]", "", heading).lower().replace(" ", "-") for heading in headings], alert
        link = os.path.relpath(page, os.path.dirname(listing))
        assert f"| [`{alert['alert']}`]({link}#{anchor}) | {alert['labels']['severity']} |" in manual


def test_the_manual_lists_exactly_the_problems_of_the_api() -> None:
    schemas = json.loads((REPOSITORY / "broker/src/http/native/openapi.json").read_text())["components"]["schemas"]
    of_tasks = {f"task_{kind}" for kind in schemas["TaskProblemKind"]["enum"]}
    # A missing handler is always reported as a task's problem.
    of_subscriptions = set(schemas["Problem"]["enum"]) - {"no_handler"}
    of_topics = set(re.findall(r"`([a-z]+_[a-z_]+)`", schemas["QueueProblem"]["properties"]["code"]["description"]))
    manual = (REPOSITORY / "docs/operate/troubleshooting.md").read_text()
    section = manual.split("## Problems of subscriptions and tasks\n")[1].split("\n#")[0]
    assert set(re.findall(r"^\| `(\w+)` \|", section, re.MULTILINE)) == of_tasks | of_subscriptions | of_topics


@pytest.mark.parametrize(
    ("last_success", "hour", "fires"),
    [
        pytest.param("3600x40", 26, False, id="succeeded last night"),
        pytest.param("3600x40", 28, True, id="missed a night"),
        pytest.param("3600x2 stale", 26, False, id="the broker has restarted"),
        pytest.param("stale", 1, True, id="never succeeded"),
    ],
)
def test_the_manuals_rules_for_one_task(tmp_path, last_success, hour, fires):
    (recipe,) = re.findall(r"```yaml\n(.*?)```", (REPOSITORY / "docs/operate/alerts.md").read_text(), re.DOTALL)
    waiting, nightly = yaml.safe_load(recipe)["groups"][0]["rules"]
    series = {
        'millpond:serving{instance="a"}': "1x40",
        'millpond_task_oldest_ready_age_seconds{instance="a", task="reset_password"}': "61x40",
        'millpond_task_oldest_ready_age_seconds{instance="b", task="reset_password"}': "99x40",
        'millpond_task_last_success_timestamp_seconds{instance="a", task="nightly_report"}': last_success,
    }
    expected = {
        waiting["expr"]: [{"labels": '{task="reset_password"}', "value": 61}],
        nightly["expr"]: [{"labels": "{}", "value": 1}] * fires,
    }
    case = {
        "interval": "1h",
        "input_series": [{"series": name, "values": values} for name, values in series.items()],
        "promql_expr_test": [
            {"expr": expr, "eval_time": f"{hour}h", "exp_samples": samples} for expr, samples in expected.items()
        ],
    }
    (tmp_path / "rules.yml").write_text(recipe)
    (tmp_path / "test.yml").write_text(yaml.safe_dump({"tests": [case]}))
    run("promtool", "check", "rules", tmp_path / "rules.yml")
    run("promtool", "test", "rules", tmp_path / "test.yml")


def start_prometheus(programs, directory, jobs):
    """Starts Prometheus with the rules, which it evaluates every half second."""
    for name in ("recording.yml", "alerts.yml"):
        (directory / name).write_text(re.sub(r" +interval: .*\n", "", (DEPLOY / "prometheus" / name).read_text()))
    config = {
        "global": {"scrape_interval": "2s", "evaluation_interval": "500ms"},
        "rule_files": ["recording.yml", "alerts.yml"],
        "scrape_configs": [
            {"job_name": job, "static_configs": [{"targets": [broker.http for broker in brokers]}]}
            for job, brokers in jobs.items()
        ],
    }
    (directory / "prometheus.yml").write_text(yaml.safe_dump(config))
    address = free_address()
    flags = ["--config.file=prometheus.yml", "--storage.tsdb.path=tsdb", f"--web.listen-address={address}"]
    programs.start("prometheus", ["prometheus", *flags], cwd=directory)
    wait_until(lambda: status(f"http://{address}/-/ready") == 200, 120)
    return address


def make_traffic(broker):
    """Publishes a message, retries it once and dead-letters it."""
    post = partial(requests.post, headers={"Authorization": f"Bearer {broker.token}"})
    url = f"{broker.url}/v1/topics/orders"
    post(f"{url}/messages", data="order")
    for outcome in ({"outcome": "nack", "delay": "0s"}, {"outcome": "reject"}):
        for message in post(f"{url}/subscriptions/billing/take").json().get("messages", []):
            post(f"{url}/subscriptions/billing/settle", json=[{"receipt": message["receipt"], **outcome}])
    time.sleep(0.25)


def run_jobs(broker):
    """Fails a job of one task, and acknowledges one of a task whose name needs escaping."""
    post = partial(requests.post, headers={"Authorization": f"Bearer {broker.token}"})
    url = f"{broker.url}/v1/topics/tasks"
    post(f"{url}/messages/batch", json=[{"payload": "{}", "headers": {"millpond-task": task}} for task in TASKS])
    for message in post(f"{url}/subscriptions/run/take", json={"count": 10}).json().get("messages", []):
        outcome = "reject" if message["headers"]["millpond-task"] == "charge" else "ack"
        post(f"{url}/subscriptions/run/settle", json=[{"receipt": message["receipt"], "outcome": outcome}])


def dashboard_queries(job):
    """Yields the row, the legend and the expression of every query, with Grafana's variables filled in."""
    for panel in DASHBOARD["panels"]:
        if panel["type"] == "row":
            row = panel["title"]
        for target in panel.get("targets", []):
            expression = target["expr"].replace("$job", job).replace("$topic", ".*").replace("$__rate_interval", "5m")
            yield row, target.get("legendFormat", ""), expression


def test_every_query_finds_data_on_a_broker_and_on_a_cluster(broker, cluster, programs, tmp_path):
    broker.config.write_text(broker.config.read_text() + "require_tokens = true\n")
    broker.start("--first-token", "admin")
    cluster.start(tokens=True)
    jobs = {"millpond-single": [broker], "millpond": cluster.members}
    for first, *_ in jobs.values():
        first.cli("topic", "create", "orders")
        first.cli("subscription", "create", "orders", "billing")
        first.cli("subscription", "create", "orders", "idle")
        first.cli("topic", "create", "tasks")
        first.cli("subscription", "create", "tasks", "run", "--task-order", "fair")
        assert first.run("status", "--token=mp_wrong").returncode != 0
    prometheus = start_prometheus(programs, tmp_path, jobs)

    pending = {
        (legend, expression)
        for job in jobs
        for row, legend, expression in dashboard_queries(job)
        if row != "Cluster" or job == "millpond"
    }
    assert len(pending) > 60

    def has_data(legend, expression):
        series = [one for one in query(prometheus, expression) if one["value"][1] != "NaN"]
        return series and all(set(re.findall(r"{{(\w+)}}", legend)) <= one["metric"].keys() for one in series)

    def all_have_data():
        for first, *_ in jobs.values():
            make_traffic(first)
            run_jobs(first)
        if len(query(prometheus, 'millpond:slo_burn_rate{window="30d", subscription!="idle"}')) == 8:
            pending.difference_update([one for one in pending if has_data(*one)])
        return not pending

    try:
        wait_until(all_have_data, 120)
    finally:
        print(*pending, sep="\n")

    for variable in DASHBOARD["templating"]["list"][1:]:
        selector, label = re.fullmatch(r"label_values\((.*), (\w+)\)", variable["query"]).groups()
        values = {one["metric"][label] for one in query(prometheus, selector.replace("$job", "millpond"))}
        assert values >= {"job": set(jobs), "topic": {"orders"}}[variable["name"]]

    # The members all export the dead letters, but the dashboard must count them once.
    dead = next(panel for panel in DASHBOARD["panels"] if panel["title"] == "Dead letters")["targets"][0]["expr"]
    count = str(cluster.members[0].cli("subscription", "show", "orders", "billing")["dead"])
    dead = dead.replace("$job", "millpond").replace("$topic", "orders")
    wait_until(lambda: [one["value"][1] for one in query(prometheus, dead)] == [count], 60)

    assert {one["metric"].get("task") for one in query(prometheus, "millpond_task_acked_total > 0")} == {TASKS[1]}
    alerts = query(prometheus, 'ALERTS{job="millpond", alertname=~".*NewDeadLetters", topic="tasks"}')
    assert [one["metric"].get("task") for one in alerts] == ["charge"]

    broker.cli("subscription", "pause", "orders", "billing")
    wait_until(lambda: query(prometheus, 'ALERTS{alertname="MillpondPausedOnSomeClusters", topic="orders"}'), 60)

    broker.cli("topic", "create", "full", "--max-messages", "1")
    broker.cli("subscription", "create", "full", "idle")

    def refusals_are_scraped():
        headers = {"Authorization": f"Bearer {broker.token}"}
        requests.post(f"{broker.url}/v1/topics/full/messages", data="order", headers=headers)
        return query(prometheus, 'millpond_topic_problem{topic="full", problem="sends_refused"}')

    wait_until(refusals_are_scraped, 60)

    # A misspelled metric would make a rule silent for ever.
    rules = "".join((DEPLOY / "prometheus" / name).read_text() for name in ("recording.yml", "alerts.yml"))
    names = set(re.findall(r"\b(?:millpond[_:]|process_)\w+", rules)) - {"millpond_docs"}
    assert [name for name in names if not query(prometheus, name)] == []
    groups = requests.get(f"http://{prometheus}/api/v1/rules").json()["data"]["groups"]
    assert [rule for group in groups for rule in group["rules"] if rule["health"] == "err"] == []
