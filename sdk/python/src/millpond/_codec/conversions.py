"""Warns of the values that a topic delivers in another form. A warning shows no value, and never fails a send.

It uses `logging`, because `-W error` would make an exception of `warnings.warn`. Its memory belongs to the process,
because a program may build its topic, or even its application, for each send.
"""

import logging
import re
from contextlib import suppress

from .comparison import Difference

_TOPICS_MAX = 100
_WARNINGS_PER_TOPIC_MAX = 5
# Any other key of a dict is likely to be data, such as an address or a token.
_FIELD_NAME = re.compile(r"[A-Za-z_]{1,40}\d{0,2}")

_logged: dict[str | None, set[str]] = {}


def warn(topic: str | None, found: Difference, remedy: str) -> None:
    if topic not in _logged and len(_logged) >= _TOPICS_MAX:
        return
    path = tuple(map(shown_step, found.path))
    problem = str(found._replace(path=path))
    logged = _logged.setdefault(topic, set())
    if problem not in logged and len(logged) < _WARNINGS_PER_TOPIC_MAX:
        # This comes first, because a log handler may itself send to the topic.
        logged.add(problem)
        with suppress(Exception):
            logging.getLogger("millpond").warning("topic %s: %s; %s", topic, problem, remedy)


def shown_step(step: object) -> str:
    """Returns a step of a field's path as a warning may show it."""
    return str(step) if _FIELD_NAME.fullmatch(str(step)) else "*"
