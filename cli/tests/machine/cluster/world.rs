//! A cluster under load, and the checks that follow each fault.

use std::time::Duration;

use tokio::time::sleep;

use super::members::{Cluster, MEMBERS, WAIT_MAX};
use super::progress::readiness;
use crate::common::wait;
use crate::machine::load::{Load, Rng};
use crate::machine::verdict;

/// The pause between two bursts of a producer. Three brokers share the machine, so it is longer than for one.
const BURST_PAUSE: Duration = Duration::from_millis(30);

pub struct ClusterWorld {
    pub load: Load,
    pub cluster: Cluster,
    pub rng: Rng,
}

impl ClusterWorld {
    /// Starts the load on a running cluster.
    pub fn new(cluster: Cluster, mut rng: Rng) -> Self {
        let load = Load::start(cluster.url(), cluster.ca(), BURST_PAUSE, rng.below(u64::MAX))
            .expect("the load");
        Self { load, cluster, rng }
    }

    /// Waits until the cluster has acknowledged more publishes and settlements.
    pub fn wait_for_progress(&mut self) {
        let progress = self.load.wait_for_progress(|| {
            self.cluster.assert_running();
            false
        });
        if let Err(stalled) = progress {
            let said = readiness(&self.cluster);
            panic!("a majority can communicate, but nothing commits: {stalled}\n{said}");
        }
    }

    /// Lets the load run for a random time of at most `ms_max`.
    pub fn sleep_up_to(&mut self, ms_max: u64) {
        std::thread::sleep(Duration::from_millis(self.rng.below(ms_max + 1)));
    }

    pub fn any_member(&mut self) -> usize {
        self.rng.below(MEMBERS as u64) as usize
    }

    /// Returns the two other members, in random order.
    pub fn others(&mut self, number: usize) -> [usize; 2] {
        let step = 1 + self.rng.below(2) as usize;
        [(number + step) % MEMBERS, (number + MEMBERS - step) % MEMBERS]
    }

    /// Records what the leader has stored, for the oracle to compare with what was acknowledged.
    pub fn record_state(&mut self) {
        self.load.kill_per_process_client();
        // An election may interrupt the reading.
        wait::until(WAIT_MAX, || {
            self.cluster.assert_running();
            self.load.check_recovered_state(async { sleep(WAIT_MAX).await })
        });
    }

    /// Makes a member the leader, and records all messages as it has stored them.
    pub fn read_everything_from(&mut self, number: usize) {
        // A member that finds corruption stops for a repair, and another one completes the reading.
        wait::until(WAIT_MAX, || {
            // Each read starts a client, whose publishes in flight must be stored before the next read.
            self.load.kill_per_process_client();
            self.cluster.wait_until_healthy();
            self.cluster.make_leader(number);
            let (_, term) = self.cluster.leader_and_term();
            self.load.replay_next_time();
            self.record_state();
            let has_led = self.cluster.leader_and_term() == (number, term);
            has_led.then_some(()).ok_or(format!("member {number} does not stay the leader"))
        });
    }

    /// Reads everything from every member, drains the clients, and checks the history and every member's log. Returns
    /// the number of leader epochs.
    pub fn finish_and_check(mut self) -> u64 {
        for number in 0..MEMBERS {
            self.read_everything_from(number);
        }
        self.load.replay_next_time();
        let end = self.load.drain().expect("the final state");
        let epochs = self.load.recorder.failovers_logged(&self.cluster.logs());
        let violations = verdict::violations(&self.load.recorder, Some(end));
        assert!(violations.is_empty(), "{}", violations.join("\n"));
        for number in 0..MEMBERS {
            self.cluster.terminate(number);
            self.cluster.verify(number).expect("an intact log");
        }
        epochs
    }
}
