"""Applies the manifests to a real API server, and runs the commands of the objects that it has stored."""

import base64
import json
import os
import re

import pytest
import requests

from harness import wait_until
from programs import DEPLOY, run, status

TOKEN = "only-for-this-test"


class ApiServer:
    """An API server without nodes or controllers. It has the name and the port that pods use."""

    def __init__(self, image, directory):
        self.directory, self.ca = directory, directory / "ca.crt"
        address, key = image.address("kubernetes.default.svc"), directory / "key.pem"
        self.url = f"https://{address}"
        request = ["openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes", "-subj", "/CN=test"]
        names = f"subjectAltName=DNS:kubernetes.default.svc,IP:{address}"
        run(*request, "-addext", names, "-keyout", key, "-out", self.ca)
        (directory / "tokens.csv").write_text(f"{TOKEN},test,test,system:masters\n")
        image.programs.start("etcd", ["etcd", f"--data-dir={image.root.parent}/etcd"])
        flags = {
            "etcd-servers": "http://127.0.0.1:2379",
            "bind-address": address,
            "advertise-address": address,
            "secure-port": 443,
            "endpoint-reconciler-type": "none",
            "tls-cert-file": self.ca,
            "tls-private-key-file": key,
            "token-auth-file": directory / "tokens.csv",
            "authorization-mode": "RBAC",
            "service-account-issuer": "https://kubernetes.default.svc",
            "service-account-key-file": self.ca,
            "service-account-signing-key-file": key,
            "service-cluster-ip-range": "192.0.2.0/24",
        }
        image.programs.start("api", ["kube-apiserver", *(f"--{name}={value}" for name, value in flags.items())])
        headers = {"Authorization": f"Bearer {TOKEN}"}
        wait_until(lambda: status(f"{self.url}/readyz", verify=self.ca, headers=headers) == 200, 240)

    def kubectl(self, *words):
        server = [f"--server={self.url}", f"--certificate-authority={self.ca}", f"--token={TOKEN}"]
        return run("kubectl", *server, "--namespace=millpond", *words, env=os.environ | {"HOME": self.directory})

    def get(self, kind, name):
        return json.loads(self.kubectl("get", kind, name, "--output=json"))


@pytest.fixture
def api(image, tmp_path):
    return ApiServer(image, tmp_path)


def project(image, name, files):
    """Returns a directory with these files, as a projected volume has them."""
    directory = image.root.parent / name
    directory.mkdir(exist_ok=True)
    for file, text in files.items():
        (directory / file).write_text(text)
    return directory


def expand(text, env):
    """Replaces references to variables, as the kubelet does."""
    return re.sub(r"\$\((\w+)\)", lambda found: env.get(found[1], found[0]), text)


def run_secret_job(api, image):
    pod = api.get("job", "millpond-secret")["spec"]["template"]["spec"]
    token = api.kubectl("create", "token", pod["serviceAccountName"]).strip()
    account = project(image, "account", {"token": token, "ca.crt": api.ca.read_text(), "namespace": "millpond"})
    container = image.container({})
    container.mounts["/var/run/secrets/kubernetes.io/serviceaccount"] = account
    return container.run(*pod["containers"][0]["command"], *pod["containers"][0]["args"])


def start_pod(api, image, spec, name):
    """Starts a pod of the stateful set. Only `BIND` differs: each pod listens on a loopback address of its own."""
    pod = spec["template"]["spec"]
    [definition] = pod["containers"]
    fields, env = {"metadata.name": name, "metadata.namespace": "millpond"}, {}
    for variable in definition["env"]:
        source = variable.get("valueFrom")
        env[variable["name"]] = fields[source["fieldRef"]["fieldPath"]] if source else expand(variable["value"], env)
    env["BIND"] = image.address(f"{name}.{spec['serviceName']}.millpond.svc")

    container = image.container(env)
    container.user = "{runAsUser}:{runAsGroup}".format(**pod["securityContext"])
    volumes = {volume["name"]: volume for volume in pod["volumes"]}
    for mount in definition["volumeMounts"]:
        path, volume = mount["mountPath"], volumes.get(mount["name"])
        if volume is None:
            assert mount["name"] == spec["volumeClaimTemplates"][0]["metadata"]["name"]
            container.mounts[path] = image.volume(name, path)
            container.writable.add(path)
        elif "secret" in volume:
            data = api.get("secret", volume["secret"]["secretName"])["data"]
            files = {key: base64.b64decode(value).decode() for key, value in data.items()}
            container.mounts[path] = project(image, f"{name}-secret", files)
        else:
            files = api.get("configmap", volume["configMap"]["name"])["data"]
            container.mounts[path] = project(image, f"{name}-config", files)
    arguments = [expand(word, env) for word in definition["args"]]
    image.programs.start(name, container.command(image.words("ENTRYPOINT") + arguments))
    return container


def probe(spec, container, kind):
    [definition] = spec["template"]["spec"]["containers"]
    request = definition[kind]["httpGet"]
    port = next(port["containerPort"] for port in definition["ports"] if port["name"] == request["port"])
    return status(f"http://{container.env['BIND']}:{port}{request['path']}")


def test_the_manifests_are_accepted_and_their_pods_form_a_cluster(api, image):
    # A pod that the restricted security profile would refuse causes a warning.
    api.kubectl("apply", "--validate=strict", "--warnings-as-errors", "--kustomize", DEPLOY / "kubernetes")
    spec = api.get("statefulset", "millpond")["spec"]
    labels = spec["template"]["metadata"]["labels"]
    members = api.get("service", spec["serviceName"])["spec"]
    assert members["publishNotReadyAddresses"] and spec["podManagementPolicy"] == "Parallel"
    assert members["selector"] == api.get("service", "millpond")["spec"]["selector"] == labels
    assert api.get("pdb", "millpond")["spec"] == {"maxUnavailable": 1, "selector": {"matchLabels": labels}}

    api.kubectl("create", "serviceaccount", "default")
    api.kubectl("apply", "--validate=strict", "--warnings-as-errors", "-f", DEPLOY / "kubernetes/maintenance.yaml")
    volume, secret = api.get("pod", "maintenance")["spec"]["volumes"]
    assert secret["secret"]["secretName"] == "millpond-cluster"
    claim = spec["volumeClaimTemplates"][0]["metadata"]["name"]
    assert volume["persistentVolumeClaim"]["claimName"] == f"{claim}-millpond-0"

    assert "201" in run_secret_job(api, image)
    assert "409" in run_secret_job(api, image)

    names = [f"millpond-{number}" for number in range(spec["replicas"])]
    for name in names:
        image.address(f"{name}.{spec['serviceName']}.millpond.svc")
    first = start_pod(api, image, spec, names[0])
    wait_until(lambda: probe(spec, first, "livenessProbe") == 200, 120)
    assert probe(spec, first, "readinessProbe") == 503
    pods = [first, *(start_pod(api, image, spec, name) for name in names[1:])]
    wait_until(lambda: all(probe(spec, pod, "readinessProbe") == 200 for pod in pods), 120)

    def cli(*words):
        return first.run("millpond", "--connect-timeout=60s", *words)

    wait_until(lambda: cli("cluster", "status").count("follower") == 2, 120)
    cli("topic", "create", "orders")
    token = base64.b64decode(api.get("secret", "millpond-cluster")["data"]["admin-token"]).decode()
    # The service's name must be in the certificate of whichever member it leads to.
    resolve = f"millpond.millpond.svc:7480:{pods[2].env['BIND']}"
    curl = ["curl", "-fsS", "--cacert", "/var/lib/millpond/tls/ca.pem", "--resolve", resolve, "--oauth2-bearer", token]
    sent = first.run(*curl, "-d", "order 1", "https://millpond.millpond.svc:7480/v1/topics/orders/messages")
    assert json.loads(sent)["offset"] == 0

    pod = spec["template"]["spec"]
    delay = pod["containers"][0]["lifecycle"]["preStop"]["exec"]["command"]
    first.run(*delay[:-1], "0")
    assert pod["terminationGracePeriodSeconds"] >= int(delay[-1]) + 45
    assert image.programs.stop(names[0]) == 0
    start_pod(api, image, spec, names[0])
    wait_until(lambda: probe(spec, first, "readinessProbe") == 200, 120)
    assert "order 1" in cli("peek", "orders")
    assert "millpond_ready 1" in requests.get(f"http://{first.env['BIND']}:8080/metrics").text
