"""Deploys the image and an application as on a hosting platform, and with the Compose file for one broker."""

import json
import os
import re
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest
import requests

from harness import REPOSITORY, wait_until
from hosting import EDGE, MEMORY_BYTES, PRIVATE, Platform
from manual import blocks
from programs import DEPLOY, listens, run, status

LIBRARY = {"PATH": os.environ["PATH"], "PYTHONPATH": str(REPOSITORY / "sdk/python/src"), "PYTHONUNBUFFERED": "1"}
LIBRARY["PYTHONPYCACHEPREFIX"] = os.environ["PYTHONPYCACHEPREFIX"]


@pytest.fixture
def platform(image, tmp_path):
    with ExitStack() as cleanup:
        yield Platform(image, tmp_path, cleanup)


def test_the_readmes_task_survives_a_redeployment_with_two_variables(platform, programs, tmp_path):
    token = run("sh", "-ec", blocks("deploy/README.md", "Hosting platforms")[0]).strip()
    variables = {"MILLPOND_BROKER_ADMIN_TOKEN": token, "MILLPOND_BROKER_API_TLS": "proxy"}
    public = LIBRARY | {"MILLPOND_URL": f"https://{token}@{EDGE}", "MILLPOND_CA_PEM": platform.certificate.read_text()}

    def get(path, token=None):
        headers = {"Authorization": f"Bearer {token}"} if token else {}
        return requests.get(f"https://{EDGE}{path}", headers=headers, verify=platform.certificate, timeout=30)

    def millpond(*words):
        return run(os.environ["MILLPOND_BINARY"], *words, env=public, cwd=tmp_path)

    def start_worker(env):
        command = ["sh", "-c", 'exec "$0" -m millpond work shop:app >>charges', sys.executable]
        programs.start("worker", command, env=env, cwd=tmp_path)

    platform.deploy(10000, variables)
    process = Path(f"/proc/{programs.pid('broker')}/status").read_text()
    ids = [re.search(f"^{name}:(.*)", process, re.MULTILINE)[1].split() for name in ("Uid", "Gid", "Groups", "CapPrm")]
    assert ids == [["10001"] * 4, ["10001"] * 4, [], ["0" * 16]]
    assert [get(path).status_code for path in ("/", "/healthz", "/metrics", "/v1/status")] == [200, 200, 401, 401]
    assert get("/metrics", millpond("token", "new", "web", "--allow", "admin:tasks").strip()).status_code == 403
    assert "\nmillpond_ready 1" in get("/metrics", millpond("token", "new", "all", "--allow", "read:*").strip()).text
    # The other ports are open in the container, but out of reach.
    assert status(f"http://[{PRIVATE}]:8080/ready") is None

    readme = (REPOSITORY / "README.md").read_text()
    (tmp_path / "shop.py").write_text(re.findall(r"```python\n(.*?)```", readme, re.DOTALL)[0])
    (tmp_path / "bank-is-down").touch()
    run(sys.executable, "-c", "import shop; shop.charge.send(7); shop.charge.send(8)", env=public, cwd=tmp_path)
    start_worker(public)
    wait_until(lambda: "the bank is down" in programs.log("worker"), 120)
    assert programs.stop("worker") == 0

    # That is also the image's port for metrics.
    platform.deploy(8080, variables)
    (tmp_path / "bank-is-down").unlink()
    start_worker(LIBRARY | {"MILLPOND_URL": f"http://{token}@[{PRIVATE}]:8080"})
    # The two handlers run at once, so their words may be mixed.
    wait_until(lambda: sorted(filter(str.isdigit, (tmp_path / "charges").read_text())) == ["7", "8"], 120)

    state = json.loads(millpond("status", "--output=json"))
    assert state["ready"] and state["disk"]["free"] > 500 * 10**6
    assert platform.cgroup is None or state["memory"]["budget"] <= MEMORY_BYTES * 3 // 4
    assert not re.search(r"mp_[\w-]{43}", programs.log("broker") + programs.log("worker"))
    assert programs.stop("broker") == 0


def test_the_compose_file_for_one_broker_runs_an_order(image, programs, tmp_path):
    source = DEPLOY / "docker/app"
    run("sh", "-ec", blocks("deploy/README.md", "Compose: an application")[0].splitlines()[1], cwd=tmp_path)
    resolve = ["docker-compose", "--env-file", tmp_path / ".env", "--file", source / "compose.yaml", "config"]
    services = json.loads(run(*resolve, "--format=json", env=os.environ | {"DOCKER_CONFIG": str(tmp_path)}))["services"]

    broker = image.container(services["broker"]["environment"])
    [volume] = services["broker"]["volumes"]
    broker.mounts[volume["target"]] = image.volume(volume["source"], volume["target"])
    broker.writable = {volume["target"]}
    programs.start("broker", broker.command(image.words("ENTRYPOINT") + image.words("CMD")))
    wait_until(lambda: "listening on" in programs.log("broker"), 120)
    broker.run(*image.words("HEALTHCHECK"))

    for name in ("web", "worker"):
        url = services[name]["environment"]["MILLPOND_URL"].replace("@broker:", "@127.0.0.1:")
        programs.start(name, services[name]["command"], env=LIBRARY | {"MILLPOND_URL": url}, cwd=source)
    wait_until(lambda: listens("127.0.0.1:8000"), 120)
    assert requests.post("http://127.0.0.1:8000/orders/7", timeout=60).status_code == 202
    wait_until(lambda: "charging order 7" in programs.log("worker"), 120)
    assert [programs.stop(name) for name in ("worker", "broker")] == [0, 0]
    assert {port["host_ip"] for service in services.values() for port in service.get("ports", [])} == {"127.0.0.1"}
