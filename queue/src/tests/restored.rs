//! The separation of a restored queue from the original's clients.

use millpond_protocol::control::ProducerResume;

use super::*;

#[test]
fn a_producer_that_the_original_opened_later_cannot_resume_a_new_one() {
    let mut original = Rig::new();
    let mut rig = Rig::new();
    let topic = original.topic("t");
    let (stale, epoch, _) = original.open_producer(topic, None);
    assert_eq!(rig.topic("t"), topic);
    rig.apply(&Record::Restored);
    let (new, ..) = rig.open_producer(topic, None);
    let resumed = rig.apply(&Record::OpenProducer {
        topic,
        producer_id: None,
        resume: Some(ProducerResume { producer: stale, epoch, last_known: Sequence(0) }),
    });
    assert!(
        matches!(resumed, Applied::ProducerOpened { producer, .. } if producer != new),
        "{resumed:?}"
    );
}

#[test]
fn a_bulk_action_gets_no_id_that_the_original_may_have_given_out() {
    let mut rig = Rig::new();
    rig.apply(&Record::Restored);
    assert!(rig.queue.bulk_actions.next > 1_000_000);
}

#[test]
fn sessions_end_and_their_messages_return_without_a_failed_attempt() {
    let mut rig = Rig::new();
    let topic = rig.topic("t");
    let sub = rig.sub(topic, "s");
    rig.publish(topic, 2);
    rig.consumer(sub, 1, 2);
    assert_eq!(rig.run().len(), 2);
    rig.apply(&Record::Restored);
    assert_eq!(code(&rig.end(1)), Some(ErrorCode::SessionEnded));
    rig.consumer(sub, 2, 10);
    let attempts: Vec<_> = rig.run().iter().map(|got| got.attempt).collect();
    assert_eq!(attempts, [1, 1]);
}

#[test]
fn taken_messages_return_without_a_failed_attempt() {
    for kind in [crate::LeaseKind::Native, crate::LeaseKind::Visibility] {
        let mut rig = Rig::new();
        let topic = rig.topic("t");
        let sub = rig.sub(topic, "s");
        rig.publish(topic, 2);
        assert_eq!(rig.take(sub, kind, 600_000).len(), 2);
        rig.apply(&Record::Restored);
        let again = rig.take(sub, kind, 600_000);
        let counts: Vec<_> = again.iter().map(|it| (it.attempt, it.receives)).collect();
        assert_eq!(counts, [(1, 1); 2]);
    }
}
