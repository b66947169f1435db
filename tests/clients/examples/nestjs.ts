import { Global, Inject, Injectable, Logger, Module } from "@nestjs/common";
import { Millpond, type Task, type Worker } from "millpond";

import { Mailer, MailerModule } from "./nestjs_mailer.js";

@Injectable()
export class Jobs {
  readonly app = new Millpond({ stopOnSignal: false, logger: new Logger("jobs") });
  readonly welcome: Task<{ email: string }> = this.app.task("welcome", { maxAttempts: 5 });

  onApplicationShutdown() {
    return this.app.close();
  }
}

@Global()
@Module({ providers: [Jobs], exports: [Jobs] })
export class JobsModule {}

@Injectable()
class WelcomeProcessor {
  private worker?: Worker;

  constructor(
    @Inject(Jobs) private readonly jobs: Jobs,
    @Inject(Mailer) private readonly mailer: Mailer,
  ) {}

  onApplicationBootstrap() {
    this.worker = this.jobs.welcome.work(({ data }) => this.mailer.send(data.email));
  }

  onModuleDestroy() {
    return this.worker?.stop();
  }
}

@Module({ imports: [JobsModule, MailerModule], providers: [WelcomeProcessor] })
export class WorkerModule {}
