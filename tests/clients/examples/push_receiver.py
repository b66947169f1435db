"""Receives signed webhooks on port 9000, and fails the first two attempts of each."""

import os
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from standardwebhooks import Webhook, WebhookVerificationError

webhook = Webhook(os.environ["WEBHOOK_SECRET"])


class Handler(BaseHTTPRequestHandler):
    wbufsize = -1  # send each response in one piece

    def do_POST(self) -> None:
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        try:
            order = webhook.verify(body, dict(self.headers))
        except WebhookVerificationError:
            self.respond(401, "invalid signature")
            return
        if int(self.headers["millpond-attempt"]) <= 2:
            self.respond(500, f"cannot charge order {order['id']}")
        else:
            self.respond(200, f"charged order {order['id']}")

    def respond(self, status: int, text: str) -> None:
        print(status, text, flush=True)
        self.send_response(status)
        self.end_headers()
        self.wfile.write(text.encode())


with ThreadingHTTPServer(("127.0.0.1", 9000), Handler) as server:
    print("listening", flush=True)
    server.serve_forever()
