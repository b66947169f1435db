"""Lists and controls tasks, and finds a job's ID and task in every listing: over HTTP and on the command line."""

import json
import subprocess

import pytest

from harness import audit_entries, wait_until
from http_support import Api

ODD_NAMES = ['sales, "EMEA" \\ <b>', "-x", "a/b", "it's\x1b[2J\nnew\u202e", "ü" * 100]


class Queue:
    """A queue `TOPIC/run`, and a worker of it that follows the HTTP reference."""

    def __init__(self, broker, topic="tasks", **settings):
        self.broker, self.api, self.topic = broker, Api(broker), topic
        self.path = f"/v1/topics/{topic}/subscriptions/run"
        self.api.ok("PUT", f"/v1/topics/{topic}", {"history": "1d"})
        self.api.ok("PUT", self.path, {"max_attempts": 65535} | settings)

    def register(self, *tasks, worker="w1", version="1.0"):
        stated = [{"task": task} if isinstance(task, str) else task for task in tasks]
        queue = {"topic": self.topic, "subscription": "run", "slots": 8, "max_attempts": 16, "tasks": stated}
        body = {"worker": worker + self.topic, "consumer": worker, "version": version, "library": "test 1"}
        [result] = self.api.ok("POST", "/v1/workers", body | {"uptime_ms": 0, "subscriptions": [queue]})[
            "subscriptions"
        ]
        assert result["registered"], result
        return self

    def send(self, task, **fields):
        """Returns the job's ID."""
        job = {"payload": "{}", "headers": {"millpond-task": task}} | fields
        return self.api.ok("POST", f"/v1/topics/{self.topic}/messages/batch", [job])["messages"][0]["id"]

    def take(self, worker="w1", wait="5s"):
        body = {"consumer": worker, "wait": wait, "lease": "1h"}
        return self.api.ok("POST", f"{self.path}/take", body)["messages"]

    def run(self, task, outcome, lasting=None, **fields):
        """Sends a job, takes it and settles it. Returns its ID."""
        sent, [job] = self.send(task), self.take()
        assert job["id"] == sent
        if lasting:
            self.advance(lasting)
        settlement = {"receipt": job["receipt"], "outcome": outcome} | fields
        assert self.api.ok("POST", f"{self.path}/settle", [settlement])["settled"] == 1
        return sent

    def advance(self, by):
        self.api.ok("POST", "/v1/clock/advance", {"by": by})

    def control(self, task, **fields):
        return self.api.ok("POST", f"{self.path}/tasks/control", {"task": task} | fields)

    def task(self, name):
        [task] = self.api.ok("GET", "/v1/tasks", params={"topic": self.topic, "task": name})["tasks"]
        return task


@pytest.fixture
def queue(start_broker):
    return Queue(start_broker(args=["--manual-clock"]))


def text(broker, *args):
    done = broker.run(*args)
    assert done.returncode == 0, done.stderr
    return done.stdout


def names(tasks):
    return [one["task"] for one in tasks]


def picked(fields, *wanted):
    return tuple(fields[name] for name in wanted)


def test_every_listing_gives_the_id_and_the_task_of_a_job(queue):
    broker, api, path = queue.broker, queue.api, queue.path
    done, dead = queue.run("mail", "ack"), queue.run("charge", "reject")
    later = queue.send("remind", delay="1h")
    exported = json.loads(api.send("GET", f"{path}/dead/export").text)
    for job, task, command, route, row in [
        (later, "remind", "message list tasks run", f"{path}/messages", 0),
        (later, "remind", "message list tasks", "/v1/topics/tasks/delayed", 0),
        (done, "mail", "message finished tasks run", f"{path}/finished", 1),
        (done, "mail", "message finished tasks run --task mail", f"{path}/finished?task=mail", 0),
        (dead, "charge", "message find tasks", "/v1/messages?topic=tasks", 1),
        (done, "mail", "message explain tasks run 0", f"{path}/messages/0/explain", None),
        (dead, "charge", "message explain tasks run 1", f"{path}/messages/1/explain", None),
        (later, "remind", "message explain tasks run 2", f"{path}/messages/2/explain", None),
        (dead, "charge", "dead-letters list tasks run", f"{path}/dead", 0),
        (dead, "charge", "dead-letters show tasks run 0", f"{path}/dead/0", None),
    ]:
        served = api.ok("GET", route)
        served = served if isinstance(served, list) else served.get("messages", served)
        assert json.loads(text(broker, "-o", "json", *command.split())) == served, command
        assert picked(served if row is None else served[row], "id", "task") == (job, task), command
        assert {job, task} <= set(text(broker, *command.split()).split()), command
    assert picked(exported, "id", "task") == (dead, "charge")
    assert broker.cli("dead-letters", "export", "tasks", "run") == exported
    assert picked(api.ok("GET", f"{path}/messages/99/explain"), "id", "task") == (None, None)


def test_a_job_is_listed_under_its_first_id_after_a_redrive_to_its_topic(queue):
    sent = queue.run("charge", "reject")
    queue.broker.cli("dead-letters", "redrive", "tasks", "run", "--all", "--to-topic", "--wait")
    [listed] = queue.api.ok("GET", f"{queue.path}/messages")["messages"]
    assert picked(listed, "offset", "id") == (1, sent)
    queue.register("charge")
    [job] = queue.take()
    assert [one["id"] for one in queue.api.ok("GET", "/v1/running")["jobs"]] == [sent]
    queue.api.ok("POST", f"{queue.path}/settle", [{"receipt": job["receipt"], "outcome": "reject"}])
    [letter] = queue.api.ok("GET", f"{queue.path}/dead")
    assert picked(letter, "source_offset", "id") == (1, sent)


def test_a_large_job_is_explained_with_its_task(queue):
    queue.api.ok("POST", "/v1/topics/tasks/messages?header=millpond-task=import", b"x" * (4 << 20))
    queue.broker.stop()
    queue.broker.start()
    assert queue.api.ok("GET", f"{queue.path}/messages/0/explain")["task"] == "import"


def test_an_export_is_sent_again_but_a_field_task_of_ones_own_is_refused(queue, tmp_path):
    queue.run("charge", "reject")
    lines = tmp_path / "lines"
    send = ["send", "tasks", "--input", "jsonl", "--file", str(lines)]
    lines.write_text(text(queue.broker, "dead-letters", "export", "tasks", "run"))
    assert queue.broker.run(*send).returncode == 0
    lines.write_text('{"payload": "{}", "task": "charge"}\n')
    assert 'no field "task"' in queue.broker.run(*send).stderr


def test_the_finished_jobs_of_one_task_come_in_pages(queue):
    sent = [queue.run(task, "ack") for task in ["rare", "common", "rare", "common", "rare", "common"]]
    first = queue.api.ok("GET", f"{queue.path}/finished?task=rare&limit=2")
    rest = queue.api.ok("GET", f"{queue.path}/finished?task=rare&limit=2&before={first['next']}")
    assert [one["id"] for one in first["messages"] + rest["messages"]] == sent[4::-2]
    assert rest["next"] is None
    assert queue.broker.cli("message", "finished", "tasks", "run", "--task", "rare", "-n", "1")[0]["id"] == sent[4]


def test_the_list_says_which_task_is_slow_and_which_fails_with_what_and_since_when(queue):
    broker = queue.broker
    queue.register("export", "mail", {"task": "charge", "backoff_initial": "1h", "backoff_max": "1h"})
    queue.run("export", "ack", lasting="3s")
    queue.run("mail", "ack", lasting="100ms")
    queue.run("charge", "nack", code=502, reason="Timeout: gateway")
    since = queue.task("charge")["last_failure"]["at"]
    queue.run("charge", "nack", lasting="1s", code=503, reason="Unavailable: gateway")

    served = queue.api.ok("GET", "/v1/tasks")
    assert (names(served["tasks"]), served["total"]) == (["charge", "export", "mail"], 3)
    assert broker.cli("task", "list") == served["tasks"]
    assert names(broker.cli("task", "list", "--sort", "slowest")) == ["export", "charge", "mail"]
    slowest = text(broker, "task", "list", "--sort", "slowest", "-n", "1").splitlines()[1]
    assert slowest.startswith("export") and "3s (3s)" in slowest

    [failing] = broker.cli("task", "list", "--failing")
    assert picked(failing, "task", "failures_in_a_row", "failing_since", "retrying") == ("charge", 2, since, 2)
    row = text(broker, "task", "list", "--failing").splitlines()[1]
    assert row.startswith("charge") and row.endswith("503  Unavailable: gateway") and since[:10] in row
    assert served["tasks"][1]["points"] == []
    [export] = queue.api.ok("GET", "/v1/tasks?task=export&points=true")["tasks"]
    assert sum(point["acked"] for point in export["points"]) == export["recent"]["acked"] == 1


def test_running_jobs_and_live_workers_are_listed(queue):
    broker = queue.broker
    queue.register("export", "mail").register("mail", worker="w2", version="2.0")
    export, _ = queue.send("export"), queue.take()
    queue.advance("4s")
    mail, _ = queue.send("mail"), queue.take("w2")
    queue.advance("1s")

    running = queue.api.ok("GET", "/v1/running")["jobs"]
    assert [picked(job, "id", "task", "worker", "attempt", "max_attempts") for job in running] == [
        (export, "export", "w1", 1, 16),
        (mail, "mail", "w2", 1, 16),
    ]
    assert broker.cli("task", "running") == running
    assert picked(queue.api.ok("GET", "/v1/running?limit=1"), "jobs", "total") == (running[:1], 2)
    assert text(broker, "task", "running", "export").splitlines()[1].split()[:3] == ["export", "5s", "w1"]

    workers = queue.api.ok("GET", "/v1/workers")["workers"]
    assert sorted(picked(worker, "name", "version", "running", "tasks") for worker in workers) == [
        ("w1", "1.0", 1, ["export", "mail"]),
        ("w2", "2.0", 1, ["mail"]),
    ]
    assert broker.cli("task", "workers") == workers
    assert picked(queue.api.ok("GET", "/v1/workers?skip=1&limit=1"), "workers", "total") == (workers[1:], 2)
    [row] = text(broker, "task", "workers", "export").splitlines()[1:]
    assert row.split()[:2] == ["w1", "1.0"] and row.endswith("export, mail")


def test_one_task_is_paused_and_limited_until_it_follows_its_code_again(queue):
    broker = queue.broker
    queue.register({"task": "sync", "rate": "10/s"}, "mail")
    assert text(broker, "task", "pause", "sync") == "paused task sync of tasks/run\n"
    held, other = queue.send("sync"), queue.send("mail")
    assert [job["id"] for job in queue.take()] == [other]
    assert queue.take(wait="0s") == []
    assert names(queue.api.ok("GET", "/v1/tasks?problems=true")["tasks"]) == ["sync"]
    assert names(broker.cli("task", "list", "--problems")) == ["sync"]
    assert not broker.cli("subscription", "resume", "tasks/run", "--task", "sync")["paused"]
    assert [job["id"] for job in queue.take()] == [held]

    limits = "rate", "rate_per_day", "max_in_flight", "overridden"
    limited = broker.cli("task", "limit", "sync", "--rate", "500/day", "--concurrency", "2")
    assert picked(limited, *limits) == ("500/d", 500, 2, ["rate", "max_in_flight"])
    assert "set by an operator" in text(broker, "task", "show", "sync")
    assert picked(queue.control("sync", rate="none"), *limits)[:3] == (None, None, 2)
    assert queue.control("sync", max_in_flight=None)["max_in_flight"] is None
    assert picked(broker.cli("task", "limit", "sync", "--reset"), *limits) == ("10/s", 864_000, None, [])


@pytest.mark.parametrize(
    "fields",
    [
        {},
        {"task": "", "paused": True},
        {"task": "x" * 201, "paused": True},
        {"rate": "fast"},
        {"rate": "0/s"},
        {"rate": "2000000/s"},
        {"burst": 5},
        {"max_in_flight": 0},
        {"max_in_flight": 100_001},
        {"outage_max": "none"},
        {"outage_max": "31d"},
        {"outage_max_ms": 0},
        {"max_attempts": 3},
        {"pause": True},
    ],
)
def test_an_invalid_control_is_refused_and_leaves_no_task(queue, fields):
    queue.api.refused(400, "POST", f"{queue.path}/tasks/control", {"task": "sync"} | fields)
    assert queue.api.ok("GET", "/v1/tasks")["total"] == 0


def test_a_misspelled_or_ambiguous_name_changes_nothing(queue):
    broker = queue.broker
    queue.register("charge", "cleanup")
    Queue(broker, "reports").register("cleanup")
    verbs = ["show", "pause", "resume", "limit --rate 1/s", "retry", "running", "workers"]
    for command in [*(f"task {verb}" for verb in verbs), "subscription pause tasks run --task"]:
        done = broker.run(*command.split(), "chrage")
        assert done.returncode == 1 and 'did you mean "charge"?' in done.stderr, command
    done = broker.run("task", "pause", "cleanup")
    assert done.returncode == 2 and "reports/run, tasks/run" in done.stderr
    assert broker.run("task", "pause", "charge", "--queue", "reports").returncode == 1
    assert broker.run("task", "list", "--queue", "taks").returncode == 1
    queue.api.refused(404, "GET", "/v1/tasks?topic=tasks&subscription=missing")
    queue.api.refused(400, "GET", "/v1/tasks?subscription=run")
    assert [task["paused"] for task in broker.cli("task", "list")] == [False] * 3

    assert broker.cli("task", "pause", "cleanup", "--queue", "reports")["topic"] == "reports"
    assert broker.cli("task", "pause", "refund", "--queue", "tasks", "--new")["paused"]
    assert "check its name" in queue.control("chrage", paused=True)["warnings"][0]
    assert "warnings" not in queue.control("charge", paused=True)


def test_a_retry_ends_the_backoff_that_an_update_has_taken_over(queue):
    queue.register("index")
    queue.send("index", coalesce_key="a")
    [job] = queue.take()
    queue.api.ok("POST", f"{queue.path}/settle", [{"receipt": job["receipt"], "outcome": "nack", "delay": "1h"}])
    update = queue.send("index", coalesce_key="a")
    queue.send("index", coalesce_key="b", delay="1h")
    assert queue.take(wait="0s") == []
    assert queue.broker.cli("task", "retry", "index", "--waiting")["waiting"]["changed"] == 1
    assert [job["id"] for job in queue.take()] == [update]


def test_a_retry_warns_that_the_first_line_is_not_the_whole_error(queue):
    queue.register("charge").run("charge", "reject", reason="Error: declined\n    at charge (shop.js)")
    for flag, warns in [("--error", True), ("--error-shape", True), ("--error-contains", False)]:
        result = queue.broker.run("task", "retry", "charge", flag, "Error: declined", "--dry-run")
        assert (result.returncode, "with --error-contains" in result.stderr) == (0, warns)


def test_a_retry_takes_only_the_failures_of_its_task(queue):
    broker, hour = queue.broker, {"backoff_initial": "1h", "backoff_max": "1h"}
    queue.register({"task": "charge"} | hour, {"task": "charge.later"} | hour)
    timeout, declined = (queue.run("charge", "reject", reason=error) for error in ["Timeout", "Declined"])
    waiting = queue.run("charge", "nack")
    queue.run("charge.later", "reject", reason="Timeout")
    queue.run("charge.later", "nack")
    queue.send("charge", delay="1h")

    preview = broker.cli("task", "retry", "charge", "--waiting", "--dry-run")
    assert (preview["dead_letters"]["matched"], preview["waiting"]["matched"]) == (2, 1)
    done = broker.cli("task", "retry", "charge", "--error", "Timeout")
    assert (done["dead_letters"]["changed"], done["waiting"]) == (1, None)
    assert [job["id"] for job in queue.take()] == [timeout]
    assert text(broker, "task", "retry", "charge", "--waiting") == "made 1 message due\nredrove 1 of 1 dead letters\n"
    assert {queue.take()[0]["id"] for _ in range(2)} == {declined, waiting}
    assert queue.take(wait="0s") == []
    assert picked(queue.task("charge.later"), "dead", "retrying") == (1, 1)


def test_every_view_gives_the_true_attempts_and_show_gives_the_last_scheduled_job(queue):
    broker = queue.broker
    queue.register({"task": "report", "max_attempts": 3, "backoff_initial": "10s", "backoff_max": "1m"}, "other")
    for name, task in [("nightly", "report"), ("hourly", "other")]:
        schedule = {"topic": "tasks", "cron": "@yearly", "headers": {"millpond-task": task}}
        queue.api.ok("PUT", f"/v1/schedules/{name}", schedule)
    broker.cli("schedule", "run-now", "nightly")
    [job] = queue.take()
    queue.api.ok(
        "POST", f"{queue.path}/settle", [{"receipt": job["receipt"], "outcome": "reject", "reason": "no disk"}]
    )
    queue.run("report", "ack")

    [schedule] = broker.cli("task", "show", "report")["schedules"]
    assert picked(schedule, "name", "task") == ("nightly", "report")
    assert picked(schedule["last_job"], "id", "state") == (job["id"], "dead")
    lines = [" ".join(line.split()) for line in text(broker, "task", "show", "report").splitlines()]
    assert {"max attempts 3", "backoff from 10s up to 1m"} <= set(lines)
    assert lines[-1].startswith("nightly") and "dead" in lines[-1] and lines[-1].endswith("no disk")

    assert [queue.api.ok("GET", f"{queue.path}/messages/{at}/explain")["max_attempts"] for at in (0, 1)] == [3, 3]
    found = queue.api.ok("GET", "/v1/messages?topic=tasks")["messages"]
    assert [one["subscriptions"][0]["max_attempts"] for one in found] == [3, 3]
    assert "max attempts set by each task\n" in squeezed(text(broker, "subscription", "show", "tasks", "run"))
    broker.cli("subscription", "update", "tasks", "run", "--max-attempts", "2")
    assert "set by each task, but at most 2" in text(broker, "subscription", "show", "tasks", "run")
    assert queue.task("report")["max_attempts"] == 2


def squeezed(output):
    return "".join(" ".join(line.split()) + "\n" for line in output.splitlines())


@pytest.mark.parametrize("name", ODD_NAMES, ids=range(len(ODD_NAMES)))
def test_any_name_is_safe_to_print_and_its_remedies_work_in_a_shell(queue, name):
    broker = queue.broker
    queue.register(name, worker="w\x1b1", version="\x1b[2J")
    sent = queue.run(name, "reject", reason="bad\x1b[2J")
    queue.control(name, paused=True)
    shown = text(broker, "task", "show", "--", name)
    others = ["task list", "task list --failing", "task workers", "dead-letters list tasks run"]
    others += ["dead-letters show tasks run 0", "message explain tasks run 0", "message find"]
    for output in [shown, *(text(broker, *command.split()) for command in others)]:
        assert output.replace("\n", "").isprintable(), output

    remedies = [line for line in shown.splitlines() if line.startswith("      millpond ")]
    script = "\n".join([f'millpond() {{ "{broker.binary}" "$@"; }}', *remedies])
    done = subprocess.run(["bash", "-ec", script], env=broker.env(), capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    assert "bad" in done.stdout and "redrove 1 of 1" in done.stdout
    assert [job["id"] for job in queue.take()] == [sent]
    assert text(broker, "task", "running").replace("\n", "").isprintable()


def test_the_tasks_of_workers_that_do_not_register_are_counted_and_can_be_paused(queue):
    broker = queue.broker
    queue.run("charge", "reject")
    _, mail = queue.send("charge"), queue.send("mail")
    assert broker.cli("task", "list") == []
    assert "--queue" in broker.run("task", "pause", "charge").stderr
    counted = broker.cli("task", "list", "--queue", "tasks")
    assert [picked(task, "task", "ready", "dead") for task in counted] == [("charge", 1, 1), ("mail", 1, 0)]
    broker.cli("task", "pause", "charge", "--queue", "tasks")
    assert [job["id"] for job in queue.take()] == [mail]
    wait_until(lambda: names(broker.cli("task", "list")) == ["charge", "mail"])


def test_a_queue_whose_workers_do_not_register_gets_no_all_clear(queue):
    broker, named = queue.broker, ["--queue", "tasks"]
    queue.run("charge", "reject")
    queue.run("sync", "nack", delay="1h")
    queue.send("mail"), queue.take()
    for option in ("--problems", "--failing"):
        assert [line.split() for line in text(broker, "task", "list", option, *named).splitlines()[1:]] == [
            ["charge", "-", "0", "0", "0", "0", "1", *"------", "tasks/run"],
            ["sync", "-", "0", "0", "0", "1", "0", *"------", "tasks/run"],
        ]
    shown = [line.split() for line in text(broker, "task", "show", "charge", *named).splitlines()]
    assert [" ".join(words[:-1]) for words in shown if words[-1] == "-"] == [
        "state",
        "workers",
        "runnable",
        "last hour",
    ]
    for command in (["running"], ["running", "mail"], ["workers"]):
        assert "`millpond message list tasks run --state leased`" in broker.run("task", *command, *named).stderr
    warning = broker.run("task", "pause", "charge", *named).stderr
    assert "made tasks/run a queue of tasks" in warning and "knows only" not in warning
    assert "warning" not in broker.run("task", "running", "charge", *named).stderr


def test_a_page_has_the_longest_running_jobs_and_the_next_workers_of_all_queues(queue):
    other = Queue(queue.broker, "other")
    for one in (queue, other):
        one.register("a", "b").register("b", worker="w2")
    started = []
    for one, task in [(queue, "a"), (other, "b"), (queue, "b"), (queue, "a"), (queue, "b"), (queue, "b")]:
        started.append(one.send(task))
        one.take()
        one.advance("1s")
    for query, expected, total in [("limit=3", [0, 1, 2], 6), ("limit=2&task=b", [1, 2], 4), ("task=a", [0, 3], 2)]:
        page = queue.api.ok("GET", f"/v1/running?{query}")
        assert ([job["id"] for job in page["jobs"]], page["total"]) == ([started[at] for at in expected], total)
    for query, expected, total in [
        ("skip=1&limit=2", [("other", "w2", 0), ("tasks", "w1", 5)], 4),
        ("skip=1&task=a", [("tasks", "w1", 5)], 2),
    ]:
        page = queue.api.ok("GET", f"/v1/workers?{query}")
        assert ([picked(one, "topic", "name", "running") for one in page["workers"]], page["total"]) == (
            expected,
            total,
        )


def test_pages_cover_all_tasks_of_all_queues_in_order(queue):
    many = [f"task{number:03}" for number in range(450)]
    queue.register(*many)
    Queue(queue.broker, "alerts").register("page")
    pages = [queue.api.ok("GET", f"/v1/tasks?skip={skip}") for skip in (0, 200, 400, 600)]
    assert [(len(page["tasks"]), page["total"]) for page in pages] == [(200, 451), (200, 451), (51, 451), (0, 451)]
    assert [name for page in pages for name in names(page["tasks"])] == ["page", *many]
    assert names(queue.broker.cli("task", "list")) == ["page", *many]


def test_a_token_sees_the_tasks_that_it_may_read_or_consume_and_only_an_admin_controls_them(secured):
    for topic in ["tasks", "private"]:
        queue = Queue(secured, topic).register(f"of_{topic}")
        queue.send(f"of_{topic}")
        queue.take()
    control = "/v1/topics/tasks/subscriptions/run/tasks/control"
    for right in ["publish", "consume", "read", "admin"]:
        token = queue.api.ok("PUT", f"/v1/tokens/to-{right}", {"allow": [f"{right}:tasks"]})["token"]
        api, visible = Api(secured, token), [] if right == "publish" else ["tasks"]
        for route, field in [("tasks", "tasks"), ("workers", "workers"), ("running", "jobs")]:
            page = api.ok("GET", f"/v1/{route}")
            assert ([row["topic"] for row in page[field]], page["total"]) == (visible, len(visible)), (right, route)
            api.refused(403, "GET", f"/v1/{route}?topic=private")
            api.refused(403, "GET", f"/v1/{route}?topic=missing")
        assert "of_private" not in secured.run("task", "show", "of_privat", "--token", token).stderr
        shown = secured.run("task", "show", "of_tasks", "--token", token)
        assert (shown.returncode == 0, "left out" in shown.stderr) == (right != "publish", right == "consume")
        response = api.send("POST", control, {"task": "of_tasks", "paused": True})
        assert response.status_code == (200 if right == "admin" else 403)
    api.ok("POST", control, {"task": "of_tasks", "rate": "2/m", "max_in_flight": "none"})
    audited = audit_entries(secured, "actions.jsonl", "to-admin", 2)
    assert [picked(entry, "action", "target", "detail") for entry in audited] == [
        ("task.pause", "tasks/run", {"task": "of_tasks", "paused": True}),
        ("task.limit", "tasks/run", {"task": "of_tasks", "rate": "2/m", "max_in_flight": "none"}),
    ]


def test_an_operator_extends_the_outage_max_that_the_code_states(queue: Queue) -> None:
    queue.register({"task": "charge", "outage_max": "3d"}, {"task": "sync", "outage_max_ms": 5_000}, "mail")
    stated = [queue.task(name)["outage_max_ms"] for name in ("charge", "sync", "mail")]
    assert stated == [3 * 86_400_000, 5_000, 6 * 3_600_000]
    assert "outage max 5d" in text(queue.broker, "task", "limit", "charge", "--outage-max", "5d")
    assert "5d (set by an operator" in text(queue.broker, "task", "show", "charge")
    assert picked(queue.control("charge", outage_max="1m"), "outage_max_ms", "overridden") == (60_000, ["outage_max"])
    assert queue.control("charge", reset=True)["outage_max_ms"] == stated[0]


def test_a_malformed_queue_of_a_registration_fails_alone(broker):
    api = Queue(broker).api
    good = {"topic": "tasks", "subscription": "run", "tasks": [{"task": "charge"}]}
    bad = {"topic": "other", "subscription": "run", "tasks": [{"task": "mail", "breaker_codes": [0.5]}]}
    refused, registered = api.ok("POST", "/v1/workers", {"worker": "w1", "subscriptions": [bad, good]})["subscriptions"]
    assert (refused["registered"], refused["status"], registered["registered"]) == (False, 400, True)
    assert "breaker_codes" in refused["error"]["message"]


def test_numbered_takes_without_a_registration_leave_the_settings_of_tasks(queue: Queue) -> None:
    queue.register({"task": "charge", "max_attempts": 1})
    # The registered worker is away, as during a deployment.
    queue.advance("1m")
    queue.send("charge")
    source = {"topic": queue.topic, "subscription": "run"}
    take = {"count": 1, "subscriptions": [source], "worker": "script", "sequence": 1, "received": 0}
    [part] = queue.api.ok("POST", "/v1/take", take)["subscriptions"]
    [job] = part["messages"]
    queue.api.ok("POST", f"{queue.path}/settle", [{"receipt": job["receipt"], "outcome": "nack"}])
    task = queue.task("charge")
    assert (task["max_attempts"], task["dead"]) == (1, 1)
