//! The cost of a topic with many subscriptions.

use super::*;

#[test]
fn a_new_subscription_does_not_visit_the_others() {
    const OTHERS: u64 = 300;
    for retention_ms in [0, 1_000, 3_600_000] {
        for messages in [0, 3] {
            for start in [StartPosition::Earliest, StartPosition::Latest] {
                let mut rig = Rig::large();
                let config = TopicConfig { retention_ms, ..TopicConfig::default() };
                let topic = rig.topic_with("t", config);
                for _ in 0..messages {
                    rig.publish(topic, 1);
                }
                rig.wait(5_000);
                let mut lookups = 0;
                for nth in 0..=OTHERS {
                    let name = &format!("s{nth}");
                    let create = Record::SubscriptionCreate { topic, name, config: plain(), start };
                    rig.queue.subscriptions.lookups.set(0);
                    assert!(matches!(rig.apply(&create), Applied::SubscriptionCreated(_)));
                    rig.run();
                    lookups = rig.queue.subscriptions.lookups.get();
                }
                assert!(lookups < OTHERS / 3, "{lookups}: {retention_ms}, {messages}, {start:?}");
            }
        }
    }
}
