"""Python, TypeScript and Rust share one queue. Each has a program in languages/, with three tasks of its own:

- `LANGUAGE.echo` takes the values of payloads.json. It returns them, and also the meaning that it saw in them.
- `LANGUAGE.hold` runs until the file `until` exists, and returns its language.
- `LANGUAGE.ping` has no arguments, and returns its language. After a deployment it also takes `dry_run`.

With the variable `RESUMES`, each also serves `resume`, which sends beside steps and saves, and fails in its first run.

Without an argument, a program works. Otherwise it takes a list of steps, and then reports the result of each. A step
sends a job of any language's `task`, or names one by its `id`. It first waits for the file `after`, if it has one.

A meaning is a value in a notation that needs none of the libraries' conversions: bytes as numbers, a time as
milliseconds since 1970, an integer as digits, and a float as its bits.
"""

import json
import sys
from collections import Counter

import millpond
import pytest

from harness import CLIENTS, wait_until
from http_support import Api
from sdk_support import RUST_PROGRAMS, environment, rust_environment, stored

SOURCES = CLIENTS / "languages"
COMMANDS = {
    "python": [sys.executable, SOURCES / "app.py"],
    "typescript": ["node", SOURCES / "app.js"],
    "rust": [RUST_PROGRAMS / "languages_app"],
}
LANGUAGES = list(COMMANDS)
PAYLOADS = json.loads((SOURCES / "payloads.json").read_text())
VECTORS = json.loads((SOURCES / "stored-sends.json").read_text())
QUEUE = "/v1/topics/tasks/subscriptions/run"


class Team:
    """Starts the programs against a broker or a cluster."""

    def __init__(self, programs, *brokers):
        self.api = Api(brokers[0])
        self._programs, self._env = programs, rust_environment(*brokers) | environment(*brokers)

    def start(self, language, steps=None, **env):
        arguments = [] if steps is None else [json.dumps(steps)]
        return self._programs.start([*COMMANDS[language], *arguments], self._env | env)

    def start_workers(self, **env):
        workers = {language: self.start(language, **env) for language in LANGUAGES}
        wait_until(lambda: self.api.send("GET", QUEUE).ok)
        return workers

    def publish(self, jobs):
        """Sends pairs of a task and a payload through the HTTP API, and returns their IDs."""
        batch = [{"payload": payload, "headers": {"millpond-task": task}} for task, payload in jobs]
        return [sent["id"] for sent in self.api.ok("POST", "/v1/topics/tasks/messages/batch", batch)["messages"]]

    def ledger(self):
        return self.api.ok("GET", QUEUE)["ledger"]

    def explain(self, offset):
        return self.api.ok("GET", f"{QUEUE}/messages/{offset}/explain")


def results(program):
    assert program.wait() == 0, program.log
    return program.events("results")[0]["results"]


def ids(program, event):
    return [one["id"] for one in program.events(event)]


def check_echoes(jobs, echoes):
    """Checks the results of pairs of a worker's language and a case."""
    expected = {}
    for language, case in jobs:
        returned = {} if language == "typescript" and "large" in case["meaning"] else case["meaning"]
        expected[language, case["name"]] = {"seen": case["meaning"], "returned": returned}
    assert dict(zip(expected, echoes, strict=True)) == expected


def test_each_payload_has_one_meaning_for_every_worker_and_every_reader_of_results(broker, programs):
    team = Team(programs, broker)
    team.start_workers()
    jobs = [(language, case) for language in LANGUAGES for case in PAYLOADS]
    sent = team.publish((f"{language}.echo", case["payload"]) for language, case in jobs)
    steps = [{"task": f"{language}.echo", "id": id} for (language, _), id in zip(jobs, sent, strict=True)]
    for reader in [team.start(language, steps) for language in LANGUAGES]:
        check_echoes(jobs, results(reader))


def test_a_job_from_the_command_line_runs_in_every_language(broker, programs):
    team = Team(programs, broker)
    team.start_workers()
    wait_until(lambda: len(team.api.ok("GET", "/v1/workers")["workers"]) == len(LANGUAGES))
    case = next(case for case in PAYLOADS if len(case["payload"]) > 2)
    for language in LANGUAGES:
        ping = broker.cli("task", "send", f"{language}.ping", "--max-attempts", "2", "--idempotency-key", "once")
        echo = broker.cli("task", "send", f"{language}.echo", case["payload"], "--delay", "10ms", "--key", "k")
        assert broker.cli("job", "wait", ping["id"])["result"] == language
        assert broker.cli("job", "wait", echo["id"])["state"] == "succeeded"


def test_each_language_sends_each_value_to_each_other_and_only_the_tasks_worker_gets_it(broker, programs):
    team, senders = Team(programs, broker), []
    workers = team.start_workers()
    for sender in LANGUAGES:
        # TypeScript cannot write such an integer. The test of deployments shows what becomes of one as text.
        cases = [case for case in PAYLOADS if sender != "typescript" or "large" not in case["meaning"]]
        jobs = [(language, case) for language in LANGUAGES for case in cases]
        steps = [{"task": f"{language}.echo", "arguments": case["meaning"]} for language, case in jobs]
        senders.append((jobs, team.start(sender, steps)))
    owned = {language: [] for language in LANGUAGES}
    for jobs, program in senders:
        check_echoes(jobs, results(program))
        for (language, _), id in zip(jobs, ids(program, "sent"), strict=True):
            owned[language].append(id)
    for language, worker in workers.items():
        assert sorted(ids(worker, "ran")) == sorted(owned[language])
    # A worker would release a foreign job, which would then be delivered again.
    assert {team.explain(offset)["deliveries"] for offset in range(sum(map(len, owned.values())))} == {1}


def test_an_idempotency_key_stores_one_job_of_each_task_whichever_languages_send_it(broker, programs):
    team = Team(programs, broker)
    workers = team.start_workers()
    steps = [{"task": f"{language}.ping", "key": "order-7 ü"} for language in LANGUAGES]
    senders = [team.start(language, steps) for language in LANGUAGES]
    assert [results(sender) for sender in senders] == [LANGUAGES] * 3
    for worker, *sends in zip(workers.values(), *(sender.events("sent") for sender in senders), strict=True):
        assert [sent["id"] for sent in sends] == ids(worker, "ran") * 3
        assert sorted(sent["duplicate"] for sent in sends) == [False, True, True]
    assert team.ledger()["entered"] == 3


def stored_sends(team, job):
    saved = team.api.ok("GET", f"/v1/messages/state?id={job.id}")["saved"]
    return {one["name"]: one["value"] for one in saved if one["name"].startswith("millpond:sends:")}


@pytest.mark.parametrize("first", LANGUAGES)
def test_a_library_stores_its_frozen_vectors_and_each_language_resumes_from_them(broker, programs, first):
    team = Team(programs, broker)
    resume = millpond.App(broker.url).queue("resumes").task(lambda padding: None, name="resume", remote=True)
    worker = team.start(first, RESUMES="1")
    jobs, large = {language: resume.send(0) for language in LANGUAGES}, resume.send(70_000)
    assert {job.wait(60).state for job in [*jobs.values(), large]} == {"dead"}
    assert {"fits": stored_sends(team, jobs[first]), "overflows": stored_sends(team, large)} == VECTORS[first]

    for language in sorted(LANGUAGES, key=lambda one: one != first):
        if language != first:
            assert worker.stop() == 0
            worker = team.start(language, RESUMES="1")
        assert jobs[language].retry() and large.retry()
        assert (jobs[language].wait(60).state, large.wait(60).state) == ("succeeded", "dead"), worker.log
        # Only the library that has stored a message recognizes its repeat.
        repeats = ["repeat"] * (1 if language == first else 2)
        texts = [json.loads(one["payload"])["text"] for one in stored(team.api, "notes")]
        assert sorted(texts) == sorted(["outside", "mail", "debounced", "follow-up", "part", "round", *repeats])
        # The next worker must create the queue for the stored group.
        team.api.ok("DELETE", "/v1/topics/notes?force=true")


def test_a_kill_of_the_leader_loses_no_job_and_no_worker_runs_or_fails_a_foreign_one(cluster, programs, tmp_path):
    team, killed, released = Team(programs, *cluster.members), tmp_path / "killed", tmp_path / "released"
    workers = team.start_workers()
    # It is always ready, so any take that is not limited to its worker's tasks would get it.
    team.publish([("cobol.ping", "{}")])
    holds = [{"task": f"{language}.hold", "arguments": {"until": str(released)}} for language in LANGUAGES] * 7
    pings = [{"task": f"{language}.ping", "after": str(killed)} for language in LANGUAGES] * 7
    senders = [team.start(language, holds + pings) for language in LANGUAGES]
    for sender in senders:
        sender.wait_for("sent", len(holds))
    # Each worker runs some of its 21 jobs, and has no slot for the rest.
    for worker in workers.values():
        worker.wait_for("ran", 8)
    assert team.explain(0)["deliveries"] == 0

    cluster.leader().kill()
    killed.touch()
    released.touch()
    assert [results(sender) for sender in senders] == [LANGUAGES * 14] * 3
    for place, (language, worker) in enumerate(workers.items()):
        owned = [id for sender in senders for id in ids(sender, "sent")[place::3]]
        assert len(set(owned)) == 42 and set(ids(worker, "ran")) == set(owned), language
        assert worker.process.poll() is None
    # The others' first take from the new leader precedes their registration. They release what is not theirs.
    assert "this worker has no task" not in workers["rust"].log
    team.api = Api(cluster.leader())
    assert {team.explain(offset)["failures"] for offset in range(1 + 3 * 42)} == {0}
    ledger = team.ledger()
    assert (ledger["entered"], ledger["acked"], ledger["unfinished"]) == (1 + 3 * 42, 3 * 42, 1)


@pytest.fixture
def team(start_broker, programs):
    """A team whose broker has a manual clock."""
    return Team(programs, start_broker(args=["--manual-clock"]))


def wait_until_postponed(team, count):
    """Waits until each of this many jobs waits for a later time, or is dead."""

    def are_postponed():
        shown = team.api.ok("GET", QUEUE)
        ledger = shown["ledger"]
        return not shown["in_flight"] + shown["runnable"] and ledger["unfinished"] + ledger["dead_lettered"] == count

    wait_until(are_postponed)


def advance(team):
    team.api.ok("POST", "/v1/clock/advance", {"by_ms": 30_000})


def test_an_unknown_argument_from_any_language_waits_for_the_deployment_that_knows_it(team):
    old = team.start_workers()
    steps = [{"task": f"{language}.ping", "arguments": {"dry_run": True}} for language in LANGUAGES]
    senders = [team.start(language, steps, DEPLOYED="1") for language in LANGUAGES]
    wait_until_postponed(team, 9)
    assert {team.explain(offset)["failures"] for offset in range(9)} == {0}
    for worker in old.values():
        wait_until(lambda worker=worker: "dry_run" in worker.log)
        assert not worker.events("ran")
        assert worker.stop() == 0, worker.log

    team.start_workers(DEPLOYED="1")
    advance(team)
    assert [results(sender) for sender in senders] == [[f"{language}, dry run" for language in LANGUAGES]] * 3


MISFITS = [
    '{"integer": "9007199254740993"}',
    '{"integer": 1.5}',
    '{"data": [0, 255]}',
    '{"time": "tomorrow"}',
    '{"dry_run": true}',
    "[7]",
]
# Python ignores an unknown field inside a dataclass.
NESTED_MISFIT = '{"order": {"paid": true, "lines": [], "tags": {}, "dry_run": true}}'


def test_arguments_that_never_fit_are_not_run_and_end_as_whole_dead_letters_after_an_hour(team):
    workers = team.start_workers()
    jobs = [(f"{language}.echo", payload) for language in LANGUAGES for payload in MISFITS]
    jobs += [("typescript.echo", NESTED_MISFIT), ("rust.echo", NESTED_MISFIT)]
    team.publish(jobs)
    for step in range(130):
        wait_until_postponed(team, len(jobs))
        dead = team.api.ok("GET", f"{QUEUE}/dead")
        assert step >= 115 or not dead
        advance(team)
    assert Counter(letter["payload"] for letter in dead) == Counter(payload for _, payload in jobs)
    assert {letter["reason"] for letter in dead} == {"undecodable"}
    assert not any(worker.events("ran") for worker in workers.values())
