// Publishes two orders in one batch, then takes and acknowledges them.
const orders = `${process.env.API ?? "http://127.0.0.1:7480"}/v1/topics/orders`;
const token = process.env.MILLPOND_TOKEN;

/** @type {(path: string, body: unknown) => Promise<any>} */
const post = async (path, body) => {
  const response = await fetch(`${orders}/${path}`, {
    method: "POST",
    headers: token ? { authorization: `Bearer ${token}` } : {},
    body: JSON.stringify(body),
  });
  if (!response.ok) throw new Error(`${response.status}: ${await response.text()}`);
  return response.json();
};

await post("messages/batch", [1, 2].map((id) => ({ payload: JSON.stringify({ id }) })));

const { messages } = await post("subscriptions/billing/take", { count: 10, wait: "20s" });
for (const { payload, receipt } of messages) {
  console.log("charging", JSON.parse(payload).id);
  await post("subscriptions/billing/settle", [{ receipt, outcome: "ack" }]);
}
