// Sends twice to a name with the given addresses, each time on a new connection, and prints the addresses it has tried.

import { subscribe } from "node:diagnostics_channel";
import dns from "node:dns";

import { Millpond } from "millpond";

const [port, client, ...addresses] = process.argv.slice(2);
const found = addresses.map((address) => ({ address, family: 4 }));
/** @type {(host: string, options: object, callback: (error: null, found: object[]) => void) => unknown} */
const lookup = (_, __, callback) => setImmediate(callback, null, found);
Object.assign(dns, { lookup });
// A tracer's subscription makes the library use that module.
if (client === "node:http") subscribe("http.client.request.start", () => {});
subscribe("net.client.socket", (message) => {
  Object(message).socket.on("connectionAttempt", (/** @type {string} */ address) => console.log(address));
});

const app = new Millpond({ api: `http://localhost:${port}`, sendTimeout: "15s" });
for (const order of [1, 2]) await app.topic("orders").send(order);
await app.close();
