"""The fields inside a Python task's arguments that its worker does not know."""

import json
import re
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, field, make_dataclass
from datetime import timedelta
from typing import Annotated, Literal, NamedTuple

import millpond
import pytest
from millpond._codec import needing_every_field
from pydantic import (
    BaseModel,
    BeforeValidator,
    ConfigDict,
    Field,
    RootModel,
    computed_field,
    field_validator,
    model_serializer,
    with_config,
)
from pydantic.alias_generators import to_camel
from typing_extensions import TypedDict


@dataclass
class Line:
    id: int


@pytest.fixture
def app():
    return millpond.App()


class Address(TypedDict):
    city: str


class Customer(BaseModel):
    full_name: str = Field(alias="fullName")
    homes: dict[int, Address] = {}

    @computed_field
    def initial(self) -> str:
        return self.full_name[0]


class Loose(BaseModel, extra="allow"):
    pass


class Indifferent(BaseModel, extra="ignore"):
    pass


def unknown_field(task, **arguments):
    payload = json.dumps(arguments).encode()
    try:
        with needing_every_field():
            task._arguments.decode(payload)
    except ValueError as error:
        return re.fullmatch(r"the class has no field for (\S+)", str(error))[1]
    return None


def test_a_field_that_an_argument_would_drop_is_named(app):
    @app.task
    def ship(lines: list[Line], customer: Customer | None = None, loose: Loose | None = None, notes=None): ...

    customer = {"fullName": "a", "initial": "a", "homes": {"1": {"city": "b"}}}
    known = {"customer": customer, "loose": {"a": 1}, "notes": {"a": {"b": 1}}}
    assert unknown_field(ship, lines=[{"id": 1, "$type": "Line", "unset": None}], **known) is None
    assert unknown_field(ship, lines=[{"id": 1, "dry_run": "secret"}]) == "Line.dry_run"
    assert unknown_field(ship, lines=[], customer={"fullName": "a", "vip": False}) == "Customer.vip"
    customer = {"fullName": "a", "homes": {"1": {"city": "b", "zip": "c"}}}
    assert unknown_field(ship, lines=[], customer=customer) == "Address.zip"
    assert unknown_field(ship, lines=[{"id": 1, "secret@example.com": 1}]) == "Line.*"


@dataclass
class Parcel:
    net_weight: int


class Converted(BaseModel, alias_generator=to_camel):
    parcel: Parcel
    old: Line
    older: list[Annotated[Line, BeforeValidator(lambda old: {"id": old["key"]})]]

    @field_validator("old", mode="before")
    @classmethod
    def renamed(cls, old: dict[str, int]) -> dict[str, int]:
        return {"id": old["key"]}


class Versioned(BaseModel):
    @model_serializer
    def with_version(self) -> dict[str, int]:
        return {"version": 2}


def test_a_transform_or_a_class_that_allows_other_fields_makes_none_unknown(app):
    @app.task
    def ship(converted: Converted, versioned: Versioned, indifferent: Indifferent): ...

    converted = {"parcel": {"netWeight": 1}, "old": {"key": 1}, "older": [{"key": 2}]}
    others = {"versioned": {"version": 2}, "indifferent": {"a": 1}}
    assert unknown_field(ship, converted=converted, **others) is None
    assert unknown_field(ship, converted=converted | {"dryRun": True}, **others) == "Converted.dryRun"


class Stock(BaseModel):
    counts: dict[str, int] = {}
    homes: RootModel[dict[str, Address]] | None = None
    parts: list["Stock"] = []

    @field_validator("counts")
    @classmethod
    def without_zeros(cls, counts: dict[str, int]) -> dict[str, int]:
        return {name: count for name, count in counts.items() if count}


@pytest.mark.parametrize(
    ("arguments", "field"),
    [
        ({"stock": {"counts": {"ada": 0, "bob": 1}}}, None),
        ({"stock": {"parts": [{"homes": {"ada": {"city": "a", "zip": "b"}}}]}}, "Address.zip"),
        ({"pair": [{"city": "a", "zip": "b"}, {}]}, "Address.zip"),
        ({"pair": [{"city": "a"}, {"ada": {"id": 1, "gift": True}}]}, "Line.gift"),
        ({"lines": [{"id": 1, "gift": True}]}, "Line.gift"),
        ({"ada": {"id": 1, "gift": True}}, "Line.gift"),
    ],
)
def test_the_keys_of_a_dict_are_not_taken_for_fields(app, arguments, field):
    @app.task
    def ship(stock: Stock, pair: tuple[Address, dict[str, Line]], *lines: Line, **further: Line): ...

    assert unknown_field(ship, **{"stock": {}, "pair": [{"city": "a"}, {}]} | arguments) == field


@dataclass
class Box:
    weight: Annotated[int, Field(alias="netWeight")]

    @computed_field
    def is_heavy(self) -> bool:
        return self.weight > 10


@with_config(ConfigDict(extra="ignore"))
class Label(TypedDict):
    text: str


class Pair(NamedTuple):
    size: int
    line: Line


class Charge(BaseModel):
    kind: Literal["charge"] = "charge"


class Refund(BaseModel):
    kind: Literal["refund"] = "refund"
    dry_run: bool = False


class Pallet(BaseModel):
    boxes: Sequence[Box] = ()
    label: Label | None = None
    pair: Pair | None = None
    by_name: defaultdict[str, list[Line]] | None = None
    tagged: Annotated[Charge | Refund, Field(discriminator="kind")] | None = None
    ordered: Annotated[Charge | Refund, Field(union_mode="left_to_right")] = Charge()
    inner: "list[Pallet | Box]" = []


@dataclass
class Held:
    id: int
    dry_run: bool


@pytest.mark.parametrize(
    ("arguments", "field"),
    [
        ({"pallet": {"boxes": [{"netWeight": 1, "is_heavy": False}]}}, None),
        ({"pallet": {"boxes": [{"netWeight": 1, "gift": False}]}}, "Box.gift"),
        ({"pallet": {"label": {"text": "a", "font": "b"}}, "label": {"text": "a", "font": "b"}}, None),
        ({"pallet": {"pair": [1, {"id": 1, "gift": True}]}}, "Line.gift"),
        ({"pallet": {"by_name": {"ada": [{"id": 1, "gift": True}]}}}, "Line.gift"),
        ({"pallet": {"tagged": {"kind": "refund", "dry_run": True}}}, None),
        ({"pallet": {"tagged": {"kind": "charge", "dry_run": True}}}, "Charge.dry_run"),
        ({"pallet": {"ordered": {"dry_run": True}}}, "Charge.dry_run"),
        ({"pallet": {"inner": [{"netWeight": 1}, {"inner": [{"netWeight": 1, "gift": True}]}]}}, "Box.gift"),
        ({"either": {"id": 1, "dry_run": True}}, None),
        ({"either": {"id": 1, "dry_run": True, "gift": True}}, "Held.gift"),
        ({"either": {"$type": "Line", "id": 1, "dry_run": True}}, "Line.dry_run"),
    ],
)
def test_the_fields_are_those_that_the_chosen_class_lists(app, arguments, field):
    @app.task
    def ship(pallet: Pallet | None = None, label: Label | None = None, either: Line | Held | None = None): ...

    assert unknown_field(ship, **arguments) == field


class Renamed(BaseModel, serialize_by_alias=True):
    count: int = Field(default=0, serialization_alias="Count")


def test_a_send_writes_no_key_that_its_own_class_would_not_read(app, millpond_broker):
    @app.task
    def ship(renamed: Renamed) -> None: ...

    ship.send(Renamed(count=0))
    assert [run.outcome for run in millpond_broker.drain(app)] == ["ack"]


def ship_line(line: Line) -> int:
    return line.id


def test_a_job_with_an_unknown_field_inside_an_argument_waits_for_a_deployment(app, millpond_broker):
    app.task(name="ship")(ship_line)
    newer = millpond.App()
    job = newer.task(name="ship")(lambda line: line["dry_run"]).send({"id": 1, "dry_run": True})
    assert [run.outcome for run in millpond_broker.drain(app)] == ["release"]
    millpond_broker.drain(newer, advance=5)
    assert job.result(0) is True


def test_a_consumer_of_a_topic_may_read_only_some_fields(app, millpond_broker):
    app.topic("lines", Line).handler("shipping")(lambda job: None)
    millpond.App().topic("lines").send({"id": 1, "gift": True})
    assert [run.outcome for run in millpond_broker.drain(app)] == ["ack"]


@dataclass
class NewerLine(Line):
    dry_run: bool


def test_the_job_of_a_schedule_also_waits_for_a_field(app, millpond_broker):
    def ship_newer(line: NewerLine) -> None: ...

    app.task(name="ship")(ship_line)
    checked = (
        millpond.App()
        .task(name="ship")(ship_newer)
        .set_schedule("new", every=60, arguments={"line": NewerLine(1, True)})
    )
    assert checked.headers == {}
    job = {"payload": '{"line": {"id": 2, "gift": true}}', "headers": {"millpond-task": "ship"}}
    app.request("PUT", "/v1/schedules/by-hand", {"topic": "tasks", "every": "1m", **job})
    runs = millpond_broker.drain(app, advance=60.5)
    assert [run.outcome for run in runs] == ["release", "release"]


@dataclass
class Wrapping:
    color: str = "red"


@dataclass
class Gift(Line):
    gift: bool = False
    days: int | None = 30
    note: str | None = None
    tags: list[str] = field(default_factory=list)
    wrapping: Wrapping = field(default_factory=Wrapping)


class GiftModel(BaseModel, alias_generator=to_camel):
    id: int
    gift_wrap: bool = False
    tags: list[str] = []
    wait: timedelta = timedelta(days=1)

    @computed_field
    def total_cents(self) -> int:
        return self.id * 100


@dataclass
class Rehearsal(Line):
    dry_run: bool = field(default_factory=lambda: True)


def tagged_in_place():
    (model := GiftModel(id=1)).tags.append("fragile")
    return model


@pytest.mark.parametrize(
    ("line", "outcome"),
    [
        (Gift(1), "ack"),
        (GiftModel(id=1), "ack"),
        (Gift(1, gift=True), "release"),
        (Gift(1, days=None), "release"),
        (Gift(1, tags=["fragile"]), "release"),
        (Gift(1, wrapping=Wrapping("blue")), "release"),
        (GiftModel.model_validate({"id": 1, "giftWrap": False}), "release"),
        (tagged_in_place(), "release"),
        (Rehearsal(1), "release"),
    ],
)
def test_a_job_runs_after_a_rollback_unless_a_new_field_is_set(app, millpond_broker, line, outcome):
    def ship_newer(line): ...

    ship_newer.__annotations__["line"] = type(line)
    millpond.App().task(name="ship")(ship_newer).send(line)
    app.task(name="ship")(ship_line)
    assert [run.outcome for run in millpond_broker.drain(app)] == [outcome]


def ship_gift(line: Gift, more: Sequence[Gift] = (), notes=None) -> None: ...


def test_the_payload_keeps_every_field_and_the_header_lists_only_values_that_are_set_nowhere(app, millpond_broker):
    ship = app.task(ship_gift)
    ship.send(Gift(1), [Gift(2, gift=True, days=None)], {"color": "red"})
    ship.set_schedule("gifts", every=60, arguments={"line": Gift(1)})
    [job] = app.request("GET", "/v1/topics/tasks/messages")["messages"]
    rest = {"gift": False, "days": 30, "note": None, "tags": [], "wrapping": {"color": "red"}}
    assert json.loads(job["payload"])["line"] == {"id": 1, **rest}
    listed = {"gift": [False], "days": [30], "tags": [[]], "wrapping": [{"color": "red"}], "color": []}
    assert json.loads(job["headers"]["millpond-defaults"]) == listed
    assert [record.headers for record in ship.jobs()] == [{}]
    (old := millpond.App()).task(name="ship_gift")(ship_line)
    assert "ack" in [run.outcome for run in millpond_broker.drain(old, advance=60.5)]


@pytest.mark.parametrize("header", ['{"gift":[false]}', "{", "[]", '{"gift":7}'])
def test_a_stale_or_malformed_header_hides_no_field(app, millpond_broker, header):
    app.task(name="ship")(ship_line)
    newer = millpond.App().task(name="ship")(lambda line: None)
    newer.options(headers={"millpond-defaults": header}).send({"id": 1, "gift": True})
    assert [run.outcome for run in millpond_broker.drain(app)] == ["release"]


def test_the_header_leaves_out_a_default_that_exceeds_its_limit(app, millpond_broker):
    kind = make_dataclass("Letter", [("text", str, "x" * 5_000), ("gift", bool, False)])

    def post(letter): ...

    post.__annotations__["letter"] = kind
    app.task(post).send(kind())
    [job] = app.request("GET", "/v1/topics/tasks/messages")["messages"]
    assert job["headers"]["millpond-defaults"] == '{"gift":[false]}'


def test_a_stored_send_lacks_the_header_so_that_every_worker_recognizes_it(app, millpond_broker):
    ship, stored = app.queue("gifts").task(remote=True)(ship_gift), []

    @app.task
    def order() -> None:
        job = millpond.current_job()
        stored.append(json.dumps(job._fields.get("saved")))
        ship.send_on_ack(Gift(1))
        job.save("sent", True)
        if job.attempt == 1:
            raise RuntimeError("it fails once")

    order.send()
    millpond_broker.drain(app, advance=60)
    assert "ship_gift" in stored[1] and "millpond-defaults" not in stored[1]
    [sent] = app.request("GET", "/v1/topics/gifts/messages")["messages"]
    assert "millpond-defaults" in sent["headers"]
