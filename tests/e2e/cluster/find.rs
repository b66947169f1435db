//! A search, a cancelled lease and a second run across a change of leader.

use millpond_client::{Edit, EditAction, EditResult, Error, Message, MessageQuery, StartAt};

use super::harness::{Cluster, eventually, text};
use crate::common::{next, quick_retries};
use crate::find::{edit, find_all, places, retained};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_next_leader_continues_a_search_and_keeps_a_cancel_and_a_second_run() {
    let mut cluster = Cluster::of_three().await;
    let client = cluster.client().await;
    client.create_topic("orders", retained()).await.unwrap();
    let config = quick_retries(0, 5);
    let created = client.create_subscription("orders", "billing", config, StartAt::Earliest);
    created.await.unwrap();
    let producer = client.producer("orders").open().await.unwrap();
    for payload in ["a", "b"] {
        producer.send(Message::new(payload)).await.unwrap();
    }
    let mut subscription = client.subscribe("orders", "billing").open().await.unwrap();
    next(&mut subscription).await.ack().await.unwrap();
    let running = next(&mut subscription).await;
    let cancelled = edit(&client, "orders", Edit::cancel_running(), 1).await;
    client.pause_subscription("orders", "billing").await.unwrap();
    let repeated = edit(&client, "orders", EditAction::RunAgain, 0).await;
    assert_eq!([cancelled, repeated], [EditResult::Changed; 2]);
    let all = MessageQuery::all();
    let first = client.find_messages(&all, None, 1).await.unwrap();
    assert_eq!(places(&first.messages), [("orders".to_owned(), 1)]);

    let leader = cluster.leader().await;
    cluster.stop(leader).await;
    let resumed = eventually("a new leader serves", async || {
        let resumed = client.resume_subscription("orders", "billing").await;
        resumed.map_err(text)
    });
    resumed.await;
    let rest = find_all(&client, &all, first.next, 1).await;
    assert_eq!(places(&rest), [("orders".to_owned(), 0)]);
    let acked = running.ack().await;
    assert!(matches!(acked, Err(Error::LeaseLost { .. })), "{acked:?}");
    let again = next(&mut subscription).await;
    assert_eq!((again.offset().0, again.attempt()), (0, 1));
    again.ack().await.unwrap();
    client.close().await.unwrap();
    cluster.shutdown().await;
}
