//! `millpond cluster dev`.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpStream, UdpSocket};
use std::path::Path;
use std::process::Command;

use millpond_drill::local::Process;
use serde_json::Value;

use super::harness::{ELECTION, SMALL, assert_says, note, notes, server, wait_for_three_voters};
use crate::common::{
    COMMAND_MAX, CONFIG, Server, WAIT_MAX, millpond, port, run, signal, text, wait,
};
use crate::over_http::over;

/// The span of the ports that a development cluster uses.
pub const PORTS: u16 = 23;

#[test]
#[ignore = "waits for whole clusters; .ci/run runs it"]
fn a_dev_cluster_survives_a_kill_keeps_its_data_and_leaves_no_process() {
    let dir = directory();
    let port = port::stable_ports(PORTS);
    let mut dev = Dev::start(command(dir.path(), &format!("--data dev --port {port}")));
    let expected =
        format!("millpond://127.0.0.1:{port},127.0.0.1:{},127.0.0.1:{}", port + 10, port + 20);
    assert_eq!(dev.ready["server"], expected);
    let status = dev.server().json("cluster status");
    assert!(!status.to_string().contains("learner"), "{status}");
    note(&dev.server(), 1, "before");
    for member in dev.members() {
        // An HTTP/1.0 request may lack the `Host` header, which a client library always sends.
        let mut api = TcpStream::connect(text(&member["api"])).unwrap();
        api.write_all(b"GET /v1/cluster HTTP/1.0\r\n\r\n").unwrap();
        let mut response = String::new();
        api.read_to_string(&mut response).unwrap();
        assert_says(&response, &["200 OK", &text(&status["id"])]);
    }

    let leader = dev.members().iter().position(|one| one["address"] == status["leader"]);
    signal(dev.pids()[leader.unwrap()], "KILL");
    let mut warning = String::new();
    let mut stderr = BufReader::new(dev.child.stderr.take().unwrap());
    stderr.read_line(&mut warning).unwrap();
    assert_says(&warning, &[&text(&status["leader"]), "signal 9", "millpond serve --data"]);
    note(&dev.server(), 2, "after");
    assert_eq!(dev.end("INT"), Some(0));
    assert_eq!(dev.running(), [0; 0]);

    let moved = run(command(dir.path(), &format!("--data dev --port {}", port + 3)));
    assert_eq!(moved.code, 1, "{moved:?}");
    assert_says(&moved.err, &[&format!("--port {port}")]);

    // The second run remembers the port, and replaces a member whose directory is gone.
    std::fs::remove_dir_all(dir.path().join("dev/broker-1")).unwrap();
    let mut dev = Dev::start(command(dir.path(), "--data dev"));
    assert_eq!(dev.ready["server"], expected);
    assert_eq!(wait_for_three_voters(&dev.server())["id"], status["id"]);
    assert_eq!(notes(&dev.server()), ["before", "after"]);
    signal(dev.pids()[0], "STOP");
    assert_eq!(dev.end("KILL"), None);
    wait::until(WAIT_MAX, || match dev.running() {
        pids if pids.is_empty() => Ok(()),
        pids => Err(format!("{pids:?} were left behind")),
    });
}

#[test]
#[ignore = "waits for whole clusters; .ci/run runs it"]
fn a_temporary_dev_cluster_is_deleted_after_a_failed_start_and_after_a_stop() {
    let dir = directory();
    let port = port::stable_ports(PORTS);
    let files = || std::fs::read_dir(dir.path()).unwrap().count();
    let taken = UdpSocket::bind(("127.0.0.1", port + 10)).unwrap();
    let failed = run(command(dir.path(), &format!("--port {port}")));
    assert_eq!(failed.code, 1, "{failed:?}");
    assert_says(&failed.err, &[&format!(":{}", port + 10), "already in use", "--port"]);
    assert_eq!(files(), 1);
    drop(taken);

    // This needs the port of the first broker, which the failed start must have stopped.
    let mut dev = Dev::start(command(dir.path(), &format!("--port {port}")));
    assert_eq!((files(), dev.running().len()), (2, 3));
    assert_eq!(dev.end("TERM"), Some(0));
    assert_eq!((files(), dev.running().len()), (1, 0));
}

#[test]
#[ignore = "waits for whole clusters; .ci/run runs it"]
fn commands_over_http_need_only_one_follower_even_across_a_failover() {
    let dir = directory();
    let port = port::stable_ports(PORTS);
    let mut dev = Dev::start(command(dir.path(), &format!("--port {port}")));
    let leader = dev.server().json("cluster status")["leader"].take();
    let leader = dev.members().iter().position(|one| one["address"] == leader).unwrap();
    let url = format!("http://{}", text(&dev.members()[(leader + 1) % 3]["api"]));
    let good = |line| {
        let run = wait::until(WAIT_MAX, || match over(&url, line) {
            run if ELECTION.contains(&run.code) => Err(format!("{line}: {run:?}")),
            run => Ok(run),
        });
        assert_eq!(run.code, 0, "{line}: {run:?}");
    };
    good("topic create notes --if-not-exists");
    good("send notes before --producer-id notes --first-sequence 1");
    signal(dev.pids()[leader], "KILL");
    good("send notes before after --producer-id notes --first-sequence 1");
    assert_eq!(notes(&dev.server()), ["before", "after"]);
    signal(dev.pids()[(leader + 2) % 3], "KILL");
    wait::until(WAIT_MAX, || match over(&url, "status --connect-timeout 500ms") {
        run if run.code == 3 && run.err.contains("majority") => Ok(()),
        run => Err(format!("{run:?}")),
    });
    dev.end("TERM");
}

#[test]
#[ignore = "waits for whole clusters; .ci/run runs it"]
fn the_export_line_of_a_dev_cluster_names_every_api() {
    let dir = directory();
    let port = port::stable_ports(PORTS);
    let mut command = millpond();
    command.args(["cluster", "dev", "--config", CONFIG, "--port", &port.to_string()]);
    command.current_dir(dir.path()).env("TMPDIR", dir.path());
    let mut dev = Dev {
        child: Process::spawn(&mut command).unwrap(),
        ready: serde_json::json!({"members": []}),
    };
    let mut lines = BufReader::new(dev.child.stdout.take().unwrap()).lines();
    let export = lines.find(|line| line.as_ref().unwrap().contains("export "));
    let apis = [port, port + 10, port + 20].map(|port| format!("http://127.0.0.1:{port}"));
    let expected = format!(" MILLPOND_API={} ", apis.join(","));
    assert_says(&export.unwrap().unwrap(), &[&expected]);
    assert_eq!(dev.end("TERM"), Some(0));
}

#[test]
#[ignore = "waits for whole clusters; .ci/run runs it"]
fn a_dev_cluster_ignores_the_variables_of_another_broker() {
    let dir = directory();
    let port = port::stable_ports(PORTS);
    let mut command = command(dir.path(), &format!("--port {port}"));
    let location = format!("file://{}/backups", dir.path().display());
    command
        .env("MILLPOND_BROKER_BACKUP_TO", location)
        // A broker that reads this cannot start.
        .env("MILLPOND_BROKER_READ_THREADS", "0")
        .env("MILLPOND_PUSH_ALLOW", "http://127.0.0.1:1");
    let mut dev = Dev::start(command);
    dev.server().good("topic create orders");
    dev.server().good("subscription create orders hook --push http://127.0.0.1:1/hook");

    signal(dev.pids()[0], "KILL");
    let mut warnings = BufReader::new(dev.child.stderr.take().unwrap()).lines();
    let mut next = || warnings.next().unwrap().unwrap();
    assert_says(&next(), &["ignores MILLPOND_BROKER_BACKUP_TO", "--config"]);
    assert_says(&next(), &["env -u MILLPOND_BROKER_BACKUP_TO", "millpond serve"]);
    assert_eq!(dev.end("INT"), Some(0));
    assert!(!dir.path().join("backups").exists());
}

/// Returns a directory that holds only a configuration file.
pub fn directory() -> tempfile::TempDir {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join(CONFIG), SMALL).unwrap();
    dir
}

pub fn command(dir: &Path, flags: &str) -> Command {
    let mut command = millpond();
    command.args(["cluster", "dev", "-o", "json", "--config", CONFIG]);
    command.args(flags.split(' ')).current_dir(dir).env("TMPDIR", dir);
    command
}

/// A running `cluster dev`. It is killed when dropped.
pub struct Dev {
    child: Process,
    ready: Value,
}

impl Dev {
    pub fn start(mut command: Command) -> Self {
        let mut child = Process::spawn(&mut command).unwrap();
        let line = child.expect_first_line(COMMAND_MAX).unwrap_or_default();
        match serde_json::from_str(&line) {
            Ok(ready) => Self { child, ready },
            Err(_) => panic!(
                "no ready line: {line:?}, {:?}",
                child.stderr.take().map(std::io::read_to_string)
            ),
        }
    }

    pub fn server(&self) -> Server {
        let url = text(&self.ready["server"]);
        let ca = text(&self.ready["ca"]);
        let data = Path::new(ca.strip_suffix("/tls/ca.pem").unwrap());
        server(url.replace("millpond://", ""), data)
    }

    fn members(&self) -> &[Value] {
        self.ready["members"].as_array().unwrap()
    }

    fn pids(&self) -> Vec<u32> {
        let pid = |member: &Value| member["pid"].as_u64().unwrap() as u32;
        self.members().iter().map(pid).collect()
    }

    /// Returns the IDs of the brokers that still run. A zombie has an empty command line.
    fn running(&self) -> Vec<u32> {
        let data = text(&self.ready["data"]);
        let is_broker = |pid: &u32| {
            let command_line = std::fs::read_to_string(format!("/proc/{pid}/cmdline"));
            command_line.is_ok_and(|line| line.contains(&data))
        };
        self.pids().into_iter().filter(is_broker).collect()
    }

    /// Sends a signal, and returns the exit code.
    fn end(&mut self, name: &str) -> Option<i32> {
        signal(self.child.id(), name);
        self.child.expect_exit(COMMAND_MAX).code
    }
}
