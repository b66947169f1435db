"""A schedule that moves from an application's code into a topic file keeps firing."""

import pytest

from http_support import Api, Declarer

NIGHTLY = "/v1/schedules/nightly"
FILE = """
[topics.orders.subscriptions.billing]
[topics.orders.schedules.{name}]
every = "{every}"
headers = ["millpond-task=report"]
"""

# The steps, and whether the schedule is paused after them. `old` workers declare it, `off` ones with `enabled=False`,
# and `new` ones do not. A worker's step lasts a minute.
HISTORIES = [
    ("old apply new", False),
    ("old new apply", False),
    ("old new apply new", False),
    ("old edit new", False),
    ("old new edit new", False),
    ("apply old new", False),
    ("apply new", False),
    ("old apply old new", False),
    ("old apply new old new", False),
    ("old new apply old new", False),
    ("old apply restart new", False),
    ("old new restart apply new", False),
    ("old new resume apply old new", False),
    ("old apply new resume", False),
    ("old new", True),
    ("old another new", True),
    ("old preview new", True),
    ("old new preview", True),
    ("old pause apply new", True),
    ("old pause new apply", True),
    ("old apply new pause apply", True),
    ("old new apply pause apply new", True),
    ("old off apply", True),
    ("old apply off", True),
    ("old apply delete old new", True),
]


class Deployment:
    def __init__(self, broker, directory):
        self.broker = broker
        self.api = Api(broker).with_billing()
        self.file = directory / "topics.toml"
        self.notices = []

    def work(self, version):
        schedule = {"topic": "orders", "name": "nightly", "every": "1d", "headers": {"millpond-task": "report"}}
        queue = {"topic": "orders", "subscription": "billing"}
        body = {
            "subscriptions": [queue],
            "schedules": {"old": [schedule], "off": [schedule | {"paused": True}], "new": []}[version],
            "worker": {"worker": version, "subscriptions": [queue | {"tasks": [{"task": "report"}]}]},
        }
        declarer = Declarer()
        for repeat in range(5):
            self.notices = declarer.send(self.api, body, repeat > 0)["notices"]
            self.api.ok("POST", "/v1/clock/advance", {"by": "15s"})

    def apply(self, *options, name="nightly", every="1d"):
        self.file.write_text(FILE.format(name=name, every=every))
        done = self.broker.run("apply", "-f", str(self.file), *options)
        assert done.returncode == 0, done.stderr
        return done

    def step(self, word):
        match word:
            case "old" | "off" | "new":
                self.work(word)
            case "apply":
                self.apply()
            case "edit":
                self.apply(every="2d")
            case "another":
                self.apply(name="another")
            case "preview":
                self.apply("--dry-run")
            case "pause" | "resume":
                self.api.ok("POST", f"{NIGHTLY}/{word}")
            case "delete":
                self.api.ok("DELETE", NIGHTLY)
            case "restart":
                assert self.broker.stop() == 0
                self.broker.start()
                self.api = Api(self.broker)
            case _:
                raise ValueError(word)

    def is_paused(self):
        return self.api.ok("GET", NIGHTLY)["paused"]


@pytest.fixture
def deployment(start_broker, tmp_path):
    return Deployment(start_broker(args=["--manual-clock"]), tmp_path)


@pytest.mark.parametrize(("steps", "is_paused"), HISTORIES)
def test_a_schedule_that_a_topic_file_has_named_is_no_leftover(deployment, steps, is_paused):
    for word in steps.split():
        deployment.step(word)
    assert deployment.is_paused() == is_paused


def test_apply_says_that_it_resumes_a_leftover_and_the_workers_stop_warning(deployment):
    deployment.work("old")
    deployment.work("new")
    assert [notice["kind"] for notice in deployment.notices] == ["leftover"]
    assert "resumes it" in deployment.apply("--dry-run").stderr
    assert "resumes it" in deployment.apply().stderr
    assert "resumes it" not in deployment.apply().stderr
    deployment.work("new")
    assert deployment.notices == []


def test_a_schedule_of_a_topic_file_does_not_count_as_declared_in_code(deployment):
    deployment.apply()
    assert "in code" not in deployment.apply(every="2d").stderr
