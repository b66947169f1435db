//! Large groups and many groups: their memory, and the work of one record.

use super::*;
use crate::tests::snapshot::tables::Disk;

/// Two queues whose tables are written to a disk whenever they ask for it, as in a broker.
struct Stored {
    flows: Flows,
    disk: Disk,
    table_bytes: u64,
}

impl Stored {
    fn new(table_bytes: u64) -> Self {
        let mut rig = Rig::with(Options { retry_bytes_max: table_bytes, ..Options::default() });
        rig.is_large = true;
        Self { flows: Flows::on(rig), disk: Disk::default(), table_bytes }
    }

    fn check_memory(&mut self) {
        let queue = &mut self.flows.rig.queue;
        if queue.wants_snapshot() {
            self.disk.write(queue);
        }
        let used = queue.table_usage().memory_bytes;
        assert!(used <= self.table_bytes, "the tables take {used} bytes");
    }

    /// Does all work that is due, and returns the most that one round has taken.
    fn settle(&mut self) -> u64 {
        let mut most = 0;
        loop {
            self.check_memory();
            let before = self.flows.rig.queue.work();
            if !self.flows.round() {
                return most;
            }
            most = most.max(self.flows.rig.queue.work() - before);
        }
    }

    fn start(&mut self, parts: Vec<GroupMessage>) {
        let tree = after(self.flows.home, parts);
        self.flows.send(None, vec![tree]).unwrap();
        self.settle();
    }

    /// Runs every job that is or becomes ready, and returns their number.
    fn work_off(&mut self, line: Line) -> u64 {
        let mut count = 0;
        while let leases @ [_, ..] = &self.flows.take(line)[..] {
            for &lease in leases {
                self.flows.ack_with(line, lease, "\"a result\"");
            }
            count += leases.len() as u64;
            self.settle();
        }
        count
    }

    /// Grows one group by this many pages of 1,000 parts with keys, and runs it.
    fn run_large_group(mut self, pages: u64) {
        let home = self.flows.home;
        let work = self.flows.work;
        self.start(vec![job(home)]);
        for page in 0..pages {
            let pager = self.flows.take(home)[0];
            let part = |nth| with_key(&format!("{page}/{nth}"), job(work));
            let parts = (0..999).map(part).chain([job(home)]).map(joining);
            self.flows.send(Some((home, pager)), parts.collect()).unwrap();
            self.settle();
        }
        assert_eq!(self.work_off(work), pages * 999);
        assert_eq!(self.work_off(home), 2);
        let total = pages * 1_000 + 1;
        assert_eq!(self.flows.counts(home, 0), format!("{total} of {total}"));
        self.forget();
    }

    fn run_many_groups(mut self, groups: u64, parts: usize) {
        let home = self.flows.home;
        let work = self.flows.work;
        for _ in 0..groups {
            self.start(vec![job(work); parts]);
        }
        self.disk.write(&mut self.flows.rig.queue);
        let restored = self.disk.restore();
        assert_eq!(restored.subscriptions[&home.sub].groups.all.len(), groups);
        assert_eq!(self.work_off(work), groups * parts as u64);
        assert_eq!(self.work_off(home), groups);
        self.forget();
    }

    fn forget(&mut self) {
        for _ in 0..2 {
            self.flows.rig.wait(2 * DAY_MS);
            self.settle();
        }
        assert_eq!(self.flows.rows(), 0);
    }
}

#[test]
fn a_large_group_and_many_groups_fit_small_tables() {
    Stored::new(1 << 20).run_large_group(3);
    Stored::new(1 << 20).run_many_groups(1_000, 1);
}

#[test]
#[ignore = "takes minutes without optimization"]
fn groups_at_full_scale_fit_the_tables_of_the_smallest_broker() {
    const TABLE_BYTES: u64 = 24 << 20;
    Stored::new(TABLE_BYTES).run_large_group(200);
    Stored::new(TABLE_BYTES).run_many_groups(100_000, 1);
    Stored::new(TABLE_BYTES).run_many_groups(100, 999);
}

#[test]
fn no_record_visits_all_parts_of_a_cancelled_or_purged_group() {
    for is_purge in [false, true] {
        let mut stored = Stored::new(64 << 20);
        let home = stored.flows.home;
        let work = stored.flows.work;
        stored.start(vec![job(work); 999]);
        let before = stored.flows.rig.queue.work();
        if is_purge {
            stored.flows.rig.apply(&Record::TopicPurge { topic: work.topic });
        } else {
            stored.flows.edit(home, Change::Cancel, 0);
        }
        let first = stored.flows.rig.queue.work() - before;
        let most = first.max(stored.settle());
        assert!(most < 500, "a round took {most} operations");
        assert_eq!(stored.flows.counts(home, 0), "0 of 999, 999 removed");
    }
}
