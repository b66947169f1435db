import { z } from "zod";
import { pool, transaction } from "./database.js";
import { charge, exportOrders, welcome } from "./tasks.js";

const Whole = z.coerce.number().pipe(z.int32().nonnegative());
const Email = z.email().max(254);
const OrderForm = z.object({ email: Email, cents: Whole });

/** @type {Record<string, (form: Record<string, string>) => Promise<[status: number, body: unknown]>>} */
export const routes = {
  async "POST /orders"(form) {
    const { email, cents } = OrderForm.parse(form);
    // The order and its job commit together, even while the broker is down.
    const order = await transaction(async (client) => {
      const { rows } = await client.query("INSERT INTO orders (email, cents) VALUES ($1, $2) RETURNING id", [
        email,
        cents,
      ]);
      await charge.send({ orderId: rows[0].id, cents }, { outbox: client });
      return rows[0];
    });
    return [201, order];
  },

  async "GET /orders"(form) {
    const { rows } = await pool.query("SELECT id, cents, state FROM orders WHERE id = $1", [Whole.parse(form.id)]);
    return rows[0] ? [200, rows[0]] : [404, { error: "no such order" }];
  },

  async "POST /signups"(form) {
    const email = Email.parse(form.email);
    // A direct send waits out a restart of the broker. The key limits the rate of mail to one address.
    await welcome.send({ email }, { key: email });
    return [202, {}];
  },

  async "POST /exports"() {
    const { id } = await exportOrders.send({});
    return [202, { id }];
  },

  async "GET /exports"(form) {
    const job = exportOrders.handle(z.uuid().parse(form.id));
    const { state, progress = null } = await job.status();
    if (state === "unknown" || state === "forgotten") return [404, { error: "no such export" }];
    return [200, { state, progress, file: state === "succeeded" ? await job.result("5s") : null }];
  },
};
