//! Tests of saves while the broker is short of room.

use millpond_protocol::SubscriptionId;
use millpond_protocol::call::SavedValue;
use millpond_queue::{LeaseKind, LeaseRange, TakeRecord};

use super::*;
use crate::shard::io::{Done, NotSettled};
use crate::shard::requests::saved_values::Save;

/// Returns a shard whose subscription `billing` has leased its only message.
fn running() -> (Rig, SubscriptionId) {
    let mut rig = Rig::new();
    rig.publish();
    let create = Record::SubscriptionCreate {
        topic: rig.shard.queue.topic_id("orders").unwrap(),
        name: "billing",
        config: SubscriptionConfig::default(),
        start: StartPosition::Earliest,
    };
    rig.shard.push(&create, Origin::Own);
    rig.commit_twice(Outbox::default());
    let subscription = rig.billing().id;
    let take = Record::Take(TakeRecord {
        subscription,
        kind: LeaseKind::Native,
        lease_ms: 3_600_000,
        ranges: vec![LeaseRange { offset: Offset(0), count: 1, delivery: Delivery(1) }],
    });
    rig.shard.push(&take, Origin::Own);
    rig.commit_twice(Outbox::default());
    (rig, subscription)
}

fn save(
    rig: &mut Rig,
    subscription: SubscriptionId,
    delivery: u32,
    bytes: usize,
) -> Result<(), ErrorCode> {
    let save = Save {
        target: billing_target(),
        subscription,
        lease: LeaseName { offset: Offset(0), delivery: Delivery(delivery) },
        lease_ms: None,
        values: vec![SavedValue::new("page", "1".repeat(bytes))],
        progress: None,
    };
    let mut out = Outbox::default();
    rig.shard.save(StreamId(7), save, &mut out);
    let Some((_, Output::Done(result))) = rig.commit_twice(out).pop() else {
        panic!("a save has one output");
    };
    match result.map_err(|error| error.code)? {
        Done::Settled(results) if results == [Ok(())] => Ok(()),
        Done::Settled(results) if matches!(results[..], [Err(NotSettled::LeaseLost(_))]) => {
            Err(ErrorCode::LeaseLost)
        }
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_low_disk_slows_saves_and_stops_them_only_with_the_deliveries() {
    let (mut rig, id) = running();
    rig.shard.set_admission(true, false);
    let saved = (0..40).take_while(|_| save(&mut rig, id, 1, 60_000).is_ok());
    assert!((16..20).contains(&saved.count()));
    assert_eq!(save(&mut rig, id, 1, 1), Err(ErrorCode::DiskLow));
    rig.clock.advance_us(1_000_000);
    assert_eq!(save(&mut rig, id, 1, 60_000), Ok(()));

    rig.shard.set_admission(true, true);
    assert_eq!(save(&mut rig, id, 1, 1), Err(ErrorCode::DiskLow));
    assert_eq!(save(&mut rig, id, 2, 1), Err(ErrorCode::LeaseLost));
    rig.shard.set_admission(false, false);
    assert_eq!(save(&mut rig, id, 1, 1), Ok(()));
}

#[test]
fn the_limit_on_all_values_follows_the_tables_memory() {
    let (mut rig, id) = running();
    assert_eq!(save(&mut rig, id, 1, 50_000), Ok(()));
    for (table_bytes, grown) in [(100, Err(ErrorCode::LimitReached)), (1 << 20, Ok(()))] {
        rig.shard.table_bytes = table_bytes;
        rig.clock.advance_us(1_100_000);
        rig.shard.shorten_history();
        assert_eq!(save(&mut rig, id, 1, 50_000), Ok(()));
        assert_eq!(save(&mut rig, id, 1, 50_001), grown);
    }
}
