// The website and the worker share these.
import { Millpond } from "millpond";
import { z } from "zod";

export const app = new Millpond({ exactPayloads: true, startWorkers: process.env.NODE_ENV !== "test" });

// The rate applies to each key, and not to jobs without one.
const mail = app.queue("mail", { ratePerKey: "1/min" });
// Slow jobs have a queue of their own, so that they delay no payment.
const slow = app.queue("exports", { concurrency: 2 });

const OfOrder = z.strictObject({ orderId: z.int() });

export const charge = app.task("charge", {
  schema: OfOrder.extend({ cents: z.int() }),
  maxAttempts: 20,
  processingTimeout: "1m",
});
export const mailReceipt = mail.task("mail_receipt", { schema: OfOrder });
export const remindOfWarranty = mail.task("remind_of_warranty", { schema: OfOrder });
export const welcome = mail.task("welcome", { schema: z.strictObject({ email: z.email() }) });
export const updateDashboard = app.task("update_dashboard");
export const reportUnpaid = app.task("report_unpaid", { cron: "0 7 * * *", timeZone: "Europe/Berlin" });
export const exportOrders = slow.task("export_orders", { result: z.string(), maxAttempts: 3, processingTimeout: "1h" });
