//! Dead-lettering the jobs that a worker is running.

use millpond_protocol::call::Edit;

use super::*;
use crate::Collection;

fn give_up(shop: &mut Shop, offset: u64) -> Result<(), millpond_protocol::WireError> {
    let queue = &shop.rig.queue;
    let now = shop.rig.now;
    let jobs = Collection::Subscription(shop.sub);
    let change = queue.resolve_change(&jobs, &Edit::dead_letter_running(), "ops", now)?;
    let record = queue.edit_record(jobs, change, &[Offset(offset)], now)?;
    shop.rig.apply(&record);
    Ok(())
}

#[test]
fn a_running_job_dies_at_once_and_keeps_its_place_until_its_handler_stops() {
    for (layout, failures) in layouts().into_iter().flat_map(|it| [(it.clone(), 0), (it, 1)]) {
        let mut shop = Shop::new(layout);
        shop.register("w", 16, &[("a", attempts(3).breaker_codes(vec![DOWN]).max_in_flight(1))]);
        shop.send("a:1");
        for _ in 0..failures {
            assert_eq!(shop.take(1), [0]);
            shop.fail(0, DOWN);
            shop.rig.wait(600_000);
            shop.heartbeat("w");
            assert!(shop.problems("a").contains(&"failing_jobs"));
        }
        assert_eq!(shop.take(1), [0]);
        let lease = shop.lease(0);
        give_up(&mut shop, 0).unwrap();
        assert_eq!(shop.counts("a"), [0, 0, 0, 0, 1]);
        assert_eq!(shop.problems("a"), ["new_dead_letters"]);
        let story = shop.rig.queue.explain(shop.sub, Offset(0), shop.rig.now).unwrap();
        assert_eq!(story.outage_failures.map_or(0, |it| it.count), failures);

        shop.send("a:1");
        shop.redrive();
        assert_eq!(shop.take(9), NONE);
        let stopped = Action::Nack { delay_ms: None, code: DOWN, reason: String::new() };
        let late = shop.rig.queue.settle_taken_record(shop.sub, [(lease, stopped)]);
        shop.rig.apply(&late);
        assert_eq!(sorted(shop.drain()), [0, 1]);
    }
}
