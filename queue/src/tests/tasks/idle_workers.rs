//! Waiting takes that accept the same tasks are asked as one, and each still gets what it would have got alone.

use super::*;

const WAIT_MS: u64 = 60_000;

impl Shop {
    /// Registers a worker with these tasks, and returns the id of its waiting take.
    fn start_idle(&mut self, id: &'static str, tasks: &[&str], except: &[&str]) -> u64 {
        let tasks = Vec::from_iter(tasks.iter().map(|name| (*name, attempts(16))));
        self.register(id, 2, &tasks);
        let take = self.begin_take(1, except, WAIT_MS);
        assert_eq!(self.taken(), BTreeMap::new());
        take
    }

    fn offers(&self) -> u64 {
        self.rig.queue.subscriptions[&self.sub].dispatch.offers.get()
    }
}

#[test]
fn jobs_that_no_idle_worker_accepts_cost_the_same_with_any_number_of_them() {
    let lacking: (&[&str], &[&str]) = (&["mail"], &[]);
    let excepting: (&[&str], &[&str]) = (&["mail", "video", "audio"], &["video", "audio"]);
    let kinds = layouts().map(|layout| (layout, lacking));
    for (layout, (tasks, except)) in kinds.into_iter().chain([(rules(), excepting)]) {
        let offers_for_a_job = |workers: u32| {
            let mut shop = Shop::new(layout.clone());
            for number in 0..workers {
                shop.start_idle(number.to_string().leak(), tasks, except);
            }
            shop.send("video:a audio:b");
            assert_eq!(shop.taken(), BTreeMap::new());
            let before = shop.offers();
            shop.send("mail:c");
            assert_eq!(shop.taken(), [(1, vec![2])].into());
            shop.offers() - before
        };
        assert_eq!(offers_for_a_job(40), offers_for_a_job(2), "{layout:?}");
    }
}

#[test]
fn the_oldest_take_that_accepts_a_job_gets_it() {
    let mut shop = Shop::new(rules());
    let both = &["mail", "video"];
    let takes = [
        shop.start_idle("a", &["mail"], &[]),
        shop.start_idle("b", both, &["video"]),
        shop.start_idle("c", &["mail"], &[]),
        shop.start_idle("d", both, &[]),
        shop.start_idle("e", both, &["video"]),
        shop.start_idle("f", both, &[]),
    ];
    shop.send("video video video");
    let expected = [(takes[3], vec![0]), (takes[5], vec![1])];
    assert_eq!(shop.taken(), expected.into());
    shop.send("mail mail mail");
    let expected = (0..3).map(|index| (takes[index], vec![3 + index as u64]));
    assert_eq!(shop.taken(), expected.collect());
}

#[test]
fn a_waiting_take_follows_changes_of_its_registration() {
    let changes: [fn(&mut Shop); 2] = [
        |shop| shop.register("b", 2, &[("video", attempts(16))]),
        // The take of an unknown worker accepts every task.
        |shop| shop.rig.queue.unregister_worker(shop.sub, "b"),
    ];
    for change in changes {
        let mut shop = Shop::new(rules());
        shop.start_idle("a", &["mail"], &[]);
        let take = shop.start_idle("b", &["mail"], &[]);
        change(&mut shop);
        shop.send("video");
        assert_eq!(shop.taken(), [(take, vec![0])].into());
    }
}

#[test]
fn a_worker_without_a_slot_for_a_failing_job_does_not_refuse_for_others() {
    let mut shop = Shop::new(rules());
    for id in ["a", "b", "c"] {
        shop.register(id, 2, &[("mail", attempts(1).breaker_codes(vec![DOWN]))]);
    }
    shop.send("mail mail mail");
    for offset in shop.take(3) {
        shop.fail(offset, DOWN);
    }
    let takes = ["a", "a", "b", "b", "c"].map(|id| {
        shop.heartbeat(id);
        shop.begin_take(1, &[], 10 * WAIT_MS)
    });
    assert_eq!(shop.taken(), BTreeMap::new());
    shop.rig.wait(2 * WAIT_MS);
    let served = Vec::from_iter(shop.taken().into_keys());
    assert_eq!(served, [takes[0], takes[2], takes[4]]);
}
