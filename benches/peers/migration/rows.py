"""Fails if a row of the migration tables has no test. A test names its rows by their first cells, without backticks."""

import re
import sys
from pathlib import Path

HERE = Path(__file__).parent
TESTS = {"Celery": "celery_rows.py", "BullMQ": "bullmq.mjs"}
# These need more than the peer's own package.
NOT_RUN = ["delay_on_commit", "Flower", "Pro's group, with limit and concurrency"]


def untested() -> list[str]:
    missing, source = [], ""
    page = (HERE / "../../../sdk/MIGRATING.md").read_text()
    for cell in re.findall(r"^\| (.+?) \|", page, re.MULTILINE):
        name = cell.replace("`", "")
        if name in TESTS:
            source = (HERE / TESTS[name]).read_text()
        elif name not in NOT_RUN and f'"{name}"' not in source and f"'{name}'" not in source:
            missing.append(name)
    return missing


if __name__ == "__main__" and (names := untested()):
    sys.exit(f"these rows of sdk/MIGRATING.md have no test in benches/peers/migration: {names}")
