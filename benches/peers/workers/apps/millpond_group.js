// Sends a group of JOBS parts with Millpond, or runs the parts and their follow-up, which reads all their results.
import { Millpond } from "millpond";

import { concurrency, groupSize, reportGroup, role, serverUrl } from "./workload.js";

const PAGE = 1000;

const app = new Millpond({ api: serverUrl, concurrency });
/** @type {import("millpond").Task<{ number: number }, number>} */
const part = app.task("part");
/** @type {import("millpond").Task<{ first: number, end: number }>} */
const page = app.task("page");
const total = app.task("total");

if (role === "work") {
  part.work(({ data }) => data.number);
  // One send has at most 1,000 messages, so further jobs add the parts.
  page.work(({ data, sendOnAck }) => {
    for (let number = data.first; number < data.end; number++) sendOnAck(part, { number }, { join: true });
  });
  total.work(async (job) => {
    let sum = 0;
    for await (const one of job.partResults()) if (one.task === part.name) sum += await one.result(part);
    reportGroup("ended", sum);
  });
} else {
  await app.request("GET", "/v1/whoami");
  reportGroup("began");
  const after = [];
  for (let first = 0; first < groupSize; first += PAGE) {
    after.push(page.message({ first, end: Math.min(first + PAGE, groupSize) }));
  }
  await total.send({}, { after });
  await app.close();
}
