"""A Python topic takes a value that arrives in another form, as version 0.2.0 did, unless content would be lost."""

import json
import logging
from collections.abc import Iterable
from dataclasses import dataclass, field
from datetime import date
from decimal import Decimal
from typing import Annotated, Any, TypedDict
from unittest.mock import MagicMock
from uuid import UUID

import millpond
import pytest
from pydantic import (
    BaseModel,
    Field,
    PlainSerializer,
    RootModel,
    SecretBytes,
    SecretStr,
    field_serializer,
    model_serializer,
)

pytestmark = pytest.mark.filterwarnings("error")

DAY, TEXT = date(2030, 1, 2), "2030-01-02"
DEEP = "[" * 600 + "]" * 600


@dataclass(frozen=True)
class Event:
    meta: Any


@dataclass(frozen=True)
class Renamed(Event):
    pass


@dataclass(frozen=True)
class Extended(Event):
    reason: str


@dataclass
class Cached:
    id: int
    hits: int = field(init=False, default=0)

    def __eq__(self, other):
        return self.id == other.id


class Model(BaseModel):
    meta: Any = None
    session: SecretStr | None = Field(None, exclude=True)


class Login(BaseModel):
    meta: Any = DAY
    password: SecretStr | None = None
    keys: frozenset[SecretBytes] = frozenset()


class Misnamed(BaseModel):
    dry_run: bool = Field(False, alias="dryRun")

    @classmethod
    def model_validate_json(cls, payload):
        return super().model_validate_json(payload)

    def model_dump_json(self):
        return super().model_dump_json()


class Item(BaseModel):
    id: int = 1


class Gift(Item):
    note: str = Field("hello", serialization_alias="Note")


class Cart(BaseModel):
    item: Item


class Sparse(BaseModel):
    labels: dict[str, int | None]

    @field_serializer("labels")
    def without_none(self, labels):
        return {name: label for name, label in labels.items() if label is not None}


class Shaped(BaseModel, serialize_by_alias=True):
    dry_run: bool = Field(True, alias="dryRun")
    count: int = Field(0, exclude_if=lambda count: not count)
    gifts: list[Annotated[Gift, PlainSerializer(lambda gift: {"id": gift.id})]] = [Gift()]


class Bearer(BaseModel):
    token: Annotated[SecretStr, PlainSerializer(lambda token: f"Bearer {token}")]


class Header(BaseModel):
    token: SecretStr
    rule: str = ""

    @model_serializer
    def as_header(self):
        return {"auth": f"Bearer {self.token.get_secret_value() if self.rule else self.token}", "rule": self.rule}


class Lazy(BaseModel, validate_default=True):
    tokens: Iterable[SecretStr] = ()
    lines: Iterable[str] = ()


class Row(TypedDict):
    id: int


@pytest.fixture(autouse=True)
def forget_warnings(monkeypatch):
    monkeypatch.setattr("millpond._codec.conversions._logged", {})


@pytest.mark.parametrize(
    ("kind", "value", "payload", "arrived", "problem"),
    [
        (Event, Event({"at": DAY}), '{"meta":{"at":"2030-01-02"}}', Event({"at": TEXT}), "data.meta.at would"),
        (list[str], [UUID(int=0)], f'["{UUID(int=0)}"]', [str(UUID(int=0))], "data.* would arrive as str, not UUID"),
        (list[Any], (Decimal("1.50"), {1}), '["1.50",[1]]', ["1.50", [1]], "data would arrive as list, not tuple"),
        (set[int], [1, 1], "[1,1]", {1}, "as set, not list"),
        (date, TEXT, '"2030-01-02"', DAY, "as date, not str"),
        (dict[str, int], {7: 1, None: 2}, '{"7":1,"null":2}', {"7": 1, "null": 2}, "int keys"),
        (list[Event], [{"meta": 1}], '[{"meta":1}]', [Event(1)], "as Event, not dict"),
        (Event, Renamed(1), '{"meta":1}', Event(1), "as Event, not Renamed"),
        (Event, Event(Cached(1)), '{"meta":{"id":1}}', Event({"id": 1}), "as dict, not Cached"),
        (Any, Cached(1), '{"id":1}', {"id": 1}, "as dict, not Cached"),
        (Model, Model(meta=[float("nan"), b"a"]), '{"meta":[null,"a"]}', Model(meta=[None, "a"]), "data.meta.*"),
        (Model, Model(session="hunter2"), '{"meta":null}', Model(), "data.session"),
        (Sparse, Sparse(labels={"a": None, "b": 1}), '{"labels":{"b":1}}', Sparse(labels={"b": 1}), "data.labels.a"),
        (Row, {"id": 1, "newer": 2}, '{"id":1,"newer":2}', {"id": 1}, "data.newer"),
        pytest.param(list, json.loads(DEEP), DEEP, json.loads(DEEP), "RecursionError", id="deep"),
    ],
)
def test_every_kind_of_send_converts_and_warns_once(millpond_recorder, caplog, kind, value, payload, arrived, problem):
    app, seen = millpond.App(), []
    events, starts = app.topic("events", kind), app.topic("starts")
    events.handler("audit")(lambda job: seen.append((job.payload.decode(), job.data)))
    starts.handler("run")(lambda job: job.send_on_ack(events, value))
    starts.send(0)
    events.send_many([value])
    events.send(value, outbox=MagicMock())
    millpond.App().topic("events", kind).send(value)
    millpond_recorder.run(app)
    assert seen == [(payload, arrived)] * 4
    [warning] = caplog.messages
    assert warning.startswith("topic events: data") and problem in warning and "a type" in warning


@pytest.mark.parametrize(
    ("kind", "value", "problem"),
    [
        (Login, Login(password="hunter2"), "data.password is a secret"),
        (Login, Login(keys=[b"hunter2", b"other"]), "data.keys is a secret"),
        (Model, Model(meta=({7: Login(password="hunter2")},)), "data.meta[0].7.password is a secret"),
        (Model, Model(meta={SecretStr("hunter2")}), "data.meta[0] is a secret"),
        (list[Event], (Event(DAY), Extended(1, "late")), "data[1].reason would be lost"),
        (set[Event], {Extended(1, "late")}, "data.*.reason would be lost"),
        (list[Event], [{"meta": 1, "reason": "late"}], "data[0].reason would be lost"),
        (dict, {"at": DAY, 7: 1, "7": 2}, "data.7 would be lost"),
        (Misnamed, Misnamed(dryRun=True), "data.dry_run would be lost"),
        (list[str], [DAY, b"a"], "data[1] would arrive as str, not bytes"),
        (Model, Model(meta={"cart": Cart(item=Gift())}), "data.meta.cart.item.note would be lost"),
        (Model, Model(meta={"auth": Bearer(token="hunter2")}), "data.meta.auth.token is a secret"),
        (Model, Model(meta=Header(token="hunter2")), "data.meta.token is a secret"),
        (Lazy, Lazy(tokens=["hunter2"]), "data.tokens yields a secret"),
        (Model, Model(meta=Lazy(tokens=["hunter2"])), "data.meta.tokens yields a secret"),
        (list[int], ["7"], "a worker could not decode"),
    ],
)
def test_a_conversion_does_not_hide_a_loss(millpond_recorder, caplog, kind, value, problem):
    with pytest.raises(ValueError) as caught:
        millpond.App().topic("events", kind).send(value)
    assert problem in str(caught.value) and "hunter2" not in str(caught.value)
    assert not caplog.messages


@pytest.mark.parametrize(
    "value", [Shaped(), Header(token="hunter2", rule="*" * 20), RootModel[dict]({"a": 1}), Sparse(labels={"a": None})]
)
def test_a_model_may_choose_its_keys(millpond_recorder, value):
    millpond.App().topic("events", Model).send(Model(meta=value))
    assert millpond_recorder.sent[0].data.meta == value.model_dump()


def test_an_iterable_of_text_may_look_like_a_mask(millpond_recorder):
    millpond.App().topic("events", Lazy).send(Lazy(lines=["*" * 10]))
    assert list(millpond_recorder.sent[0].data.lines) == ["*" * 10]


def test_a_union_keeps_its_tag_beside_a_conversion(millpond_recorder, caplog):
    events = millpond.App().topic("events", tuple[str | date, dict[str, Any], Lazy])
    events.send((DAY, {"at": DAY}, Lazy(lines=["read once"])))
    when, meta, lazy = millpond_recorder.sent[0].data
    assert (when, meta, list(lazy.lines)) == (DAY, {"at": TEXT}, ["read once"])
    assert "data.*.at would" in caplog.text


def test_warnings_are_bounded_and_show_no_data(millpond_recorder, caplog):
    app = millpond.App()
    for number in range(110):
        for name in "abcdefg":
            app.topic(f"tenant-{number}", dict).send({"ada@example.com": {name: DAY}})
    assert len(caplog.messages) == 500
    assert "ada@" not in caplog.text and TEXT not in caplog.text


def test_a_broken_logger_fails_no_send(millpond_recorder, monkeypatch):
    monkeypatch.setattr(logging.getLogger("millpond"), "filters", [lambda record: record.request_id])
    for kind in (Any, list):
        millpond.App().topic(kind.__name__, kind).send([DAY])
    assert [one.data for one in millpond_recorder.sent] == [[TEXT]] * 2


@pytest.mark.parametrize(("kind", "password", "warns"), [(SecretStr, "hunter2", True), (str, "*" * 10, False)])
def test_a_result_without_a_type_warns_of_a_masked_secret(millpond_broker, caplog, kind, password, warns):
    app = millpond.App()

    @app.task(name="sign_up")
    def sign_up():
        return RootModel[dict[str, kind]]({"password": password})

    job = sign_up.send()
    millpond_broker.drain(app)
    assert job.result(0) == {"password": "*" * 10}
    assert ("is stored masked" in caplog.text, "hunter2" in caplog.text) == (warns, False)
