//! Several producers and consumers run concurrently while the broker is repeatedly killed or terminated.

use crate::common::Broker;
use crate::kill::load::Load;
use crate::kill::rounds;

#[test]
fn concurrent_clients_lose_and_duplicate_nothing_across_restarts() {
    let mut broker = Broker::fresh();
    let mut load = Load::start(&broker);
    for round in 0..rounds() {
        load.next_round();
        match round % 3 {
            2 => assert_eq!(broker.terminate(), Some(0)),
            _ => broker.kill(),
        }
        broker.restart();
    }
    load.finish();
}
