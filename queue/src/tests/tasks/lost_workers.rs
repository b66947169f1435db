//! The lists of the live workers, and of those that went silent.

use millpond_protocol::call::ListWorkers;

use super::*;

impl Shop {
    fn lost_workers(&self) -> Vec<String> {
        let mut call = ListWorkers::default();
        call.lost = true;
        let found = self.rig.queue.task_workers(self.sub, &call, 0, self.rig.now);
        found.unwrap().1.map(|worker| worker.name).collect()
    }
}

#[test]
fn the_latest_hundred_are_listed_for_an_hour_and_the_others_are_forgotten() {
    let mut shop = Shop::new(rules());
    let tasks = [("mail", attempts(16))];
    for number in 0..120 {
        shop.register(number.to_string().leak(), 1, &tasks);
    }
    assert!(shop.lost_workers().is_empty());
    shop.rig.wait(3_500_000);
    shop.register("new", 1, &tasks);
    let latest = Vec::from_iter((20..120).rev().map(|number| number.to_string()));
    assert_eq!(shop.lost_workers(), latest);
    let workers = &shop.rig.queue.subscriptions[&shop.sub].dispatch.workers;
    assert_eq!(workers.all.len(), 101);
    shop.rig.wait(101_000);
    assert_eq!(shop.lost_workers(), ["new"]);
}

#[test]
fn workers_of_one_name_each_have_only_their_own_jobs() {
    let mut shop = Shop::new(rules());
    shop.send("mail mail mail");
    for (id, count) in [("a", 1), ("b", 2)] {
        let name = crate::limits::TAKER_NAME.to_owned();
        let registration = Registration { id: id.to_owned(), name, ..Registration::default() };
        let policies = [("mail".to_owned(), attempts(16))].into();
        let statement = Statement { default_attempts: Some(16), policies };
        shop.rig.queue.register_worker(shop.sub, registration, statement, shop.rig.now).unwrap();
        shop.heartbeat(id);
        assert_eq!(shop.take(count).len(), count as usize);
    }
    let call = ListWorkers::default();
    let (_, workers) = shop.rig.queue.task_workers(shop.sub, &call, 0, shop.rig.now).unwrap();
    assert_eq!(Vec::from_iter(workers.map(|worker| worker.running)), [1, 2]);
}
