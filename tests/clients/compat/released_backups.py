"""A second broker, for the archives from 0.7.0 on. It has lost a segment, so its continuous backup has a hold."""

import json
from pathlib import Path
from typing import Any

from harness import Broker, wait_until
from http_support import Api
from released_messages import path

# The first of these are lost with the segment. The others are sent after the loss was found.
EARLIER = [f"earlier-{number:02}" for number in range(50)]
LATER = ["later-0", "later-1"]
CONFIG = """
log = { segment_bytes = "1MiB", snapshot_every_bytes = "1MiB" }
disk = { reserve_bytes = "1MiB", soft_bytes = "2GiB" }
"""


class Site:
    """A broker whose data and backups are in one directory."""

    def __init__(self, directory: Path) -> None:
        self.broker = Broker(directory)
        self.backups = directory / "backups"
        self.url = f"file://{self.backups}"
        self.broker.config.write_text(f'{CONFIG}backup = {{ to = "{self.url}", lag_ms = "100ms", keep_ms = "1s" }}\n')

    def send(self, name: str) -> None:
        Api(self.broker).ok("POST", "/v1/topics/orders/messages/batch", [{"payload": payload_of(name)}])

    def back_up(self) -> int:
        """Returns the number of a backup that has all messages."""
        number: int = self.broker.cli("backup", "create", "--to", self.url)["number"]
        return number

    def numbers(self) -> set[int]:
        return {int(file.name) for file in self.backups.glob("backups/*") if file.name.isdigit()}

    def loss(self) -> Any:
        """Returns the finding `data_lost`, if there is one."""
        findings = json.loads(self.broker.run("doctor", "--output", "json").stdout)["findings"]
        return next((finding for finding in findings if finding["code"] == "data_lost"), None)


def payload_of(name: str) -> str:
    return f"{name} " * 5_000


def lose_segment(site: Site) -> dict[str, Any]:
    """Leaves the broker stopped. Returns the last backup before the loss, and the messages that are lost."""
    broker = site.broker
    Api(broker).ok("PUT", "/v1/topics/orders")
    Api(broker).ok("PUT", path("orders"))
    for name in EARLIER:
        site.send(name)
    assert broker.stop() == 0
    intact = max(site.numbers())

    segment = next(file for file in sorted(broker.data.glob("log/seg-*")) if EARLIER[0].encode() in file.read_bytes())
    lost = [name for name in EARLIER if name.encode() in segment.read_bytes()]
    segment.unlink()
    broker.start()
    wait_until(site.loss)
    for name in LATER:
        site.send(name)
    site.back_up()
    assert broker.stop() == 0
    assert (site.backups / "hold").exists()
    return {"intact": intact, "lost": lost}
