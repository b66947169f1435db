//! The figures that the broker collects for its statistics.

use millpond_protocol::call::{Durations, Figures};

use super::*;

impl Rig {
    /// Returns the sum of a whole collection.
    fn collect(&mut self) -> Figures {
        let mut sum = Figures::default();
        let mut from = None;
        loop {
            let slice = self.queue.collect_stats(from, self.now);
            slice.rows.iter().for_each(|row| sum.merge(&row.1));
            from = slice.next;
            if from.is_none() {
                return sum;
            }
        }
    }
}

/// Returns the count, and the sum and the maximum in whole seconds.
fn seconds(durations: Durations) -> [u64; 3] {
    let rounded = |us: u64| (us + 500_000) / 1_000_000;
    let Durations { count, .. } = durations;
    [count, rounded(durations.sum_us), rounded(durations.max_us)]
}

#[test]
fn a_collection_has_the_events_and_times_since_the_last_one() {
    let mut rig = Rig::new();
    let topic = rig.topic("t");
    let sub = rig.sub_with(topic, "s", plain());
    assert!(rig.queue.collect_stats(None, rig.now).is_first);
    assert!(!rig.queue.collect_stats(None, rig.now).is_first);
    rig.publish(topic, 1);
    rig.wait(3_000);
    rig.publish(topic, 2);
    rig.wait(2_000);
    let waiting = rig.collect();
    assert_eq!((waiting.published, waiting.backlog), (3, 3));
    assert_eq!(waiting.oldest_ready_ms / 1_000, 5);

    rig.consumer(sub, 1, 10);
    assert_eq!(rig.offsets(), [0, 1, 2]);
    rig.report_started(1, 3);
    rig.wait(2_000);
    rig.acks(sub, 1, &[(0, 1, 2)]);
    rig.nack(sub, 1, 2, 1);
    let done = rig.collect();
    let counts = (done.published, done.acked, done.failed, done.backlog);
    assert_eq!((counts, done.oldest_ready_ms), ((0, 2, 1, 1), 0));
    assert_eq!(seconds(done.waiting), [3, 9, 5]);
    assert_eq!(seconds(done.running), [3, 6, 2]);

    // The retry is due after one second, and only the time after that is a wait.
    rig.wait(3_000);
    rig.queue.renew(SessionId(1), rig.now);
    assert_eq!(rig.offsets(), [2]);
    assert_eq!(seconds(rig.collect().waiting), [1, 2, 2]);
}

#[test]
fn a_delay_is_no_wait() {
    let mut rig = Rig::new();
    let topic = rig.topic("t");
    let sub = rig.sub(topic, "s");
    let delayed = Message::new("m").delay(std::time::Duration::from_secs(60));
    rig.publish_messages(topic, &[delayed]);
    rig.wait(61_000);
    rig.consumer(sub, 1, 10);
    assert_eq!(rig.offsets(), [0]);
    assert_eq!(seconds(rig.collect().waiting), [1, 1, 1]);
}

#[test]
fn many_topics_are_collected_in_slices() {
    let mut rig = Rig::large();
    for number in 0..300 {
        let topic = rig.topic(&format!("t{number}"));
        rig.publish(topic, 1);
    }
    assert_eq!(rig.collect().published, 300);
    assert!(rig.queue.collect_stats(None, rig.now).next.is_some());
}
