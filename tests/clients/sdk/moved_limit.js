// An application for test_deployments.py. `LIMIT` says what keeps its jobs apart. moved_limit.py is its twin.
import { Millpond } from "millpond";

const limit = process.env.LIMIT ?? "";

/** @type {Record<string, import("millpond").QueueOptions>} */
const options = { key: { maxInFlightPerKey: 1 }, order: { order: "key" } };
const queue = new Millpond().queue("tasks", options[limit] ?? {});
queue.task("sync", limit === "task" ? { maxInFlight: 1 } : {}).work(() => {
  console.log(JSON.stringify({ event: "sync" }));
});
