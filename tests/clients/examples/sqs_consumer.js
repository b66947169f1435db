import { CreateQueueCommand, SendMessageCommand, SQSClient } from "@aws-sdk/client-sqs";
import { Consumer } from "sqs-consumer";

const sqs = new SQSClient();
const { QueueUrl = "" } = await sqs.send(new CreateQueueCommand({ QueueName: "emails" }));
await sqs.send(new SendMessageCommand({ QueueUrl, MessageBody: "welcome" }));

const consumer = Consumer.create({
  sqs,
  queueUrl: QueueUrl,
  handleMessage: async (message) => {
    console.log(message.Body);
    return message; // deletes it
  },
});
consumer.on("error", console.error);
consumer.start();
