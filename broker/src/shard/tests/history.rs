//! Tests that the history of finished messages gives way when memory is short. `disk.rs` does so for the disk.

use millpond_protocol::policy::TopicPatch;
use millpond_protocol::rules::TopicRules;
use millpond_queue::Rules;

use super::*;

const SECOND_US: u64 = 1_100_000;

/// Returns a shard that remembers 100 finished messages of 64 KiB.
fn remembering() -> Rig {
    let mut rig = Rig::new();
    rig.consume(None);
    let topic = rig.shard.queue.topic_id("orders").unwrap();
    let patch = TopicPatch::default();
    let rules = TopicRules::new().history_ms(3_600_000);
    let update = Record::TopicUpdate { topic, patch }.with_rules(Rules::Topic(rules));
    rig.shard.push(&update.unwrap(), Origin::Own);
    rig.round();
    rig.publish_bodies("orders", 100, vec![0; 64 << 10]);
    let subscription = rig.billing().id;
    let to = StartPosition::Latest;
    let skip = Record::SubscriptionSeek { subscription, to };
    rig.shard.push(&skip, Origin::Own);
    rig.round();
    rig
}

fn remembered_after(rig: &mut Rig, seconds: u64) -> u64 {
    for _ in 0..seconds {
        rig.rest(SECOND_US);
        rig.round();
    }
    rig.shard.queue.remembered().messages
}

#[test]
fn the_history_stays_within_what_the_memory_can_index() {
    let mut rig = remembering();
    rig.shard.table_bytes = 100;
    assert!((45..=50).contains(&remembered_after(&mut rig, 20)));
    assert!(rig.shard.findings()[0].to_string().contains("raise memory.budget_bytes"));
}
