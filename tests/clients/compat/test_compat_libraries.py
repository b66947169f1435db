"""Each release's examples, scenario programs and libraries keep working. Its own tests, taken from git, check them.

The gate runs the oldest and the newest release, as those between them repeat the same scenarios. It leaves out a
program while the newest release or today's tests have an identical copy, because that copy runs.
`.ci/released` names a release's binary, and then all of that release's library tests run.
"""

import ast
import json
import os
import re
import shutil
import subprocess
import sys
import sysconfig
import venv
from functools import cache
from pathlib import Path

import pytest

from harness import CLIENTS, REPOSITORY, Broker, free_address, wait_until
from http_support import Api
from outdated import LIBRARY_FAULTS, updated_files
from releases import RELEASED_BINARY, RELEASES, TESTED, has_tasks, source_of
from sdk_support import environment

RUN = TESTED if RELEASED_BINARY else [RELEASES[0], RELEASES[-1]]

# The tables below give a test as `AREA::NAME`, for `test_NAME` in `test_sdk_AREA.py` or `test_AREA.py`, with the files
# of its programs. A release that lacks a test leaves it out.
PYTHON_SHOP = [
    f"examples/python/{name}.py" for name in ["shop", "checkout", "embedded", "place_order", "django_orders"]
]
DJANGO = ["../../examples/django-shop/**/*.py", "../../docs/use/django.md"]
MANAGE = "../../docs/use/manage-jobs.md"
PYTHON_FLOWS = ["flows_python_*.py"]
# These run with today's libraries, and with the release's own.
SCENARIOS = {
    "worker::each_ending_of_a_handler_has_its_outcome": ["sdk/scenario.*"],
    "worker::send_on_ack_publishes_once_and_only_with_the_ack": ["sdk/scenario.*"],
    "publish::a_send_creates_its_topic_and_passes_every_option_on": ["sdk/scenario.*"],
    "results::a_task_has_a_result_and_succeeds_once_whatever_it_returns": ["sdk/results.*"],
    "handles::a_result_has_its_type_and_every_other_end_its_error": ["test_sdk_handles.py"],
    "handles::a_handle_follows_a_debounce": ["test_sdk_handles.py"],
    "typescript::the_node_tests_pass[handles]": ["sdk/typescript/handles.test.js", "sdk/typescript/support.js"],
    "django::the_backend_behaves_as_the_tasks_framework_documents": ["sdk/django_tasks_project.py"],
    "celery::chains_groups_and_chords_work": ["celery_jobs.py"],
    "flows_python_steps::new_code_resumes_after_the_saved_steps": PYTHON_FLOWS,
    "flows_python_groups::retrying_a_failed_tree_repeats_only_the_failures": PYTHON_FLOWS,
    "flows_typescript::a_group_is_stored_once_after_a_lost_response": ["sdk/typescript/flows-app.ts"],
}
# These run only with today's libraries.
EXAMPLES = {
    "python::an_example_job_has_every_field": [],
    "python::the_readmes_commands_run_its_worker": ["../../README.md"],
    "python::the_guides_workers_bill_its_orders": PYTHON_SHOP,
    "python::the_guides_task_welcomes_its_users": ["examples/python/mail.py", "examples/python/signup.py"],
    "python::the_tracing_example_continues_the_senders_trace": ["examples/python/tracing.py"],
    "outbox::the_guides_examples_place_their_orders": [*PYTHON_SHOP, "examples/typescript_outbox.ts"],
    "declare::a_deployment_and_a_rollback_change_the_settings_and_the_schedules": ["sdk/declare.*"],
    "tasks::tasks_share_a_queue_and_keep_their_own_attempts_and_timeouts": ["sdk/tasks.*"],
    "handles::the_guides_example_gets_its_result_from_a_worker": ["../../docs/use/handles.md", MANAGE],
    "clusters::the_guides_example_sends_to_its_second_cluster": ["../../docs/use/several-clusters.md"],
    "django::the_guides_code_is_the_shops_and_its_test_passes": DJANGO,
    "django::the_worker_runs_the_guides_task_of_that_framework": DJANGO,
    "typescript::the_first_examples_send_work_and_exit_at_sigterm": ["examples/*_send.ts", "examples/*_worker.ts"],
    "typescript::the_test_example_passes": ["examples/*_shop*.ts", "examples/*_tasks*.ts"],
    "typescript::the_task_example_welcomes_its_user": ["examples/*_signup.ts", "examples/*_tasks.ts"],
    "typescript::the_tracing_example_continues_the_trace": ["examples/*_tracing.ts"],
    "typescript::the_fetch_example_needs_nothing_of_node": ["examples/*_fetch.ts"],
    "typescript::the_limits_example_keeps_its_job_while_its_service_is_down": ["examples/*_limits.ts"],
    "typescript_apps::the_nestjs_recipe_finishes_its_job_before_its_dependencies_close": ["examples/nestjs*.ts"],
    "typescript_apps::each_process_needs_only_the_token_that_the_manual_lists": ["sdk/tokens.js"],
    "homes::jobs_dead_letters_and_controls_cover_every_home": ["sdk/homes.*"],
    "manage::the_guides_examples_run_with_a_token_for_the_queue": [MANAGE],
    "celery::one_command_starts_the_example": ["../../examples/celery-shop/*.py", "../../examples/celery-shop/run"],
    "celery_own_worker::inspect_and_events_follow_the_jobs": ["celery_jobs.py", "celery_support.py"],
    "flow_guides::the_python_example_prints_what_the_guide_says": [
        "examples/python/albums.py",
        "examples/*/invoices.py",
    ],
    "flow_guides::the_typescript_example_does_the_same": ["examples/albums.ts", "examples/invoices.ts"],
    "flows_typescript::the_node_tests_pass[groups]": ["sdk/typescript/groups.test.js", "sdk/typescript/support.js"],
    "flows_typescript::the_node_tests_pass[steps]": ["sdk/typescript/steps.test.js", "sdk/typescript/support.js"],
    "runtimes::python_jobs_get_the_loop_and_the_context_of_the_import": [],
}
PROGRAMS = SCENARIOS | EXAMPLES
TYPED = {
    "python": ["examples/python/*.py", "sdk/*.py"],
    "typescript": ["examples/*.ts", "sdk/**/*.js", "../../examples/node-shop/*.js"],
}

# These test the version number or the memory use.
NOT_PROMISED = ["the_package_has", "memory_stays_flat"]

HOOKED_WORKER = """
import os, millpond

app = millpond.App()
app.task(name="fail", max_attempts=1)(lambda: 1 / 0)
app.on_settled(lambda job, outcome, error: os.write(1, b'{"event": "settled", "outcome": "%b"}\\n' % outcome.encode()))
"""
ORDERED_WORKERS = {
    "python": """
import asyncio, millpond

app = millpond.App()
app.queue("tasks", task_order="fair", lease=%d).task(name="greet")(lambda: print('{"event": "greet"}', flush=True))
asyncio.run(app.work())
""",
    "typescript": """
const app = new (require("millpond").Millpond)();
app.queue("tasks", { taskOrder: "fair", lease: "%ds" }).task("greet").work(() => console.log('{"event": "greet"}'));
""",
}

pytestmark = pytest.mark.timeout(3600 if RELEASED_BINARY else 600)


def run(directory, *command, **env):
    done = subprocess.run(command, cwd=directory, env=os.environ | env, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def run_tests(directory, chosen, excluded, **env):
    """Runs the chosen library tests, or with `.ci/released` all of them, except those whose names are excluded."""
    targets = [f"{file_of(area)}::test_{name}" for area, name in (test.split("::") for test in chosen)]
    if RELEASED_BINARY:
        targets = files_of(directory, ["test_sdk_*.py", "test_flows_*.py"])
    selection = f"not ({' or '.join(NOT_PROMISED + excluded)})"
    # The release's tests would take that variable for the binary of the release before it.
    command = ["env", "--unset=RELEASED_BINARY", "python", "-m", "pytest", "--tb=short"]
    # No library test uses this plugin, which is slow to import.
    command += ["-p", "no:schemathesis"]
    if RELEASED_BINARY:
        # They spend most of their time waiting.
        command += ["--numprocesses", "5", "--dist", "worksteal"]
    print(run(directory, *command, "-k", selection, *targets, **env))


def file_of(area):
    return f"test_{area}.py" if area.startswith(("celery", "flow")) else f"test_sdk_{area}.py"


def directory_of(release):
    return source_of(release) / "tests/clients"


@cache
def code_of(directory, test):
    """Returns the code of a test and of its helpers, without comments and layout, or None if there is no such test."""
    area, name = test.partition("[")[0].split("::")
    file = directory / file_of(area)
    nodes = ast.parse(file.read_text()).body if file.exists() else []
    own = [node for node in nodes if getattr(node, "name", "") == f"test_{name}"]
    helpers = [node for node in nodes if not getattr(node, "name", "").startswith("test_")]
    return list(map(ast.dump, own + helpers)) if own else None


def excuse_outdated(release, tests, *, own_library=False):
    for file, text in updated_files(release, tests, own_library=own_library).items():
        file.write_text(text)


def files_of(directory, patterns):
    return [file.relative_to(directory) for pattern in patterns for file in sorted(directory.glob(pattern))]


def present(release, table):
    """Returns the tests of a table that the release has. One with a parameter exists if its first file does."""
    own = directory_of(release)
    return [test for test in table if code_of(own, test) and ("[" not in test or files_of(own, table[test][:1]))]


def has_later_copy(release, patterns, test=None):
    """Returns whether the newest release or today's tree has these files, and this test, exactly as the release has."""
    own = directory_of(release)
    files = files_of(own, patterns)

    def read(directory):
        contents = [(directory / file).exists() and (directory / file).read_bytes() for file in files]
        return contents, test and code_of(directory, test)

    later = RELEASES[RELEASES.index(release) + 1 :][-1:]
    return read(own) in map(read, [CLIENTS, *map(directory_of, later)])


@pytest.fixture(params=RUN)
def release(request):
    return request.param


@pytest.fixture
def tests(release, tmp_path):
    """The directory `tests/clients` in a copy of the release, with today's libraries installed."""
    source = source_of(release)
    for name in [".ci", "docs", "examples", "sdk", "tests/clients"]:
        if (source / name).exists():
            shutil.copytree(source / name, tmp_path / name)
    shutil.copy(source / "README.md", tmp_path)
    modules = tmp_path / "tests/clients/node_modules"
    modules.mkdir()
    for package in (CLIENTS / "node_modules").iterdir():
        (modules / package.name).symlink_to(package.resolve())
    if (tmp_path / "examples").exists():
        (tmp_path / "examples/node_modules").symlink_to(modules)
    return modules.parent


def test_the_tables_name_tests_and_files_that_a_release_has():
    """A name that matches nothing would silently leave a program out."""
    assert {test for release in RELEASES for test in present(release, PROGRAMS)} == set(PROGRAMS)
    directories = list(map(directory_of, RELEASES))
    for patterns in (PROGRAMS | TYPED).values():
        for pattern in patterns:
            assert any(files_of(directory, [pattern]) for directory in directories), pattern


@pytest.mark.parametrize("release", TESTED)
def test_each_outdated_assertion_is_in_its_release_once(release):
    assert all(text != file.read_text() for file, text in updated_files(release, directory_of(release)).items())


@pytest.mark.parametrize("language", TYPED)
def test_the_released_programs_type_check_with_the_libraries(release, tests, language):
    if not RELEASED_BINARY and has_later_copy(release, TYPED[language]):
        pytest.skip("identical programs are checked")
    if language == "python":
        programs = [file for file in files_of(tests, TYPED[language]) if not file.name.startswith("test_")]
        run(tests, "mypy", "--cache-dir", os.devnull, *programs)
    else:
        run(tests, "tsc")


def test_the_released_programs_run_with_the_libraries(release, tests):
    promised = present(release, PROGRAMS)
    chosen = [test for test in promised if not has_later_copy(release, [*PROGRAMS[test], "sdk_support.py"], test)]
    if not RELEASED_BINARY and not chosen:
        pytest.skip("identical programs run")
    excuse_outdated(release, tests)
    run_tests(tests, chosen, [])


def test_the_released_libraries_work_with_the_broker(release, tests, tmp_path):
    typescript, python = tmp_path / "sdk/typescript", tmp_path / "sdk/python/src"
    (typescript / "node_modules").symlink_to(REPOSITORY / "sdk/typescript/node_modules")
    run(typescript, "node", "build.js")
    (tests / "node_modules/millpond").unlink()
    shutil.copytree(typescript, tests / "node_modules/millpond", ignore=shutil.ignore_patterns("node_modules"))

    # Some tests replace PYTHONPATH, so the library gets an environment of its own.
    venv.create(tmp_path / "venv", symlinks=True)
    packages = Path(sysconfig.get_path("purelib"))
    (tmp_path / "venv" / packages.relative_to(sys.prefix) / "released.pth").write_text(f"{python}\n{packages}\n")
    # The installed command would check against today's library.
    (mypy := tmp_path / "venv/bin/mypy").write_text('#!/bin/sh\nexec python -m mypy --cache-dir /dev/null "$@"\n')
    mypy.chmod(0o755)
    # The workers of 0.5.0 start only on Node 20.
    path = f"{tmp_path / 'venv/bin'}:{REPOSITORY}/target/clients/runtimes/nodejs-20/bin:{os.environ['PATH']}"
    assert str(python) in run(tests, "python", "-c", "import millpond; print(millpond.__file__)", PATH=path)
    excuse_outdated(release, tests, own_library=True)
    run_tests(tests, present(release, SCENARIOS), LIBRARY_FAULTS.get(release, []), PATH=path)


def test_a_worker_of_0_3_0_beside_a_new_one_still_tells_its_hooks_of_a_reject(broker, programs, tmp_path):
    (tmp_path / "hooked.py").write_text(HOOKED_WORKER)
    api, command = Api(broker), [sys.executable, "-m", "millpond", "work", "hooked"]
    new = programs.start(command, environment(broker))
    old = programs.start(command, environment(broker) | {"PYTHONPATH": str(source_of("0.3.0") / "sdk/python/src")})
    wait_until(lambda: {bool(one["library"]) for one in api.ok("GET", "/v1/workers")["workers"]} == {True, False}, 60)

    def have_both_settled():
        api.ok("POST", "/v1/topics/tasks/messages/batch", [{"payload": "{}", "headers": {"millpond-task": "fail"}}] * 5)
        return old.events("settled") and new.events("settled")

    wait_until(have_both_settled, 60)
    assert [{event["outcome"] for event in one.events("settled")} for one in (old, new)] == [{"reject"}] * 2


def start_ordered_worker(programs, language, lease_s, env):
    runner = [sys.executable, "-c"] if language == "python" else ["node", "--eval"]
    return programs.start(
        [*runner, ORDERED_WORKERS[language] % lease_s], env | {"NODE_PATH": str(CLIENTS / "node_modules")}
    )


@pytest.mark.parametrize("language", ORDERED_WORKERS)
def test_a_worker_creates_its_queue_although_the_feature_level_forbids_its_order(broker, proxy, programs, language):
    text = "the settings of tasks need feature level 4; upgrade every member, and run `millpond cluster upgrade`"
    refusal = 400, json.dumps({"code": 47, "class": "request_fatal", "message": text}).encode()
    proxy.faults["run"] = [lambda forward: refusal if b"task_order" in proxy.last_body else forward()] * 10
    worker = start_ordered_worker(programs, language, 7, environment(proxy))
    wait_until(lambda: proxy.bodies("take"), 60)
    assert len(proxy.faults["run"]) <= 8
    assert Api(broker).ok("GET", "/v1/topics/tasks/subscriptions/run")["config"]["lease_ms"] == 7_000
    assert worker.stop() == 0


@pytest.mark.parametrize("language", ORDERED_WORKERS)
def test_a_token_that_could_only_consume_a_queue_may_also_register_with_it(secured, programs, language):
    api = Api(secured)
    api.ok("PUT", "/v1/topics/tasks")
    api.ok("PUT", "/v1/topics/tasks/subscriptions/run", {"max_attempts": 65_535, "max_deliveries": 1_000_000})
    api.ok("POST", "/v1/topics/tasks/messages?header=millpond-task=greet", b"{}")
    token = secured.cli("token", "create", "worker", "--allow", "consume:tasks")["token"]
    worker = start_ordered_worker(programs, language, 7, environment(secured) | {"MILLPOND_TOKEN": token})
    worker.wait_for("greet")
    assert [(one["library"].split()[0], one["tasks"]) for one in api.ok("GET", "/v1/workers")["workers"]] == [
        (language, ["greet"])
    ]
    assert worker.stop() == 0


@pytest.mark.skipif(not RELEASED_BINARY, reason="run .ci/released")
@pytest.mark.parametrize("language", ORDERED_WORKERS)
@pytest.mark.parametrize("is_replaced", [False, True], ids=["released_broker", "cluster_at_its_level"])
def test_a_task_order_costs_no_other_setting_before_an_upgrade(
    tmp_path, only_loopback, programs, request, language, is_replaced
):
    peer = free_address()
    broker = Broker(tmp_path / "broker", args=["--peer-listen", peer])
    request.addfinalizer(broker.kill)
    today, broker.binary = broker.binary, RELEASED_BINARY
    broker.cli(
        "cluster", "init", "--config", str(broker.config), "--advertise", broker.listen, "--peer-advertise", peer
    )
    broker.start()
    if Api(broker).ok("GET", "/v1/whoami").get("api_level") != 3:
        pytest.skip("only 0.3.0 has declarations and no order of tasks")
    if is_replaced:
        if broker.cli("cluster", "status")["level"] != 3:
            pytest.skip("this binary founds its cluster at another level than 0.3.0")
        wait_until(lambda: broker.run("topic", "create", "first").returncode == 0)
        broker.stop()
        broker.binary = today
        broker.start()
    api = Api(broker)
    # The first worker creates the queue, and the second changes it.
    for lease_s in (7, 9):
        worker = start_ordered_worker(programs, language, lease_s, environment(broker))
        wait_until(lambda worker=worker: re.search("task_order|taskOrder", worker.log), 60)
        api.ok("POST", "/v1/topics/tasks/messages?header=millpond-task=greet", b"{}")
        worker.wait_for("greet")
        assert api.ok("GET", "/v1/topics/tasks/subscriptions/run")["config"]["lease_ms"] == 1_000 * lease_s
        assert worker.stop() == 0


@pytest.mark.skipif(not RELEASED_BINARY, reason="run .ci/released")
def test_the_libraries_work_with_the_released_broker(release, tests):
    # That test counts takes, and would include the one with which a worker finds that `/v1/take` is missing.
    excluded = [] if has_tasks(release) else ["takes_only_for_its_free_slots"]
    excuse_outdated(release, tests)
    run_tests(tests, [], excluded, MILLPOND_BINARY=RELEASED_BINARY)
