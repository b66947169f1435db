// Runs empty jobs with Millpond's TypeScript worker, with one topic on each of the brokers in SERVER_URLS.
import { Millpond } from "millpond";

const [first, ...others] = String(process.env.SERVER_URLS).split(" ");
const clusters = Object.fromEntries(others.map((api, number) => [`c${number}`, { api }]));
const app = new Millpond({ api: first, clusters, concurrency: Number(process.env.CONCURRENCY) });

for (const [kind, cluster] of ["default", ...Object.keys(clusters)].entries()) {
  app.topic(`jobs-${kind}`, undefined, { cluster }).work("run", async () => {});
}
