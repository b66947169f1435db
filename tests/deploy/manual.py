"""Reads the commands that the manual gives, so that tests run them as they are printed."""

import re
import textwrap

from harness import REPOSITORY


def blocks(page: str, heading: str) -> list[str]:
    """Returns the `sh` blocks between a heading of a page and the next heading."""
    text = (REPOSITORY / page).read_text().split(f"# {heading}\n")[1].split("\n#")[0]
    return [textwrap.dedent(block) for block in re.findall(r"```sh\n(.*?)\n *```", text, re.DOTALL)]
