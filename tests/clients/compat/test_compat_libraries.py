"""The latest release's programs keep working, and its libraries and broker work with today's.

The programs are the examples of its manual, and a few scenarios of documented behavior. They come from git, together
with the tests that start them. The release's other tests do not run, because they also pin what may change.
"""

import json
import os
import shutil
import subprocess
import sys
import sysconfig
import venv
from pathlib import Path

import pytest

from harness import CLIENTS, REPOSITORY
from releases import LATEST, RELEASED_BINARY, source_of

# By the release's test file, the tests that run its programs.
EXAMPLES = {
    "libraries/test_sdk_python.py": [
        "an_example_job_has_every_field",
        "the_readmes_commands_run_its_worker",
        "the_guides_workers_bill_its_orders",
        "the_guides_task_welcomes_its_users",
        "the_guides_test_of_a_delayed_job_passes",
        "the_tracing_example_continues_the_senders_trace",
    ],
    "libraries/test_sdk_typescript.py": [
        "the_first_examples_send_work_and_exit_at_sigterm",
        "the_test_example_passes",
        "the_task_example_welcomes_its_user",
        "the_tracing_example_continues_the_trace",
        "the_fetch_example_needs_nothing_of_node",
        "the_limits_example_keeps_its_job_while_its_service_is_down",
    ],
    "libraries/test_sdk_typescript_apps.py": [
        "the_nestjs_recipe_finishes_its_job_before_its_dependencies_close",
        "each_process_needs_only_the_token_that_the_manual_lists",
    ],
    "libraries/test_sdk_django.py": [
        "the_guides_code_is_the_shops_and_its_test_passes",
        "the_worker_runs_the_guides_task_of_that_framework",
    ],
    "libraries/test_sdk_outbox.py": [
        "the_guides_examples_place_their_orders",
        "the_guides_transactions_store_an_order_with_its_job",
    ],
    "libraries/test_sdk_handles.py": ["the_guides_example_gets_its_result_from_a_worker"],
    "libraries/test_sdk_clusters.py": ["the_guides_example_sends_to_its_second_cluster"],
    "libraries/test_sdk_manage.py": ["the_guides_examples_run_with_a_token_for_the_queue"],
    "celery_bridge/test_celery.py": ["one_command_starts_the_example"],
    "libraries/test_flow_guides.py": [
        "the_python_example_prints_what_the_guide_says",
        "the_typescript_example_does_the_same",
    ],
}
SCENARIOS = {
    "libraries/test_sdk_worker.py": [
        "each_ending_of_a_handler_has_its_outcome",
        "send_on_ack_publishes_once_and_only_with_the_ack",
    ],
    "libraries/test_sdk_publish.py": ["a_send_creates_its_topic_and_passes_every_option_on"],
    "libraries/test_sdk_declare.py": ["a_deployment_and_a_rollback_change_the_settings_and_the_schedules"],
    "libraries/test_sdk_tasks.py": ["tasks_share_a_queue_and_keep_their_own_attempts_and_timeouts"],
    "libraries/test_sdk_results.py": ["a_task_has_a_result_and_succeeds_once_whatever_it_returns"],
    "libraries/test_sdk_handles.py": [
        "a_result_has_its_type_and_every_other_end_its_error",
        "a_handle_follows_a_debounce",
    ],
    "libraries/test_sdk_homes.py": ["jobs_dead_letters_and_controls_cover_every_home"],
    "libraries/test_sdk_django.py": ["the_backend_behaves_as_the_tasks_framework_documents"],
    "celery_bridge/test_celery.py": ["chains_groups_and_chords_work"],
    "celery_bridge/test_celery_own_worker.py": ["inspect_and_events_follow_the_jobs"],
    "libraries/test_flows_python_steps.py": ["new_code_resumes_after_the_saved_steps"],
    "libraries/test_flows_python_pending_sends.py": ["a_stored_send_keeps_its_moment"],
    "libraries/test_flows_python_groups.py": ["retrying_a_failed_tree_repeats_only_the_failures"],
    "libraries/test_flows_typescript.py": ["a_group_is_stored_once_after_a_lost_response"],
}

pytestmark = pytest.mark.timeout(900)


def run(directory, *command, **env):
    done = subprocess.run(command, cwd=directory, env=os.environ | env, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def run_programs(directory, table, **env):
    targets = [f"{file}::test_{name}" for file, names in table.items() for name in names]
    # The release's tests would take that variable for the binary of the release before it.
    command = ["env", "--unset=RELEASED_BINARY", "python", "-m", "pytest", "--tb=short"]
    # None of them uses this plugin, which is slow to import.
    print(run(directory, *command, "-p", "no:schemathesis", *targets, **env))


@pytest.fixture
def tests(tmp_path):
    """The directory `tests/clients` in a copy of the release, with today's libraries installed."""
    source = source_of(LATEST)
    for name in [".ci", "docs", "examples", "sdk", "tests/clients"]:
        shutil.copytree(source / name, tmp_path / name)
    shutil.copy(source / "README.md", tmp_path)
    modules = tmp_path / "tests/clients/node_modules"
    modules.mkdir()
    for package in (CLIENTS / "node_modules").iterdir():
        (modules / package.name).symlink_to(package.resolve())
    (tmp_path / "examples/node_modules").symlink_to(modules)
    return modules.parent


def test_the_released_python_examples_type_check(tests):
    examples = [file for file in tests.glob("examples/python/*.py") if not file.name.startswith("test_")]
    run(tests, "mypy", "--cache-dir", os.devnull, *examples)


def test_the_released_typescript_examples_type_check(tests):
    project = tests / "examples.json"
    project.write_text('{"extends": "./tsconfig.json", "include": ["examples/*.ts", "../../examples/node-shop/*.js"]}')
    run(tests, "tsc", "--project", project)


@pytest.mark.parametrize("table", [EXAMPLES, SCENARIOS], ids=["examples", "scenarios"])
def test_the_released_programs_run_with_the_libraries(tests, table):
    run_programs(tests, table)


def test_the_released_libraries_work_with_the_broker(tests, tmp_path):
    typescript, python = tmp_path / "sdk/typescript", tmp_path / "sdk/python/src"
    (typescript / "node_modules").symlink_to(REPOSITORY / "sdk/typescript/node_modules")
    # The release was written for an older compiler and older types of Node, and has passed their checks.
    config = json.loads((typescript / "tsconfig.json").read_text())
    config["compilerOptions"] |= {"noCheck": True, "ignoreDeprecations": "6.0"}
    (typescript / "tsconfig.json").write_text(json.dumps(config))
    run(typescript, "node", "build.js")
    (tests / "node_modules/millpond").unlink()
    shutil.copytree(typescript, tests / "node_modules/millpond", ignore=shutil.ignore_patterns("node_modules"))

    # Some tests replace PYTHONPATH, so the library gets an environment of its own.
    venv.create(tmp_path / "venv", symlinks=True)
    packages = Path(sysconfig.get_path("purelib"))
    (tmp_path / "venv" / packages.relative_to(sys.prefix) / "released.pth").write_text(f"{python}\n{packages}\n")
    path = f"{tmp_path / 'venv/bin'}:{os.environ['PATH']}"
    assert str(python) in run(tests, "python", "-c", "import millpond; print(millpond.__file__)", PATH=path)
    run_programs(tests, SCENARIOS, PATH=path)


@pytest.mark.skipif(not RELEASED_BINARY, reason="run .ci/released")
def test_the_libraries_work_with_the_released_broker(tests):
    run_programs(tests, SCENARIOS, MILLPOND_BINARY=RELEASED_BINARY)
