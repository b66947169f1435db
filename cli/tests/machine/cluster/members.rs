//! Three broker processes with their disks, and the `millpond cluster` commands that operate them.

use std::io::Write;
use std::net::SocketAddr;
use std::process::{Command, Stdio};
use std::time::Duration;

use jiff::Timestamp;
use millpond_drill::local::{BrokerFlags, Exit, Signal};
use millpond_drill::network::Network;
use serde_json::Value;
use tempfile::TempDir;

use super::hosts::Hosts;
use crate::common::{binary, wait};
use crate::machine::broker::{Launch, Process, get, write_config};
use crate::machine::disk::LoopDisk;
use crate::machine::port::stable_address;
use crate::machine::report;

pub const MEMBERS: usize = 3;
/// The timeout for anything that must happen eventually. A debug build on a busy machine copies a log slowly.
pub const WAIT_MAX: Duration = Duration::from_secs(120);
/// Room for the log of one world, and for a copy beside it. The images are sparse.
const DISK_MIB: u64 = 1024;
/// The pause before a command is repeated.
const RETRY: Duration = Duration::from_millis(50);
/// A member has caught up if it lacks at most this many entries. Under load, the lag is seldom 0.
const LAG_MAX: u64 = 8;
/// The secret with which a member joins through its seeds.
const SECRET: &str = "6f1d0c9b7e5a48328c4b2a91d3e7f605";

pub struct Cluster {
    pub members: Vec<Member>,
    pub network: Network,
    hosts: Option<Hosts>,
    /// Holds the configuration, the CA and the members' logs.
    pub scratch: TempDir,
}

pub struct Member {
    pub launch: Launch,
    pub peer_listen: SocketAddr,
    pub process: Option<Process>,
    pub disk: LoopDisk,
    /// The address of its relay.
    pub peer_advertise: String,
    http: SocketAddr,
}

/// Whether the members get [`Hosts`], and know each other by name.
#[derive(Copy, Clone, PartialEq, Eq)]
pub enum Hosting {
    Shared,
    Separate,
}

impl Cluster {
    /// Prepares empty disks, and starts nothing. `catch_up_bytes` is how much log is kept for a member that is behind.
    pub fn empty(catch_up_bytes: u64, hosting: Hosting) -> Self {
        let scratch = tempfile::Builder::new().prefix("millpond-cluster-").tempdir();
        let scratch = scratch.expect("a temporary directory");
        let config = scratch.path().join("config.toml");
        write_config(&config);
        let mut file =
            std::fs::File::options().append(true).open(&config).expect("the configuration");
        writeln!(file, "[cluster]\ncatch_up_bytes = {catch_up_bytes}").expect("the configuration");
        let hosts = (hosting == Hosting::Separate).then(|| Hosts::new(scratch.path()));
        if hosts.is_some() {
            let secret = scratch.path().join("secret");
            std::fs::write(&secret, SECRET).expect("the secret");
            writeln!(file, "secret_file = '{}'", secret.display()).expect("the configuration");
        }
        let network = Network::default();
        let member = |number| {
            let disk = LoopDisk::new(DISK_MIB);
            let relay = stable_address();
            let flags = BrokerFlags::member(disk.path().join("data"), config.clone());
            let [peer_listen, http] = [&flags.peer, &flags.http].map(|it| it.parse().unwrap());
            network.relay(relay, peer_listen).expect("a relay");
            let launch = Launch {
                flags,
                stderr: scratch.path().join(format!("member-{number}.log")),
                member_arguments: Vec::new(),
                host: hosts.iter().flat_map(Hosts::command_line).collect(),
            };
            Member {
                launch,
                peer_listen,
                process: None,
                disk,
                peer_advertise: match hosting {
                    Hosting::Shared => relay.to_string(),
                    Hosting::Separate => format!("member-{number}.test:{}", relay.port()),
                },
                http,
            }
        };
        Self { members: (0..MEMBERS).map(member).collect(), network, hosts, scratch }
    }

    /// Starts a cluster of three voters.
    pub fn new(catch_up_bytes: u64) -> Self {
        let mut cluster = Self::empty(catch_up_bytes, Hosting::Shared);
        json_of(&mut cluster.init_command()).expect("a new cluster");
        cluster.start_founder();
        for number in 1..MEMBERS {
            cluster.join(number);
        }
        cluster.wait_until_healthy();
        cluster
    }

    /// Returns the command that founds the cluster on the first member's directory.
    pub fn init_command(&self) -> Command {
        let founder = &self.members[0];
        let mut command = millpond(&[]);
        command.args(founder.launch.flags.init_arguments(&founder.peer_advertise));
        command
    }

    pub fn start_founder(&mut self) {
        self.start(0);
        std::fs::write(self.scratch.path().join("ca.pem"), self.members[0].launch.ca())
            .expect("the CA");
    }

    /// Returns the settings with which a member joins, including a new invitation.
    pub fn invite(&self, number: usize) -> Launch {
        let invitation = self.run_until_done(&["cluster", "invite"]);
        let token = invitation["token"].as_str().expect("a token");
        let Member { launch, peer_advertise, .. } = &self.members[number];
        let mut launch = launch.clone();
        launch
            .member_arguments
            .extend([format!("--peer-advertise={peer_advertise}"), format!("--join={token}")]);
        launch
    }

    /// Joins a member, and does what the error advises if that fails.
    pub fn join(&mut self, number: usize) {
        let process = wait::until(WAIT_MAX, || {
            let started = self.invite(number).start(&[]);
            started.inspect_err(|ended| self.follow_advice(ended)).map_err(|ended| ended.stderr)
        });
        self.members[number].process = Some(process);
    }

    /// Does what the error of a failed join advises, apart from getting a new invitation. Panics if it advises nothing.
    pub fn follow_advice(&self, ended: &Exit) {
        let error = ended.stderr.lines().last().unwrap_or_default();
        log(&format!("cannot join: {error}"));
        if let Some((_, advice)) = error.split_once("`millpond cluster remove ") {
            self.remove(advice.split('`').next().expect("a member's ID"));
        } else {
            let advice = ["`millpond cluster invite`", "may or may not take effect"];
            assert!(advice.iter().any(|text| error.contains(text)), "{ended:?}");
        }
    }

    /// Removes a member, unless an earlier attempt has done so.
    pub fn remove(&self, name: &str) {
        wait::until(WAIT_MAX, || match self.run(&["cluster", "remove", name, "--yes"]) {
            Err(error) if !error.contains("the cluster has no member") => Err(error),
            _ => Ok(()),
        });
    }

    pub fn start(&mut self, number: usize) {
        self.start_with(number, &[]);
    }

    /// Starts a member, prefixed by the `wrapper` command line.
    pub fn start_with(&mut self, number: usize, wrapper: &[String]) {
        let member = &mut self.members[number];
        let process = member.launch.start(wrapper);
        member.process = Some(
            process.unwrap_or_else(|ended| panic!("member {number} does not start: {ended:?}")),
        );
    }

    pub fn kill(&mut self, number: usize) {
        self.members[number].process.take().expect("a running member").kill();
    }

    /// Shuts a member down gracefully.
    pub fn terminate(&mut self, number: usize) {
        let ended = self.members[number].process.take().expect("a running member").terminate();
        assert_eq!(ended.code, Some(0), "member {number}: {ended:?}");
    }

    pub fn signal(&self, number: usize, signal: Signal) {
        self.members[number].process.as_ref().expect("a running member").signal(signal);
    }

    /// Cuts the power of these members, all before the first is killed, and remounts their disks.
    pub fn cut_power(&mut self, numbers: &[usize]) {
        for &number in numbers {
            self.members[number].disk.cut();
        }
        for &number in numbers {
            self.kill(number);
        }
        for &number in numbers {
            self.members[number].disk.remount();
        }
    }

    /// Drops every packet from one member to another.
    pub fn cut_link(&self, from: usize, to: usize) {
        self.network.cut(self.members[from].peer_listen, self.members[to].peer_listen);
    }

    /// Panics if a member has exited by itself.
    pub fn assert_running(&mut self) {
        for (number, member) in self.members.iter_mut().enumerate() {
            if let Some(process) = &mut member.process {
                assert!(!process.has_exited(), "member {number} has exited: {:?}", process.ended());
            }
        }
    }

    pub fn address(&self, number: usize) -> String {
        self.members[number].launch.flags.address.clone()
    }

    pub fn url(&self) -> String {
        let addresses: Vec<_> = (0..MEMBERS).map(|number| self.address(number)).collect();
        format!("millpond://{}", addresses.join(","))
    }

    pub fn ca(&self) -> Vec<u8> {
        std::fs::read(self.scratch.path().join("ca.pem")).expect("the CA")
    }

    pub fn leader(&self) -> usize {
        self.leader_and_term().0
    }

    pub fn leader_and_term(&self) -> (usize, u64) {
        let status = self.run_until_done(&["cluster", "status"]);
        (self.leader_in(&status), status["term"].as_u64().expect("a term"))
    }

    pub fn make_leader(&self, number: usize) {
        self.run_until_done(&["cluster", "transfer", &self.address(number)]);
    }

    /// Waits until all members vote, are ready and have caught up, and returns the leader.
    pub fn wait_until_healthy(&mut self) -> usize {
        wait::until(WAIT_MAX, || {
            self.assert_running();
            let status = self.run(&["cluster", "status"])?;
            let is_current = |member: &&Value| {
                let is_heard = member["silent_ms"].as_u64().is_some_and(|ms| ms < 500);
                is_heard && member["role"] != "learner" && member["lag"].as_u64() <= Some(LAG_MAX)
            };
            let current = status["members"].as_array().expect("members").iter().filter(is_current);
            let mut processes = self.members.iter().flat_map(|member| &member.process);
            if current.count() == MEMBERS
                && processes.all(|process| matches!(process.get("/ready"), Ok((200, _))))
            {
                return Ok(self.leader_in(&status));
            }
            std::thread::sleep(RETRY);
            Err(format!("the cluster does not recover: {status}"))
        })
    }

    /// Returns a client command for this cluster.
    fn command(&self, words: &[&str]) -> Command {
        let mut command = millpond(words);
        command.args(["--server", &self.url(), "--ca"]).arg(self.scratch.path().join("ca.pem"));
        command
    }

    /// Runs `log verify` on a stopped member.
    pub fn verify(&self, number: usize) -> Result<Value, String> {
        json_of(millpond(&["log", "verify"]).arg(&self.members[number].launch.flags.data))
    }

    /// Returns what all members have logged.
    pub fn logs(&self) -> String {
        (0..MEMBERS).map(|number| self.log_of(number)).collect()
    }

    pub fn log_of(&self, number: usize) -> String {
        std::fs::read_to_string(&self.members[number].launch.stderr).unwrap_or_default()
    }

    /// Sends an HTTP GET to a member, which need not have finished its startup.
    pub fn get(&self, number: usize, path: &str) -> std::io::Result<(u16, String)> {
        get(self.members[number].http, path)
    }

    /// Returns a `status` command that names only one member, and soon gives up.
    pub fn status_command(&self, number: usize) -> Command {
        let mut command = millpond(&["status", "--connect-timeout=2s"]);
        command
            .arg(format!("--server=millpond://{}", self.address(number)))
            .arg("--ca")
            .arg(self.scratch.path().join("ca.pem"));
        command
    }

    pub fn id_of(&self, number: usize) -> String {
        let status = self.run_until_done(&["cluster", "status"]);
        let mut members = status["members"].as_array().expect("members").iter();
        let member = members.find(|member| member["address"] == self.address(number));
        let id = member.and_then(|member| member["id"].as_str());
        id.expect("a member's ID").to_owned()
    }

    pub fn hosts(&self) -> &Hosts {
        self.hosts.as_ref().expect("separate hosts")
    }

    /// Deletes a stopped member's data directory.
    pub fn wipe(&self, number: usize) {
        std::fs::remove_dir_all(&self.members[number].launch.flags.data)
            .expect("the data directory");
    }

    fn run(&self, words: &[&str]) -> Result<Value, String> {
        json_of(&mut self.command(words)).inspect_err(|_| std::thread::sleep(RETRY))
    }

    pub fn run_until_done(&self, words: &[&str]) -> Value {
        wait::until(WAIT_MAX, || self.run(words))
    }

    fn leader_in(&self, status: &Value) -> usize {
        let leader = (0..MEMBERS).find(|&number| status["leader"] == self.address(number));
        leader.expect("the leader is a member")
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.scratch.disable_cleanup(true);
            report(&format!("the members' logs are in {}", self.scratch.path().display()));
        }
    }
}

/// Prints a progress line with the time, in the format of the members' logs.
pub fn log(what: &str) {
    report(&format!("{:.6} {what}", Timestamp::now()));
}

/// Runs a command, and returns its JSON output or a description of its failure.
pub fn json_of(command: &mut Command) -> Result<Value, String> {
    let output = command.output().expect("the command");
    let out = String::from_utf8_lossy(&output.stdout);
    let error = String::from_utf8_lossy(&output.stderr);
    if output.status.success() {
        Ok(serde_json::from_str(&out).expect("JSON"))
    } else {
        Err(format!("{command:?}: {}: {out}{error}", output.status))
    }
}

fn millpond(words: &[&str]) -> Command {
    let mut command = Command::new(binary());
    command.args(words).args(["--output", "json"]).stdin(Stdio::null());
    command
}
