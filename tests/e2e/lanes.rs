//! Order by key, fair sharing and filters: the sorter, and the listing of keys.

use std::collections::BTreeSet;
use std::time::Duration;

use millpond_broker::EmbeddedBroker;
use millpond_client::{
    Client, ErrorCode, Filter, KeyStatus, Message, Nack, Offset, Reject, StartAt, Subscription,
    SubscriptionConfig, SubscriptionRules, TopicConfig,
};

use crate::common::{TIMEOUT, broker, connect, next, producer, quick_retries, text};

pub const HOUR_MS: u64 = 3_600_000;

pub fn ordered() -> SubscriptionRules {
    SubscriptionRules::new().order_by_key(true)
}

/// Publishes `count` messages. Message `n` has the payload `n` and the key `k{n % keys}`.
pub async fn fill(client: &Client, count: u64, keys: u64) {
    let mut producer = producer(client).await;
    let mut receipts = Vec::new();
    for n in 0..count {
        let message = Message::new(n.to_string()).key(format!("k{}", n % keys));
        receipts.push(producer.enqueue(message).await.unwrap());
    }
    for receipt in receipts {
        receipt.await.unwrap();
    }
}

async fn create(client: &Client, config: SubscriptionConfig, rules: SubscriptionRules) {
    let created =
        client.create_subscription_with("orders", "billing", config, StartAt::Earliest, rules);
    created.await.unwrap();
}

pub async fn open(client: &Client) -> Subscription {
    client.subscribe("orders", "billing").open().await.unwrap()
}

/// Acknowledges `count` messages, except that message 0 fails. Returns the acknowledged ones in order.
pub async fn consume_failing_first(consumer: &mut Subscription, count: usize) -> Vec<u64> {
    let mut acked = Vec::new();
    while acked.len() < count {
        let delivery = next(consumer).await;
        match text(&delivery).parse().unwrap() {
            0 => delivery.nack(Nack::new("down")).await.unwrap(),
            n => {
                acked.push(n);
                delivery.ack().await.unwrap();
            }
        }
    }
    acked
}

pub async fn blocked(client: &Client) -> Vec<KeyStatus> {
    let list = client.blocked_keys("orders", "billing", 0, 10).await.unwrap();
    assert_eq!(list.next, None);
    list.keys
}

#[tokio::test]
async fn only_the_failing_key_waits_even_after_a_restart() {
    let (broker, client) = broker().await;
    fill(&client, 30, 3).await;
    create(&client, quick_retries(HOUR_MS, 5), ordered()).await;
    let mut consumer = open(&client).await;
    let acked = consume_failing_first(&mut consumer, 20).await;
    for key in [1, 2] {
        let of_key: Vec<_> = acked.iter().copied().filter(|n| n % 3 == key).collect();
        assert_eq!(of_key, Vec::from_iter((key..30).step_by(3)));
    }
    consumer.close().await;
    let before = blocked(&client).await;
    let [key] = &before[..] else { panic!("{before:?}") };
    assert_eq!(key.key.as_deref(), Some(&b"k0"[..]));
    assert_eq!((key.backlog, key.holder, key.holder_failures), (10, Some(Offset(0)), 1));

    let broker = broker.restart().await.unwrap();
    let client = connect(&broker).await;
    assert_eq!(blocked(&client).await, before);
    let why = client.explain("orders", "billing", Offset(3)).await.unwrap();
    assert!(why.reasons.iter().any(|reason| reason.code == "behind_key"), "{why:?}");
    broker.shutdown().await.unwrap();
}

#[tokio::test]
async fn a_backlog_on_disk_is_filtered_in_several_steps_whatever_its_message_sizes() {
    let (broker, client) = broker().await;
    fill(&client, 5_000, 2_500).await;
    let large = Message::new(vec![b'x'; 3 << 20]).key("k2499");
    producer(&client).await.send(large).await.unwrap();
    // This empties the cache of bodies.
    let broker = broker.restart().await.unwrap();
    let client = connect(&broker).await;
    let rules = ordered().filter(Filter::new(["@key=k2499"]).unwrap());
    create(&client, SubscriptionConfig::default(), rules).await;
    let mut consumer = open(&client).await;
    for offset in [2_499, 4_999, 5_000] {
        let delivery = next(&mut consumer).await;
        assert_eq!(delivery.offset(), Offset(offset));
        delivery.ack().await.unwrap();
    }
    let details = client.subscription_details("orders", "billing").await.unwrap();
    let lanes = details.lanes.unwrap();
    assert_eq!((lanes.unsorted, lanes.filtered, lanes.keys), (0, 4_998, Some(0)));
    assert_eq!((details.view.backlog, details.view.dead), (0, 0));
    broker.shutdown().await.unwrap();
}

#[tokio::test]
async fn a_dead_letter_blocks_its_key_and_is_sorted_in_its_own_topic() {
    let (broker, client) = broker().await;
    create(&client, SubscriptionConfig::default(), ordered().block_key_on_dead(true)).await;
    let dead = client.subscribe("orders.billing.dead", "triage");
    let only_k0 = SubscriptionRules::new().filter(Filter::new(["@key=k0"]).unwrap());
    let mut triage = dead.rules(only_k0).open().await.unwrap();
    fill(&client, 2, 1).await;
    let mut consumer = open(&client).await;
    next(&mut consumer).await.reject(Reject::new("bad")).await.unwrap();
    let letter = next(&mut triage).await;
    assert_eq!(text(&letter), "0");
    let keys = blocked(&client).await;
    assert_eq!((keys[0].backlog, keys[0].dead_letters), (1, 1));
    letter.ack().await.unwrap();
    assert_eq!(text(&next(&mut consumer).await), "1");
    broker.shutdown().await.unwrap();
}

#[tokio::test]
async fn keys_are_listed_in_pages_once_fairness_is_switched_on() {
    let (broker, client) = broker().await;
    create(&client, SubscriptionConfig::default(), SubscriptionRules::new()).await;
    fill(&client, 200, 100).await;
    producer(&client).await.send(Message::new("no key")).await.unwrap();
    let refusal = client.keys("orders", "billing", 0, 10).await.unwrap_err();
    assert_eq!(refusal.code(), Some(ErrorCode::WrongMode));

    let fair = SubscriptionRules::new().fair(true);
    client.update_rules("orders", "billing", fair).await.unwrap();
    let lanes =
        async || client.subscription_details("orders", "billing").await.unwrap().lanes.unwrap();
    let sorted = async {
        while lanes().await.unsorted > 0 {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(TIMEOUT, sorted).await.unwrap();
    let mut keys = Vec::new();
    let mut from = Some(0);
    while let Some(position) = from {
        let page = client.keys("orders", "billing", position, 40).await.unwrap();
        assert!(page.keys.len() <= 40);
        keys.extend(page.keys.into_iter().map(|key| (key.key.unwrap().to_vec(), key.backlog)));
        from = page.next;
    }
    let expected = (0..100).map(|n| (format!("k{n}").into_bytes(), 2));
    let expected: BTreeSet<_> = expected.chain([(Vec::new(), 1)]).collect();
    keys.sort();
    assert_eq!(keys, Vec::from_iter(expected));
    broker.shutdown().await.unwrap();
}

#[tokio::test]
async fn a_manual_clock_waits_for_the_sorter() {
    let broker = EmbeddedBroker::start_with_manual_clock().await.unwrap();
    let client = broker.client().await.unwrap();
    client.create_topic("orders", TopicConfig::default()).await.unwrap();
    fill(&client, 20_000, 10).await;
    let nothing = SubscriptionRules::new().filter(Filter::new(["@key=other"]).unwrap());
    create(&client, SubscriptionConfig::default(), nothing).await;
    broker.run_for(Duration::from_secs(1)).await.unwrap();
    let view = client.subscription("orders", "billing").await.unwrap();
    assert_eq!(view.backlog, 0);
    broker.shutdown().await.unwrap();
}

#[tokio::test]
async fn a_doubtful_filter_from_an_older_client_keeps_its_meaning_and_is_named_in_the_status() {
    use millpond_protocol::call::{UnknownTags, Value};
    let (broker, client) = crate::common::broker().await;
    let stored = Filter::decode(&vec!["@key=de, fr".to_owned()].encode(), UnknownTags::Refuse);
    let rules = SubscriptionRules::new().filter(stored.unwrap());
    let created = client.create_subscription(
        "orders",
        "eu",
        SubscriptionConfig::default(),
        StartAt::Earliest,
    );
    created.await.unwrap();
    client.update_rules("orders", "eu", rules).await.unwrap();
    client.close().await.unwrap();

    let broker = broker.restart().await.unwrap();
    let client = crate::common::connect(&broker).await;
    let producer = client.producer("orders").open().await.unwrap();
    for key in ["fr", " fr"] {
        producer.send(Message { key: key.into(), ..Message::new(key) }).await.unwrap();
    }
    let mut eu = client.subscribe("orders", "eu").open().await.unwrap();
    assert_eq!(crate::common::text(&crate::common::next(&mut eu).await), " fr");
    let remarks = async || client.status().await.unwrap().remarks.concat();
    assert!(remarks().await.contains("the filter of orders/eu is doubtful"));

    let quoted = SubscriptionRules::new().filter(Filter::new([r#"@key=="de"," fr""#]).unwrap());
    client.update_rules("orders", "eu", quoted).await.unwrap();
    assert!(!remarks().await.contains("doubtful"));
    broker.shutdown().await.unwrap();
}
