"""The shortcuts for a task's repeated calls change no payload and no error."""

import itertools
from datetime import date
from typing import Literal

import pytest
from millpond._tasks.arguments import Arguments

VALUES = ["a", "b", "\ud83d\ude00", "2020-01-01", 1, 2**53 + 1, 10**5000, 1.5, float("nan"), True, None, (1,), date.min]


def decoded(arguments, payload):
    try:
        return repr(arguments.decode(payload.encode()))
    except ValueError as error:
        return repr(error)


def outcome(arguments, args):
    try:
        return arguments.encode(arguments.bind(args, {}))
    except (TypeError, ValueError) as error:
        return repr(error)


@pytest.mark.parametrize("hint", [None, str, int, float, bool, Literal["a"], date | str], ids=str)
def test_a_call_has_the_same_outcome_after_any_other(hint):
    def function(first, second=0, *rest):
        pass

    function.__annotations__ = {"first": hint} if hint else {}
    used = Arguments(function)
    for value, count in [*itertools.product(VALUES, range(4))] * 2:
        assert outcome(used, [value] * count) == outcome(Arguments(function), [value] * count)
    texts = ['"a"', '"b"', '"2020-01-01"', "1", "1.0", "1.5", "NaN", "true", "null", "[1]"]
    for form, text in [*itertools.product(['{"first":%s}', '{"second":%s}', '{"second":0,"first":%s}'], texts)] * 2:
        assert decoded(used, form % text) == decoded(Arguments(function), form % text)
