// An application on three clusters, for test_sdk_clusters.py. clusters.py is its twin.
import { existsSync } from "node:fs";
import { setTimeout as sleep } from "node:timers/promises";

import { Millpond } from "millpond";

/** @import { Topic } from "millpond" */

const [command, ...targets] = process.argv.slice(2);
const app = new Millpond({
  clusters: { eu: {}, us: {}, unused: {} },
  concurrency: Number(process.env.SLOTS) || undefined,
  sendTimeout: "60s",
});
/** @type {Record<string, Topic<{ ms?: number, hold?: string, then?: string }>>} */
const topics = {};
for (const cluster of ["default", "eu", "us"]) topics[cluster] = app.topic(`jobs-${cluster}`, undefined, { cluster });
const welcome = app.queue("mail", { cluster: "eu" }).task("welcome");
let running = 0;

/** @type {(event: string, fields?: object) => void} */
const report = (event, fields) => console.log(JSON.stringify({ event, ...fields }));

if (command === "send") {
  await Promise.all(targets.map((to) => (topics[to] ?? welcome).send({}).then(() => report("sent", { to }))));
  await app.close();
} else {
  welcome.work(() => report("welcome"));
  for (const topic of Object.values(topics)) {
    topic.work("run", async ({ data, deliveries, sendOnAck }) => {
      report("start", { topic: topic.name, running: ++running, deliveries });
      await sleep(data.ms ?? 0);
      while (data.hold && !existsSync(data.hold)) await sleep(20);
      try {
        if (data.then) sendOnAck(topics[data.then], {});
      } catch (error) {
        report("refused", { error: String(error) });
      }
      running--;
      report("end", { topic: topic.name });
    });
  }
}
