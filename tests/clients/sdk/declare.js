// An application for test_sdk_declare.py, whose `VERSION` decides its settings. declare.py is its twin.
import { Millpond } from "millpond";
import { z } from "zod";

const version = Number(process.env.VERSION);

const app = new Millpond();
const orders = app.topic("orders", undefined, { maxMessages: 100 * version });
const audit = app.topic("audit", undefined, { maxMessages: 100 * version });
app.topic("audit", undefined, { description: `version ${version}` });
const schema = z.strictObject({ days: z.int().optional() });
const clean = app.task("clean", { schema, cron: `0 ${version} * * *`, timeZone: "Europe/Berlin" });
if (version === 1) {
  clean.schedule("deep-clean", { every: "1d", data: { days: 30 }, overlap: "skip", headers: { by: "clock" } });
}
clean.schedule("optional", { every: "1d", enabled: version === 1 });

if (process.argv[2] === "send") {
  await audit.send({});
} else {
  orders.work("billing", { maxAttempts: version }, () => undefined);
  clean.work((job) => {
    console.log(JSON.stringify({ event: "clean", days: job.data.days ?? 7, by: job.headers.by ?? "" }));
  });
}
