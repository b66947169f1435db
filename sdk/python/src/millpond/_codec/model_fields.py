"""Finds the keys that a Pydantic model skips, from its core schema, which has the fields and aliases at every depth.

It does not look below a class that states `extra`, or where the application's own code reads or writes the JSON.
"""

from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from importlib import import_module
from typing import Any

from .dropped import Skipped
from .models import model_parser
from .writer import to_json

_WRAPPED = ("schema", "json_schema", "lax_schema", "arguments_schema")


class ModelFields:
    def __init__(self, kind: Any) -> None:
        self._kind = kind
        self._definitions: dict[str, Any] = {}
        self._nodes: dict[int, tuple[Any, Any, Any]] = {}
        """By its `id`, a schema, which must stay alive, the one that it wraps, and what `_parts_of` has for that."""

    def skipped(self, value: Any) -> Iterator[Skipped]:
        """Takes a JSON value that the model has accepted."""
        # A class may have a schema of a form that is unknown here, which must not keep its jobs from running.
        with suppress(Exception):
            yield from self._walk(self._kind.__pydantic_core_schema__, value)

    def _walk(self, outer: Any, value: Any) -> Iterator[Skipped]:
        if not outer or type(value) not in (dict, list):
            return
        if id(outer) not in self._nodes:
            self._nodes[id(outer)] = outer, (inner := self._unwrapped(outer)), self._parts_of(inner)
        _, schema, parts = self._nodes[id(outer)]
        if "choices" in schema:
            yield from self._walk(parts(value), value)
        elif type(value) is list:
            for index, item in enumerate(value if type(parts) is list and parts else ()):
                yield from self._walk(parts[min(index, len(parts) - 1)], item)
        else:
            for key, item in value.items():
                if type(parts) is dict and key not in parts:
                    name = schema.get("model_name") or schema.get("dataclass_name")
                    yield Skipped(name or getattr(schema.get("cls"), "__name__", "TypedDict"), key, item)
                elif type(item) in (dict, list):
                    yield from self._walk(parts[key] if type(parts) is dict else schema.get("values_schema"), item)

    def _unwrapped(self, schema: Any) -> Any:
        self._definitions |= {one["ref"]: one for one in schema.get("definitions", ())}
        reads = schema.get("type") in ("function-before", "function-wrap") and _is_own(schema["function"]["function"])
        writes = _is_own(schema.get("serialization", {}).get("function"))
        extra = schema.get("config", {}).get("extra_fields_behavior")
        if reads or writes or schema.get("custom_init") or extra in ("allow", "ignore"):
            return {}
        if "schema_ref" in schema:
            return self._unwrapped(self._definitions.get(schema["schema_ref"], {}))
        return next((self._unwrapped(schema[key]) for key in _WRAPPED if type(schema.get(key)) is dict), schema)

    def _parts_of(self, schema: Any) -> Any:
        """Returns the schemas of a record by their keys, those of an array in order, or the chooser of a union."""
        if "choices" in schema:
            return self._chooser(schema)
        if schema.get("type") in ("model-fields", "dataclass-args", "typed-dict"):
            return None if schema.get("extra_behavior") == "allow" else _by_key(schema)
        items = schema.get("items_schema") or schema.get("arguments_schema") or schema.get("fields") or []
        return items if type(items) is list else [items]

    def _chooser(self, union: Any) -> Any:
        """Lets Pydantic choose the member, with a copy of the union in which each member results in its own schema."""
        core = import_module("pydantic_core")

        def reporting(choice: Any) -> Any:
            member = choice[0] if type(choice) is tuple else choice
            return core.core_schema.no_info_after_validator_function(lambda _: member, member)

        given = union["choices"]
        choices = {tag: reporting(given[tag]) for tag in given} if type(given) is dict else list(map(reporting, given))
        copy = {name: item for name, item in union.items() if name != "ref"} | {"choices": choices}
        validator = core.SchemaValidator(core.core_schema.definitions_schema(copy, list(self._definitions.values())))
        validate = partial(validator.validate_json, **model_parser(self._kind).keywords)

        def choose(value: Any) -> Any:
            try:
                return validate(to_json(value))
            except Exception:
                return None  # A validator needs the fields around the union.

        return choose


def _by_key(record: Any) -> dict[str, Any]:
    """A key has no schema if the record computes it, or reads only a part of its value."""
    keys = dict.fromkeys(
        one.get(key) for one in record.get("computed_fields", ()) for key in ("property_name", "alias")
    )
    fields = record["fields"]
    for name, field in fields.items() if type(fields) is dict else ((one["name"], one) for one in fields):
        alias = field.get("validation_alias", name)
        paths = [[alias]] if type(alias) is str else alias if type(alias[0]) is list else [alias]
        keys |= {path[0]: field if len(path) == 1 else keys.get(path[0]) for path in ([name], *paths)}
    return keys


def _is_own(function: Any) -> bool:
    """Returns false for no function, and for those with which Pydantic builds containers such as a `defaultdict`."""
    module = getattr(getattr(function, "func", function), "__module__", None)
    return function is not None and not str(module).startswith("pydantic.")
