//! Has glibc return large blocks to the kernel when they are freed, which the broker's memory budget relies on.
//!
//! Whenever glibc frees a block that it has mapped, it raises its thresholds to that size. After one body of 15 MiB, the
//! heap of every thread serves such blocks itself and keeps up to twice as much when they are freed. Only explicit
//! thresholds prevent that. Setting them with `mallopt(3)` would need `unsafe`, so the process executes itself again with
//! them in its environment. It keeps its ID, its arguments and its descriptors.

use std::env;
use std::os::unix::process::CommandExt;
use std::process::Command;

use tokio::runtime::Builder;
use tokio::signal::unix::{SignalKind, signal};

/// Blocks from 4 MiB on are mapped, and a heap keeps up to 8 MiB at its top. Lower values cost page faults for every
/// batch of messages.
const THRESHOLDS: [(&str, &str); 2] =
    [("MALLOC_MMAP_THRESHOLD_", "4194304"), ("MALLOC_TRIM_THRESHOLD_", "8388608")];
/// Marks the second execution. The thresholds cannot, because glibc removes them for a binary with capabilities.
const MARKER: &str = "MILLPOND_ALLOCATOR_TUNED";

/// Replaces this process by one with fixed thresholds, unless it has them or the user has set one. Returns if that is not
/// needed or not possible. Call it before any thread is started and any input is read.
pub fn fix_thresholds() {
    let is_set = |name| env::var_os(name).is_some();
    let is_tuned = is_set(MARKER) || THRESHOLDS.iter().any(|(name, _)| is_set(name));
    if is_tuned || !cfg!(all(target_os = "linux", target_env = "gnu")) {
        return;
    }
    let mut words = env::args_os();
    let (Ok(program), Some(name)) = (env::current_exe(), words.next()) else {
        return;
    };
    // If the binary was given to the dynamic loader as an argument, the loader counts as the program.
    let file = program.file_name().unwrap_or_default();
    if file.as_encoded_bytes().starts_with(b"ld-") {
        return;
    }
    let mut command = Command::new(program);
    command.arg0(name).args(words);
    let _ = command.envs(THRESHOLDS).env(MARKER, "1").exec();
    // A sandbox may forbid that, and the broker must still start. The attempt has made SIGPIPE fatal, so it gets a
    // handler, which outlives this runtime.
    if let Ok(runtime) = Builder::new_current_thread().enable_io().build() {
        drop(runtime.block_on(async { signal(SignalKind::pipe()) }));
    }
}
