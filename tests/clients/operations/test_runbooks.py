"""Takes the commands of the operator's runbooks from the manual, runs them in a shell, and checks their effect.

A unit test of the command line checks that all other commands in `docs/operate/` parse.
"""

import os
import re
import subprocess
from collections.abc import Callable
from datetime import datetime, timedelta
from pathlib import Path
from typing import Any

import pytest
import requests

from harness import Broker, Cluster, free_address, wait_until
from http_support import BILLING, ORDERS, Api

PAGES = Path(__file__).resolve().parents[3] / "docs/operate"


class Runbook:
    """The `millpond` commands under one heading, from both its code blocks and its sentences."""

    def __init__(self, broker: Broker, page: str, heading: str, **placeholders: object) -> None:
        section = (PAGES / page).read_text().split(f"# {heading}\n")[1].split("\n#")[0]
        found = re.findall(r"^ {4,}(millpond .*)$|`(millpond [^`]*)`", section, re.MULTILINE)
        values = {"TOPIC": "orders", "SUBSCRIPTION": "billing", **placeholders}
        self.commands = [
            re.sub(r"\b[A-Z]{2,}\b|/etc/millpond\.toml", lambda word: str(values.get(word[0], word[0])), line or span)
            for line, span in found
        ]
        self.broker = broker
        self.directory = broker.config.parent

    def run(self, *starts: str) -> str:
        """Runs the first command with each of these starts, and returns the output of the last."""
        env = self.broker.env() | {"BINARY": os.environ["MILLPOND_BINARY"]}
        output = ""
        for start in starts:
            line = next(command for command in self.commands if command.startswith(f"millpond {start}"))
            script = f'millpond() {{ "$BINARY" "$@"; }}; {line}'
            done = subprocess.run(
                ["sh", "-ec", script],
                env=env,
                cwd=self.directory,
                input="",
                capture_output=True,
                text=True,
                timeout=120,
            )
            assert done.returncode == 0, f"{line}\n{done.stderr}"
            output = done.stdout
        return output


def limits(token: Any) -> Any:
    """Returns a token's scopes, rate and lifetime, the last in whole minutes."""
    lifetime = None
    if token["expires_at"]:
        span = datetime.fromisoformat(token["expires_at"]) - datetime.fromisoformat(token["created_at"])
        lifetime = round(span / timedelta(minutes=1))
    return token["allow"], token["publish_rate_per_s"], lifetime


@pytest.mark.parametrize("options", [[], ["--publish-rate", "50", "--expires-in", "90d", "--allow", "read:a*"]])
def test_a_leaked_token_is_replaced_with_the_same_rights_and_limits(secured: Broker, options: list[str]) -> None:
    api = Api(secured).with_billing()
    leaked = Api(secured, secured.cli("token", "new", "shop", "--allow", "publish:orders", *options)["token"])
    before = limits(api.ok("GET", "/v1/tokens/shop"))
    book = Runbook(secured, "troubleshooting.md", "A token leaks or is lost", OLD="shop", NAME="shop-2")
    book.run("token new", "token revoke", "token list", "export")
    assert limits(api.ok("GET", "/v1/tokens/shop-2")) == before
    replacement = Api(secured, (book.directory / "new.token").read_text().strip())
    replacement.publish("a")
    replacement.refused(403, "DELETE", ORDERS)
    leaked.refused(401, "POST", f"{ORDERS}/messages", b"a")


def test_a_replacement_needs_an_existing_token_and_takes_no_other_scopes(secured: Broker) -> None:
    missing = secured.run("token", "new", "new", "--like", "typo")
    assert (missing.returncode, missing.stdout) == (1, "")
    assert 'there is no token "typo"' in missing.stderr
    assert secured.run("token", "new", "new", "--like", "admin", "--allow", "read:a").returncode == 2
    assert [token["name"] for token in secured.cli("token", "list")] == ["admin"]


def test_an_expiring_token_is_reported_until_its_clients_have_moved(start_broker: Callable[..., Broker]) -> None:
    broker = start_broker(args=["--manual-clock"])
    api = Api(broker).with_billing()
    old = Api(broker, broker.cli("token", "new", "billing", "--allow", "read:*", "--expires-in", "365d")["token"])

    def is_reported_after(time: str) -> bool:
        api.ok("POST", "/v1/clock/advance", {"by": time})
        # This makes the broker check at once.
        requests.get(f"http://{broker.http}/ready", timeout=60)
        return any("a token expires in" in remark for remark in api.ok("GET", "/v1/status")["remarks"])

    assert not is_reported_after("334d")
    broker.cli("token", "new", "deploy", "--allow", "admin:orders", "--expires-in", "1h")
    assert not is_reported_after("59m")
    assert is_reported_after("2d")
    assert "(token_expiring): a token expires in 28d 23h" in broker.run("doctor").stdout
    metrics = requests.get(f"http://{broker.http}/metrics", timeout=60).text
    assert re.search(r'^millpond_findings{code="token_expiring"} 1', metrics, re.MULTILINE)
    [seconds] = re.findall(r"^millpond_token_expiry_timestamp_seconds (\S+)$", metrics, re.MULTILINE)
    expiry = datetime.fromisoformat(api.ok("GET", "/v1/tokens/billing")["expires_at"])
    assert float(seconds) == int(expiry.timestamp())

    book = Runbook(broker, "tokens.md", "Replace a token")
    book.run("token new")
    # A weekly job may still need the old token.
    assert is_reported_after("2d")
    old.ok("GET", ORDERS)
    book.run("token revoke")
    assert not is_reported_after("1s")


def test_the_runbooks_for_a_full_disk_and_a_stalled_subscription(broker: Broker) -> None:
    api = Api(broker).with_billing()
    api.publish("a", "b")
    api.ok("POST", f"{BILLING}/pause")
    book = Runbook(broker, "troubleshooting.md", "A subscription is stalled")
    assert "paused" in book.run("status", "subscription show")
    book.run("subscription resume")
    api.settle(api.take(count=1)[0], "ack")
    book.run("subscription seek")
    assert api.ok("GET", BILLING)["backlog"] == 0

    api.publish("c")
    Runbook(broker, "troubleshooting.md", "The disk fills up").run("topic purge", "topic update")
    assert api.ok("GET", BILLING)["backlog"] == 0
    assert str(10 << 30) in str(api.ok("GET", ORDERS))


def test_the_runbooks_for_a_failing_message_and_its_dead_letter(broker: Broker) -> None:
    api = Api(broker).with_billing()
    api.publish("poison")
    book = Runbook(broker, "troubleshooting.md", "A message is not delivered", OFFSET=0)
    assert "poison" in book.run("message explain", "subscription show", "peek", "message find")
    book = Runbook(broker, "troubleshooting.md", "A message crashes its consumers", OFFSET=0)
    assert "poison" in book.run("subscription update", "peek")
    for _ in range(3):
        api.settle(api.take(wait="30s")[0], "nack", delay="1ms", reason="no luck")

    book = Runbook(broker, "troubleshooting.md", "Dead letters pile up")
    assert "no luck" in book.run("dead-letters groups")
    book.run("dead-letters redrive")
    assert api.take(wait="30s")[0]["payload"] == "poison"


def test_the_runbook_for_a_corrupt_log_leaves_an_intact_one_alone(broker: Broker) -> None:
    Api(broker).with_billing().publish("a")
    broker.kill()
    book = Runbook(broker, "troubleshooting.md", "The log is corrupt", DIR=broker.data)
    book.run("log verify", "log salvage", f"log salvage {broker.data} --accept-loss")
    broker.start()
    assert Api(broker).take()[0]["payload"] == "a"


def test_the_runbook_for_a_lost_site(broker: Broker, tmp_path: Path) -> None:
    Api(broker).with_billing().publish("a")
    url = f"file://{tmp_path}/backups"
    broker.cli("backup", "create", "--to", url)
    broker.kill()
    broker.data = tmp_path / "new-machine"
    Runbook(broker, "backups.md", "The site is lost", URL=url, DIR=broker.data).run("backup restore")
    broker.start()
    assert Api(broker).take()[0]["payload"] == "a"


def test_the_runbooks_for_a_lost_member_and_a_lost_majority(cluster: Cluster) -> None:
    survivor, (first, second) = cluster.leader(), cluster.followers()
    Api(survivor).with_billing().publish("a")
    first.kill()
    book = Runbook(survivor, "cluster.md", "A member is lost", MEMBER=first.listen)
    assert first.listen not in book.run("cluster remove", "cluster status")

    second.kill()
    survivor.kill()
    placeholders = {"DIR": survivor.data, "/etc/millpond.toml": survivor.config}
    Runbook(survivor, "cluster.md", "The majority is lost", **placeholders).run("log dump", "cluster recover")
    survivor.start()
    wait_until(lambda: survivor.run("peek", "orders").returncode == 0)
    assert Api(survivor).take()[0]["payload"] == "a"


def test_a_recovery_gives_way_to_a_backup_that_has_more(cluster: Cluster, tmp_path: Path) -> None:
    url = f"file://{tmp_path}/backups"
    leader, (behind, other) = cluster.leader(), cluster.followers()
    api = Api(leader).with_billing()
    behind.stop()
    api.publish("only in the backup")
    leader.cli("backup", "create", "--to", url)
    leader.kill()
    other.kill()
    for member in leader, behind:
        member.config.write_text(f'{member.config.read_text()}backup.to = "{url}"\n')

    def recover(member: Broker, *flags: str) -> subprocess.CompletedProcess[str]:
        return member.run("cluster", "recover", "--config", str(member.config), *flags)

    current = recover(leader, "--dry-run")
    assert current.returncode == 0 and "this member has all of it" in current.stderr, current.stderr
    unread = recover(behind, "--dry-run", "--backups", f"file://{behind.config}")
    assert unread.returncode == 0 and "the backups cannot be read" in unread.stderr, unread.stderr
    refused = recover(behind, "--accept-loss")
    assert refused.returncode == 1 and f"millpond backup restore --from {url}" in refused.stderr.replace("'", "")

    # Only root can give a directory away.
    owner = 12_345 if os.geteuid() == 0 else os.geteuid()
    for path in [behind.data, *behind.data.rglob("*")]:
        os.chown(path, owner, -1)
    forced = recover(behind, "--accept-loss", "--ignore-backups")
    assert forced.returncode == 0 and " ago; backup 1: " in forced.stderr, forced.stderr
    assert {path.stat().st_uid for path in behind.data.rglob("*")} == {owner}


@pytest.mark.parametrize("is_asked_for", [False, True])
def test_a_restored_cluster_revives_its_revoked_first_token_only_on_request(
    secured: Broker, tmp_path: Path, is_asked_for: bool
) -> None:
    url, file, revoked = f"file://{tmp_path}/backups", tmp_path / "first.token", secured.token
    file.write_text(f"{revoked}\n")
    secured.token = secured.cli("token", "new", "second")["token"]
    secured.cli("token", "revoke", "admin")
    secured.cli("backup", "create", "--to", url)
    secured.kill()
    secured.data, peer, valid = tmp_path / "restored", free_address(), secured.token
    secured.config.write_text(f'{secured.config.read_text()}cluster.first_token_file = "{file}"\n')
    secured.cli("backup", "restore", "--from", url, *["--admin-token-file", str(file)] * is_asked_for)
    addresses = ["--advertise", secured.listen, "--peer-advertise", peer]
    secured.cli("cluster", "init", "--config", str(secured.config), *addresses)
    secured.start("--peer-listen", peer)
    secured.token = valid
    wait_until(lambda: secured.run("token", "list").returncode == 0)
    secured.token = revoked
    assert (secured.run("token", "list").returncode == 0) == is_asked_for
