//! Counts the bodies that a search reads.

use millpond_protocol::{Message, TopicConfig};

use super::*;
use crate::EmbeddedBroker;

const MESSAGES: u64 = 3_000;

/// Returns the offsets of all matches, and the number of bodies that were read to find them.
async fn search(embedded: &EmbeddedBroker, query: MessageQuery) -> (Vec<u64>, u64) {
    let context = embedded.broker().context();
    let caller = Caller::anonymous(context);
    let mut offsets = Vec::new();
    let mut bodies_read = 0;
    let mut from = None;
    loop {
        let query = query.clone();
        let limit = PAGE_ROWS_MAX;
        let call = FindMessages { query, from, limit };
        let mut search = Search::start(context, &caller, call).await.unwrap();
        let page = search.fill_page().await.unwrap();
        offsets.extend(page.messages.iter().map(|found| found.offset.0));
        bodies_read += search.bodies_read;
        from = page.next;
        if from.is_none() {
            return (offsets, bodies_read);
        }
    }
}

async fn assert_cheap(embedded: &EmbeddedBroker, query: MessageQuery, expected: &[u64]) {
    let (offsets, bodies_read) = search(embedded, query).await;
    assert_eq!(offsets, expected);
    // A page that runs out of time leaves a match to be read again.
    assert!(bodies_read <= 4 * expected.len() as u64, "{bodies_read}");
}

/// Checks that a slice which reads no body does not let the next one read thousands of unknown ones.
async fn assert_slices_start_short(embedded: &EmbeddedBroker) {
    let context = embedded.broker().context();
    let caller = Caller::anonymous(context);
    // The first search teaches the index the newest slice, which the second then rules out.
    for slices in [1, 2] {
        let query = MessageQuery::all().key("nobody");
        let from = None;
        let limit = 1;
        let call = FindMessages { query, from, limit };
        let mut search = Search::start(context, &caller, call).await.unwrap();
        for _ in 0..slices {
            let (top, rest) = search.topics.pop_last().unwrap();
            search.search_slice(top, &rest).await.unwrap();
        }
        assert_eq!(search.bodies_read, FIRST_SLICE as u64);
    }
}

#[tokio::test]
async fn a_search_by_key_reads_only_its_matches_except_once_after_a_restart() {
    let embedded = EmbeddedBroker::start().await.unwrap();
    let client = embedded.client().await.unwrap();
    let created = client.create_topic("orders", TopicConfig::default());
    created.await.unwrap();
    let mut producer = client.producer("orders").open().await.unwrap();
    for nth in 0..MESSAGES {
        let message = Message {
            key: format!("customer-{}", nth % 1_000).into(),
            ..Message::new("x").with_idempotency_key(format!("order-{nth}"))
        };
        drop(producer.enqueue(message).await.unwrap());
    }
    producer.flush().await.unwrap();
    let by_key = |key| MessageQuery::all().key(key);
    let found = [2_007, 1_007, 7];
    let by_claim = MessageQuery::all().idempotency_key("order-47");
    assert_cheap(&embedded, by_claim, &[47]).await;
    assert_cheap(&embedded, by_key("customer-7"), &found).await;
    assert_cheap(&embedded, by_key("nobody"), &[]).await;

    let embedded = embedded.restart().await.unwrap();
    assert_slices_start_short(&embedded).await;
    let (offsets, bodies_read) = search(&embedded, by_key("customer-7")).await;
    assert_eq!(offsets, found);
    assert!(bodies_read >= MESSAGES - 64, "{bodies_read}");
    assert_cheap(&embedded, by_key("customer-7"), &found).await;
    embedded.shutdown().await.unwrap();
}
