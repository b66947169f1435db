//! Sessions and their leases: renewal, resume, loss and timeouts.

mod suspects;
mod unstarted;

use std::time::Instant;

use millpond_protocol::control::{LostReason, MessageState};
use millpond_protocol::policy::SubscriptionPatch;

use super::*;
use crate::record::Expired;

fn retry(
    rig: &Rig,
    sub: SubscriptionId,
    offset: u64,
) -> crate::state::subscription::redelivery::Retry {
    rig.queue.subscriptions[&sub].retries.get(offset).unwrap().into_owned()
}

fn last_failure(
    rig: &Rig,
    sub: SubscriptionId,
    offset: u64,
) -> crate::state::subscription::redelivery::Failure {
    retry(rig, sub, offset).history().last().unwrap().clone()
}

/// Creates one topic and one subscription, and delivers `count` messages to session 1.
fn deliver(rig: &mut Rig, count: u64) -> SubscriptionId {
    let topic = rig.topic("t");
    let sub = rig.sub(topic, "s");
    rig.publish(topic, count);
    rig.consumer(sub, 1, count);
    assert_eq!(rig.run().len() as u64, count);
    sub
}

#[test]
fn a_clean_close_releases_at_once_and_charges_nothing() {
    let mut rig = Rig::new();
    let sub = deliver(&mut rig, 3);
    rig.report_started(1, 2);
    assert_eq!(rig.end(1), Applied::SessionEnded);
    rig.consumer(sub, 2, 10);
    let got = rig.run();
    assert_eq!(got.len(), 3);
    assert!(got.iter().all(|got| (got.session, got.attempt, got.delivery) == (2, 1, 2)));
    assert_eq!(retry(&rig, sub, 0).deliveries, 1, "only the new one");
    assert_eq!(code(&rig.end(1)), Some(ErrorCode::SessionEnded));
}

#[test]
fn a_broken_connection_has_ten_seconds_to_come_back() {
    let mut rig = Rig::new();
    let sub = deliver(&mut rig, 2);
    rig.queue.detach(SessionId(1), rig.now);
    rig.run_for(9_900);
    assert_eq!(rig.queue.attach(SessionId(1), 0, rig.now), None, "not without its token");
    let attached = rig.queue.attach(SessionId(1), 101, rig.now).unwrap();
    assert_eq!(attached.leases, [lease(0, 1), lease(1, 1)]);
    rig.run_for(9_900);
    assert_eq!(rig.view(sub).in_flight, 2);
    assert_eq!(rig.ack(sub, 1, 0, 1), settled(1));
    rig.queue.detach(SessionId(1), rig.now);
    rig.run_for(10_100);
    assert_eq!(rig.view(sub).in_flight, 0);
    assert_eq!(rig.queue.attach(SessionId(1), 101, rig.now), None);
}

// A stall, like a restart, is not the consumer's fault.
#[test]
fn a_broker_stall_does_not_count_against_a_session() {
    let mut rig = Rig::new();
    let sub = deliver(&mut rig, 2);
    rig.queue.detach(SessionId(1), rig.now);
    rig.run_for(5_000);
    rig.wait(12_000);
    rig.queue.on_stall(12_000);
    rig.run_for(4_900);
    assert_eq!(rig.view(sub).in_flight, 2);
    rig.run_for(200);
    assert_eq!(rig.view(sub).in_flight, 0, "the grace period is over");
}

// The ack may have arrived in time and be waiting to be read.
#[test]
fn a_broker_stall_does_not_count_against_a_handler() {
    let mut rig = Rig::new();
    let topic = rig.topic("t");
    let config = SubscriptionConfig { processing_timeout_ms: 5_000, max_attempts: 1, ..plain() };
    let sub = rig.sub_with(topic, "s", config);
    rig.publish(topic, 1);
    rig.consumer(sub, 1, 1);
    rig.run();
    rig.report_started(1, 1);
    rig.run_for(1_000);
    rig.wait(6_000);
    rig.queue.on_stall(6_000);
    // The shard runs dispatch before it processes the input that has arrived.
    rig.run();
    assert_eq!(rig.ack(sub, 1, 0, 1), settled(1));
    assert_eq!(rig.view(sub).dead, 0);
}

#[test]
fn a_hung_handler_times_out_on_a_disk_that_is_always_slow() {
    let mut rig = Rig::new();
    let sub = deliver(&mut rig, 1);
    rig.report_started(1, 1);
    for _ in 0..600 {
        rig.wait(600);
        rig.queue.on_stall(600);
        rig.queue.renew(SessionId(1), rig.now);
        rig.run();
    }
    assert_eq!(retry(&rig, sub, 0).failures, 1, "after 300 s");
}

#[test]
fn a_handler_started_before_a_stall_still_times_out() {
    let mut rig = Rig::new();
    let sub = deliver(&mut rig, 2);
    rig.report_started(1, 1);
    rig.wait(20_000);
    rig.queue.on_stall(20_000);
    for _ in 0..14 {
        rig.run_for(20_000);
        rig.queue.renew(SessionId(1), rig.now);
    }
    assert_eq!(rig.view(sub).in_flight, 1, "the unstarted one exceeded hold_max");
    rig.run_for(20_100);
    assert_eq!(retry(&rig, sub, 0).failures, 1, "after 300 s, excluding the stall");
}

#[test]
fn a_consumer_that_holds_messages_and_does_not_renew_loses_them() {
    let mut rig = Rig::new();
    let sub = deliver(&mut rig, 2);
    rig.run_for(29_000);
    rig.queue.renew(SessionId(1), rig.now);
    rig.run_for(29_000);
    assert_eq!(rig.view(sub).in_flight, 2);
    rig.take_effects();
    rig.run_for(2_000);
    let lost = Effect::LeasesLost {
        session: SessionId(1),
        leases: vec![lease(0, 1), lease(1, 1)],
        reason: LostReason::LeaseExpired,
    };
    let ended = Effect::SessionEnded { session: SessionId(1), code: ErrorCode::SessionEnded };
    assert_eq!(rig.take_effects(), [lost, ended]);
    assert_eq!(retry(&rig, sub, 0).failures, 0, "nothing was started");
}

#[test]
fn a_shorter_lease_applies_only_from_the_next_attachment() {
    let mut rig = Rig::new();
    let sub = deliver(&mut rig, 1);
    rig.report_started(1, 1);
    let patch = SubscriptionPatch { lease_ms: Some(5_000), ..Default::default() };
    rig.apply(&Record::SubscriptionUpdate { subscription: sub, patch });
    for _ in 0..6 {
        // A third of the lease duration that the session was opened with.
        rig.run_for(10_000);
        rig.queue.renew(SessionId(1), rig.now);
    }
    assert_eq!(rig.view(sub).in_flight, 1);
    rig.queue.attach(SessionId(1), 101, rig.now).unwrap();
    rig.run_for(5_100);
    assert_eq!(rig.view(sub).in_flight, 0, "the new attachment uses the shorter lease");
}

#[test]
fn a_consumer_that_holds_nothing_need_not_renew() {
    let mut rig = Rig::new();
    let sub = deliver(&mut rig, 1);
    rig.ack(sub, 1, 0, 1);
    rig.run_for(3_600_000);
    let topic = rig.queue.topic_id("t").unwrap();
    rig.publish(topic, 1);
    rig.grant(1, 1);
    assert_eq!(rig.offsets(), [1]);
    rig.run_for(29_000);
    assert_eq!(rig.view(sub).in_flight, 1, "its deadline starts with the delivery");
}

#[test]
fn a_broker_restart_charges_nothing() {
    let mut rig = Rig::new();
    let sub = deliver(&mut rig, 3);
    rig.report_started(1, 3);
    rig.publish(rig.queue.topic_id("t").unwrap(), 1);
    rig.apply(&Record::Start { recovery_epoch: 2 });
    rig.consumer(sub, 2, 10);
    assert_eq!(rig.offsets(), [3], "everything else is dispatched at once");
    rig.run_for(9_900);
    assert_eq!(rig.view(sub).in_flight, 4);
    rig.run_for(200);
    let got: Vec<_> = (0..3).map(|offset| retry(&rig, sub, offset)).collect();
    assert!(got.iter().all(|retry| (retry.failures, retry.releases) == (0, 1)), "{got:?}");
    assert!(got.iter().all(|retry| !retry.suspect));
    assert_eq!(rig.view(sub).in_flight, 4, "they went to the other consumer");
}

#[test]
fn a_session_that_comes_back_after_a_restart_keeps_its_leases() {
    let mut rig = Rig::new();
    let sub = deliver(&mut rig, 2);
    rig.apply(&Record::Start { recovery_epoch: 2 });
    let attached = rig.queue.attach(SessionId(1), 101, rig.now).unwrap();
    assert_eq!(attached.leases.len(), 2);
    rig.run_for(29_000);
    assert_eq!(rig.acks(sub, 1, &[(0, 1, 2)]), settled(2));
}

#[test]
fn the_processing_clock_starts_when_the_handler_does() {
    let mut rig = Rig::new();
    let topic = rig.topic("t");
    let config = SubscriptionConfig { processing_timeout_ms: 5_000, ..plain() };
    let sub = rig.sub_with(topic, "s", config);
    rig.publish(topic, 2);
    rig.consumer(sub, 1, 2);
    rig.run();
    rig.run_for(10_000);
    rig.report_started(1, 1);
    rig.run_for(4_900);
    assert_eq!(rig.view(sub).in_flight, 2);
    rig.take_effects();
    rig.run_for(200);
    let lost = Effect::LeasesLost {
        session: SessionId(1),
        leases: vec![lease(0, 1)],
        reason: LostReason::ProcessingTimeout,
    };
    assert_eq!(rig.take_effects(), [lost]);
    assert_eq!(retry(&rig, sub, 0).failures, 1);
    assert_eq!(last_failure(&rig, sub, 0).duration_ms, 5_000);
    assert_eq!(rig.view(sub).in_flight, 1);
}

/// Each timeout is logged with its history, and records and commit groups have a maximum size.
#[test]
fn many_simultaneous_timeouts_are_split_across_records() {
    let mut rig = Rig::new();
    let topic = rig.topic("t");
    let config = SubscriptionConfig { processing_timeout_ms: 5_000, ..plain() };
    let subs: Vec<_> =
        (0..12).map(|nth| rig.sub_with(topic, &format!("s{nth}"), config.clone())).collect();
    rig.publish(topic, 3_000);
    for (nth, sub) in (1..).zip(&subs) {
        rig.consumer(*sub, nth, 3_000);
    }
    rig.run();
    for (nth, sub) in (1..).zip(&subs) {
        assert_eq!(rig.view(*sub).in_flight, 3_000);
        rig.report_started(nth, 3_000);
    }
    let late = rig.now.plus_ms(5_100);
    let mut proposals = Vec::new();
    let is_more = rig.queue.dispatch(late, 8_192, &mut proposals);
    let mut items = Vec::new();
    for proposal in &proposals {
        if let Proposal::Log(record) = proposal {
            if let Record::Expire(Expired::Processing { items: overdue, .. }) = record {
                items.push(overdue.len());
            }
            let mut bytes = Vec::new();
            record.encode(&mut bytes);
            assert!(bytes.len() <= proposal.bytes());
            rig.apply(record);
        }
    }
    assert!(is_more && items.iter().all(|&items| items == 1_024), "{items:?}");
    assert!((1..12).contains(&items.len()), "{items:?}");
    rig.run_for(5_200);
    for sub in subs {
        assert_eq!(rig.view(sub).in_flight, 0);
        assert_eq!(retry(&rig, sub, 2_999).failures, 1);
    }
}

#[test]
fn extend_restarts_the_processing_clock() {
    let mut rig = Rig::new();
    let topic = rig.topic("t");
    let config = SubscriptionConfig { processing_timeout_ms: 5_000, ..plain() };
    let sub = rig.sub_with(topic, "s", config);
    rig.publish(topic, 1);
    rig.consumer(sub, 1, 1);
    rig.run();
    rig.report_started(1, 1);
    for _ in 0..5 {
        rig.run_for(4_000);
        assert_eq!(rig.queue.extend(SessionId(1), lease(0, 1), rig.now), Ok(()));
    }
    assert_eq!(rig.view(sub).in_flight, 1);
    rig.run_for(5_100);
    assert_eq!(rig.view(sub).scheduled, 1);
    let gone = Err((ErrorCode::LeaseLost, MessageState::Scheduled));
    assert_eq!(rig.queue.extend(SessionId(1), lease(0, 1), rig.now), gone);
    let none = Err((ErrorCode::LeaseLost, MessageState::Gone));
    let last = lease(u64::MAX, 1);
    assert_eq!(rig.queue.extend(SessionId(1), last, rig.now), none);
}

#[test]
fn a_message_unstarted_after_hold_max_is_released_without_a_charge() {
    let mut rig = Rig::new();
    let sub = deliver(&mut rig, 3);
    rig.report_started(1, 1);
    for _ in 0..3 {
        rig.run_for(19_900);
        rig.queue.renew(SessionId(1), rig.now);
    }
    assert_eq!(rig.view(sub).in_flight, 3);
    rig.take_effects();
    rig.run_for(500);
    let lost = Effect::LeasesLost {
        session: SessionId(1),
        leases: vec![lease(1, 1), lease(2, 1)],
        reason: LostReason::HoldMax,
    };
    assert_eq!(rig.take_effects(), [lost]);
    assert_eq!((retry(&rig, sub, 1).failures, retry(&rig, sub, 1).deliveries), (0, 0));
}

#[test]
fn hold_max_runs_separately_for_each_delivery() {
    let mut rig = Rig::new();
    let topic = rig.topic("t");
    let config = SubscriptionConfig { hold_max_ms: 5_000, ..plain() };
    let sub = rig.sub_with(topic, "s", config);
    rig.consumer(sub, 1, 2);
    for wait in [1_000, 4_000] {
        rig.publish(topic, 1);
        assert_eq!(rig.run().len(), 1);
        rig.wait(wait);
    }
    rig.run();
    let lost = Effect::LeasesLost {
        session: SessionId(1),
        leases: vec![lease(0, 1)],
        reason: LostReason::HoldMax,
    };
    assert_eq!(rig.take_effects(), [lost]);
}

#[test]
fn a_message_past_hold_max_goes_to_the_next_consumer() {
    let mut rig = Rig::new();
    let topic = rig.topic("t");
    // Short enough to pass before a recall would move the message.
    let config = SubscriptionConfig { hold_max_ms: 1_000, ..plain() };
    let sub = rig.sub_with(topic, "s", config);
    rig.publish(topic, 1);
    rig.consumer(sub, 1, 10);
    assert_eq!(rig.run().len(), 1);
    rig.consumer(sub, 2, 10);
    for lookups in 0..4 {
        assert!(rig.dispatch().is_empty(), "dispatch {lookups}: nothing is ready");
    }
    let got = rig.run_for(1_100);
    assert_eq!(got.len(), 1);
    assert_eq!((got[0].1.session, got[0].1.delivery), (2, 2));
}

#[test]
fn a_stuck_consumer_gets_one_message_at_a_time_until_it_starts_one() {
    let mut rig = Rig::new();
    let sub = deliver(&mut rig, 4);
    rig.grant(1, 100);
    let got = wait_out_hold_max(&mut rig, 1);
    assert_eq!(got.len(), 1, "one of four is redelivered: {got:?}");
    // A client counts the leases that it has lost as started.
    rig.report_started(1, 4);
    assert!(rig.run().is_empty(), "it has started nothing");
    rig.report_started(1, 5);
    assert_eq!(rig.run().len(), 1);
    rig.report_started(1, 6);
    assert_eq!(rig.run().len(), 1);
    assert_eq!(rig.view(sub).in_flight, 3);
}

// Each handler takes longer than `hold_max`.
#[test]
fn a_slow_consumer_does_not_push_unstarted_messages_to_max_deliveries() {
    let mut rig = Rig::new();
    let topic = rig.topic("t");
    let config = SubscriptionConfig { max_deliveries: 8, ..plain() };
    let sub = rig.sub_with(topic, "s", config);
    rig.publish(topic, 30);
    rig.consumer(sub, 1, 1_000);
    let mut received = 0;
    let mut buffer = Vec::new();
    while rig.view(sub).backlog > 0 {
        let got = rig.run();
        buffer.extend((received..).zip(got.iter().map(|got| lease(got.offset, got.delivery))));
        received += got.len() as u64;
        let (_, taken) = buffer.remove(0);
        let begun = |buffer: &[(u64, _)]| buffer.first().map_or(received, |(at, _)| *at);
        rig.report_started(1, begun(&buffer));
        for _ in 0..6 {
            rig.queue.renew(SessionId(1), rig.now);
            let got = rig.run_for(20_000);
            let got = got.iter().map(|(_, got)| lease(got.offset, got.delivery));
            buffer.extend((received..).zip(got));
            received = buffer.last().map_or(received, |(at, _)| received.max(at + 1));
            for effect in rig.take_effects() {
                if let Effect::LeasesLost { leases, .. } = effect {
                    buffer.retain(|(_, held)| !leases.contains(held));
                }
            }
        }
        rig.report_started(1, buffer.first().map_or(received, |(at, _)| *at));
        rig.ack(sub, 1, taken.offset.0, taken.delivery.0);
    }
    assert_eq!(rig.view(sub).dead, 0);
}

/// Lets a minute pass in which the session renews but starts nothing, and returns the deliveries that follow.
fn wait_out_hold_max(rig: &mut Rig, session: u64) -> Vec<Got> {
    for _ in 0..3 {
        rig.queue.renew(SessionId(session), rig.now);
        rig.run_for(19_900);
    }
    rig.queue.renew(SessionId(session), rig.now);
    // Let `hold_max` pass, so that the messages are released and redelivered.
    let got = rig.run_for(2_000);
    got.into_iter().map(|(_, got)| got).collect()
}

#[test]
fn a_message_may_be_started_before_its_lease_is_applied() {
    let mut rig = Rig::new();
    let topic = rig.topic("t");
    let sub = rig.sub(topic, "s");
    rig.publish(topic, 1);
    rig.consumer(sub, 1, 1);
    let proposals = rig.dispatch();
    rig.report_started(1, 1);
    for proposal in proposals {
        rig.enact(&proposal, &mut Vec::new());
    }
    let begun = rig.queue.subscriptions[&sub].leases.get(0).unwrap().started_at;
    assert!(begun.is_some());
}

#[test]
fn a_lease_that_comes_after_the_end_of_its_session_is_void() {
    let mut rig = Rig::new();
    let topic = rig.topic("t");
    let sub = rig.sub(topic, "s");
    rig.publish(topic, 2);
    rig.consumer(sub, 1, 1);
    rig.consumer(sub, 2, 1);
    let proposals = rig.dispatch();
    assert_eq!(proposals.len(), 2);
    rig.end(1);
    for proposal in proposals {
        rig.enact(&proposal, &mut Vec::new());
    }
    assert_eq!(rig.view(sub).in_flight, 1);
    rig.grant(2, 5);
    assert_eq!(rig.offsets().len(), 1, "the refused lease is proposed again");
    assert_eq!(rig.view(sub).in_flight, 2);
}

#[test]
fn a_lease_record_skips_only_the_message_that_finished_before_it() {
    let mut rig = Rig::new();
    let topic = rig.topic("t");
    let sub = rig.sub(topic, "s");
    rig.publish(topic, 4);
    rig.consumer(sub, 1, 4);
    let proposals = rig.dispatch();
    rig.apply(&Record::Damaged {
        topic,
        ranges: vec![crate::OffsetRun { offset: Offset(1), count: 1 }],
    });
    for proposal in proposals {
        rig.enact(&proposal, &mut Vec::new());
    }
    let lost = Effect::LeasesLost {
        session: SessionId(1),
        leases: vec![lease(1, 1)],
        reason: LostReason::Seek,
    };
    assert_eq!(rig.take_effects(), [lost]);
    assert_eq!(rig.acks(sub, 1, &[(0, 1, 1), (2, 1, 2)]), settled(3));
}

// Guards against an endless loop when a start covers part of another session's longer run.
#[test]
fn a_start_report_for_another_sessions_lease_is_ignored() {
    let mut rig = Rig::new();
    let sub = deliver(&mut rig, 2);
    rig.sub(TopicId(1), "keeps");
    rig.acks(sub, 1, &[(0, 1, 2)]);
    rig.apply(&Record::SubscriptionSeek { subscription: sub, to: StartPosition::Earliest });
    rig.publish(rig.queue.topic_id("t").unwrap(), 5);
    rig.consumer(sub, 2, 10);
    assert_eq!(rig.run().len(), 7);
    rig.report_started(1, 2);
    let run = *rig.queue.subscriptions[&sub].leases.get(0).unwrap();
    assert_eq!((run.session, run.end, run.started_at), (SessionId(2), 7, None));
    for _ in 0..4 {
        rig.run_for(25_000);
        rig.queue.renew(SessionId(2), rig.now);
    }
    assert_eq!(rig.queue.counters().leases_lost.get(&LostReason::HoldMax), Some(&7));
}

#[test]
fn extending_a_lease_drops_its_old_clocks_and_leaves_other_leases_alone() {
    let mut rig = Rig::new();
    let topic = rig.topic("t");
    let sub = rig.sub(topic, "s");
    rig.publish(topic, 10);
    rig.consumer(sub, 1, 10);
    rig.run();
    rig.report_started(1, 10);
    let mut most = 0;
    for _ in 0..700 {
        rig.wait(500);
        rig.queue.extend(SessionId(1), lease(0, 1), rig.now).unwrap();
        rig.run();
        most = most.max(rig.queue.sessions[&SessionId(1)].live.clocks.len());
    }
    assert!(most <= 100, "{most}");
    let sub = &rig.queue.subscriptions[&sub];
    assert!(sub.leases.get(0).is_some(), "its lease was extended");
    assert_eq!(sub.leases.count(), 1, "the others were not");
}

#[test]
fn repeated_resumes_do_not_accumulate_clocks() {
    let mut rig = Rig::new();
    let sub = deliver(&mut rig, 3);
    rig.report_started(1, 1);
    let mut most = 0;
    for second in 0..299 {
        rig.queue.attach(SessionId(1), 101, rig.now).unwrap();
        if second == 100 {
            rig.publish(rig.queue.topic_id("t").unwrap(), 2);
            rig.grant(1, 0);
            assert_eq!(rig.offsets(), [3, 4]);
        }
        most = most.max(rig.queue.sessions[&SessionId(1)].live.clocks.len());
        assert_eq!(rig.view(sub).in_flight, if second < 100 { 3 } else { 5 });
        rig.run_for(1_000);
    }
    // One clock each for the started lease, the initial unstarted ones, and those delivered later.
    assert_eq!(most, 3);
    rig.run_for(2_000);
    let held = |rig: &Rig, offset| rig.queue.subscriptions[&sub].leases.get(offset).is_some();
    let all: Vec<_> = (0..5).map(|offset| held(&rig, offset)).collect();
    assert_eq!(all, [false, false, false, true, true]);
    assert_eq!(retry(&rig, sub, 0).failures, 1, "its handler took too long");
    assert_eq!(retry(&rig, sub, 1).failures, 0, "it was only released");
}

// After a restart, all consumers resume within seconds, and the shard does nothing else meanwhile.
#[test]
#[allow(clippy::disallowed_methods)] // It is about time.
fn a_resume_visits_only_the_sessions_own_leases() {
    const CONSUMERS: u64 = 5_000;
    const LEASES: u64 = 10;
    let mut rig = Rig::large();
    let topic = rig.topic("t");
    let sub = rig.sub(topic, "s");
    rig.publish(topic, LEASES * CONSUMERS);
    for session in 1..=CONSUMERS {
        rig.open(sub, session);
    }
    for offset in 0..LEASES * CONSUMERS {
        rig.lease(sub, 1 + offset % CONSUMERS, offset, 1);
    }
    let start = Instant::now();
    for session in 1..=CONSUMERS {
        let id = SessionId(session);
        let attached = rig.queue.attach(id, session + 100, rig.now).unwrap();
        assert_eq!(attached.leases.len() as u64, LEASES);
    }
    assert!(start.elapsed().as_secs() < 5, "{:?}", start.elapsed());
}
