//! Imports the lines of a file exactly once, however often it is interrupted, and waits while the topic is full.
//!
//! Run `cargo run -p millpond-client --example import -- orders.txt` after the `producer` example, which creates the topic.

use std::time::Duration;

use anyhow::Context;
use millpond_client::{Client, Error, ErrorClass, Message, Producer, SendReceipt, Sequence};
use tokio::time::sleep;

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let path = std::env::args().nth(1).context("usage: import FILE")?;
    let text = std::fs::read_to_string(&path)?;
    let client = Client::from_env().await?;
    import_to_the_end(&client, &format!("import-{path}"), &text).await?;

    let producer = client.producer("orders").open().await?;
    let done = Message::new("imported").with_idempotency_key(&path);
    send_patiently(&producer, done).await?;
    client.close().await?;
    Ok(())
}

pub async fn import_to_the_end(client: &Client, id: &str, text: &str) -> Result<(), Error> {
    while let Err(error) = import(client, id, text).await {
        let has_ended = matches!(error, Error::SequenceBroken | Error::SequenceExpired);
        if !(has_ended || error.is_retriable() || error.class() == ErrorClass::Ambiguous) {
            return Err(error);
        }
        sleep(Duration::from_secs(1)).await;
    }
    Ok(())
}

async fn import(client: &Client, id: &str, text: &str) -> Result<(), Error> {
    let mut producer = client.producer("orders").id(id).open().await?;
    let stored = producer.last_sequence().0;
    for (number, line) in (1..).zip(text.lines()).skip(stored as usize) {
        let message = Message::new(line.to_owned());
        let sequence = Sequence(number);
        drop(producer.enqueue_with_sequence(message, sequence).await?);
    }
    producer.flush().await
}

pub async fn send_patiently(producer: &Producer, message: Message) -> Result<SendReceipt, Error> {
    loop {
        match producer.send(message.clone()).await {
            Err(Error::Backpressure { reason, retry_after }) => {
                eprintln!("the broker is holding messages back: {reason:?}");
                sleep(retry_after).await;
            }
            result => return result,
        }
    }
}
