// Sends a flow of JOBS children with BullMQ, or runs the children and their parent, which reads all their results.
import { FlowProducer, Worker } from "bullmq";

import { concurrency, groupSize, reportGroup, role, serverUrl } from "./workload.js";

const { hostname, port } = new URL(serverUrl);
const connection = { host: hostname, port: Number(port) };

/** @type {import("bullmq").Processor} */
async function run(job) {
  if (job.name === "part") return job.data.number;
  let sum = 0;
  for (const value of Object.values(await job.getChildrenValues())) sum += value;
  reportGroup("ended", sum);
}

if (role === "work") {
  new Worker("jobs", run, { connection, concurrency }).on("error", console.error);
} else {
  const flows = new FlowProducer({ connection });
  await flows.waitUntilReady();
  reportGroup("began");
  const children = Array.from({ length: groupSize }, (_, number) => ({
    name: "part",
    queueName: "jobs",
    data: { number },
  }));
  await flows.add({ name: "total", queueName: "jobs", children });
  await flows.close();
}
