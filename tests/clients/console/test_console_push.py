"""Sets up a push subscription in the console, and manages its secrets over HTTP."""

import re
import socket
from collections.abc import Callable, Iterator

import pytest
from playwright.sync_api import expect

from console_support import SUBSCRIPTION, Console
from harness import Broker, wait_until
from http_support import BILLING, ORDERS, Api
from push_support import Receiver, allowing, respond

pytest_plugins = ["console_fixtures"]


@pytest.fixture
def origin() -> Iterator[str]:
    """The origin of a listener that never responds."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        yield f"http://127.0.0.1:{listener.getsockname()[1]}"


@pytest.fixture
def pushing(start_broker: Callable[..., Broker], origin: str) -> Broker:
    """A broker that requires tokens, and may push to `origin`."""
    return start_broker(tokens=True, args=["--push-allow", origin])


def test_a_url_is_set_in_the_console_and_shown_whole_only_to_an_admin(
    pushing: Broker, origin: str, tab: Callable[[Broker], Console]
) -> None:
    api = Api(pushing).with_billing()
    url = f"{origin}/hooks?key=s3cr3t"
    console = tab(pushing).open(SUBSCRIPTION, pushing.token)
    console.press("Edit")
    console.fill("Push to URL", url)
    console.confirm("Save")
    for text in [url, "subscription push-secret orders billing", "at code 1, 2, 3, 502, 503"]:
        expect(console.section("Settings")).to_contain_text(text)

    reader = api.ok("PUT", "/v1/tokens/reader", {"allow": ["read:orders"]})["token"]
    settings = tab(pushing).open(SUBSCRIPTION, reader).section("Settings")
    expect(settings).to_contain_text(f"{origin}/<hidden>")
    expect(settings).not_to_contain_text("push-secret")

    console.press("Edit")
    console.fill("Push to URL", "")
    console.confirm("Save")
    rules = api.ok("GET", BILLING)["rules"]
    assert (rules["push_url"], rules["breaker_codes"]) == (None, None)


def test_a_pause_after_410_is_explained(
    start_broker: Callable[..., Broker], receiver: Receiver, tab: Callable[[Broker], Console]
) -> None:
    broker, endpoint = start_broker(tokens=True, args=allowing(receiver.origin)), receiver.endpoint()
    endpoint.response = respond(410)
    api = Api(broker).with_billing(push=endpoint.url)
    api.ok("POST", f"{ORDERS}/messages/batch", [{"payload": "a"}])
    wait_until(lambda: api.ok("GET", BILLING)["paused"])
    page = tab(broker).open(SUBSCRIPTION, broker.token).page
    expect(page.get_by_text("paused, because its endpoint responded with 410 Gone")).to_be_visible()


def test_a_push_subscription_is_created_and_its_rejected_message_is_redriven(
    start_broker: Callable[..., Broker], receiver: Receiver, tab: Callable[[Broker], Console]
) -> None:
    broker = start_broker(args=allowing(receiver.origin))
    endpoint = receiver.endpoint()
    endpoint.first = [respond(400, b"unknown customer")]
    api = Api(broker)
    api.ok("PUT", ORDERS)
    console = tab(broker).open("topics/orders")
    console.press("New subscription")
    for label, text in {"Name": "billing", "Push to URL": endpoint.url, "Max attempts": "1"}.items():
        console.fill(label, text)
    console.confirm("Create")
    api.publish("order")
    expect(console.rows("Consumers")).to_contain_text(["The broker"])

    groups = console.open(f"{SUBSCRIPTION}/dead").rows("By error")
    expect(groups).to_contain_text([re.compile("unknown customer.*code 400")])
    groups.get_by_role("button", name="Redrive").click()
    console.confirm("Redrive 1 dead letter")
    assert len(endpoint.wait_for(2)) == 2
    expect(console.open(SUBSCRIPTION).section("Ledger")).to_contain_text("Acked1")


def test_push_settings_and_secrets_need_admin_over_http(pushing: Broker, origin: str) -> None:
    api = Api(pushing).with_billing(push=f"{origin}/s3cr3t")
    worker = Api(pushing, api.ok("PUT", "/v1/tokens/worker", {"allow": ["consume:orders"]})["token"])
    worker.refused(403, "PUT", f"{ORDERS}/subscriptions/own", {"push_url": origin})
    assert "s3cr3t" not in worker.refused(409, "PUT", BILLING, {})

    path = f"{BILLING}/push-secret"
    for method, rest, versions in [("GET", "", [1]), ("POST", "/rotate", [2, 1]), ("POST", "/retire", [2])]:
        worker.refused(403, method, path + rest)
        assert [one["version"] for one in api.ok(method, path + rest)["secrets"]] == versions
    # A rotation is no difference in the settings.
    assert api.ok("PUT", BILLING, {"push": f"{origin}/s3cr3t"})["created"] is False
