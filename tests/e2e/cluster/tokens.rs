//! Tokens, their scopes and their SQS key pairs are the same on every member.

use millpond_broker::Broker;
use millpond_client::{Client, ErrorCode, SubscriptionConfig, TokenOptions};

use super::harness::{Cluster, eventually, text};
use super::space::segment_bytes;
use super::{consume, create_orders, publish};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_that_got_a_copy_of_the_log_honors_the_same_tokens_and_key_pairs() {
    let mut cluster = Cluster::empty().await;
    cluster.catch_up_bytes = 1 << 20;
    let options = || TokenOptions::new().allow("publish:orders".parse().unwrap());
    let single = Broker::start(cluster.config(0)).await.unwrap();
    let client = cluster.connect(&cluster.address(0)).await.unwrap();
    let early = client.new_token_with("early", options()).await.unwrap();
    let revoked = client.new_token("revoked").await.unwrap();
    client.close().await.unwrap();
    single.shutdown().await.unwrap();

    cluster.found_and_grow(3).await;
    let client = cluster.client().await;
    create_orders(&client, SubscriptionConfig::default()).await;
    cluster.stop(2).await;
    let late = client.new_token_with("late", options()).await.unwrap();
    client.revoke_token("revoked").await.unwrap();
    // Once the others have deleted the start of the log, the member can catch up only by a copy.
    for first in (0..240).step_by(20) {
        publish(&client, first..first + 20, 50_000).await;
        consume(&client, first..first + 20, 50_000).await;
    }
    eventually("space is reclaimed", async || {
        let sizes = [0, 1].map(|number| segment_bytes(&cluster.data(number)));
        (sizes[0].max(sizes[1]) < 8 << 20).then_some(()).ok_or(format!("{sizes:?}"))
    })
    .await;
    cluster.start(2).await;
    cluster.wait_for_voters(3).await;
    cluster.make_leader(2).await;

    let connect = async |token: &str| {
        let builder = Client::builder().ca_file(cluster.data(0).join("tls/ca.pem"));
        // A follower names the leader only to a client whose token it knows.
        builder.token(token).connect(&cluster.address(1)).await
    };
    for created in [early, late] {
        let connected = async || connect(&created.token).await.map_err(text);
        let client = eventually("the token connects", connected).await;
        assert_eq!(client.sqs_key_pair().await.ok(), created.sqs);
        client.producer("orders").open().await.unwrap();
        let denied = client.transfer_leader(None).await.unwrap_err();
        assert_eq!(denied.code(), Some(ErrorCode::Unauthorized), "{denied}");
    }
    let builder = Client::builder().ca_file(cluster.data(0).join("tls/ca.pem"));
    let refused = builder.token(&revoked).connect(&cluster.address(2)).await;
    assert_eq!(refused.err().unwrap().code(), Some(ErrorCode::Unauthorized));
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_without_an_sqs_key_create_the_same_one() {
    let mut cluster = Cluster::of_three().await;
    let mut keys = Vec::new();
    for number in [1, 2] {
        let path = cluster.data(number).join("tls/sqs.key");
        cluster.stop(number).await;
        std::fs::remove_file(&path).unwrap();
        cluster.start(number).await;
        keys.push(std::fs::read(path).unwrap());
    }
    assert_eq!(keys[0], keys[1]);
    cluster.shutdown().await;
}
