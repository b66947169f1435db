"""Runs a Celery application on Millpond. Importing it adds the URL schemes `millpond://` and `millponds://`.

Celery sends through a kombu transport, and `python -m millpond.celery worker` runs Celery's own task code in Millpond's
worker. Each Celery task is a Millpond task, and each Celery queue a queue of tasks.
"""

try:
    from celery.app.backends import BACKEND_ALIASES
    from kombu.transport import TRANSPORT_ALIASES
except ModuleNotFoundError as error:
    raise ModuleNotFoundError(f"{error}; install millpond[celery]", name=error.name) from None

from ._broker import SCHEMES, Unsupported

__all__ = ["Unsupported"]

TRANSPORT_ALIASES.update(dict.fromkeys(SCHEMES, f"{__name__}._transport:Transport"))
BACKEND_ALIASES.update(dict.fromkeys(SCHEMES, f"{__name__}._backend:Backend"))
