//! The workload of `--topics`: the topics, producers and workers of an imaginary shop.
//!
//! A message's fate depends only on its number, so every run looks alike. A redriven message succeeds, as if its
//! problem had been fixed.

use std::time::Duration;

use millpond_client::{
    Backoff, Client, Error, HandlerError, Job, Message, Offset, ScheduleSettings, StartAt,
    SubscriptionConfig, SubscriptionMode, SubscriptionRules, TopicRules,
};
use millpond_protocol::name::default_dead_letter;
use serde_json::{Value, json};
use tokio::time::sleep;

use super::workload::{RETENTION_MS, Workload, labelled, limited, order_id, publish};

/// The situations that the demo shows, one subscription per line.
pub const TOUR: &str = "  \
  orders/billing     dead letters with several errors; redrive some, and most succeed
  orders/warehouse   an open circuit breaker
  orders/analytics   a backlog without a consumer
  emails/sender      delayed reminders, and a rate limit
  webhooks/delivery  order by key: failing partners wait for retries, and the others go on
  stock-check        a schedule that publishes to reports/builder";

/// A topic and its producer.
struct Feed {
    topic: &'static str,
    description: &'static str,
    /// Builds the message with a given number.
    message: fn(u64) -> Message,
    pause: Duration,
}

/// A subscription and the worker that consumes it.
struct Service {
    topic: &'static str,
    name: &'static str,
    config: SubscriptionConfig,
    rules: SubscriptionRules,
    handler: Option<Handler>,
}

type Handler = fn(&Job) -> Result<(), HandlerError>;

/// Creates the topics, publishes a first backlog, and starts the clients.
pub async fn open(client: &Client, workload: &mut Workload) -> Result<(), Error> {
    for feed in &FEEDS {
        let rules = TopicRules::new().description(feed.description);
        client.create_topic_with(feed.topic, limited(RETENTION_MS), rules).await?;
    }
    let rules = TopicRules::new().description("Reports that a schedule asks for");
    client.create_topic_with("reports", limited(RETENTION_MS), rules).await?;
    let every_minute = ScheduleSettings::new().cron("* * * * *");
    let stock_check = every_minute.key("stock").payload(r#"{"report":"stock"}"#);
    client.create_schedule("stock-check", "reports", stock_check).await?;
    for service in services() {
        let Service { topic, name, config, rules, handler } = service;
        let is_stream = config.mode == SubscriptionMode::Stream;
        if !is_stream {
            client.create_topic(&default_dead_letter(topic, name), limited(0)).await?;
        }
        client.create_subscription_with(topic, name, config, StartAt::Earliest, rules).await?;
        if is_stream {
            let what = format!("consumer of {topic}/{name}");
            workload.spawn(what, read(client.clone(), topic, name));
        } else if let Some(handler) = handler {
            for number in 1..=WORKERS {
                let worker = work(client.clone(), topic, name, number, handler);
                workload.spawn(format!("worker {number} of {topic}/{name}"), worker);
            }
        }
    }
    for feed in &FEEDS {
        let mut producer = client.producer(feed.topic).open().await?;
        for number in 0..BACKLOG {
            drop(producer.enqueue((feed.message)(number)).await?);
        }
        producer.flush().await?;
        workload.spawn(
            format!("producer of {}", feed.topic),
            publish(producer, feed.message, BACKLOG, feed.pause),
        );
    }
    Ok(())
}

fn services() -> [Service; 7] {
    let about = |text: &str| SubscriptionRules::new().description(text);
    let retried = |max_attempts, backoff| SubscriptionConfig {
        max_attempts,
        backoff,
        ..SubscriptionConfig::default()
    };
    let growing = |initial_ms, multiplier_milli| Backoff::Exponential {
        initial_ms,
        multiplier_milli,
        max_ms: 600_000,
    };
    [
        Service {
            topic: "orders",
            name: "billing",
            config: retried(4, Backoff::List { waits_ms: vec![500, 1_000, 3_000] }),
            rules: about("Charges the customer's card; owned by the payments team"),
            handler: Some(bill),
        },
        Service {
            topic: "orders",
            name: "warehouse",
            config: SubscriptionConfig::default(),
            rules: about("Reserves stock; owned by the logistics team")
                .breaker_codes([UNAVAILABLE]),
            handler: Some(|_| {
                let error = "warehouse.shop.example:443: connection refused";
                Err(HandlerError::transient(error).code(UNAVAILABLE))
            }),
        },
        Service {
            topic: "orders",
            name: "analytics",
            config: SubscriptionConfig::default(),
            rules: about("Loads orders into the sales dashboard"),
            handler: None,
        },
        Service {
            topic: "orders",
            name: "audit",
            config: SubscriptionConfig {
                mode: SubscriptionMode::Stream,
                ..SubscriptionConfig::default()
            },
            rules: about("Archives every order in sequence"),
            handler: None,
        },
        Service {
            topic: "emails",
            name: "sender",
            config: retried(5, growing(60_000, 2_000)),
            rules: about("Sends mail within the provider's quota").rate_per_second(10),
            handler: Some(send_email),
        },
        Service {
            topic: "webhooks",
            name: "delivery",
            config: retried(7, growing(2_000, 3_000)),
            rules: about("Calls the endpoints that partners have registered").order_by_key(true),
            handler: Some(call_webhook),
        },
        Service {
            topic: "reports",
            name: "builder",
            config: SubscriptionConfig::default(),
            rules: about("Builds the stock report"),
            handler: Some(|_| Ok(())),
        },
    ]
}

async fn work(
    client: Client,
    topic: &str,
    name: &str,
    number: u32,
    handler: Handler,
) -> Result<(), Error> {
    let handle = move |job: Job| async move {
        sleep(Duration::from_millis(10 + job.offset().0 * 17 % 70)).await;
        handler(&job)
    };
    let subscribe = client.subscribe(topic, name).consumer_name(format!("{name}-worker-{number}"));
    let worker = subscribe.prefetch(16).worker().concurrency(4);
    worker.run(handle, std::future::pending()).await.map(drop)
}

async fn read(client: Client, topic: &str, name: &str) -> Result<(), Error> {
    let subscribe = client.subscribe(topic, name).consumer_name(format!("{name}-reader-1"));
    let mut stream = subscribe.open_stream().await?;
    while let Some(message) = stream.next().await {
        // The next commit makes up for one that a failover or a seek refuses.
        drop(stream.commit(Offset(message?.offset().0 + 1)));
    }
    Ok(())
}

fn order(number: u64) -> Message {
    let (sku, cents) = PRODUCTS[number as usize % PRODUCTS.len()];
    let quantity = 1 + number % 3;
    let mut payload = json!({
        "number": number,
        "order": order_id(number),
        "customer": customer(number),
        "items": [{"sku": sku, "quantity": quantity}],
        "total_cents": cents * quantity,
        "currency": "EUR",
    })
    .to_string();
    let is_truncated = number % 41 == 20;
    if is_truncated {
        payload.truncate(payload.len() / 2);
    }
    let source = if is_truncated { "legacy-import" } else { "web" };
    labelled(payload, order_id(number)).header("source", source)
}

fn bill(job: &Job) -> Result<(), HandlerError> {
    let number = number_of(job)?;
    let order = order_id(number);
    match number % 29 {
        _ if is_redriven(job) => Ok(()),
        3 => Err(HandlerError::permanent("card declined: insufficient funds").code(402)),
        17 => Err(HandlerError::permanent("card declined: the card has expired").code(402)),
        8 | 22 => {
            let error = format!("tax service returned 500 for order {order}: unknown region");
            Err(HandlerError::transient(error).code(500))
        }
        5 | 12 | 26 if job.attempt() < 3 => {
            Err(HandlerError::transient("the payment gateway timed out").code(504))
        }
        _ => Ok(()),
    }
}

fn email(number: u64) -> Message {
    let with = |template: &str| {
        let payload = json!({"number": number, "to": customer(number), "template": template});
        labelled(payload.to_string(), customer(number)).header("template", template)
    };
    match number % 4 {
        0 => with("cart-reminder").delay(Duration::from_secs(60 * (1 + number * 7 % 120))),
        1 => with("login-code").ttl(Duration::from_secs(20)),
        _ => with("receipt"),
    }
}

fn send_email(job: &Job) -> Result<(), HandlerError> {
    match number_of(job)? % 19 {
        _ if is_redriven(job) => Ok(()),
        7 => Err(HandlerError::permanent("550 5.1.1 mailbox does not exist").code(550)),
        // A login code expires before its retry.
        2 | 13 if job.attempt() == 1 => {
            Err(HandlerError::transient("451 4.7.1 greylisted, try again later").code(451))
        }
        _ => Ok(()),
    }
}

fn webhook(number: u64) -> Message {
    let payload = json!({
        "number": number,
        "event": "order.created",
        "order": order_id(number),
        "url": format!("https://partner-{}.example/hooks", number % 13),
    });
    labelled(payload.to_string(), format!("partner-{}", number % 13))
}

fn call_webhook(job: &Job) -> Result<(), HandlerError> {
    let partner = number_of(job)? % 13;
    let error = |text| format!("partner-{partner}.example: {text}");
    match partner {
        _ if is_redriven(job) => Ok(()),
        4 => Err(HandlerError::transient(error("the TLS certificate has expired")).code(495)),
        9 if job.attempt() < 4 => Err(HandlerError::transient(error("502 Bad Gateway")).code(502)),
        11 => Err(HandlerError::permanent(error("410 Gone")).code(410)),
        _ => Ok(()),
    }
}

/// Returns the number in a payload. A visitor's own JSON message has none, and counts as number 0, which succeeds.
fn number_of(job: &Job) -> Result<u64, HandlerError> {
    Ok(job.json::<Value>()?["number"].as_u64().unwrap_or(0))
}

/// A redrive resets the attempts but not the delivery number, and these workers release nothing.
fn is_redriven(job: &Job) -> bool {
    job.delivery() > job.attempt()
}

fn customer(number: u64) -> String {
    format!("customer-{}@mail.example", 100 + number * 31 % 400)
}

static FEEDS: [Feed; 3] = [
    Feed {
        topic: "orders",
        description: "Orders from the checkout",
        message: order,
        pause: Duration::from_millis(400),
    },
    Feed {
        topic: "emails",
        description: "Receipts, login codes and reminders",
        message: email,
        pause: Duration::from_millis(700),
    },
    Feed {
        topic: "webhooks",
        description: "Events for partners",
        message: webhook,
        pause: Duration::from_millis(1_000),
    },
];
/// Each product's SKU and its price in cents.
const PRODUCTS: [(&str, u64); 5] = [
    ("mug-blue", 1_250),
    ("kettle-steel", 4_900),
    ("tea-assam-250g", 890),
    ("teapot-glass", 3_200),
    ("tray-oak", 2_750),
];
/// The messages that each topic gets at once, so that there is something to see from the start.
const BACKLOG: u64 = 120;
/// The number of workers of each subscription that has any.
const WORKERS: u32 = 2;
/// The error code that opens the warehouse's circuit breaker.
const UNAVAILABLE: u32 = 503;
