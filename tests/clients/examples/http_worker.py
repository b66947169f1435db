"""Processes the orders of the subscription `billing` until none has arrived for two seconds."""

import json
import os

import requests

API = os.environ.get("API", "http://127.0.0.1:7480")
BILLING = f"{API}/v1/topics/orders/subscriptions/billing"

session = requests.Session()
if token := os.environ.get("MILLPOND_TOKEN"):
    session.headers["Authorization"] = f"Bearer {token}"

while True:
    response = session.post(f"{BILLING}/take", json={"count": 10, "wait": "2s"}, timeout=30)
    response.raise_for_status()
    if not (messages := response.json()["messages"]):
        break
    settlements = []
    for message in messages:
        try:
            print("charging", json.loads(message["payload"])["id"])
            outcome = {"outcome": "ack"}
        except (KeyError, TypeError, ValueError) as error:
            outcome = {"outcome": "reject", "kind": "undecodable", "reason": repr(error)}
        settlements.append({"receipt": message["receipt"], **outcome})
    session.post(f"{BILLING}/settle", json=settlements, timeout=30).raise_for_status()
