// Runs empty jobs with Millpond's TypeScript worker, or publishes them. With `idle` it runs WORKERS separate workers.
import { Millpond } from "millpond";

import { batches, concurrency, kinds, role, serverUrl } from "./workload.js";

/** @type {(app: Millpond) => void} */
function work(app) {
  for (const kind of kinds) app.topic(kind).work("run", async () => {});
}

if (role === "work") {
  work(new Millpond({ api: serverUrl, concurrency }));
} else if (role === "idle") {
  for (let number = 0; number < Number(process.env.WORKERS); number++) {
    work(new Millpond({ api: serverUrl, consumer: `${process.pid}-${number}` }));
  }
} else {
  const app = new Millpond({ api: serverUrl });
  for (const kind of kinds) for (const batch of batches()) await app.topic(kind).sendMany(batch);
  await app.close();
}
