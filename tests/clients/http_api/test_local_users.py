"""Who may use a broker on loopback without a token."""

import os
import subprocess

import pytest
import requests

from http_support import ORDERS, Api

needs_root = pytest.mark.skipif(os.geteuid() != 0, reason="only root can act as other users")
OTHER = 61_200
LIST_QUEUES = ["-H", "X-Amz-Target: AmazonSQS.ListQueues", "-H", "Content-Type: application/x-amz-json-1.0", "-d", "{}"]


class User:
    """Another user of the machine."""

    def __init__(self, broker, groups=()):
        self.broker, self.groups = broker, groups

    def run(self, *command, env=None, files=()):
        done = subprocess.run(
            command,
            user=OTHER,
            group=OTHER,
            extra_groups=self.groups,
            cwd="/",
            env={"PATH": os.environ["PATH"], **(env or {})},
            pass_fds=files,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=60,
        )
        return done.stdout

    def curl(self, path, *options):
        return self.run("curl", "-sS", *options, self.broker.url + path)

    def topics_over_quic(self, *options):
        # The directories of both files may be closed to this user.
        with open(self.broker.binary, "rb") as binary, open(self.broker.data / "tls/ca.pem", "rb") as ca:
            files = [binary.fileno(), ca.fileno()]
            program, ca_path = (f"/proc/self/fd/{number}" for number in files)
            env = {"MILLPOND_SERVER": f"millpond://{self.broker.listen}", "MILLPOND_CA": ca_path}
            return self.run(program, "topic", "list", *options, env=env, files=files)

    def views(self):
        """Returns the list of topics, or the refusal, from each API."""
        sqs = self.curl("/", *LIST_QUEUES, "--aws-sigv4", "aws:amz:us-east-1:sqs", "--user", "any:any")
        return [self.curl("/v1/topics"), self.curl("/metrics"), sqs, self.topics_over_quic()]


def with_queue(broker):
    api = Api(broker)
    api.ok("PUT", ORDERS)
    api.ok("PUT", f"{ORDERS}/subscriptions/sqs")
    return api


@needs_root
def test_another_user_needs_a_token(broker):
    created, user = with_queue(broker).ok("PUT", "/v1/tokens/other"), User(broker)
    for view in user.views():
        assert f"requires a token from user {OTHER}" in view and "millpond token new" in view
        assert "require_tokens" not in view
    assert user.curl("/ready") == "ready\n"
    assert "orders" in user.run("curl", "-sS", f"http://{broker.http}/metrics")

    assert "orders" in user.curl("/v1/topics", "-H", f"Authorization: Bearer {created['token']}")
    assert "orders" in user.topics_over_quic("--token", created["token"])
    key, secret = created["sqs"]["access_key_id"], created["sqs"]["secret_access_key"]
    signing = [*LIST_QUEUES, "--aws-sigv4", "aws:amz:us-east-1:sqs", "--user"]
    assert "orders" in user.curl("/", *signing, f"{key}:{secret}")
    assert "orders" not in user.curl("/", *signing, f"{key}:wrong")
    assert "orders" not in user.curl("/", *LIST_QUEUES, "-H", f"Authorization: Credential={key}/")


@needs_root
def test_a_process_with_the_brokers_group_needs_a_token(broker):
    for view in User(broker, [os.getegid()]).views():
        assert "requires a token" in view


@needs_root
def test_one_setting_admits_every_user(start_broker):
    broker = start_broker(config="require_tokens = false")
    with_queue(broker)
    for view in User(broker).views():
        assert "orders" in view


def test_a_forwarded_request_needs_a_token_unless_the_proxy_is_trusted(broker, start_broker):
    api = Api(broker)
    for headers in [{"X-Forwarded-For": "203.0.113.7"}, {"Forwarded": "for=203.0.113.7"}, {"Via": "1.1 edge"}]:
        api.ok("GET", "/v1/topics")
        refusal = api.refused(401, "GET", "/v1/topics", headers=headers)
        assert "a proxy has forwarded" in refusal and "require_tokens" not in refusal
    Api(broker, api.ok("PUT", "/v1/tokens/remote")["token"]).ok("GET", "/v1/topics", headers=headers)
    behind_proxy = start_broker(config='require_tokens = false\napi.tls = "proxy"')
    Api(behind_proxy).ok("GET", "/v1/topics", headers=headers)


def test_the_metrics_port_serves_the_machines_own_names(broker):
    def status(host):
        return requests.get(f"http://{broker.http}/metrics", headers={"Host": host}, timeout=60).status_code

    assert [status(host) for host in (os.uname().nodename, "10.0.0.7:8080", "other.example.com")] == [200, 200, 403]


def test_null_scopes_make_no_token(broker):
    api = Api(broker)
    assert "is null" in api.refused(400, "PUT", "/v1/tokens/customer", {"allow": None})
    assert "is null" in api.refused(400, "PUT", "/v1/tokens/customer", b"null")
    api.refused(404, "GET", "/v1/tokens/customer")


def test_a_prefix_does_not_reach_the_dead_letters_of_a_shorter_name(broker):
    api = Api(broker).with_billing()
    api.ok("PUT", f"{ORDERS}.eu")
    api.ok("PUT", f"{ORDERS}.eu/subscriptions/billing")
    regions = Api(broker, api.ok("PUT", "/v1/tokens/regions", {"allow": ["admin:orders.*"]})["token"])
    assert [topic["name"] for topic in regions.ok("GET", "/v1/topics")] == ["orders.eu", "orders.eu.billing.dead"]
    regions.ok("GET", f"{ORDERS}.eu.billing.dead/messages")
    regions.refused(403, "GET", f"{ORDERS}.billing.dead/messages")
    regions.refused(403, "PUT", f"{ORDERS}.billing.dead/subscriptions/mine")


def test_a_services_first_token_goes_to_a_private_file(start_broker):
    broker = start_broker(config='require_tokens = true\nfirst_token = "admin"')
    file = broker.data / "first-token"
    token = file.read_text().strip()
    assert Api(broker, token).ok("GET", "/v1/whoami")["token"] == "admin"
    assert file.stat().st_mode & 0o777 == 0o600
    assert token not in broker.log.read_text() and str(file) in broker.log.read_text()
