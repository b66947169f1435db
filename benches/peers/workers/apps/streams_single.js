// Runs jobs from a Redis stream, or sends them one per request. Acknowledged entries stay in the stream.
import { Redis } from "ioredis";

import { concurrency, countJob, role, redisOptions, sendSingly, sharesClient } from "./workload.js";

if (role === "work") {
  const redis = new Redis(redisOptions());
  for (;;) {
    // COUNT applies to each stream, so all kinds share one, and this worker holds as many jobs as the others do.
    const read = await redis.xreadgroup(
      "GROUP",
      "run",
      "one",
      "COUNT",
      concurrency,
      "BLOCK",
      0,
      "STREAMS",
      "jobs",
      ">",
    );
    for (const [stream, entries] of read ?? []) {
      await Promise.all(entries.map(countJob));
      // The acks travel with the next read.
      void redis.xack(stream, "run", ...entries.map(([id]) => id));
    }
  }
} else {
  await sendSingly(async () => {
    // A shared client combines concurrent sends, as that of Millpond does.
    const redis = new Redis({ ...redisOptions(), enableAutoPipelining: sharesClient });
    await redis.ping();
    return (kind, data) => redis.xadd("jobs", "*", "kind", kind, "data", JSON.stringify(data));
  });
}
