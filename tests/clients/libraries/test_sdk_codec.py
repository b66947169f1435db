"""The Python library's strict rule: a value arrives equal, or its send raises. `CODEC_EXAMPLES` sets the volume."""

import enum
import itertools
import os
from collections.abc import Sequence
from dataclasses import dataclass, field, make_dataclass
from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal
from pathlib import Path
from typing import Annotated, Any, Generic, Literal, NamedTuple, TypedDict, TypeVar, Union
from uuid import UUID
from zoneinfo import ZoneInfo

import millpond
import pydantic
import pytest
import typing_extensions
from django.utils.functional import lazystr
from hypothesis import HealthCheck, event, given, settings
from hypothesis import strategies as st
from millpond._codec import Codec
from pydantic import BaseModel, Field
from typing_extensions import TypeAliasType

from http_support import BILLING, Api
from sdk_support import stored

T = TypeVar("T")

VOLUME = settings(
    max_examples=int(os.environ.get("CODEC_EXAMPLES", 200)),
    derandomize="CODEC_EXAMPLES" not in os.environ,
    deadline=None,
    suppress_health_check=list(HealthCheck),
)
REMEDY = "Any, or no type, keeps only plain JSON, so declare the type, as in `str | date`"
NAMES = (f"Class{number}" for number in itertools.count())


class Size(enum.Enum):
    SMALL = "s"
    LARGE = 2


class Kind(NamedTuple):
    """A generated type, and the strategy for its values."""

    annotation: Any
    values: Any


ZONES = st.sampled_from([None, UTC, timezone(timedelta(hours=-3, minutes=-30))])
SCALARS = [
    Kind(int, st.integers()),
    Kind(str, st.text(max_size=5) | st.sampled_from(["1", "null", "s", "2030-01-02", "PT1S"])),
    Kind(bool, st.booleans()),
    Kind(float, st.floats(allow_nan=False, allow_infinity=False)),
    Kind(Decimal, st.decimals(allow_nan=False, allow_infinity=False)),
    Kind(UUID, st.uuids()),
    Kind(datetime, st.datetimes(timezones=ZONES)),
    Kind(date, st.dates()),
    Kind(time, st.times(timezones=ZONES)),
    Kind(timedelta, st.timedeltas()),
    Kind(Path, st.text("a/. é", max_size=5).map(Path)),
    Kind(Size, st.sampled_from(Size)),
    Kind(Literal["a", 1], st.sampled_from(["a", 1])),
]


def parts(fields):
    annotations = {name: kind.annotation for name, kind in fields.items()}
    return annotations, st.fixed_dictionaries({name: kind.values for name, kind in fields.items()})


def as_dataclass(fields):
    annotations, values = parts(fields)
    made = make_dataclass(next(NAMES), annotations.items())
    return Kind(made, values.map(lambda given: made(**given)))


def as_typed_dict(fields):
    annotations, values = parts(fields)
    return Kind(typing_extensions.TypedDict(next(NAMES), annotations), values)


def as_model(fields, alias):
    annotations, values = parts(fields)
    declared = {name: (kind, Field(None, **{alias: name.upper()})) for name, kind in annotations.items()}
    made = pydantic.create_model(next(NAMES), **declared)
    return Kind(made, values.map(lambda given: made.model_construct(**given)))


def as_union(kinds):
    return Kind(Union[*(kind.annotation for kind in kinds)], st.one_of(kind.values for kind in kinds))


def fields_of(kinds):
    return st.dictionaries(st.sampled_from("abc"), kinds)


def models(kinds):
    return st.builds(as_model, fields_of(kinds), st.sampled_from(["title", "alias", "validation_alias"]))


def containers(kinds):
    """Returns the ways to build on `kinds` that leave no doubt about a value's type."""
    scalars = st.sampled_from(SCALARS)
    classes = fields_of(kinds).map(as_dataclass) | models(scalars)
    return st.one_of(
        classes,
        st.lists(classes, min_size=2, max_size=3).map(as_union),
        fields_of(kinds).map(as_typed_dict),
        kinds.map(lambda kind: as_union([kind, Kind(None, st.none())])),
        kinds.map(lambda kind: Kind(list[kind.annotation], st.lists(kind.values, max_size=2))),
        kinds.map(lambda kind: Kind(TypeAliasType("Alias", Annotated[kind.annotation, []]), kind.values)),
        scalars.map(lambda kind: Kind(set[kind.annotation], st.sets(kind.values, max_size=2))),
        st.builds(lambda a, b: Kind(tuple[a.annotation, b.annotation], st.tuples(a.values, b.values)), kinds, kinds),
        st.builds(
            lambda a, b: Kind(dict[a.annotation, b.annotation], st.dictionaries(a.values, b.values, max_size=2)),
            scalars,
            kinds,
        ),
    )


def hazards(kinds):
    """Adds unions of anything, models of anything, `Any`, and values that are not of their declared type."""
    return st.one_of(
        containers(kinds),
        models(kinds),
        st.lists(kinds, min_size=2, max_size=3).map(as_union),
        kinds.map(lambda kind: as_dataclass({"a": Kind(Any, kind.values)})),
        st.builds(lambda declared, actual: Kind(declared.annotation, actual.values), kinds, kinds),
    )


def carry(kind, value):
    return Codec(kind).decode(Codec(kind).encode(value))


@VOLUME
@given(st.recursive(st.sampled_from(SCALARS), containers, max_leaves=8), st.data())
def test_every_value_of_an_unambiguous_type_arrives_equal(kind, data):
    value = data.draw(kind.values)
    assert carry(kind.annotation, value) == value


@pytest.mark.filterwarnings("ignore:Pydantic serializer warnings")
@VOLUME
@given(st.recursive(st.sampled_from(SCALARS), hazards, max_leaves=8), st.data())
def test_any_value_on_any_type_arrives_equal_or_is_refused(kind, data):
    value, sender = data.draw(kind.values), Codec(kind.annotation)
    try:
        payload = sender.encode(value)
    except (TypeError, ValueError):
        return event("refused")
    assert Codec(kind.annotation).decode(payload) == value


@dataclass
class Charge:
    cents: int


@dataclass
class Payout:
    cents: int


@dataclass
class Refund(Charge):
    reason: str = ""


@dataclass
class Page(Generic[T]):
    items: list[T]
    next: "Page[T] | None" = None


@dataclass(eq=False)
class Taxed:
    cents: int

    def __post_init__(self):
        self.cents += 19


@dataclass
class Stamped:
    number: int = field(init=False, default_factory=itertools.count().__next__)


class Span(NamedTuple):
    start: date
    length: timedelta


class Address(TypedDict):
    city: str


class Purge(BaseModel):
    dry_run: bool = Field(False, alias="dryRun")


class Lenient(Purge, populate_by_name=True):
    pass


class Login(BaseModel):
    password: pydantic.SecretStr


class Total(BaseModel, extra="forbid"):
    items: pydantic.Json[list[int]]

    @pydantic.computed_field
    def total(self) -> int:
        return sum(self.items)


@pydantic.dataclasses.dataclass
class Export:
    dry_run: bool = Field(False, alias="dryRun")


@pytest.mark.parametrize(
    ("kind", "value", "payload"),
    [
        (Purge, Purge(dryRun=True), '{"dryRun":true}'),
        (list[Purge], [Purge(dryRun=True)], '[{"dryRun":true}]'),
        (Lenient, Lenient(dryRun=True), '{"dry_run":true}'),
        (Export, Export(dryRun=True), '{"dry_run":true}'),
        (Total, Total(items="[1]"), '{"items":"[1]"}'),
        (Charge | Payout, Payout(1), '{"$type":"Payout","cents":1}'),
        (Charge | Page[int] | None, Charge(1), '{"cents":1}'),
        (Page[Path], Page([], Page([Path("a")])), '{"items":[],"next":{"items":["a"],"next":null}}'),
        (TypeAliasType("ById", dict[int, T], type_params=(T,))[Charge], {7: Charge(1)}, '{"7":{"cents":1}}'),
        (Span, Span(date(2030, 1, 2), timedelta(seconds=-90.5)), '["2030-01-02","-PT90.5S"]'),
        (datetime | date, date(2030, 1, 2), '"2030-01-02"'),
        (str | date, "2030-01-02", '"2030-01-02"'),
        (date | str, date(2030, 1, 2), '"2030-01-02"'),
        (date | str | None, "2030-01-02", '{"$type":"str","$value":"2030-01-02"}'),
        (dict[int, str | date], {1: date.min, 2: "a"}, '{"1":{"$type":"date","$value":"0001-01-01"},"2":"a"}'),
        (Page[str | bytes], Page([b"a", "a"]), '{"items":[{"$type":"bytes","$value":"YQ=="},"a"],"next":null}'),
        (list[str] | list[date], [date.min], '{"$type":"list[date]","$value":["0001-01-01"]}'),
        (tuple[int, str | Decimal] | int, (1, Decimal(2)), '[1,{"$type":"Decimal","$value":"2"}]'),
        (str | dict, {"$type": "str", "$value": ""}, '{"$type":"dict","$value":{"$type":"str","$value":""}}'),
        (float | int, 2**53 + 1, "9007199254740993"),
        (Decimal, sum([]), "0"),
        (Page[bytes], Page([b"\xff", b""]), '{"items":["/w==",""],"next":null}'),
        (Page[pydantic.HttpUrl], Page([pydantic.HttpUrl("http://a.test")]), '{"items":["http://a.test/"],"next":null}'),
        (Refund, Refund(1, lazystr("late")), '{"cents":1,"reason":"late"}'),
    ],
)
def test_a_value_has_this_payload(kind, value, payload):
    assert Codec(kind).encode(value).decode() == payload
    assert Codec(kind).decode(payload.encode()) == value


@pytest.mark.parametrize(
    ("kind", "payload", "value"),
    [
        (Purge, '{"dry_run":true}', Purge(dryRun=True)),
        (Charge | Refund, '{"cents":1,"reason":"late"}', Refund(1, "late")),
        (Refund | Charge, '{"cents":1}', Charge(1)),
        (Charge | Payout, '{"cents":1,"newer":2}', Charge(1)),
        (Charge | Refund, '{"$type":"Shop.Charge, Shop","cents":1}', Charge(1)),
        (Refund | dict, '{"cents":1,"newer":2}', Refund(1)),
        (datetime | str, '"2030-01-02T00:00:00.000Z"', datetime(2030, 1, 2, tzinfo=UTC)),
        (list[timedelta], '["P1DT2H", 1.5]', [timedelta(hours=26), timedelta(seconds=1.5)]),
        (Any, "", None),
        (None, "", None),
        (Charge | None, "", None),
        (Purge, "", Purge()),
        (dict, "", {}),
    ],
)
def test_payloads_of_older_releases_other_languages_and_schedules_are_decoded(kind, payload, value):
    assert Codec(kind).decode(payload.encode()) == value


@pytest.mark.parametrize(
    ("kind", "value", "problem"),
    [
        (Charge, Charge("7"), "could not decode this message: data.cents must be int, not str"),
        (list[Charge], [Refund(1)], "data[0] would arrive as Charge, not Refund"),
        (Taxed, Taxed(100), "data.cents would arrive with another value"),
        (Stamped, Stamped(), "data.number would arrive with another value"),
        (Login, Login(password="hunter2"), "data.password would arrive with another value"),
        (Address, {"city": "Oslo", "zip": 1}, "data.zip would be lost"),
        (dict[str, Any], {"at": date.min}, f"data.at would arrive as str, not date; {REMEDY}"),
        (list[str | date], [date.min, b"a"], "data[1] would arrive as str, not bytes"),
        (dict[str | int, int], {7: 1}, "data would lose its int keys"),
        (object, {7: 1}, f"data would lose its int keys; {REMEDY}"),
        (Any, {7: 1, "7": 2}, "one value would be lost"),
    ],
)
def test_a_refusal_names_the_field(kind, value, problem):
    with pytest.raises(ValueError) as caught:
        Codec(kind).encode(value)
    assert str(caught.value).endswith(problem)


def test_every_member_of_a_union_arrives_in_any_order():
    values = ["0001-01-01", "1", 1, date.min, datetime.min, Decimal(1), b"a", Path("1"), [1], (1,), {1}, Size.LARGE]
    for pair in itertools.permutations(values, 2):
        kind: Any = Union[type(pair[0]), type(pair[1])]  # noqa: UP007
        assert list(map(repr, carry(list[kind], list(pair)))) == list(map(repr, pair)) or pair[0] == pair[1]


def test_a_payload_is_not_taken_for_another_class_or_made_up():
    with pytest.raises(ValueError, match="must be Charge, not Payout"):
        Codec(Charge | Refund).decode(Codec(Charge | Refund | Payout).encode(Payout(1)))
    with pytest.raises(ValueError, match="payload is empty"):
        Codec(Charge).decode(b"")


def test_a_value_that_arrives_intact_is_sent_even_if_python_calls_it_unequal():
    repeated_hour = datetime(2030, 10, 27, 2, 30, fold=1, tzinfo=ZoneInfo("Europe/Berlin"))
    assert carry(datetime, repeated_hour).timestamp() == repeated_hour.timestamp()
    assert carry(Decimal, Decimal("NaN")).is_nan()
    assert carry(Sequence[int], (1, 2)) == [1, 2]


def test_a_topic_without_a_type_warns_once_that_it_converts_a_value(caplog):
    codec = Codec(Any)
    assert [codec.encode({"at": at}) for at in ("0001-01-01", date.min, date.min)] == [b'{"at":"0001-01-01"}'] * 3
    [warning] = caplog.messages
    assert "data.at would arrive as str, not date" in warning


def test_a_model_can_keep_its_fields_unset():
    class Patch(BaseModel):
        name: str | None = None
        email: str | None = None

        def model_dump_json(self, **options):
            return super().model_dump_json(**options | {"exclude_unset": True})

    codec: Codec[Patch] = Codec(Patch)
    assert codec.decode(codec.encode(Patch(name=None))).model_dump(exclude_unset=True) == {"name": None}


class Update(BaseModel):
    name: str | None = None
    parts: "dict[str, list[Update]]" = {}


def test_unset_fields_arrive_unset_although_the_payload_has_them(broker):
    api = Api(broker).with_billing()
    orders = millpond.App(broker.url).topic("orders", Update)
    update = Update(parts={"a": [Update(name=None), Update()] * 2_000})
    orders.send(update, headers={"shop": "1"})
    [message] = stored(api, "orders")
    assert message["payload"] == update.model_dump_json()
    # An older worker sends the header on with another payload.
    forwarded = {"millpond-unset": message["headers"].get("millpond-unset", "")}
    orders.send(Update(name="new", parts={}), headers=forwarded)
    taken = api.take(count=2)
    api.ok("POST", f"{BILLING}/settle", [{"receipt": one["receipt"], "outcome": "reject"} for one in taken])
    first, second = sorted(orders.dead_letters("billing"), key=lambda letter: letter.source_offset)
    assert first.data.model_fields_set == {"parts"}
    assert first.data.model_dump(exclude_unset=True) == update.model_dump(exclude_unset=True)
    assert first.headers["shop"] == "1" and "millpond-unset" not in first.headers
    assert second.data.model_fields_set == {"name", "parts"}


def test_a_handler_sees_only_the_fields_that_were_set(millpond_broker):
    app, seen = millpond.App(), []
    updates = app.topic("updates", Update)
    updates.handler("apply")(lambda job: seen.append(job.data.model_dump(exclude_unset=True)))
    updates.send(Update(name=None))
    millpond_broker.drain(app)
    assert seen == [{"name": None}]
