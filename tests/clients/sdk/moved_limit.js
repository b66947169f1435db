// An application for test_deployments.py. `LIMIT` says what keeps its jobs apart. moved_limit.py is its twin.
import { Millpond } from "millpond";

const limit = process.env.LIMIT ?? "";

const queue = new Millpond().queue("tasks", { key: { maxInFlightPerKey: 1 }, order: { order: "key" } }[limit] ?? {});
queue.task("sync", limit === "task" ? { maxInFlight: 1 } : {}).work(() => {
  console.log(JSON.stringify({ event: "sync" }));
});
