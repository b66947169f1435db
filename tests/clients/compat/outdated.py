"""The assertions in each release's tests that pin a result which has since been corrected, and the tests that its own
library can no longer pass.

An entry of `OUTDATED` replaces one piece of text in a copy of the release, so the rest of that test still runs. It must
hold with the release's broker and with today's.
"""

from pathlib import Path

from harness import REPOSITORY

NODE_20 = REPOSITORY / "target/clients/runtimes/nodejs-20/bin/node"

# A send with a key of its own has an ID, which a broker before 0.6.0 shows among its headers.
SEND_ID = {'headers = dict(fields["headers"])': 'headers = fields["headers"] | {"millpond-send-id": None}'}
# From Python 3.14 on, an annotation is not evaluated before the task's first send.
LATE_ANNOTATION = {"lambda: app.task(opaque),": "lambda: app.task(opaque).send(None),"}
# Only a job's waits as a misfit use up its hour, so other releases cannot stand for them.
MISFITS_HOUR = {
    "for (let count = 0; count < 115; count++) {": 'await broker.drain(old, { advance: "3440s" }); while (false) {'
}
# A task is not listed as waiting while a worker tries its only job again, so both reasons must come from one response.
ONE_RESPONSE = {
    "wait_until(lambda: len(waiting()) == 2)": "reasons = wait_until(lambda: len(found := waiting()) == 2 and found)",
    'in waiting()["invoice"]': 'in reasons["invoice"]',
    'in waiting()["greet"]': 'in reasons["greet"]',
}
# The replacements that a release's own library needs too.
FOR_ANY_LIBRARY = LATE_ANNOTATION | ONE_RESPONSE

# By release and file: the outdated text, and its replacement.
OUTDATED: dict[str, dict[str, dict[str, str]]] = {
    "0.2.0": {
        # A suspect runs beside other jobs, so only the order of the events has changed.
        "test_sdk_worker.py": {
            'id=0)\n    assert activity(api)["counters"]["acked"] == 1\n': "id=0)\n",
            'order == [(name, number) for number in (1, 0, 2) for name in ("start", "end")]': (
                'sorted(order) == [(name, number) for name in ("end", "start") for number in range(3)]'
            ),
        },
        "sdk/typescript/worker.test.js": {
            'events, ["start before", "end before", "start suspect", "end suspect", "start after", "end after"]': (
                '(await until(() => events.includes("end suspect")), events.length), 6'
            ),
            # A blocked job keeps its lease for `abortTimeout`, and a lease that then runs out costs no attempt.
            '"3s", lease: "2s",': '"3s", abortTimeout: "1s", lease: "2s",',
            "return job.attempt === 1 &&": "return job.deliveries === 1 &&",
            "blockUntil(() => (job.attempt === 1 ? worker.stats.lost : curl(broker.api + BILLING).dead) > 0);": """
                if (job.deliveries === 1) return blockUntil(() => worker.stats.lost > 0);
                await until(() => worker.stats.acked === 1);
                const { nacked } = worker.stats;
                blockUntil(() => worker.stats.nacked > nacked);""",
        },
        "test_sdk_python.py": {
            # A `Path` is accepted.
            '"cannot be read from JSON": lambda: app.topic("paths", Path),': "",
            # There are further settings.
            "set(of_topic) == set(": "set(of_topic) <= set(",
            "union(*of_subscriptions) == set(": "union(*of_subscriptions) <= set(",
        },
        # A delay that has passed is accepted.
        "test_sdk_python_worker.py": {'"bad delay": "ValueError: after must be",': ""},
        # So are a priority beside a forwarded one, and a longer delay.
        "test_sdk_outbox.py": {
            '({"headers": {"mp-priority": "1"}, "priority": 2}, "is reserved"),': "",
            '{"delay": MONTH_S + 1}': '{"delay": 366 * 86_400 + 1}',
            **SEND_ID,
        },
    },
    "0.3.0": {
        # These three files expect refusals of what 0.2.0 accepted. Only `exactPayloads` still refuses such values.
        "sdk/outbox-async-schema.js": {"new Millpond()": "new Millpond({ exactPayloads: true })"},
        "sdk/typescript/payload.test.js": {
            '[run.outcome, others], ["ack", []]);': (
                'others, []); if (hasWarned && run.outcome === "reject") return; assert.equal(run.outcome, "ack");'
            ),
            'NaN, -Infinity, new Error("no"), /x/, Uint8Array.of(1), new Date(NaN), new ArrayBuffer': "new ArrayBuffer",
            "setUp(t);\n  const waits": 'setUp(t, "manual", { exactPayloads: true });\n  const waits',
            # Each problem has a warning of its own.
            "assert.equal(warnings.length, 1);": "assert.equal(warnings.length, 3);",
        },
        "test_sdk_python_worker.py": {
            'assert late.wait() == 1 and "before millpond is imported" in late.log': "late.kill()"
        },
        # A task's send may choose its attempts. The broker ends a job at their limit, without the worker's text.
        "test_sdk_python_tasks.py": {
            '"where the task is declared": lambda: add.options(max_attempts=3),': "",
            "add.options(max_attempts=3)  # type: ignore[call-overload]": "add.options(max_attempts=3)",
            "dead.error.splitlines()[0] for dead in remote": 'dead.error.split("\\n")[0] for dead in remote',
            '"the task fail has used up its 3 attempts"]': "errors[1]]",
            # A date needs no annotation.
            '"data.b would arrive as str": lambda: add.send(1, datetime.now(UTC)),': "",
            **LATE_ANNOTATION,
        },
        "test_sdk_outbox.py": SEND_ID,
        "test_sdk_tasks.py": ONE_RESPONSE,
        "test_sdk_typescript.py": {'// @ts-expect-error\n        greet.send({ name: "" },': 'greet.send({ name: "" },'},
        "sdk/typescript/tasks.test.js": {
            **MISFITS_HOUR,
            "[/where the task is declared/, () => add.send({ id: 1 }, { maxAttempts: 3 })],": "",
            '(await broker.drain(app))[0]?.reason, "the task fail has used up its 3 attempts"': (
                "(await broker.drain(app), await collect(fail.deadLetters())).length, 2"
            ),
        },
    },
    "0.4.0": {
        "sdk/typescript/tasks.test.js": MISFITS_HOUR,
        "test_sdk_outbox.py": SEND_ID,
        "test_sdk_python_tasks.py": LATE_ANNOTATION,
        "test_sdk_tasks.py": ONE_RESPONSE,
        # A worker takes fewer jobs only when a timeout is at risk.
        "sdk/typescript/loop.test.js": {
            "assert.ok(beside.slice(16).filter((count) => count < 4).length > 24, String(beside));": ""
        },
    },
    "0.5.0": {
        # In the newest versions of Node, the error of an aborted `fetch` has no callers.
        "test_sdk_job_logs.py": {'"typescript": ["node", ': f'"typescript": [{str(NODE_20)!r}, '},
        "sdk/typescript/tasks.test.js": MISFITS_HOUR,
        "test_sdk_outbox.py": SEND_ID,
        "test_sdk_python_tasks.py": LATE_ANNOTATION,
        # A draining worker finishes a job with steps.
        "test_flows_python_steps.py": {
            'not old.events("swallowed") and not old.events("value")': 'not old.events("swallowed")',
            """outcome="release", error="Stopped('shutdown')")""": 'outcome="ack")',
            'seen(new, "step", "step") == ["store"]': 'seen(old, "step", "step") == ["ocr", "store"]',
            'assert new.events("run") ==': 'assert old.events("run") + new.events("run") ==',
        },
        # A step may return whatever a task may return.
        "test_flows_python_eager.py": {
            '((1, 2), "would arrive as list, not tuple; .* type="),': "",
            '(scan(), "would arrive as dict, not Scan"),': "",
            '({1: 2}, "would lose its int keys"),': "",
        },
        # A save hands no job over. Only the end of a drain aborts a job, which repeats a step and costs a delivery.
        "sdk/typescript/steps.test.js": {
            "handedOver.opened.then(() => job.signal.aborted)": (
                'first.then(() => (void worker.stop({ drainTimeout: 0 }), once(job.signal, "abort")))'
            ),
            "[1, false, 1, 1]": '[1, "again", 1, 2]',
            "clearInterval(extending);": "clearInterval(extending); void worker.stop({ drainTimeout: 0 });",
            "[1, 1, 1]": "[1, 1, 2]",
        },
        "test_flows_typescript.py": {
            '"store a.pdf by new"': 'f"store a.pdf by {translator}"',
            'steps_of(old) == ["ocr", "translate"]': 'steps_of(old)[:2] == ["ocr", "translate"]',
            'steps_of(new) == ["store"]': 'steps_of(old)[2:] == ["store"]',
            '[{"event": "started", "attempt": 1, "deliveries": 1}]': "[]",
        },
    },
}

UVLOOP = "(leave_threads_for_others and uvloop)"
# The tests that fail with a release's own Python library on today's Python and packages, whichever broker serves them.
# They still run with today's library.
LIBRARY_FAULTS = {
    "0.3.0": [UVLOOP, "work_runs_under_gevent"],
    "0.4.0": [UVLOOP],
    "0.5.0": [UVLOOP, "holds_the_gil_until", "the_signal_for_stacks"],
}


def updated_files(release: str, directory: Path, *, own_library: bool = False) -> dict[Path, str]:
    """Returns the new text of each file in a release's `tests/clients` that has an outdated assertion."""
    files = {}
    for name, replacements in OUTDATED.get(release, {}).items():
        text = (directory / name).read_text()
        for old, new in replacements.items():
            assert text.count(old) == 1, f"{name} of {release} has this {text.count(old)} times: {old}"
            if not own_library or old in FOR_ANY_LIBRARY:
                text = text.replace(old, new)
        files[directory / name] = text
    return files
