// Sends a message for the given time and one for a past time, for test_long_delays.py.
//
// usage: node send-at.js TIME
import assert from "node:assert/strict";

import { Millpond } from "millpond";

const orders = new Millpond().topic("orders");
const at = new Date(process.argv[2] ?? "");
await orders.send("later", { at });
await orders.send("past", { at: new Date(0) });
await assert.rejects(orders.send("", { at, delay: 0 }), /not both/);
await assert.rejects(orders.send("", { at: new Date("never") }), /valid Date/);
