"""The TypeScript library inside an application: beside computing jobs, telemetry, a hot reload and NestJS."""

import os
import re
import signal
import subprocess

import pytest

from harness import CLIENTS, EXAMPLES
from http_support import Api
from sdk_support import blocks, environment

pytestmark = pytest.mark.timeout(300)


def run(*command, **env):
    done = subprocess.run(command, cwd=CLIENTS, env=os.environ | env, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


@pytest.mark.parametrize("name", ["calls", "loop", "telemetry"])
def test_the_node_tests_pass(name):
    assert re.search(r"^# pass [1-9]", run("node", "--test-reporter=tap", f"sdk/typescript/{name}.test.js"), re.M)


def test_each_process_needs_only_the_token_that_the_manual_lists(secured):
    roles = {
        "sender": ["publish:tasks"],
        "reader": ["publish:tasks", "read:tasks"],
        "admin": ["admin:tasks"],
        "runner": ["consume:tasks", "publish:tasks"],
        "mourner": ["admin:tasks", "consume:tasks.run.dead"],
    }
    tokens = [
        secured.run("token", "new", f"app-{role}", *(f"--allow={scope}" for scope in scopes)).stdout.strip()
        for role, scopes in roles.items()
    ]
    run("node", "sdk/tokens.js", *tokens, MILLPOND_API=secured.url)


def test_the_nestjs_recipe_finishes_its_job_before_its_dependencies_close(broker, tmp_path):
    recipe, main = blocks("docs/use/nestjs.md", "ts")
    assert recipe == (EXAMPLES / "nestjs.ts").read_text()
    (tmp_path / "node_modules").symlink_to((CLIENTS / "node_modules").resolve())
    (tmp_path / "package.json").write_text('{"type": "module"}')
    (tmp_path / "main.js").write_text(main)
    run("esbuild", *EXAMPLES.glob("nestjs*.ts"), f"--outdir={tmp_path}", "--platform=node")
    command, env = ["node", tmp_path / "main.js"], os.environ | environment(broker)
    with subprocess.Popen(command, env=env, stdout=subprocess.PIPE, text=True) as worker:
        try:
            assert worker.stdout
            lines = (line for line in worker.stdout if "[Nest]" not in line)
            assert next(lines) == "sending to ada@example.com\n"
            worker.terminate()
            assert (list(lines), worker.wait()) == (["sent\n", "closed\n"], -signal.SIGTERM)
        finally:
            worker.kill()
    assert Api(broker).ok("GET", "/v1/topics/tasks/subscriptions/run/counts")["succeeded"] == 1
