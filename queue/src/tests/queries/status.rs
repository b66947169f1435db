//! The slices in which a status is listed.

use super::*;
use crate::StatusRows;

/// Lists a whole status, and returns it with the number of rows in each slice.
fn list(rig: &Rig, rows_max: usize, is_visible: fn(&str) -> bool) -> (StatusRows, Vec<usize>) {
    let mut rows = StatusRows::new(rows_max);
    let mut slices = Vec::new();
    loop {
        let is_complete = rig.queue.list_status_rows(&mut rows, rig.now, is_visible);
        let before: usize = slices.iter().sum();
        slices.push(rows.topics.len() + rows.subscriptions.len() - before);
        if is_complete {
            return (rows, slices);
        }
    }
}

#[test]
fn many_rows_come_in_bounded_slices_that_add_up_to_the_whole_list() {
    let mut rig = Rig::large();
    for nth in 0..200 {
        let topic = rig.topic(&format!("t{nth}"));
        for nth in 0..if nth == 7 { 300 } else { 1 } {
            rig.sub(topic, &format!("s{nth}"));
        }
    }
    for (rows_max, is_truncated) in [(5_000, false), (150, true)] {
        let (rows, slices) = list(&rig, rows_max, |_| true);
        let topics = rig.queue.topics(None, rows_max);
        let ids = topics.iter().map(|topic| topic.id);
        let subscriptions = rig.queue.subscriptions(ids, rig.now, rows_max);
        assert_eq!((rows.topics, rows.subscriptions), (topics, subscriptions));
        assert_eq!(rows.is_truncated, is_truncated);
        assert!(slices.iter().all(|rows| *rows <= 256), "{slices:?}");
    }
    let (rows, _) = list(&rig, 299, |name| name == "t7");
    let listed = (rows.topics.len(), rows.subscriptions.len());
    assert_eq!((listed, rows.is_truncated), ((1, 299), true));
}

#[test]
fn many_delays_do_not_shorten_a_slice() {
    let mut rig = Rig::large();
    let topic = rig.topic("t");
    for nth in 0..10 {
        rig.sub(topic, &format!("s{nth}"));
    }
    let mut delayed = Message::new("m");
    delayed.delay_ms = 3_600_000;
    rig.publish_messages(topic, &vec![delayed; 9_000]);
    let (rows, slices) = list(&rig, 100, |_| true);
    assert_eq!(slices.len(), 1, "{slices:?}");
    let scheduled = rows.subscriptions.iter().map(|view| view.scheduled);
    assert_eq!(Vec::from_iter(scheduled), [9_000; 10]);
}
