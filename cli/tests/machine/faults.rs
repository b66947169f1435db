//! Injects a fault into a single system call of the broker (a kill, an error or a delay), then cuts the power.
//!
//! One world goes through all faults, during startup and under load. A failed call must either stop the broker with a
//! clear error or be harmless. In both cases nothing acknowledged may be lost.

use std::time::{Duration, Instant};

use millpond_drill::local::Exit;

use crate::machine::disk::LoopDisk;
use crate::machine::strace::Strace;
use crate::machine::sync_order::without_direct_io;
use crate::machine::world::World;
use crate::machine::{repeat, report};

/// System calls, and the values of N for which a thread's Nth call kills the process.
const KILLS: [(&str, &[u32]); 8] = [
    ("pwrite64", &[1, 2, 3, 4, 5, 9, 17, 40]),
    ("fdatasync", &[1, 2, 3]),
    ("fsync", &[1, 2, 3, 4, 5]),
    ("rename", &[1, 2]),
    ("unlink", &[1, 2]),
    ("fallocate", &[1, 2]),
    ("openat", &[20, 30, 40]),
    ("sendmsg", &[20, 60]),
];
/// System calls, and the values of N for which the Nth call fails.
const FAILURES: [(&str, &[u32]); 5] = [
    ("pwrite64", &[2, 4, 8, 20, 45]),
    ("fdatasync", &[1, 2, 3]),
    ("fsync", &[1, 2, 4]),
    ("rename", &[1]),
    ("fallocate", &[1]),
];
const ERRORS: [&str; 2] = ["EIO", "ENOSPC"];
/// Without direct I/O, every commit is a write followed by a sync. These are the values of N for which the Nth sync
/// fails.
const LATE_SYNCS: [u32; 4] = [4, 8, 20, 45];
/// System calls, and the delay injected into them in microseconds.
const DELAYS: [(&str, u32); 3] = [("pwrite64", 30_000), ("fdatasync", 50_000), ("fsync", 50_000)];

/// How long the load runs before a fault counts as not triggered.
const TRIGGER_TIMEOUT: Duration = Duration::from_secs(15);

/// One in this many faults is preceded by a run without any.
const CLEAN_RUN_EVERY: u64 = 4;

/// The last log line of a broker that stops because of its disk contains one of these.
const DISK_ERRORS: [&str; 3] = ["the broker has stopped", "cannot ", "the disk of "];

#[derive(Debug, Default)]
struct FaultCounts {
    kills: u64,
    failures: u64,
    failed_syncs: u64,
    delays: u64,
    missed: Vec<String>,
}

#[test]
#[ignore = "needs root and a dedicated machine; .ci/machine runs it"]
fn system_call_faults_lose_and_duplicate_nothing_acknowledged() {
    let mut counts = FaultCounts::default();
    repeat(1, |seed| {
        let disk = LoopDisk::new(512);
        let scratch = tempfile::tempdir().expect("a temporary directory");
        let world = World::new(disk.path().join("data"), seed);
        let mut trial = Trial { disk, world, scratch, runs: 0 };
        trial.run(&mut counts);
        trial.world.load_for_a_while();
        trial.world.finish_and_check();
    });
    println!("durability: syscall_kills {}", counts.kills);
    println!("durability: syscall_failures {}", counts.failures);
    println!("durability: failed_syncs {}", counts.failed_syncs);
    println!("durability: syscall_delays {}", counts.delays);
    assert!(counts.missed.is_empty(), "never triggered: {:?}", counts.missed);
}

struct Trial {
    disk: LoopDisk,
    world: World,
    scratch: tempfile::TempDir,
    runs: u64,
}

impl Trial {
    fn run(&mut self, counts: &mut FaultCounts) {
        self.world.load(Duration::ZERO);
        self.world.kill();
        for (call, numbers) in KILLS {
            for number in numbers {
                let what = format!("{call}:signal=KILL:when={number}");
                let (triggered, ended) = self.run_with_fault(call, self.strace().inject(&what));
                assert!(!triggered || ended.signal == Some(9), "{what}: {ended:?}");
                counts.note(triggered, what, |counts| counts.kills += 1);
            }
        }
        for error in ERRORS {
            for (call, numbers) in FAILURES {
                for number in numbers {
                    let what = format!("{call}:error={error}:when={number}");
                    let (triggered, ended) = self.run_with_fault(call, self.strace().inject(&what));
                    if triggered {
                        assert_clean_failure(&what, &ended);
                    }
                    counts.note(triggered, what, |counts| counts.failures += 1);
                }
            }
        }
        for number in LATE_SYNCS {
            let what = format!("fdatasync:error=EIO:when={number}");
            let strace = without_direct_io(&self.world.launch, self.scratch.path()).inject(&what);
            let (triggered, ended) = self.run_with_fault("fdatasync", strace);
            if triggered {
                assert_eq!(ended.code, Some(1), "{what}: {ended:?}");
                assert_clean_failure(&what, &ended);
            }
            counts.note(triggered, format!("late {what}"), |counts| counts.failed_syncs += 1);
        }
        for (call, us) in DELAYS {
            let what = format!("{call}:delay_enter={us}:when=3+4");
            let (triggered, _) = self.run_with_fault(call, self.strace().inject(&what));
            counts.note(triggered, what, |counts| counts.delays += 1);
        }
        self.world.start_without_faults();
    }

    /// Runs one broker process under a fault, then cuts the power. Returns whether the fault was triggered, and how the
    /// process exited. Most of these processes start by recovering from the previous one's crash.
    fn run_with_fault(&mut self, call: &str, strace: Strace) -> (bool, Exit) {
        self.runs += 1;
        if self.runs.is_multiple_of(CLEAN_RUN_EVERY) {
            self.world.start_without_faults();
            self.world.load(Duration::ZERO);
            self.world.kill();
        }
        let began = Instant::now();
        let (by_itself, ended) = match self.world.start(&strace.command_line()) {
            Err(ended) => (true, ended),
            Ok(()) => {
                self.world.load(Duration::from_millis(150));
                while !self.world.has_exited()
                    && !strace.was_injected(call)
                    && began.elapsed() < TRIGGER_TIMEOUT
                {
                    std::thread::sleep(Duration::from_millis(20));
                }
                // Check for an exit before the power cut, because the cut also stops the broker.
                let by_itself = self.world.has_exited();
                self.disk.cut();
                (by_itself, self.world.kill_if_running())
            }
        };
        let was_killed = by_itself && ended.signal == Some(9);
        let triggered = was_killed || strace.was_injected(call);
        self.disk.cut_and_remount();
        let how = (ended.code, ended.signal);
        let faults = &strace.injected;
        let took = began.elapsed();
        report(&format!("{faults:?}: triggered {triggered}, {how:?}, {took:.1?}"));
        if !triggered {
            report(&format!("stderr: {}", ended.stderr));
        }
        (triggered, ended)
    }

    fn strace(&self) -> Strace {
        Strace::new(self.scratch.path().join("trace"))
    }
}

impl FaultCounts {
    fn note(&mut self, triggered: bool, what: String, count: impl FnOnce(&mut Self)) {
        if triggered {
            count(self);
        } else {
            self.missed.push(what);
        }
    }
}

/// Asserts that the broker exited with a clear error, or kept running until it was killed.
fn assert_clean_failure(what: &str, ended: &Exit) {
    let output = ended.stderr.lines().last().unwrap_or_default();
    let is_reported = DISK_ERRORS.iter().any(|sentence| output.contains(sentence));
    let is_right = match ended.code {
        Some(1) => is_reported,
        Some(_) => false,
        None => ended.signal == Some(9),
    };
    assert!(is_right && !ended.stderr.contains("panicked"), "{what}: {ended:?}");
}
