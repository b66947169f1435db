// Runs long videos and short mails with BullMQ, or sends the kind that its argument names.
import { Queue, Worker } from "bullmq";

import { leaseMs, recoveryHandlers, role, serverUrl, trickle } from "./workload.js";

const { hostname, port } = new URL(serverUrl);
const connection = { host: hostname, port: Number(port) };

if (role === "work") {
  const options = { connection, concurrency: 16, lockDuration: leaseMs, stalledInterval: leaseMs };
  for (const [kind, handler] of Object.entries(recoveryHandlers))
    new Worker(kind, handler, options).on("error", console.error);
} else {
  const queue = new Queue(role, { connection, defaultJobOptions: { removeOnComplete: true } });
  await trickle((data) => queue.add(role, data));
  await queue.close();
}
