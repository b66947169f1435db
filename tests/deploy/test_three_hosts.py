"""Follows the manual's recipe for three machines, and puts the shipped nginx configuration in front of them."""

import json
import os
import shutil

import pytest

from containers import inside
from harness import wait_until
from hosts import Hosts
from manual import blocks
from programs import DEPLOY, run, status

NAMES = ["a.example", "b.example", "c.example"]
FRONT = "queue.example.com"


@pytest.fixture
def hosts(tmp_path, programs):
    created = Hosts(tmp_path / "hosts", programs, NAMES)
    table = tmp_path / "table"
    table.write_text(f"127.0.0.1 localhost\n{created.table}{created.own} {FRONT}\n")
    run("mount", "--bind", table, "/etc/hosts")
    yield created
    run("umount", "/etc/hosts")
    created.close()


def start_nginx(root, programs, ca):
    shutil.copy(shutil.which("nginx"), root / "usr/local/bin")
    shutil.copy("/etc/hosts", root / "etc/hosts")
    files = inside(root, "/etc/nginx/millpond")
    files.mkdir(parents=True)
    inside(root, "/var/lib/nginx").mkdir(exist_ok=True)
    shutil.copy(ca, files)
    request = ["openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes", "-subj", f"/CN={FRONT}"]
    run(*request, "-addext", f"subjectAltName=DNS:{FRONT}", "-keyout", files / "key.pem", "-out", files / "cert.pem")
    # Clients often reach a proxy on another port, which their signatures then cover.
    site = (DEPLOY / "nginx/millpond.conf").read_text().replace("listen 443 ", "listen 8443 ")
    main = "daemon off; master_process off; error_log stderr; events {}"
    inside(root, "/etc/nginx/nginx.conf").write_text(f"{main} http {{ access_log off;\n{site} }}")
    programs.start("nginx", ["chroot", root, "/usr/local/bin/nginx"])
    return files / "cert.pem"


def test_the_recipe_gives_a_cluster_that_a_load_balancer_can_check_and_use(hosts, root, programs, tmp_path):
    uncompressed = os.environ | {"DPKG_DEB_COMPRESSOR_TYPE": "none"}
    run(DEPLOY / "debian/build", os.environ["MILLPOND_BINARY"], tmp_path, env=uncompressed)
    (hosts.directory / "millpond").symlink_to(os.environ["MILLPOND_BINARY"])
    env = os.environ | {"PATH": f"{hosts.directory}:{os.environ['PATH']}", "MILLPOND_CONNECT_TIMEOUT": "60s"}
    install, connect = blocks("docs/operate/cluster.md", "Set up three machines")
    ca = tmp_path / "ca.pem"

    def shell(script):
        return run("sh", "-ec", script, cwd=tmp_path, env=env)

    shell(install)
    first = hosts.roots[NAMES[0]] / "var/lib/millpond/tls/ca.pem"
    wait_until(first.exists, 120)
    wait_until(lambda: shell(connect).count("follower") == 2, 120)
    environment = connect.rsplit("\n", 1)[0]
    token = (tmp_path / "admin-token").read_text().strip()
    for name in NAMES:
        wait_until(lambda name=name: status(f"https://{name}:7480/ready", verify=ca) == 200, 120)
        assert status(f"https://{name}:7480/v1/status", verify=ca) == 401
        assert hosts.ssh(name, "stat -c '%U %a' /etc/millpond.secret") == "millpond 400\n"
    pair = json.loads(shell(f"{environment}\nmillpond token sqs --output json"))

    curl = ["curl", "-sS", "--cacert", start_nginx(root, programs, ca), "--fail-with-body"]
    url = f"https://{FRONT}:8443"
    wait_until(lambda: status(f"{url}/ready", verify=curl[3]) == 200, 120)
    user = f"{pair['access_key_id']}:{pair['secret_access_key']}"
    signed = [*curl, "--aws-sigv4", "aws:amz:us-east-1:sqs", "--user", user]
    created = run(*signed, "-d", "Action=CreateQueue&QueueName=orders", f"{url}/")
    assert f"<QueueUrl>{url}/" in created
    # This is larger than nginx accepts by default.
    (tmp_path / "large").write_text(json.dumps([{"payload": "x" * 200_000}] * 10))
    bearer = [*curl, "--oauth2-bearer", token]
    run(*bearer, "--json", f"@{tmp_path}/large", f"{url}/v1/topics/orders/messages/batch")

    hosts.kill(NAMES[0])
    shell(f"{environment}\nmillpond status")
    for name in NAMES[1:]:
        wait_until(lambda name=name: status(f"https://{name}:7480/ready", verify=ca) == 200, 120)
    offsets = [json.loads(run(*bearer, "-d", "order", f"{url}/v1/topics/orders/messages"))["offset"] for _ in NAMES]
    assert offsets == [10, 11, 12]

    hosts.kill(NAMES[1])
    wait_until(lambda: status(f"https://{NAMES[2]}:7480/ready", verify=ca) == 503, 120)
