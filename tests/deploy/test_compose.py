"""Runs the commands of the Dockerfile and of the compose file, as Compose itself resolves them."""

import json
import os
import shlex
import shutil
from pathlib import Path

import pytest
import requests
import yaml

from containers import inside
from harness import wait_until
from manual import blocks
from programs import DEPLOY, query, run, status

MEMBERS = ["millpond-1", "millpond-2", "millpond-3"]
ADMIN_TOKEN_FILE = "/var/lib/millpond-secret/admin-token"


@pytest.fixture
def services(tmp_path):
    env = os.environ | {"DOCKER_CONFIG": str(tmp_path)}
    text = run("docker-compose", "--file", DEPLOY / "docker/compose.yaml", "config", "--format", "json", env=env)
    return json.loads(text.replace("$$", "$"))["services"]


class Compose:
    def __init__(self, image, services):
        self.image, self.services, self.programs = image, services, image.programs
        self.addresses = {name: image.address(name) for name in MEMBERS}
        run(*self.command("secret"))

    def container(self, name):
        service = self.services[name]
        container = self.image.container(service.get("environment", {}))
        for volume in service["volumes"]:
            source, target = volume["source"], volume["target"]
            container.mounts[target] = Path(source) if volume["type"] == "bind" else self.image.volume(source, target)
            if not volume.get("read_only"):
                container.writable.add(target)
        return container

    def command(self, name):
        service = self.services[name]
        return self.container(name).command((service.get("entrypoint") or [name]) + service["command"])

    def start(self, *names):
        for name in names:
            self.programs.start(name, self.command(name))

    def wait_until_healthy(self, *names):
        for name in names:
            wait_until(lambda name=name: self.status(name, "ready") == 200, 120)
            self.container(name).run("sh", "-c", self.services[name]["healthcheck"]["test"][1])

    def status(self, name, path):
        return status(f"http://{self.addresses[name]}:8080/{path}")

    def cli(self, *words):
        return self.container("millpond-1").run("millpond", "--connect-timeout=60s", *words)

    def wait_for_three_voters(self):
        def view():
            cluster = json.loads(self.cli("cluster", "status", "--output=json"))
            return cluster if sum(member["role"] != "learner" for member in cluster["members"]) == 3 else None

        return wait_until(view, 120)


@pytest.fixture
def compose(image, services):
    return Compose(image, services)


def test_the_image_runs_one_broker_without_root(image):
    container = image.container({})
    data = image.settings["VOLUME"]
    container.mounts[data], container.writable = image.volume("data", data), {data}
    image.programs.start("broker", container.command(image.words("ENTRYPOINT") + image.words("CMD")))
    wait_until(lambda: "listening on" in image.programs.log("broker"), 120)
    container.run(*image.words("HEALTHCHECK"))
    token = (container.mounts[data] / "first-token").read_text().strip()
    assert token not in image.programs.log("broker")
    url, ca = "https://localhost:7480/v1/status", container.mounts[data] / "tls/ca.pem"
    assert status(url, verify=ca) == 401
    assert status(url, verify=ca, headers={"Authorization": f"Bearer {token}"}) == 200
    assert (container.mounts[data] / "log").stat().st_uid == 10001
    assert image.programs.stop("broker") == 0


def test_the_cluster_forms_by_itself_is_monitored_and_survives_a_restart(compose):
    compose.start("millpond-2", "millpond-1")
    wait_until(lambda: "waiting for the seeds" in compose.programs.log("millpond-1"), 120)
    assert [compose.status("millpond-1", path) for path in ("healthz", "ready")] == [200, 503]
    compose.start("millpond-3")
    compose.wait_until_healthy(*MEMBERS)
    before = compose.wait_for_three_voters()
    compose.cli("topic", "create", "orders")
    compose.cli("send", "orders", "order 1")
    token = compose.image.volume("secret", "") / "admin-token"
    assert token.stat().st_mode & 0o777 == 0o600
    assert token.read_text().strip() not in compose.programs.log("millpond-1")

    shutil.copy(shutil.which("prometheus"), compose.image.root / "usr/local/bin")
    run("install", "-d", "-o", "10001", inside(compose.image.root, "/prometheus"))
    compose.start("prometheus")
    wait_until(lambda: status("http://127.0.0.1:9090/-/ready") == 200, 120)
    wait_until(lambda: len(query("127.0.0.1:9090", "millpond_ready == 1")) == 3, 120)
    groups = requests.get("http://127.0.0.1:9090/api/v1/rules").json()["data"]["groups"]
    assert {"millpond", "millpond-cluster"} <= {group["name"] for group in groups}

    assert [compose.programs.stop(name) for name in MEMBERS] == [0, 0, 0]
    secret = compose.image.volume("secret", "") / "secret"
    texts = secret.read_text(), token.read_text()
    run(*compose.command("secret"))
    assert (secret.read_text(), token.read_text()) == texts
    compose.start(*MEMBERS)
    compose.wait_until_healthy(*MEMBERS)
    assert compose.wait_for_three_voters()["id"] == before["id"]
    assert "order 1" in compose.cli("peek", "orders")


def test_a_first_seed_that_lost_its_disk_founds_nothing_and_joins_once_it_is_removed(compose):
    compose.start(*MEMBERS)
    compose.wait_until_healthy(*MEMBERS)
    before = compose.wait_for_three_voters()
    data = compose.container("millpond-1").mounts["/var/lib/millpond"]
    for name in MEMBERS:
        compose.programs.stop(name)
    shutil.rmtree(data)

    compose.start("millpond-1")
    log = compose.programs.log
    wait_until(lambda: "millpond-3:7401: no response" in log("millpond-1").split("shutting down")[-1], 120)
    compose.start("millpond-2", "millpond-3")
    wait_until(lambda: "to replace it, first run" in compose.programs.log("millpond-1"), 120)
    assert compose.status("millpond-1", "ready") == 503
    compose.container("millpond-2").run("millpond", "cluster", "remove", "millpond-1:7400")
    compose.wait_until_healthy("millpond-1")
    assert compose.wait_for_three_voters()["id"] == before["id"]
    assert compose.programs.log("millpond-1").count("founded the cluster") == 1


def follow(compose, heading, *restore_flags):
    """Runs the manual's commands, with the test's containers in place of `docker compose`."""
    for line in blocks("deploy/README.md", heading)[0].splitlines():
        match shlex.split(line, comments=True):
            case ["docker", "compose", "rm", "--stop", "--force", *names]:
                for name in names:
                    compose.programs.stop(name)
            case ["docker", "volume", "rm", *volumes]:
                for volume in volumes:
                    shutil.rmtree(compose.image.volume(volume.removeprefix("millpond_"), ""))
            case ["docker", "compose", "run", "--rm", "--entrypoint", "millpond", name, *words]:
                container = compose.container(name)
                container.mounts["/backups"] = compose.image.volume("backups", "/var/lib/millpond")
                words += restore_flags if "restore" in words else []
                container.run("millpond", *(word.replace("s3://backups/", "file:///backups/") for word in words))
            case ["docker", "compose", "up", "-d"]:
                compose.start(*MEMBERS)
            case _:
                raise AssertionError(f"the test cannot run: {line}")
    compose.wait_until_healthy(*MEMBERS)
    return compose.wait_for_three_voters()["id"]


def test_the_manual_recovers_from_one_survivor_and_from_a_backup(compose):
    compose.start(*MEMBERS)
    compose.wait_until_healthy(*MEMBERS)
    first = compose.wait_for_three_voters()["id"]
    compose.cli("topic", "create", "orders")
    compose.cli("send", "orders", "order 1")
    member = compose.container("millpond-3")
    member.mounts["/backups"] = compose.image.volume("backups", "/var/lib/millpond")
    member.writable.add("/backups")
    member.run("millpond", "backup", "create", "--to", "file:///backups/queue")
    compose.cli("send", "orders", "order 2")
    log = member.mounts["/var/lib/millpond"].with_name("volume-data-2") / "log"
    wait_until(lambda: any(b"order 2" in file.read_bytes() for file in log.rglob("seg-*")), 120)

    recovered = follow(compose, "Compose: the majority is lost")
    assert "order 2" in compose.cli("peek", "orders")

    # The secret's volume was lost too, so the backup does not know the new admin token.
    shutil.rmtree(compose.image.volume("secret", ""))
    run(*compose.command("secret"))
    restored = follow(compose, "Compose: restore a backup", "--admin-token-file", ADMIN_TOKEN_FILE)
    messages = compose.cli("peek", "orders")
    assert "order 1" in messages and "order 2" not in messages
    assert len({first, recovered, restored}) == 3


def test_grafana_is_given_the_dashboard_and_prometheus(services):
    grafana = services["grafana"]
    mounts = {volume["target"]: Path(volume["source"]) for volume in grafana["volumes"]}
    provisioned = {
        kind: yaml.safe_load(mounts[f"/etc/grafana/provisioning/{kind}/millpond.yaml"].read_text())
        for kind in ("datasources", "dashboards")
    }
    directory = provisioned["dashboards"]["providers"][0]["options"]["path"]
    assert (mounts[directory] / "millpond.json").is_file()
    assert grafana["environment"]["GF_DASHBOARDS_DEFAULT_HOME_DASHBOARD_PATH"] == f"{directory}/millpond.json"
    port = services["prometheus"]["ports"][0]["target"]
    assert provisioned["datasources"]["datasources"][0]["url"] == f"http://prometheus:{port}"
    assert {port["host_ip"] for service in services.values() for port in service.get("ports", [])} == {"127.0.0.1"}
