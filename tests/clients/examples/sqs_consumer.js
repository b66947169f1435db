import { CreateQueueCommand, SendMessageCommand, SQSClient } from "@aws-sdk/client-sqs";
import { Consumer } from "sqs-consumer";

const sqs = new SQSClient();
const { QueueUrl = "" } = await sqs.send(new CreateQueueCommand({ QueueName: "emails" }));
await sqs.send(new SendMessageCommand({ QueueUrl, MessageBody: "welcome" }));

const consumer = Consumer.create({
  sqs,
  queueUrl: QueueUrl,
  visibilityTimeout: 30,
  heartbeatInterval: 10, // renews the timeout while a slow job runs
  handleMessage: async (message) => {
    console.log(message.Body);
    return message; // deletes it
  },
});
consumer.on("error", console.error);
consumer.start();
