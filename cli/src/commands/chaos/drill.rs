//! A cluster under load: injects one fault at a time, waits for the recovery, and records what the leader has stored.

use std::io;
use std::time::{Duration, Instant};

use millpond_client::{Client, Error, MemberView};
use millpond_drill::history::End;
use millpond_drill::load::{Load, WAIT_MAX};
use millpond_drill::network::Network;
use millpond_drill::recorder::Recorder;
use rustix::process::Signal;
use tokio::time::sleep;

use super::faults::{Fault, Round};
use super::load_thread::LoadThread;
use crate::commands::cluster::LocalCluster;
use crate::connect;
use crate::failure::Failure;
use crate::output::Format;

/// A member has caught up if it lacks at most this many entries. Under load, the lag is seldom 0.
const LAG_MAX: u64 = 8;
const SILENT_MS_MAX: u64 = 500;
/// How often a reading is tried. An election may interrupt it.
const READ_ATTEMPTS: u32 = 5;
/// How often the count of acks is sampled.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(5);

pub struct Drill<'a> {
    cluster: &'a mut LocalCluster,
    network: Network,
    load: LoadThread,
    /// The connection for the cluster's status.
    client: Client,
}

impl<'a> Drill<'a> {
    /// Starts the relays, the brokers and the load.
    pub async fn start(cluster: &'a mut LocalCluster, seed: u64) -> Result<Self, Failure> {
        let failed = |what| move |error| Failure::System { what, error };
        let network = Network::default();
        for slot in cluster.directory.slots() {
            let started = network.relay(slot.peer_advertise, slot.peer_address);
            started.map_err(failed("cannot start a relay"))?;
        }
        cluster.start().await?;
        let ca = cluster.global.ca.as_ref().ok_or(io::ErrorKind::NotFound.into());
        let ca = ca.and_then(std::fs::read).map_err(failed("cannot read the cluster's CA"))?;
        Ok(Self {
            load: LoadThread::start(cluster.global.server.clone(), ca, seed).await?,
            client: connect::connect(&cluster.global).await?,
            cluster,
            network,
        })
    }

    /// Injects a fault and removes it again. Returns the longest time for which no publish was acknowledged.
    pub async fn inject(&mut self, round: Round) -> Result<Duration, Failure> {
        let leader = self.wait_until_healthy().await?;
        self.load.call(Load::resume_publishing).await;
        self.expect_progress().await?;
        let recorder = self.load.recorder.clone();
        let mut longest_wait = Duration::ZERO;
        let faulty = async {
            self.break_and_heal(round, leader).await?;
            self.expect_progress().await
        };
        tokio::select! {
            result = Box::pin(faulty) => result?,
            () = watch_acks(&recorder, &mut longest_wait) => {}
        }
        // On a slow machine, members, consumers and the reading would never catch up with the producers.
        self.load.call(Load::pause_publishing).await;
        self.wait_until_healthy().await?;
        self.record_state().await?;
        Ok(longest_wait)
    }

    /// Lets each member lead and deliver all retained messages, then drains the clients and reads the final state.
    pub async fn finish(&mut self) -> Result<End, Failure> {
        for index in 0..self.cluster.brokers.len() {
            self.make_leader(index).await?;
            self.load.call(Load::replay_next_time).await;
            self.record_state().await?;
        }
        self.drain().await
    }

    /// Tampers with the stored messages, and reads the final state again.
    pub async fn sabotage(&mut self) -> Result<End, Failure> {
        self.load.call(|load| load.sabotage()).await?;
        self.drain().await
    }

    pub fn recorder(&self) -> &Recorder {
        &self.load.recorder
    }

    /// Returns what all members have logged.
    pub fn logs(&self) -> String {
        let slots = self.cluster.directory.slots().into_iter();
        slots.flat_map(|slot| std::fs::read_to_string(slot.log)).collect()
    }

    pub fn format(&self) -> Format {
        self.cluster.global.output
    }

    async fn break_and_heal(&mut self, round: Round, leader: usize) -> Result<(), Failure> {
        let step = if round.coin { 1 } else { 2 };
        let one = (leader + step) % 3;
        let other = (leader + 3 - step) % 3;
        let inward = [(one, leader), (other, leader)];
        let outward = [(leader, one), (leader, other)];
        match round.fault {
            Fault::KillLeader => self.kill(&[leader], round.hold).await,
            Fault::KillFollower => self.kill(&[one], round.hold).await,
            Fault::KillAll => self.kill(&[one, other, leader], round.hold).await,
            Fault::PauseLeader => self.pause(leader, round.hold).await,
            Fault::PauseFollower => self.pause(one, round.hold).await,
            Fault::IsolateLeader => self.partition(&[inward, outward].concat(), round.hold).await,
            Fault::OneWay if round.coin => self.partition(&inward, round.hold).await,
            Fault::OneWay => self.partition(&outward, round.hold).await,
            Fault::Bridge => self.partition(&[inward[0], outward[0]], round.hold).await,
        }
    }

    /// Kills members. The last one returns only after the others have served without it.
    async fn kill(&mut self, members: &[usize], hold: Duration) -> Result<(), Failure> {
        for &index in members {
            self.cluster.brokers[index].signal(Signal::KILL);
        }
        for &index in members {
            self.cluster.brokers[index].kill().await;
        }
        self.load.call(Load::kill_per_process_client).await;
        let (last, others) = members.split_last().expect("a fault has a target");
        for &index in others {
            self.cluster.restart(index).await?;
        }
        self.expect_service(hold).await?;
        self.cluster.restart(*last).await
    }

    async fn pause(&mut self, index: usize, hold: Duration) -> Result<(), Failure> {
        let since = self.recorder().now_us();
        self.cluster.brokers[index].signal(Signal::STOP);
        let served = self.expect_service(hold).await;
        self.cluster.brokers[index].signal(Signal::CONT);
        self.recorder().allow_stale_leader(since);
        served
    }

    /// Drops the packets of these links, each from one member to another.
    async fn partition(&mut self, links: &[(usize, usize)], hold: Duration) -> Result<(), Failure> {
        let socket = |index: usize| self.cluster.brokers[index].slot.peer_address;
        for &(from, to) in links {
            self.network.cut(socket(from), socket(to));
        }
        let served = self.expect_service(hold).await;
        self.network.heal();
        served
    }

    /// Lets a fault last, and checks that the cluster acknowledges meanwhile.
    async fn expect_service(&self, hold: Duration) -> Result<(), Failure> {
        sleep(hold).await;
        // The first progress may be responses from before the fault.
        self.expect_progress().await?;
        self.expect_progress().await
    }

    async fn expect_progress(&self) -> Result<(), Failure> {
        let progress = self.load.call(|load| load.wait_for_progress(|| false)).await;
        progress.map_err(|stalled| Failure::Incomplete(stalled.to_string()))
    }

    /// Waits until all members vote and have caught up, and returns the leader's index.
    async fn wait_until_healthy(&self) -> Result<usize, Failure> {
        let is_current = |member: &MemberView| {
            let is_heard = member.silent_ms.is_some_and(|ms| ms < SILENT_MS_MAX);
            is_heard && member.role != "learner" && member.lag <= LAG_MAX
        };
        let leader = async || {
            let view = match self.client.cluster_status().await {
                Err(Error::Ambiguous) => return Ok(None),
                view => view?,
            };
            let mut brokers = self.cluster.brokers.iter();
            let leader = brokers.position(|broker| broker.slot.address.to_string() == view.leader);
            Ok(leader.filter(|_| view.members.iter().all(is_current)))
        };
        self.cluster.wait_for("recover", leader).await
    }

    async fn make_leader(&self, index: usize) -> Result<(), Failure> {
        let address = self.cluster.brokers[index].slot.address.to_string();
        let leads = async || {
            if self.wait_until_healthy().await? == index {
                return Ok(Some(()));
            }
            // The handover closes the connection, which may lose the reply. The next status shows the outcome.
            drop(self.client.transfer_leader(Some(&address)).await);
            Ok(None)
        };
        self.cluster.wait_for("hand leadership over", leads).await
    }

    /// Records what the leader has stored, for the oracle to compare with what was acknowledged.
    async fn record_state(&self) -> Result<(), Failure> {
        let record = |load: &mut Load| {
            load.kill_per_process_client();
            // The load would report a timeout as a broker that has exited.
            let mut is_late = false;
            let checked = load.check_recovered_state(async {
                sleep(WAIT_MAX).await;
                is_late = true;
            });
            checked.map_err(|error| {
                if is_late { format!("it takes longer than {WAIT_MAX:?}") } else { error }
            })
        };
        self.read(record).await
    }

    async fn drain(&self) -> Result<End, Failure> {
        self.read(|load| load.drain().map_err(|error| error.to_string())).await
    }

    async fn read<T: Send + 'static>(
        &self,
        read: fn(&mut Load) -> Result<T, String>,
    ) -> Result<T, Failure> {
        let mut attempt = 1;
        loop {
            match self.load.call(read).await {
                Ok(found) => return Ok(found),
                Err(_) if attempt < READ_ATTEMPTS => attempt += 1,
                Err(error) => {
                    return Err(Failure::Incomplete(format!(
                        "cannot read the stored messages: {error}"
                    )));
                }
            }
            self.wait_until_healthy().await?;
        }
    }
}

/// Keeps `longest` at the longest time between two acknowledged publishes. Never returns.
async fn watch_acks(recorder: &Recorder, longest: &mut Duration) {
    let mut count = recorder.counts().accepted;
    let mut since = Instant::now();
    loop {
        sleep(SAMPLE_INTERVAL).await;
        *longest = since.elapsed().max(*longest);
        let now = recorder.counts().accepted;
        if now != count {
            count = now;
            since = Instant::now();
        }
    }
}
