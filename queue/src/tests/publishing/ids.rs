//! The IDs of messages across starts, copies of the log and restores.

use millpond_protocol::control::{DeadFilter, MessageState, RedriveTarget};
use millpond_protocol::message_id::MessageId;

use super::claims::keyed;
use super::*;
use crate::state::identities::RECENT_MAX;
use crate::{Identity, Loss};

const STORE: [u8; 16] = [0x11; 16];
const RECENT: u32 = RECENT_MAX as u32;

impl Rig {
    /// Returns a rig with the topic `t` and its subscription `s`, whose log has no identity yet.
    fn with_store() -> (Self, TopicId, SubscriptionId) {
        let mut rig = Self::new();
        rig.queue.set_store_id(&STORE);
        let topic = rig.topic("t");
        let sub = rig.sub(topic, "s");
        (rig, topic, sub)
    }

    fn start_as(&mut self, identity: u32) {
        let recovery_epoch = self.queue.recovery_epoch() + 1;
        self.apply(&Record::Start { recovery_epoch });
        self.apply(&self.queue.identity_record(Identity(identity)));
    }

    /// Publishes a message and returns its ID.
    fn job(&mut self, topic: TopicId) -> MessageId {
        let offset = Offset(self.publish(topic, 1));
        self.queue.message_id((topic, offset))
    }

    /// Delivers the next message in a session of its own, and acks or rejects it.
    fn finish_next(&mut self, sub: SubscriptionId, is_acked: bool) {
        self.consumer(sub, 1, 1);
        let got = self.run()[0];
        if is_acked {
            self.ack(sub, 1, got.offset, got.delivery)
        } else {
            self.settle(sub, 1, got.offset, got.delivery, reject())
        };
        self.end(1);
    }

    fn offset_of(&self, id: MessageId) -> Option<u64> {
        self.queue.place_of(id).map(|(_, offset)| offset.0)
    }

    /// Checks that a message is found by its ID, and is given the same one again.
    fn expect_id(&self, id: MessageId) {
        let place = self.queue.place_of(id).expect("the ID is known");
        assert_eq!(self.queue.message_id(place), id);
    }
}

#[test]
fn a_copy_keeps_the_ids_that_it_shares_with_the_original_and_knows_none_of_the_later_ones() {
    let [(mut original, topic, _), (mut copy, ..)] = [(); 2].map(|()| Rig::with_store());
    let shared = [&mut original, &mut copy].map(|rig| {
        let before_upgrade = rig.job(topic);
        rig.start_as(1);
        [before_upgrade, rig.job(topic)]
    });
    assert_eq!(shared[0][0], MessageId::new(&STORE, topic, Offset(0)));
    // The copy was taken while the original ran.
    let same_run = original.job(topic);
    original.start_as(2);
    let lost = [same_run, original.job(topic)];
    copy.start_as(3);
    let new = [copy.job(topic), copy.job(topic)];
    assert_eq!(lost.map(|id| copy.offset_of(id)), [None; 2]);
    assert_eq!(new.map(|id| copy.offset_of(id)), [Some(2), Some(3)]);
    shared[0].iter().for_each(|id| copy.expect_id(*id));
}

#[test]
fn an_id_made_of_a_store_id_finds_the_messages_that_the_log_had_under_it() {
    let (mut rig, topic, _) = Rig::with_store();
    let computed = |store, offset| MessageId::new(store, topic, Offset(offset));
    rig.start_as(1);
    let first = rig.job(topic);
    assert_ne!(first, computed(&STORE, 0));
    assert_eq!(rig.offset_of(computed(&STORE, 0)), Some(0));

    let restored = [0x22; 16];
    rig.queue.set_store_id(&restored);
    for identity in [2, 3] {
        rig.start_as(identity);
        rig.job(topic);
    }
    rig.expect_id(first);
    let found = |store| [0, 1, 2].map(|offset| rig.offset_of(computed(store, offset)));
    assert_eq!(found(&STORE), [Some(0), None, None]);
    assert_eq!(found(&restored), [Some(0), Some(1), Some(2)]);
}

#[test]
fn a_uuid_of_another_version_names_nothing() {
    let (mut rig, topic, _) = Rig::with_store();
    rig.start_as(1);
    let mut text = rig.job(topic).to_string();
    text.replace_range(14..15, "4");
    assert_eq!(rig.offset_of(text.parse().unwrap()), None);
}

#[test]
fn a_crash_loop_leaves_only_the_identities_of_recent_starts_and_of_kept_messages() {
    let (mut rig, topic, sub) = Rig::with_store();
    let idle = rig.topic("idle");
    rig.start_as(1);
    let dead = rig.job(topic);
    let waiting = rig.job(idle);
    rig.finish_next(sub, false);
    let mut forgotten = Vec::new();
    for identity in 2..3 * RECENT {
        rig.start_as(identity);
        forgotten.push(rig.job(topic));
        rig.finish_next(sub, true);
    }
    // The dead letter has a run in each of its two topics.
    assert_eq!(rig.queue.identities.runs.len(), u64::from(RECENT) + 3);
    [dead, waiting].iter().for_each(|id| rig.expect_id(*id));
    assert_eq!(rig.offset_of(forgotten[0]), None);
    rig.expect_id(forgotten[forgotten.len() - RECENT_MAX]);
}

#[test]
fn an_entry_keeps_its_identity_through_a_crash_loop_and_has_another_in_a_copy() {
    let [(mut original, topic, _), (mut copy, ..)] = [(); 2].map(|()| Rig::with_store());
    let last_entry = |rig: &Rig| LogIndex(rig.log.len() as u64);
    original.start_as(1);
    copy.start_as(1);
    // The copy was taken while the original ran, so both have had the identity, but not for the same entries.
    let shared = last_entry(&copy);
    for _ in 0..3 {
        original.job(topic);
    }
    let later = last_entry(&original);
    for identity in 2..3 * RECENT {
        original.start_as(identity);
        copy.start_as(1_000 + identity);
    }
    assert_eq!(original.queue.identity_at(later), Some(Identity(1)));
    assert_eq!(copy.queue.identity_at(shared), Some(Identity(1)));
    assert!(matches!(copy.queue.identity_at(later), Some(Identity(1_002..))));
    assert_eq!(copy.queue.identity_at(last_entry(&copy)), copy.queue.identity());
}

#[test]
fn a_dead_letter_keeps_its_id_when_its_topic_is_deleted() {
    let (mut rig, topic, sub) = Rig::with_store();
    let mut ids = Vec::new();
    for identity in [1, 2] {
        rig.start_as(identity);
        ids.push(rig.job(topic));
        rig.finish_next(sub, false);
    }
    rig.apply(&Record::TopicDelete { topic });
    (3..2 * RECENT).for_each(|identity| rig.start_as(identity));
    ids.iter().for_each(|id| rig.expect_id(*id));
}

#[test]
fn a_repeat_gets_the_id_of_a_forgotten_message_for_the_whole_window() {
    let (mut rig, topic, sub) = Rig::with_store();
    rig.start_as(1);
    rig.append_keyed(topic, &keyed("a"));
    let id = rig.queue.message_id((topic, Offset(0)));
    rig.finish_next(sub, true);
    (2..2 * RECENT).for_each(|identity| rig.start_as(identity));
    rig.expect_id(id);
    rig.wait(2 * 3_600_000);
    rig.start_as(2 * RECENT);
    assert_eq!(rig.offset_of(id), None);
}

#[test]
fn a_recovery_hint_brings_back_an_identity_whose_record_is_lost() {
    let [(mut whole, topic, _), (mut salvaged, ..)] = [(); 2].map(|()| Rig::with_store());
    let before = [&mut whole, &mut salvaged].map(|rig| {
        rig.start_as(1);
        rig.job(topic)
    });
    whole.start_as(2);
    let Record::IdentifiedHint(_, identity) = whole.queue.recovery_hint(&[]) else {
        panic!("the hint has no identity");
    };
    let after = whole.job(topic);
    // No record of its log says what happens from here on, so it cannot be replayed.
    salvaged.is_large = true;
    salvaged.queue.skip_lost_entries(&Loss {
        from: LogIndex(90),
        to: LogIndex(90),
        appended: Some(Vec::new()),
        messages_max: 0,
    });
    salvaged.queue.recover_identity(LogIndex(91), salvaged.now, identity);
    assert_eq!(salvaged.job(topic), after);
    salvaged.expect_id(before[0]);
}

#[test]
fn a_copy_refuses_a_session_that_the_original_has_resumed_since() {
    let [(mut original, _, sub), (mut copy, ..)] = [(); 2].map(|()| Rig::with_store());
    let session = SessionId(1 << 32);
    for (rig, identity) in [(&mut original, 2), (&mut copy, 3)] {
        rig.start_as(1);
        rig.open(sub, session.0);
        rig.start_as(identity);
    }
    let token = original.queue.session_token(session).unwrap();
    assert!(copy.queue.attach(session, token, copy.now).is_none());
    original.start_as(4);
    let now = original.now;
    for token in [token, session.0 + 100] {
        assert!(original.queue.attach(session, token, now).is_some());
    }
}

#[test]
fn an_ack_without_a_lease_finishes_no_message_that_is_newer_than_the_start() {
    let (mut rig, topic, sub) = Rig::with_store();
    rig.start_as(1);
    rig.job(topic);
    rig.open(sub, 1);
    rig.start_as(2);
    rig.job(topic);
    assert_eq!(rig.ack(sub, 1, 0, 1), settled(1));
    assert_eq!(rig.ack(sub, 1, 1, 1), late(MessageState::Ready));
}

#[test]
fn a_message_that_is_redriven_to_its_topic_is_found_as_its_newest_copy() {
    let (mut rig, topic, sub) = Rig::with_store();
    rig.sub(topic, "slow");
    rig.job(topic);
    let present = |rig: &Rig, name| rig.queue.present_offset((topic, Offset(0)), Some(name)).0;
    for copy in [1, 2] {
        rig.finish_next(sub, false);
        assert_eq!(present(&rig, "s"), copy - 1);
        dead::redrive(&mut rig, DeadFilter::default(), None, RedriveTarget::Topic);
        rig.run_for(1_000);
        assert_eq!((present(&rig, "s"), present(&rig, "slow")), (copy, 0));
    }
    rig.apply(&Record::TopicPurge { topic });
    assert!(rig.queue.pins.copies.is_empty());
}
