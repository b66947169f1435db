// The shop's background jobs. A job can run twice, so each is safe to repeat.
import { writeFile } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { Reject } from "millpond";
import { pool } from "./database.js";
import {
  charge,
  exportOrders,
  mailReceipt,
  remindOfWarranty,
  reportUnpaid,
  updateDashboard,
  welcome,
} from "./tasks.js";

charge.work(async (job) => {
  if (job.data.cents === 0) throw new Reject("nothing to charge"); // Any other error is retried.
  // A real shop calls its payment provider here, with job.id as the idempotency key.
  await pool.query("UPDATE orders SET state = 'paid' WHERE id = $1 AND state = 'placed'", [job.data.orderId]);
  job.sendOnAck(mailReceipt, { orderId: job.data.orderId });
  job.sendOnAck(remindOfWarranty, { orderId: job.data.orderId }, { delay: "335d" });
  // A burst of payments causes one update, 3 s after the last of them, or 30 s after the first.
  job.sendOnAck(updateDashboard, {}, { coalesceKey: "sales", debounce: "3s" });
});

mailReceipt.work(async (job) => {
  const { rows } = await pool.query("SELECT email, cents FROM orders WHERE id = $1", [job.data.orderId]);
  console.log(`mail to ${rows[0].email}: you have paid ${rows[0].cents} cents`);
  await pool.query("UPDATE orders SET state = 'confirmed' WHERE id = $1", [job.data.orderId]);
});

remindOfWarranty.work(async (job) => {
  const { rows } = await pool.query("SELECT email FROM orders WHERE id = $1", [job.data.orderId]);
  console.log(`mail to ${rows[0].email}: your warranty ends in a month`);
});

welcome.work((job) => console.log(`mail to ${job.data.email}: welcome`));

updateDashboard.work(async () => {
  const { rows } = await pool.query("SELECT coalesce(sum(cents), 0) AS cents FROM orders WHERE state <> 'placed'");
  console.log(`dashboard: sales are ${rows[0].cents} cents`);
});

reportUnpaid.work(async () => {
  const { rows } = await pool.query("SELECT count(*) FROM orders WHERE state = 'placed'");
  console.log(`mail to the owner: unpaid orders: ${rows[0].count}`);
});

// Writes a CSV file, and returns its path. A real shop uploads it, and returns a link.
exportOrders.work(async (job) => {
  async function* pages() {
    for (let done = 0, lastId = 0; ;) {
      const query = "SELECT id, cents, state FROM orders WHERE id > $1 ORDER BY id LIMIT 1000";
      const { rows } = await pool.query(query, [lastId]);
      if (rows.length === 0) return;
      yield rows.map(({ id, cents, state }) => `${id},${cents},${state}\r\n`).join("");
      lastId = rows[rows.length - 1].id;
      job.progress({ orders: (done += rows.length) });
    }
  }
  const path = join(tmpdir(), `orders-${job.id}.csv`);
  await writeFile(path, pages(), { signal: job.signal });
  return path;
});
