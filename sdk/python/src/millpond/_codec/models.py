"""Reads and writes models: classes with `model_validate_json` and `model_dump_json`. It does not import Pydantic."""

import inspect
from enum import Enum, auto
from functools import lru_cache, partial
from typing import Any, get_args


class Naming(Enum):
    """The ways to write a Pydantic model, in the order in which they are tried."""

    USUAL = auto()
    """The model's default, with aliases if its own `model_validate_json` needs them."""
    ALIASES = auto()
    NAMES = auto()


def is_model(kind: Any) -> bool:
    return hasattr(kind, "model_validate_json")


def is_pydantic(kind: Any) -> bool:
    return is_model(kind) and hasattr(kind, "__pydantic_validator__")


def is_url(kind: Any) -> bool:
    """Recognizes Pydantic's classes of URLs, such as `HttpUrl` and `PostgresDsn`, which are built from their text."""
    bases = getattr(kind, "__mro__", ())
    return hasattr(kind, "unicode_string") and any(base.__module__.startswith("pydantic") for base in bases)


def model_parser(kind: Any) -> partial[Any]:
    """Returns a parser that takes fields by their names too, as version 0.2.0 stored them, from Pydantic 2.11 on."""
    takes_names = is_pydantic(kind) and "by_name" in inspect.signature(kind.model_validate_json).parameters
    return partial(kind.model_validate_json, **({"by_name": True} if takes_names else {}))


def dump_model(model: Any, naming: Naming) -> str:
    kind: Any = type(model)
    options = {}
    if is_pydantic(kind) and _takes_options(kind):
        if naming is not Naming.USUAL:
            options = {"by_alias": naming is Naming.ALIASES, "round_trip": True}
        elif _needs_aliases(kind):
            options = {"by_alias": True}
    return str(model.model_dump_json(**options))


@lru_cache(maxsize=1_024)
def computed_keys(kind: Any) -> frozenset[str]:
    """Returns the names and aliases of a class's computed fields, which Pydantic writes but does not read."""
    fields = getattr(getattr(kind, "__pydantic_decorators__", None), "computed_fields", {})
    return frozenset(key for name, field in fields.items() for key in (name, field.info.alias) if key)


def has_serializer(kind: Any, name: str) -> bool:
    """Returns true if the application's own code writes this field of a Pydantic model."""
    if not is_pydantic(kind):
        return False
    decorators = kind.__pydantic_decorators__
    if decorators.model_serializers or kind.model_config.get("json_encoders") or not _takes_options(kind):
        return True
    if any({name, "*"} & set(serializer.info.fields) for serializer in decorators.field_serializers.values()):
        return True
    return name in kind.model_fields and _names_serializer(kind.model_fields[name].rebuild_annotation())


def _names_serializer(annotation: Any) -> bool:
    is_serializer = type(annotation).__name__ in ("PlainSerializer", "WrapSerializer")
    return is_serializer or any(map(_names_serializer, get_args(annotation)))


def _takes_options(kind: Any) -> bool:
    """Returns false for a model that overrides the method, which may then pass options of its own."""
    return str(kind.model_dump_json.__module__).startswith("pydantic.")


@lru_cache(maxsize=1_024)
def _needs_aliases(model: Any) -> bool:
    pending = [model]
    seen = set()
    while pending:
        kind = pending.pop()
        pending += get_args(kind)
        if isinstance(kind, type) and is_pydantic(kind) and kind not in seen:
            seen.add(kind)
            config = vars(kind)["model_config"]
            fields = getattr(kind, "model_fields", {})
            takes_names = config.get("populate_by_name") or config.get("validate_by_name")
            if not takes_names and any(field.alias not in (None, name) for name, field in fields.items()):
                return True
            pending += (field.annotation for field in fields.values())
    return False
