//! The oracle's check of progress: while a majority can communicate, publishes commit. Otherwise `/ready`, `status`, the
//! log and an alert say why.

use std::path::Path;
use std::time::{Duration, Instant};

use super::members::{Cluster, MEMBERS};
use super::world::ClusterWorld;
use crate::common::wait;
use crate::machine::load::WAIT_MAX;

/// The rules through which `millpond_ready 0` on all members raises an alert, by file. `.ci/deploy` evaluates them.
const ALERT_RULES: [(&str, &str); 2] = [
    ("recording.yml", "expr: max by (job) (millpond_ready)"),
    ("alerts.yml", "expr: millpond:available == 0"),
];
/// The time within which responses from before a fault have reached the clients.
const LATE_RESPONSES: Duration = Duration::from_millis(500);

/// The length of each member's log before a fault.
pub struct LogMarks([usize; MEMBERS]);

/// Checks that the cluster acknowledges while a fault lasts. The first progress may be responses from before it.
pub fn expect_service(world: &mut ClusterWorld) {
    world.wait_for_progress();
    world.wait_for_progress();
}

pub fn mark_logs(cluster: &Cluster) -> LogMarks {
    LogMarks(std::array::from_fn(|number| cluster.log_of(number).len()))
}

/// Checks that these members, which have no majority, all say so, and acknowledge nothing.
pub fn expect_explanation(world: &mut ClusterWorld, numbers: &[usize], marks: &LogMarks) {
    let began = Instant::now();
    for &number in numbers {
        wait::until(WAIT_MAX, || {
            world.cluster.assert_running();
            explains(&world.cluster, number, marks.0[number])
                .map_err(|lack| format!("member {number} has no majority, but {lack}"))
        });
    }
    std::thread::sleep(LATE_RESPONSES.saturating_sub(began.elapsed()));
    let accepted = world.load.recorder.counts().accepted;
    let statuses = std::thread::scope(|scope| {
        let ask = |&number: &usize| {
            let mut command = world.cluster.status_command(number);
            scope.spawn(move || command.output().expect("the command"))
        };
        let asking: Vec<_> = numbers.iter().map(ask).collect();
        let outputs = asking.into_iter().map(|one| one.join().expect("its thread"));
        outputs.collect::<Vec<_>>()
    });
    for status in statuses {
        let text = [&status.stdout[..], &status.stderr].concat();
        let text = String::from_utf8_lossy(&text);
        assert!(
            !status.status.success() && names_the_cause(&text),
            "without a majority, `status` says: {status:?}"
        );
    }
    let later = world.load.recorder.counts().accepted;
    assert_eq!(later, accepted, "publishes commit without a majority");
    for (file, rule) in ALERT_RULES {
        let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../deploy/prometheus");
        let rules = std::fs::read_to_string(path.join(file)).expect("the rules");
        assert!(rules.contains(rule), "{file} no longer has `{rule}`");
    }
}

/// Returns what each member's `/ready` says, for the report of a stall.
pub fn readiness(cluster: &Cluster) -> String {
    let line = |number| format!("member {number}: {:?}\n", cluster.get(number, "/ready"));
    (0..MEMBERS).map(line).collect()
}

fn explains(cluster: &Cluster, number: usize, log_from: usize) -> Result<(), String> {
    match cluster.get(number, "/ready") {
        Ok((503, reason)) if names_the_cause(&reason) => {}
        other => return Err(format!("/ready says {other:?}")),
    }
    match cluster.get(number, "/metrics") {
        Ok((200, metrics)) if metrics.contains("\nmillpond_ready 0") => {}
        _ => return Err("`millpond_ready` is not 0, so no alert fires".to_owned()),
    }
    let is_warning = |line: &&str| line.contains(" WARN ") || line.contains(" ERROR ");
    let log = cluster.log_of(number);
    if log[log_from..].lines().filter(is_warning).any(names_the_cause) {
        Ok(())
    } else {
        Err("its log has no warning of that".to_owned())
    }
}

fn names_the_cause(text: &str) -> bool {
    text.contains("majority") || text.contains("no leader")
}
