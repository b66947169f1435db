// The dependency of the NestJS example. A mail is in progress until a while after SIGTERM.
import { once } from "node:events";
import { setTimeout as sleep } from "node:timers/promises";

import { Injectable, Module } from "@nestjs/common";

@Injectable()
export class Mailer {
  async send(email: string) {
    const signalled = once(process, "SIGTERM");
    console.log("sending to", email);
    await signalled;
    await sleep(300);
    console.log("sent");
  }

  onModuleDestroy() {
    console.log("closed");
  }
}

@Module({ providers: [Mailer], exports: [Mailer] })
export class MailerModule {}
