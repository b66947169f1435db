//! Parts that add parts with their acks.

use super::*;
use crate::{Loss, NOT_STORED};

#[test]
fn a_follow_up_waits_for_the_parts_that_its_last_part_adds() {
    let mut flows = Flows::new();
    let home = flows.home;
    let work = flows.work;
    flows.start_with(1);
    let lease = Some((work, flows.take(work)[0]));
    let outputs = vec![joining(job(work)), job(work), joining(after(work, vec![job(home)]))];
    let sent = flows.send(lease, outputs.clone()).unwrap();
    assert_eq!(flows.send(lease, outputs).unwrap(), sent, "a resend adds nothing");
    assert_eq!(flows.counts(home, 0), "1 of 3");
    assert_eq!(flows.work_off(work, &[]), [1, 2]);
    assert_eq!(flows.work_off(home, &[]), [1]);
    assert_eq!(flows.work_off(work, &[]), [3]);
    assert_eq!(flows.work_off(home, &[]), [0]);
}

#[test]
fn an_ordinary_job_may_start_a_group_with_its_ack_but_not_join_one() {
    let mut flows = Flows::new();
    let home = flows.home;
    let work = flows.work;
    flows.start_with(0);
    let lease = Some((home, flows.take(home)[0]));
    let error = flows.send(lease, vec![joining(job(work))]).unwrap_err();
    assert_eq!(error.code, ErrorCode::Malformed);
    flows.send(lease, vec![after(home, vec![job(work)])]).unwrap();
    assert_eq!(flows.state(home, 0), MessageState::Acked);
    assert!(flows.is_waiting(home, 1));
}

#[test]
fn a_part_key_is_held_for_the_life_of_its_own_group() {
    let mut flows = Flows::new();
    let home = flows.home;
    let work = flows.work;
    let part = |key| with_key(key, job(work));
    let tree = after(home, vec![part("a"), part("a"), part("b")]);
    let sent = flows.send(None, vec![tree.clone()]).unwrap();
    assert_eq!(sent[1..], [(0, false), (0, true), (1, false)]);
    let leases = flows.take(work);
    flows.ack(work, leases[0]);
    let nested = with_key("a", after(work, vec![job(work)]));
    let joins = [nested, with_key("b", job(home)), part("c"), part("c")].map(joining);
    let sent = flows.send(Some((work, leases[1])), joins.into()).unwrap();
    let dropped = (NOT_STORED.0, true);
    assert_eq!(sent, [(0, true), dropped, dropped, (2, false), (2, true)]);
    assert_eq!(flows.counts(home, 0), "2 of 3");
    let other = flows.start(tree);
    assert_eq!(flows.counts(home, other), "0 of 2");
}

#[test]
fn joins_may_overshoot_their_own_full_topic_like_any_output_of_an_ack() {
    let mut flows = Flows::new();
    let home = flows.home;
    let small = flows.line("small", holding(2), SubscriptionRules::new());
    flows.start(after(home, vec![job(small); 2]));
    let leases = flows.take(small);
    let joins = vec![joining(job(small)); 2];
    flows.send(Some((small, leases[0])), joins).unwrap();
    assert_eq!(flows.rig.view(small.sub).backlog, 3);
}

#[test]
fn a_crawl_visits_each_page_once_although_workers_and_the_broker_die() {
    const PAGES: u64 = 40;
    let mut flows = Flows::new();
    let home = flows.home;
    let work = flows.work;
    let page = |number: u64| with_key(&number.to_string(), job(work));
    flows.start(after(home, vec![page(0)]));
    // The page of each job, by offset.
    let mut pages = vec![0];
    let mut deliveries = 0;
    while flows.is_waiting(home, 0) {
        for lease in flows.take(work) {
            deliveries += 1;
            if deliveries % 7 == 0 {
                continue;
            }
            let number = pages[lease.offset.0 as usize];
            let links = [number + 1, number * 2, 0].map(|it| it % PAGES);
            let joins = links.map(|it| joining(page(it)));
            let sent = flows.send(Some((work, lease)), joins.into()).unwrap();
            let new = links.into_iter().zip(sent).filter(|(_, sent)| !sent.1);
            pages.extend(new.map(|(number, _)| number));
        }
        flows.rig.restart_from_snapshot();
        flows.pass(2 * HOUR_MS);
    }
    pages.sort_unstable();
    assert_eq!(pages, Vec::from_iter(0..PAGES));
    assert_eq!(flows.counts(home, 0), "40 of 40");
    assert_eq!(flows.work_off(home, &[]), [0]);
}

#[test]
fn a_join_gets_the_same_offsets_after_the_entry_of_its_group_is_lost() {
    let mut flows = Flows::new();
    let home = flows.home;
    let work = flows.work;
    let lost = flows.rig.log.len();
    flows.start(after(home, vec![with_key("a", job(work))]));
    let lease = flows.take(work)[0];
    let joins = ["a", "b", "b"].map(|key| joining(with_key(key, job(work))));
    flows.send(Some((work, lease)), joins.into()).unwrap();

    let [mut whole, mut queue] = [(); 2].map(|()| queue_at(Options::default(), Level::NEWEST));
    for (number, logged) in flows.rig.log.iter().enumerate() {
        if number == lost {
            queue.skip_lost_entries(&Loss {
                from: logged.record_id.index,
                to: logged.record_id.index,
                appended: None,
                messages_max: 100,
            });
        } else {
            let touched = [home, work].map(|it| (it.topic, ProducerKey(0)));
            if let (true, Record::Hint(hint)) = (number > lost, whole.recovery_hint(&touched)) {
                queue.apply_recovery_hint(logged.timestamp, &hint);
            }
            replay(&mut queue, logged);
        }
        replay(&mut whole, logged);
    }
    queue.check_invariants();
    assert_eq!([&whole, &queue].map(|it| it.topics[&work.topic].next), [2, 2]);
}
