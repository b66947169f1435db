"""Drives the web console in Chromium.

With CONSOLE_FROM_DISK=1 the scripts and styles come from the source tree, so a change needs no new binary.
"""

import json
import os
import shlex
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

from playwright.sync_api import Browser, ConsoleMessage, Locator, Page, Route, expect, sync_playwright

from harness import CLIENTS, REPOSITORY, Broker, wait_until
from http_support import BILLING, Api

ASSETS = REPOSITORY / "broker/src/http/console/assets"
AXE = CLIENTS / "node_modules/axe-core/axe.min.js"
SUBSCRIPTION = "topics/orders/billing"
TIMEOUT_MS = 45_000


@dataclass
class Site:
    """The address of a console that is not reached as a `Broker`, such as the demo's or a proxy's."""

    url: str


def fail(api: Api, *errors: str, outcome: str = "reject", **fields: Any) -> None:
    """Publishes a message for each error, and fails it with that error."""
    api.publish(*(json.dumps({"order": number}) for number in range(len(errors))))
    taken = api.take(count=len(errors), wait="20s")
    pairs = zip(taken, errors, strict=True)
    settlements = [{"receipt": one["receipt"], "outcome": outcome, "reason": error, **fields} for one, error in pairs]
    assert api.ok("POST", f"{BILLING}/settle", settlements)["failed"] == 0


def await_counts(api: Api, **expected: Any) -> None:
    wait_until(lambda: expected.items() <= api.ok("GET", BILLING).items())


@contextmanager
def chromium() -> Iterator[Browser]:
    """Starts the system's Chromium. It resolves no host name, so it can reach only the addresses that tests give it."""
    # The headless shell has the same engine, but does not draw the browser's own interface for each tab.
    path = shutil.which("chromium-headless-shell") or shutil.which("chromium")
    assert path, "these tests need chromium on the PATH"
    expect.set_options(timeout=TIMEOUT_MS)
    flags = ["--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1", "--no-proxy-server"]
    with sync_playwright() as playwright:
        yield playwright.chromium.launch(executable_path=path, args=flags)


class Console:
    """One tab. `faults` collects script errors, violations of the security policy and requests to other origins."""

    def __init__(self, browser: Browser, broker: Broker | Site, **options: Any) -> None:
        self.broker = broker
        self.faults: list[str] = []
        self.page: Page = browser.new_context(**options).new_page()
        self.page.set_default_timeout(TIMEOUT_MS)
        self.page.on("pageerror", lambda error: self.faults.append(str(error)))
        self.page.on("console", self._log)
        self.page.on("request", lambda request: self._check_origin(request.url))
        if os.environ.get("CONSOLE_FROM_DISK"):
            self.page.route("**/console/**", _from_disk)
        self.main: Locator = self.page.get_by_role("main")
        self.staleness: Locator = self.page.locator("#staleness")
        self.dialog: Locator = self.page.get_by_role("dialog")

    def open(self, path: str = "", token: str | None = None) -> "Console":
        """Goes to a page, and signs in first if a token is given."""
        self.page.goto(f"{self.broker.url}/#/{path}")
        if token:
            self.page.get_by_label("Token", exact=True).fill(token)
            self.page.keyboard.press("Enter")
            expect(self.page.get_by_role("button", name="Sign out")).to_be_visible()
        # The last page stays until this one has loaded, and may have links of the same names.
        expect(self.page.locator("#app[aria-busy]")).to_have_count(0)
        return self

    def section(self, title: str) -> Locator:
        return self.main.get_by_role("region", name=title, exact=True)

    def rows(self, title: str) -> Locator:
        return self.section(title).locator("tbody tr")

    def press(self, label: str) -> None:
        self.main.get_by_role("button", name=label, exact=True).click()

    def search(self, label: str, text: str) -> None:
        self.main.get_by_label(label).fill(text)
        self.page.keyboard.press("Enter")

    def find(self, text: str) -> None:
        """Types into the one search box."""
        self.page.get_by_role("searchbox", name="Find a message").fill(text)
        self.page.keyboard.press("Enter")

    def accessibility_faults(self) -> list[str]:
        """Returns the violations that axe finds on the page as it is now."""
        if not self.page.evaluate("'axe' in window"):
            self.page.evaluate(AXE.read_text())
        # Without preloading, axe fetches no style sheet, which the security policy would report.
        violations = self.page.evaluate("axe.run({preload: false}).then((results) => results.violations)")
        return [
            f"{rule['id']} at {node['target']}: {node['failureSummary']}"
            for rule in violations
            for node in rule["nodes"]
        ]

    def fill(self, label: str, text: str) -> None:
        self.dialog.get_by_label(label, exact=True).fill(text)

    def confirm(self, label: str) -> None:
        """Presses the dialog's button, whose label may hold the count, and waits until the action is done."""
        self.dialog.get_by_role("button", name=label, exact=True).click()
        expect(self.dialog).to_be_hidden()

    def run_command(self) -> None:
        """Runs the dialog's equivalent command in a shell, and closes the dialog without confirming."""
        assert isinstance(self.broker, Broker)
        script = f'millpond() {{ {shlex.quote(os.environ["MILLPOND_BINARY"])} "$@"; }}\n'
        script += self.dialog.locator(".equivalent code").inner_text()
        done = subprocess.run(
            ["bash", "-c", script],
            env=self.broker.env(),
            cwd=self.broker.data.parent,
            input="",
            capture_output=True,
            text=True,
        )
        assert done.returncode == 0, script + done.stderr
        self.page.keyboard.press("Escape")

    def _log(self, message: ConsoleMessage) -> None:
        # Chromium logs every response with an error status, and many tests expect one.
        if message.type == "error" and not message.text.startswith("Failed to load resource"):
            self.faults.append(message.text)

    def _check_origin(self, url: str) -> None:
        if not url.removeprefix("blob:").startswith(f"{self.broker.url}/"):
            self.faults.append(f"a request to {url}")


def _from_disk(route: Route) -> None:
    path = ASSETS / route.request.url.partition("/console/")[2]
    if path.exists():
        route.fulfill(path=path)
    else:
        # The broker generates the table of settings.
        route.fallback()
