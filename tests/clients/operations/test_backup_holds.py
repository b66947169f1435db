"""`backup prune --accept-loss` ends only a hold that it has shown to the operator."""

from pathlib import Path

from harness import Broker
from http_support import Api


def test_a_prune_accepts_a_corrupt_hold_but_not_one_that_it_cannot_read(broker: Broker, tmp_path: Path) -> None:
    api = Api(broker).with_billing()
    url = f"file://{tmp_path}/backups"
    for payload in "ab":
        api.publish(payload)
        broker.cli("backup", "create", "--to", url)
    prune = ["backup", "prune", "--from", url, "--keep", "1", "--accept-loss"]
    hold = tmp_path / "backups" / "hold"

    # A link to itself cannot be opened, even by root.
    hold.symlink_to(hold)
    refused = broker.run(*prune)
    assert refused.returncode != 0 and "backups/hold" in refused.stderr

    hold.unlink()
    hold.write_text("torn")
    accepted = broker.run(*prune)
    assert accepted.returncode == 0 and "hold is corrupt" in accepted.stderr
    assert "deleted 1 of the 2 backups" in accepted.stdout and not hold.exists()
