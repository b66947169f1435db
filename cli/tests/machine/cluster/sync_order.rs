//! Checks that an acknowledgement waits for a follower's sync. The followers' writes are delayed and the leader's are
//! not, so a follower that replies early, or a leader that does not wait, acknowledges too soon.

use jiff::Timestamp;
use millpond_client::{Message, TopicConfig};

use super::members::Cluster;
use crate::machine::clients::connect;
use crate::machine::load::runtime;
use crate::machine::strace::{Strace, durable_at};

/// The number of messages, which are published one at a time. For the second half, only one follower is left.
const MESSAGES: usize = 24;

#[test]
#[ignore = "needs root and a dedicated machine; .ci/machine runs it"]
fn every_acknowledgement_follows_the_sync_of_a_follower() {
    let mut cluster = Cluster::new(16 << 20);
    let traces = [1, 2].map(|number| {
        let strace = Strace::new(cluster.scratch.path().join(format!("trace-{number}")));
        let strace = strace.inject("pwrite64:delay_enter=40000");
        cluster.terminate(number);
        cluster.start_with(number, &strace.command_line());
        cluster.wait_until_healthy();
        strace
    });
    cluster.make_leader(0);
    let acknowledged = runtime(1).block_on(async {
        let client = connect(&cluster.url(), cluster.ca(), "order").await.expect("a connection");
        client.create_topic("orders", TopicConfig::default()).await.expect("a topic");
        let producer = client.producer("orders").open().await.expect("a producer");
        let mut acknowledged = Vec::new();
        for number in 0..MESSAGES {
            if number == MESSAGES / 2 {
                cluster.terminate(2);
            }
            let marker = format!("marker-{number}-end");
            producer.send(Message::new(marker.clone())).await.expect("an acknowledgement");
            acknowledged.push((marker, Timestamp::now().as_duration().as_secs_f64()));
        }
        acknowledged
    });
    cluster.terminate(1);
    let traces = traces.map(|strace| strace.calls());
    for (marker, at) in acknowledged {
        let durable = traces.each_ref().map(|calls| durable_at(calls, &marker));
        assert!(
            durable.iter().flatten().any(|durable| *durable <= at),
            "{marker} was acknowledged at {at}, and durable on the followers at {durable:?}"
        );
    }
    println!("durability: cluster_acknowledgements_in_order {MESSAGES}");
}
