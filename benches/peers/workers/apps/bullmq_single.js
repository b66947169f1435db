// Runs jobs with BullMQ, or sends them one per request. Finished jobs are kept, as in Millpond's history.
import { Queue, Worker } from "bullmq";

import { concurrency, countJob, role, redisOptions, sendSingly } from "./workload.js";

const connection = redisOptions();

if (role === "work") {
  new Worker("jobs", countJob, { connection, concurrency }).on("error", console.error);
} else {
  await sendSingly(async () => {
    const queue = new Queue("jobs", { connection });
    await queue.waitUntilReady();
    return (kind, data) => queue.add(kind, data);
  });
}
