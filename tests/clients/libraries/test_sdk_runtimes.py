"""Whole programs, whose event loop, timers, module loader or other queues must not disturb their jobs."""

import random
import re
import sys

import millpond
import pytest

from harness import CLIENTS
from sdk_support import environment

REPORTING = """
import asyncio, contextvars, decimal, asgiref.local, millpond, uvloop

app = millpond.App()
%s
tenant, per_thread = contextvars.ContextVar("tenant"), asgiref.local.Local()
tenant.set("acme")
per_thread.cache, decimal.getcontext().prec = "unsafe to share", 6

@app.task(name="report", max_attempts=1)
%s report():
    precision, decimal.getcontext().prec = decimal.getcontext().prec, 2
    return [%s, tenant.get(None), precision, hasattr(per_thread, "cache")]
"""
OWN_LOOP = "asyncio.set_event_loop(own := asyncio.new_event_loop())"
UVLOOP = "asyncio.set_event_loop_policy(uvloop.EventLoopPolicy())"
LOOPS = {
    "policy": (UVLOOP, "async def", "isinstance(asyncio.get_running_loop(), uvloop.Loop)"),
    "own": (OWN_LOOP, "async def", "asyncio.get_running_loop() is own"),
    "looked_up": (
        "own = asyncio.get_event_loop(); asyncio.run(asyncio.sleep(0))",
        "async def",
        "asyncio.get_running_loop() is own",
    ),
    "shared_with_sync_jobs": (
        f"{UVLOOP}; {OWN_LOOP}\n@app.task\nasync def other(): ...",
        "def",
        "own.is_running() and own.run_until_complete(asyncio.sleep(0, True))",
    ),
    "run_by_sync_jobs": (OWN_LOOP, "def", "own.run_until_complete(asyncio.sleep(0, True))"),
}
# Stands in for Flask 2.2 or later. A context is a list here, where Flask-SQLAlchemy would have a session for it.
FLASK = """
import contextlib, contextvars

context, torn_down = contextvars.ContextVar("flask.app_ctx", default=None), []
has_app_context = lambda: context.get() is not None

class current_app:
    @contextlib.contextmanager
    def app_context():
        token = context.set(session := [])
        yield
        context.reset(token)
        torn_down.append(session)
"""
WITH_FLASK = """
import flask, millpond

app = millpond.App()
flask.context.set(["import"])

@app.task(max_attempts=1)
def write(row):
    flask.context.get().append(row)
    return [flask.context.get(), flask.torn_down.copy()]
"""
WITH_OBJECTS = """
import contextvars, dataclasses, os, sqlite3, threading, millpond

@dataclasses.dataclass
class Request:
    tags: list
    mode: object

class Descriptor:
    def __del__(self):
        os.write(2, b"finalized")

app, ANY = millpond.App(), object()
request, lock = contextvars.ContextVar("request"), contextvars.ContextVar("lock")
connection, file, pool = (contextvars.ContextVar(name, default=None) for name in ("connection", "file", "pool"))
request.set(Request(["import"], ANY)), lock.set(LOCK := threading.Lock())
connection.set({"default": sqlite3.connect(":memory:")}), file.set(Descriptor())

@app.on_startup
async def open_pool():
    pool.set(LOCK)

@app.task(max_attempts=1)
%s look(tag):
    request.get().tags.append(tag)
    is_same = request.get().mode is ANY and lock.get() is pool.get() is LOCK
    return [request.get().tags, is_same, bool(connection.get() or file.get())]
"""
WITH_TABLES = """
import contextvars, threading, types, millpond

app = millpond.App()
fields, prices, cache = (contextvars.ContextVar(name, default={}) for name in ("fields", "prices", "cache"))
fields.set(types.MappingProxyType({"service": "billing"}))
prices.set(dict.fromkeys(range(50_000), 1))
cache.set(dict.fromkeys(range(50_000), [threading.Lock()]))

@app.task(max_attempts=1)
def look():
    return [len(one.get()) for one in (fields, prices, cache)]
"""
WITH_RENEWALS = """
import contextvars, threading, millpond

app = millpond.App()
settings, alias, session = (contextvars.ContextVar(name, default=None) for name in ("settings", "alias", "session"))
settings.set(SETTINGS := {"token": "first"}), alias.set([SETTINGS]), session.set(SESSION := {"token": "first"})

@app.task(max_attempts=1)
%s renew(token):
    seen = [settings.get()["token"], session.get()["token"], alias.get()[0] is settings.get()]
    settings.get()["token"] = session.get()["token"] = "of one job"
    SETTINGS["token"] = SESSION["token"] = token
    if token == "locked":
        SESSION["lock"] = threading.Lock()
    return seen
"""
WITH_GROWTH = """
import contextvars, millpond

app, CACHE, copies = millpond.App(), {}, []
cache = contextvars.ContextVar("cache")
cache.set(CACHE)

class Entry:
    def __deepcopy__(self, memo):
        copies.append(1)
        return Entry()

@app.task(max_attempts=1)
def fill():
    CACHE.update(dict.fromkeys(range(100_000), Entry()))
    return [len(cache.get()), len(copies)]
"""
WITH_SEQUENCES = """
import contextvars, itertools, random, threading, types, millpond

app = millpond.App()
dice, ids = contextvars.ContextVar("dice"), contextvars.ContextVar("ids")
client = contextvars.ContextVar("client", default=types.SimpleNamespace(region="default"))
dice.set(random.Random(7)), ids.set({"next": itertools.count()})
client.set(types.SimpleNamespace(region="eu", lock=threading.Lock()))

@app.task(max_attempts=1)
def draw():
    return [dice.get().random(), next(ids.get()["next"]), client.get().region]
"""
WITH_CONNECTION = """
import contextvars, sqlite3, millpond, sqlalchemy.orm

app, engine = millpond.App(), sqlalchemy.create_engine("sqlite://")
db = contextvars.ContextVar("db")
db.set(%s)
app.task(name="look")(lambda: bool(db.get()))
"""
CONNECTION = 'sqlite3.connect(":memory:")'

FAKE_TIMERS = """
require("node:test").mock.timers.enable({ apis: ["setTimeout"] });
const app = new (require("millpond").Millpond)(), task = app.task("echo");
(async () => {
  const jobs = await task.sendMany([{ n: 1 }, { n: 2 }, { n: 3 }]);
  console.log(...(await Promise.all(jobs.map((job) => job.wait(100).catch(({ kind }) => kind)))));
  task.work(({ data }) => data.n);
  console.log(...(await Promise.all(jobs.map((job) => job.result("1m")))));
  await app.close();
})();
"""
# As on Cloudflare's runtime, the calls of a request that has ended never get their responses.
ISOLATED_REQUESTS = """
globalThis.WebSocketPair = class {};
const { Millpond } = await import("millpond/fetch");
let [hasEnded, batches] = [false, 0];
const send = (url, init) => ((batches += url.endsWith("/batch")), hasEnded ? new Promise(() => {}) : fetch(url, init));
const connect = () => new Millpond({ api: process.env.MILLPOND_API, fetch: send });
const task = connect().task("mail"), first = await task.send({});
await first.cancel();
hasEnded = true;
for (let request = 0; request < 70; request++) {
  task.send({});
  first.wait("1m");
  await new Promise(setImmediate);
}
[hasEnded, batches] = [false, 0];
console.log(...(await task.sendMany([{}, {}])).map(({ offset }) => offset), batches, (await first.wait("1m")).state);
const own = connect();
own.task("mail").send({}).then(({ offset }) => console.log(offset));
await new Promise(setImmediate).then(() => own.close());
setImmediate(process.exit);
"""
WORKERS = """(async () => {
  for (const gpu of [0, 1, 2]) await %s.work("render", () => gpu).ready;
  console.log(replaced);
})()"""
RELOADS = """
import { readFileSync } from "node:fs";
import { createRequire } from "node:module";
import { runInThisContext } from "node:vm";
import { Millpond } from "millpond";

const require = createRequire(import.meta.url), warn = (text) => (replaced += text.includes("reloaded"));
Object.assign(globalThis, { replaced: 0, app: new Millpond({ logger: { warn } }) });
globalThis.bundled = app.topic("bundled");
await runInThisContext(readFileSync("bundled.js", "utf8"), { filename: "bundled.js" });
await import("./esm.mjs");
await require("./common.cjs");
delete require.cache[require.resolve("./common.cjs")];
await require("./common.cjs");
await app.close();
"""
MISNAMED = {
    "python": """
import asyncio, logging, millpond

logging.basicConfig()
app = millpond.App()
app.queue("{mail}").task(name="send")(lambda: None).schedule("digest", every=1)
app.task(name="sweep", every=1)(lambda: print('{"event": "sweep"}', flush=True))
asyncio.run(app.work(only="tasks"))
""",
    "typescript": """
const app = new (require("millpond").Millpond)({ only: "tasks" });
const send = app.queue("{mail}").task("send");
send.schedule("digest", { every: "1s" });
send.work(() => {});
app.task("sweep", { every: "1s" }).work(() => console.log('{"event": "sweep"}'));
""",
}


@pytest.fixture(autouse=True)
def packages(tmp_path):
    (tmp_path / "node_modules").symlink_to((CLIENTS / "node_modules").resolve())


@pytest.fixture
def node(broker, programs, tmp_path):
    """A function that runs a program to its end, and returns the words of its output."""

    def run(name, source, **env):
        (tmp_path / name).write_text(source)
        program = programs.start(["node", name], environment(broker) | env)
        assert program.wait() == 0, program.output + program.log
        return program.output.split()

    return run


@pytest.mark.parametrize("loop", LOOPS)
def test_python_jobs_get_the_loop_and_the_context_of_the_import(broker, programs, tmp_path, loop):
    (tmp_path / "shop.py").write_text(REPORTING % LOOPS[loop])
    worker = programs.start([sys.executable, "-m", "millpond", "work", "shop"], environment(broker))
    report = millpond.App(broker.url).task(name="report")(lambda: None)
    assert [report.send().result(60) for _ in range(2)] == [[True, "acme", 6, False]] * 2
    assert worker.stop() == 0 and "Traceback" not in worker.log


@pytest.mark.parametrize("kind", ["def", "async def"])
def test_jobs_get_copies_of_the_objects_of_the_import_but_none_of_its_connections(broker, programs, tmp_path, kind):
    (tmp_path / "shop.py").write_text(WITH_OBJECTS % kind)
    worker = programs.start([sys.executable, "-m", "millpond", "work", "shop"], environment(broker))
    look = millpond.App(broker.url).task(name="look")(lambda tag: None)
    assert [look.send(tag).result(60) for tag in "ab"] == [[["import", tag], True, False] for tag in "ab"]
    warned = re.findall(r"variable '(\w+)'.*, so (each job|jobs)", worker.log)
    assert sorted(warned) == [("connection", "each job"), ("file", "each job"), ("lock", "jobs")]
    assert "finalized" not in worker.log


def test_jobs_keep_the_read_only_and_the_large_tables_of_the_import(broker, programs, tmp_path):
    (tmp_path / "shop.py").write_text(WITH_TABLES)
    worker = programs.start([sys.executable, "-m", "millpond", "work", "shop"], environment(broker))
    assert millpond.App(broker.url).task(name="look")(lambda: None).send().result(60) == [1, 50_000, 0]
    warned = re.findall(r"variable '(\w+)'.*, so (each job|jobs)", worker.log)
    assert sorted(warned) == [("cache", "each job"), ("prices", "jobs")]


@pytest.mark.parametrize("kind", ["def", "async def"])
def test_a_job_gets_the_imports_objects_as_they_are_at_its_start(broker, programs, tmp_path, kind):
    (tmp_path / "shop.py").write_text(WITH_RENEWALS % kind)
    worker = programs.start([sys.executable, "-m", "millpond", "work", "shop", "--processes=1"], environment(broker))
    renew = millpond.App(broker.url).task(name="renew")(lambda token: None)
    assert [renew.send(token).result(60) for token in ["second", "locked", "last", "unseen"]] == [
        ["first", "first", True],
        ["second", "second", True],
        ["locked", "second", True],
        ["last", "second", True],
    ]
    assert re.findall(r"variable '(\w+)'.*, so jobs get its last copy", worker.log) == ["session"]


def test_jobs_do_not_pay_for_copies_of_a_value_that_has_grown_too_large(broker, programs, tmp_path):
    (tmp_path / "shop.py").write_text(WITH_GROWTH)
    worker = programs.start([sys.executable, "-m", "millpond", "work", "shop", "--processes=1"], environment(broker))
    fill = millpond.App(broker.url).task(name="fill")(lambda: None)
    assert [fill.send().result(60) for _ in range(2)] == [[0, 0], [0, 0]]
    assert re.findall(r"variable '(\w+)'.* too large.*, so jobs get its last copy", worker.log) == ["cache"]


def test_jobs_share_sequences_and_a_client_whose_default_is_another_client(broker, programs, tmp_path):
    (tmp_path / "shop.py").write_text(WITH_SEQUENCES)
    worker = programs.start([sys.executable, "-m", "millpond", "work", "shop", "--processes=1"], environment(broker))
    draw, dice = millpond.App(broker.url).task(name="draw")(lambda: None), random.Random(7)
    assert [draw.send().result(60) for _ in range(3)] == [[dice.random(), number, "eu"] for number in range(3)]
    assert re.findall(r"variable '(\w+)'.*, so (each job|jobs)", worker.log) == [("client", "jobs")]


def test_a_worker_in_the_callers_process_keeps_its_context_and_warns_of_connections(broker, programs):
    source = WITH_OBJECTS % "def" + "import asyncio; asyncio.run(app.work())"
    worker = programs.start([sys.executable, "-c", source], environment(broker))
    look = millpond.App(broker.url).task(name="look")(lambda tag: None)
    assert look.send("a").result(60) == [["import", "a"], True, True]
    assert sorted(re.findall(r"variable '(\w+)'.* share it;", worker.log)) == ["connection", "file", "lock"]


@pytest.mark.parametrize(
    "command", [["-m", "millpond", "work", "shop"], ["-c", "import asyncio, shop; asyncio.run(shop.app.work())"]]
)
def test_a_worker_whose_jobs_would_share_a_connection_does_not_start(broker, programs, tmp_path, command):
    (tmp_path / "shop.py").write_text(WITH_CONNECTION % CONNECTION)
    worker = programs.start([sys.executable, *command], environment(broker))
    assert worker.wait() != 0 and re.search("'db' holds a Connection.* open the connection in each job", worker.log)


@pytest.mark.parametrize(
    ("value", "flag"),
    [
        (CONNECTION, "--concurrency=1"),
        ("engine", "--concurrency=2"),
        ("sqlalchemy.orm.scoped_session(sqlalchemy.orm.sessionmaker(engine))", "--concurrency=2"),
    ],
    ids=["one_at_a_time", "pool", "scoped_session"],
)
def test_a_worker_starts_if_no_jobs_can_share_a_transaction(broker, programs, tmp_path, value, flag):
    (tmp_path / "shop.py").write_text(WITH_CONNECTION % value)
    programs.start([sys.executable, "-m", "millpond", "work", "shop", "--processes=1", flag], environment(broker))
    assert millpond.App(broker.url).task(name="look")(lambda: None).send().result(60) is True


@pytest.mark.parametrize("flags", [[], ["--one-job-per-process", "--processes=1"]], ids=["threads", "one_job"])
def test_jobs_do_not_share_a_flask_context_that_the_import_has_pushed(broker, programs, tmp_path, flags):
    (tmp_path / "flask.py").write_text(FLASK)
    (tmp_path / "shop.py").write_text(WITH_FLASK)
    programs.start([sys.executable, "-m", "millpond", "work", "shop", *flags], environment(broker))
    write = millpond.App(broker.url).task(name="write")(lambda row: None)
    assert [write.send(row).result(60) for row in (1, 2)] == [[[1], []], [[2], [[1]]]]


def test_waits_end_under_timers_that_were_faked_before_the_import(node):
    assert node("main.cjs", FAKE_TIMERS) == ["timeout"] * 3 + ["1", "2", "3"]


def test_a_shared_edge_client_never_waits_for_the_work_of_another_request(node):
    assert node("main.mjs", ISOLATED_REQUESTS) == ["1", "2", "1", "cancelled", "3"]


def test_a_loop_that_starts_workers_is_no_hot_reload_but_loading_it_again_is(node, tmp_path):
    (tmp_path / "bundled.js").write_text(WORKERS % "bundled")
    (tmp_path / "esm.mjs").write_text("await " + WORKERS % "app.topic('esm')")
    (tmp_path / "common.cjs").write_text("module.exports = " + WORKERS % "app.topic('common')")
    assert node("main.mjs", RELOADS, NODE_ENV="development") == ["0", "0", "0", "1"]


@pytest.mark.parametrize("language", MISNAMED)
def test_an_invalid_queue_name_stops_no_other_queues_schedules(broker, programs, language):
    runner = [sys.executable, "-c"] if language == "python" else ["node", "--eval"]
    worker = programs.start([*runner, MISNAMED[language]], environment(broker))
    worker.wait_for("sweep")
    [warning] = [line for line in worker.log.splitlines() if "are not declared" in line]
    assert "{mail}" in warning
