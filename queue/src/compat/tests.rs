//! Uses the queue by its released names, as a program for version 0.2.0 does.

use millpond_protocol::call::EditAction;
use millpond_protocol::rules::TopicRules;
use millpond_protocol::{LogIndex, Message, Offset, Sequence, Timestamp};

use crate::{
    Collection, Effect, LeaseKind, Level, Options, Outcome, Proposal, PublishRecord, Queue, Record,
    RecordId, Rules, StartPosition, Taker,
};

/// Checks that the released `Record` keeps a record's kind and bytes. Every record of the engine's tests comes here.
pub fn check_round_trip(kind: u8, bytes: &[u8]) {
    let record = Record::decode(kind, bytes).unwrap();
    let mut encoded = Vec::new();
    record.encode(&mut encoded);
    assert_eq!((record.kind(), &encoded[..]), (kind, bytes));
}

#[test]
fn a_released_program_publishes_edits_and_takes_at_every_level() {
    for level in [Level::First, Level::Accounting, Level::NEWEST] {
        let mut queue = Queue::default();
        let mut effects = Vec::new();
        let mut apply = |queue: &mut Queue, record: &Record<'_>| {
            let now = Queue::last_timestamp(queue).next();
            let id = RecordId { index: LogIndex(now.0), record: 0 };
            queue.apply(id, now, record, &mut effects)
        };
        apply(&mut queue, &Record::Level(level.number()));
        let create = Record::TopicCreate { name: "orders", config: Default::default() };
        let ruled = create.clone().with_rules(Rules::Topic(TopicRules::default())).unwrap();
        assert_eq!(ruled.without_rules(), &create);
        let Outcome::TopicCreated(topic) = apply(&mut queue, &ruled) else { panic!("no topic") };
        let create = Record::SubscriptionCreate {
            topic,
            name: "billing",
            config: Default::default(),
            start: StartPosition::Earliest,
        };
        let Outcome::SubscriptionCreated(subscription) = apply(&mut queue, &create) else {
            panic!("no subscription")
        };

        let mut message = bytes::BytesMut::new();
        Message::new("order").encode(Sequence(1), &mut message);
        for offset in 0..2 {
            let append =
                queue.admit_append(PublishRecord::without_producer(topic, 1, &message)).unwrap();
            assert_eq!(apply(&mut queue, &append).appended()[0].base, Offset(offset));
        }
        let collection = Collection::Subscription(subscription);
        let now = queue.last_timestamp();
        let change =
            queue.resolve_change(&collection, &EditAction::Cancel.into(), "ops", now).unwrap();
        let cancel = queue.edit_record(collection, change, &[Offset(0)], now).unwrap();
        assert!(matches!(apply(&mut queue, &cancel), Outcome::Edited(_)));

        let mut queue = Queue::restore(Options::default(), queue.chunks().into_iter()).unwrap();
        let waiting = Taker {
            id: 7,
            count: 5,
            bytes: 1 << 20,
            kind: LeaseKind::Native,
            lease_ms: 30_000,
            until: Timestamp(60_000_000),
        };
        queue.add_taker(subscription, waiting, now).unwrap();
        let mut proposals = Vec::new();
        queue.dispatch(now, 100, &mut proposals);
        let Some(Proposal::Take { record, taker }) = proposals.pop() else { panic!("no take") };
        assert_eq!(taker, waiting);
        let Outcome::Taken(taken) = apply(&mut queue, &record) else { panic!("nothing taken") };
        assert_eq!((taken.len(), taken[0].lease.offset), (1, Offset(1)));

        queue.add_taker(subscription, waiting, now).unwrap();
        apply(&mut queue, &Record::SubscriptionDelete { subscription });
        assert!(effects.contains(&Effect::TakerEnded { taker: 7 }));
    }
}
