// Reads a JSON array of webhooks from standard input, and prints whether each has a valid signature.
import { readFileSync } from "node:fs";
import { Webhook, WebhookVerificationError } from "standardwebhooks";

/** @type {(call: {secret: string, body_base64: string, headers: Record<string, string>}) => boolean} */
const isValid = ({ secret, body_base64, headers }) => {
  try {
    new Webhook(secret).verify(Buffer.from(body_base64, "base64"), headers, { jsonParse: false });
    return true;
  } catch (error) {
    if (error instanceof WebhookVerificationError) return false;
    throw error;
  }
};

console.log(JSON.stringify(JSON.parse(readFileSync(0, "utf8")).map(isValid)));
