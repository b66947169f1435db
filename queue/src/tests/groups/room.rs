//! Waiting follow-ups do not keep their parts from finishing, and their topic stays within twice its limit.

use super::*;

/// Returns a topic that waiting follow-ups have filled, each with `parts` parts in `work`, and the number of those.
fn filled(flows: &mut Flows, config: TopicConfig, parts: usize) -> (Line, u64) {
    let small = flows.line("small", config, SubscriptionRules::new());
    let group = after(small, vec![job(flows.work); parts]);
    let sent = std::iter::from_fn(|| flows.send(None, vec![group.clone()]).ok());
    (small, sent.count() as u64)
}

#[test]
fn acks_can_send_to_a_topic_that_follow_ups_have_filled() {
    let by_bytes = TopicConfig { max_bytes: Some(100), ..TopicConfig::default() };
    for config in [holding(2), by_bytes] {
        let mut flows = Flows::new();
        let (small, count) = filled(&mut flows, config, 3);
        let work = flows.work;
        let mut leases = flows.take(work).into_iter();
        for lease in leases.by_ref().take(count as usize) {
            flows.send(Some((work, lease)), vec![job(small)]).unwrap();
        }
        let lease = Some((work, leases.next().unwrap()));
        let refusal = flows.send(lease, vec![job(small)]).unwrap_err();
        assert_eq!(refusal.code, ErrorCode::BacklogLimit);
        assert_eq!(flows.rig.view(small.sub).backlog, 2 * count);
        flows.work_off(small, &[]);
        flows.send(lease, vec![job(small)]).unwrap();
    }
}

#[test]
fn only_a_part_may_add_follow_ups_to_such_a_topic_and_it_fails_at_the_bound() {
    let mut flows = Flows::new();
    let (small, _) = filled(&mut flows, holding(1), 2);
    let home = flows.home;
    let work = flows.work;
    let group = after(small, vec![job(work)]);
    flows.send(None, vec![job(home)]).unwrap();
    let other = flows.take(home)[0];
    let parts = flows.take(work);
    let mut send = |lease| {
        let sent = flows.send(Some(lease), vec![group.clone()]);
        sent.err().map(|error| error.code)
    };
    assert_eq!(send((home, other)), Some(ErrorCode::BacklogLimit));
    assert_eq!(send((work, parts[0])), None);
    assert_eq!(send((work, parts[1])), Some(ErrorCode::LimitReached));
}

#[test]
fn dead_parts_return_to_a_topic_that_their_retried_follow_ups_have_filled() {
    let mut flows = Flows::new();
    let small = flows.line("small", holding(2), SubscriptionRules::new());
    for part in [1, 3] {
        flows.start(after(small, vec![job(small)]));
        flows.work_off(small, &[part]);
    }
    flows.redrive(small, 0);
    flows.redrive(small, 2);
    assert_eq!(flows.work_off(small, &[]), [0, 1, 2, 3]);
}
