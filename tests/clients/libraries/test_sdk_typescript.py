"""What only the TypeScript library has: its module formats, bundling, its test fixture, and its guide."""

import json
import os
import re
import shutil
import signal
import socket
import subprocess
import tomllib

import pytest

from harness import CLIENTS, EXAMPLES, REPOSITORY, wait_until
from http_support import BILLING, Api
from sdk_support import blocks, environment

PACKAGE = CLIENTS / "node_modules/millpond"
TRACE = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01"


@pytest.fixture
def project(tmp_path):
    """An application's directory, with the installed packages and the guide's examples."""
    (tmp_path / "node_modules").mkdir()
    for package in ["millpond", "zod", "@opentelemetry"]:
        (tmp_path / "node_modules" / package).symlink_to((CLIENTS / "node_modules" / package).resolve())
    (tmp_path / "package.json").write_text('{"type": "module"}')
    run(tmp_path, "esbuild", *EXAMPLES.glob("typescript_*.ts"), "--outdir=.", "--platform=node", "--log-level=warning")
    return tmp_path


@pytest.fixture
def start():
    """A function that starts a Node program for a broker. The test's end kills it."""
    processes = []

    def start(broker, script):
        env = os.environ | environment(broker)
        processes.append(subprocess.Popen(["node", script], env=env, stdout=subprocess.PIPE, text=True))
        return processes[-1]

    yield start
    for process in processes:
        process.kill()
        process.communicate()


def run(directory, *command, **env):
    done = subprocess.run(command, cwd=directory, env=os.environ | env, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def evaluate(directory, source, **env):
    return run(directory, "node", "--input-type=module", "--eval", source, **env)


@pytest.mark.timeout(300)
@pytest.mark.parametrize(
    "name", ["client", "clusters", "failures", "fixture", "handles", "host", "payload", "policies", "tasks", "worker"]
)
def test_the_node_tests_pass(name):
    assert re.search(
        r"^# pass [1-9]", run(CLIENTS, "node", "--test-reporter=tap", f"sdk/typescript/{name}.test.js"), re.M
    )


def test_the_package_has_the_workspace_version_and_no_dependency():
    package = json.loads((PACKAGE / "package.json").read_text())
    workspace = tomllib.loads((REPOSITORY / "Cargo.toml").read_text())["workspace"]["package"]
    assert (package["version"], package["license"]) == (workspace["version"], workspace["license"])
    assert [key for key in package if key.lower().endswith("dependencies")] == ["devDependencies"]
    assert (PACKAGE / "LICENSE").read_text() == (REPOSITORY / "LICENSE").read_text()


def test_an_import_loads_few_modules():
    assert 3 <= len(list(PACKAGE.glob("dist/esm/**/*.js"))) < 10


def test_the_guide_shows_the_example_files():
    pages = ["docs/use/typescript.md", "docs/use/library-topics.md", "sdk/typescript/REFERENCE.md"]
    shown = [block for page in pages for block in blocks(page, "ts")]
    files = {path.name: path.read_text() for path in EXAMPLES.glob("typescript_*.ts")}
    del files["typescript_outbox.ts"]
    assert "/typescript_outbox.ts)" in (REPOSITORY / "docs/use/outbox.md").read_text()
    assert sorted(shown) == sorted(files.values())
    # The guide's lines on a temporary broker are an excerpt of a test.
    page = (REPOSITORY / "docs/use/typescript.md").read_text()
    for line in page[page.index("    const broker = await startBroker") :].split("\n\n")[0].splitlines():
        assert line.split("//")[0].strip() in files["typescript_shop_test.ts"]


@pytest.mark.parametrize(
    ("suffix", "flags"),
    [
        ("mjs", []),
        ("cjs", ["--format=cjs"]),
        ("mjs", ["--format=esm", "--bundle", "--minify", "--keep-names"]),
        ("cjs", ["--format=cjs", "--bundle", "--minify", "--keep-names"]),
    ],
    ids=["esm", "commonjs", "esm_bundle", "commonjs_bundle"],
)
def test_the_first_examples_send_work_and_exit_at_sigterm(secured, project, start, suffix, flags):
    script = project / f"worker.{suffix}"
    run(project, "esbuild", "typescript_worker.js", "--platform=node", f"--outfile={script}", *flags)
    assert run(project, "node", "typescript_send.js", **environment(secured)) == "the first order has offset 0\n"
    if "--bundle" in flags:
        shutil.rmtree(project / "node_modules")
    worker = start(secured, script)
    assert worker.stdout.readline() == "charging 1\n"
    worker.terminate()
    assert worker.wait() == 0
    billing = Api(secured).ok("GET", BILLING)
    assert (billing["ledger"]["acked"], billing["in_flight"], billing["config"]["max_attempts"]) == (1, 0, 5)


def test_the_test_example_passes(project):
    assert "# pass 1\n" in run(project, "node", "--test-reporter=tap", "typescript_shop_test.js")
    assert "# pass 1\n" in run(project, "node", "--test-reporter=tap", "typescript_tasks_test.js", NODE_ENV="test")


def test_the_task_example_welcomes_its_user(secured, project, start):
    assert start(secured, project / "typescript_signup.js").stdout.readline() == "welcoming ada@example.com in de\n"


def test_the_limits_example_keeps_its_job_while_its_service_is_down(broker, project, start, monkeypatch):
    api = Api(broker)
    api.ok("PUT", "/v1/topics/tasks")
    api.ok("POST", "/v1/topics/tasks/messages?header=millpond-task=sync_contact", b'{"id": 7}')
    # The port is bound and does not listen, so it refuses connections.
    with socket.socket() as down:
        down.bind(("127.0.0.1", 0))
        monkeypatch.setenv("CRM_URL", f"http://127.0.0.1:{down.getsockname()[1]}")
        start(broker, project / "typescript_limits.js")
        [task] = wait_until(lambda: [task for task in api.ok("GET", "/v1/tasks")["tasks"] if task["outage"]], 60)
    assert (task["rate"], task["max_in_flight"], task["last_failure"]["code"], task["dead"]) == ("10/s", 4, 69, 0)
    assert [worker["version"] for worker in api.ok("GET", "/v1/workers")["workers"]] == ["1.4.2"]


def test_the_tracing_example_continues_the_trace(broker, project):
    api = Api(broker).with_billing()
    api.ok("POST", "/v1/topics/orders/messages", b"1", headers={"traceparent": TRACE})
    source = """
        import { trace } from "@opentelemetry/api";
        import { NodeTracerProvider } from "@opentelemetry/sdk-trace-node";
        import { app } from "./typescript_tracing.js";
        new NodeTracerProvider().register();
        const worker = app.topic("orders").work("billing", async () => {
            await app.topic("invoices").send(1);
            console.log(trace.getActiveSpan().spanContext().spanId);
            worker.stop();
        });
    """
    span = evaluate(project, source, **environment(broker)).strip()
    (invoice,) = api.ok("GET", "/v1/topics/invoices/messages")["messages"]
    assert span not in TRACE
    assert invoice["headers"]["traceparent"] == TRACE.replace("b7ad6b7169203331", span)


def test_the_fetch_example_needs_nothing_of_node(secured, project):
    flags = ["--bundle", "--platform=browser", "--format=iife", "--global-name=example", "--outfile=edge.js"]
    run(project, "esbuild", "typescript_fetch.js", *flags)
    source = """
        import { readFileSync } from "node:fs";
        import { runInNewContext } from "node:vm";
        const web = { fetch, crypto, performance, setTimeout, AbortSignal, Response, TextEncoder, TextDecoder, URL };
        const handler = runInNewContext(readFileSync("edge.js", "utf8") + ";example.default", web);
        const request = new Request("http://127.0.0.1/", { method: "POST", body: '{"id":7}' });
        console.log(await (await handler.fetch(request, process.env)).text());
    """
    assert json.loads(evaluate(project, source, **environment(secured))) == {"offset": 0, "duplicate": False}
    assert Api(secured).ok("GET", "/v1/topics/orders/messages")["messages"][0]["payload"] == '{"id":7}'


@pytest.mark.parametrize("suffix", ["mts", "cts"])
def test_the_types_hold_without_those_of_node(project, suffix):
    source = """
        import { Millpond, text } from "millpond";
        import { Millpond as Edge } from "millpond/fetch";
        import { exampleJob, record } from "millpond/testing";
        const app = new Millpond();
        const orders = app.topic("orders", (json) => ({ id: Number(json) }));
        orders.work("billing", (job) => job.data.id.toFixed());
        // @ts-expect-error
        orders.work("billing", (job) => job.data.cents);
        // @ts-expect-error
        orders.send({ id: "7" });
        // @ts-expect-error
        exampleJob(1).sendOnAck(app.topic("log", text), 7);
        // @ts-expect-error
        new Edge({ api: "" }).topic("orders").work;

        const greet = app.task<{ name: string }>("greet");
        greet.work((job) => job.sendOnAck(greet, { name: job.data.name.trim() }));
        record(app).calls(greet)[0]?.name.trim();
        // @ts-expect-error
        greet.send({ name: 7 });
        greet.send({ name: "" }, { maxAttempts: 3 });
        app.task("call", { outageFor: [RangeError, (error) => error === 503], rate: "10/s" }).limit({ rate: null });
        // @ts-expect-error
        app.task("count", { schema: (json) => ({ id: Number(json) }) }).work((job) => job.sendOnAck(greet, job.data));
        // @ts-expect-error
        new Edge({ api: "" }).task("greet").work;
    """
    (project / f"use.{suffix}").write_text(source)
    run(project, "tsc", "--noEmit", "--strict", "--module", "nodenext", "--target", "es2022", f"use.{suffix}")


def test_a_signal_ends_a_process_that_has_other_work_after_the_drain(broker, project, start):
    Api(broker).with_billing().publish("1")
    (project / "busy.js").write_text("""
        import { Millpond } from "millpond";
        setInterval(() => {}, 1000);
        const worker = new Millpond().topic("orders").work("billing", { drainTimeout: "1h" }, () => {
            console.log("started");
            return new Promise(() => {});
        });
        await worker.done;
        console.log(JSON.stringify(worker.stats));
    """)
    worker = start(broker, project / "busy.js")
    assert worker.stdout.readline() == "started\n"
    # The second signal cuts the drain short.
    worker.send_signal(signal.SIGINT)
    worker.send_signal(signal.SIGTERM)
    assert json.loads(worker.stdout.readline())["released"] == 1
    assert worker.wait() == 0
    assert Api(broker).take(wait="30s")[0]["attempt"] == 1


def test_an_error_that_stops_a_worker_ends_the_process(secured, project):
    env = os.environ | {"MILLPOND_API": secured.url}
    done = subprocess.run(["node", project / "typescript_worker.js"], env=env, capture_output=True, text=True)
    assert done.returncode == 1
    assert "status: 401" in done.stderr


def test_the_fixture_finds_the_server_package_and_leaves_nothing_behind(project):
    platform = evaluate(project, "console.log(`${process.platform}-${process.arch}`)").strip()
    binary = project / f"node_modules/millpond-server-{platform}/bin/millpond"
    binary.parent.mkdir(parents=True)
    binary.symlink_to(os.environ["MILLPOND_BINARY"])
    temporary = project / "temporary"
    temporary.mkdir()
    source = 'import { startBroker } from "millpond/testing"; console.log((await startBroker()).api);'
    api = evaluate(project, source, MILLPOND_BINARY="", TMPDIR=str(temporary)).strip()
    assert api.startswith("http://127.0.0.1:")
    assert list(temporary.iterdir()) == []
    wait_until(lambda: subprocess.run(["curl", "--silent", api], capture_output=True).returncode == 7)


CRASHING_WORKER = """
    import { Millpond } from "millpond";
    let started = 0, mustExit = false;
    setInterval(() => mustExit && process.exit(7), 10);
    new Millpond().topic("orders").work("billing", () => {
        if (++started === 3) { %s }
        return new Promise(() => {});
    });
"""


def crash(broker, statement):
    """Runs a worker whose third job executes the statement, and returns its exit code."""
    command = ["node", "--input-type=module", "--eval", CRASHING_WORKER % statement]
    return subprocess.run(command, cwd=CLIENTS, env=os.environ | environment(broker), timeout=60).returncode


@pytest.mark.parametrize(
    ("statement", "code", "reason"),
    [
        ("process.exit(7)", 7, "code 7"),
        ("setTimeout(() => { throw new Error('stray') })", 1, "stray"),
        ("Promise.reject(new Error('stray'))", 1, "stray"),
    ],
)
def test_an_exit_fails_the_job_that_caused_it_and_releases_the_others(broker, statement, code, reason):
    api = Api(broker).with_billing(lease="1h", max_attempts=1)
    api.publish("0", "1", "2")
    assert crash(broker, statement) == code
    [letter] = api.ok("GET", f"{BILLING}/dead")
    assert letter["source_offset"] == 2 and reason in letter["error"]
    assert [(one["attempt"], one["deliveries"]) for one in api.take(count=3)] == [(1, 2)] * 2


def test_an_exit_without_a_known_cause_ends_the_leases_and_still_makes_suspects(broker):
    api = Api(broker).with_billing(lease="1h")
    api.publish("0", "1", "2")
    for _ in range(2):
        assert crash(broker, "mustExit = true") == 7
        wait_until(lambda: api.ok("GET", f"{BILLING}/activity")["in_flight"] == 0, 10)
    assert wait_until(api.take, 10)[0]["suspect"]
