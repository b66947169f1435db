//! Gives each member what a host of its own would: name servers, a clock, and a disk that can become slow.
//!
//! A member runs in a mount namespace with its own `/etc/resolv.conf`, and with `preload.c` loaded.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use super::name_server::NameServer;
use crate::machine::disk::{propagate_unmounts, run};

/// The time that a slow disk adds to each sync. It is more than half the election timeout.
pub const SYNC_DELAY: Duration = Duration::from_millis(300);

pub struct Hosts {
    /// In the order in which the members ask them.
    pub name_servers: [NameServer; 2],
    dir: PathBuf,
}

impl Hosts {
    /// Starts the name servers, and builds the library in `dir`.
    pub fn new(dir: &Path) -> Self {
        propagate_unmounts();
        let name_servers = [NameServer::start(), NameServer::start()];
        let lines = name_servers.each_ref().map(|one| format!("nameserver {}\n", one.ip));
        fs::write(dir.join("resolv.conf"), lines.concat()).expect("resolv.conf");
        fs::write(dir.join("preload.c"), include_str!("preload.c")).expect("the source");
        run(Command::new("cc")
            .args(["-shared", "-fPIC", "-o", "preload.so", "preload.c", "-ldl"])
            .arg(format!("-DSYNC_DELAY_MS={}", SYNC_DELAY.as_millis()))
            .current_dir(dir));
        Self { name_servers, dir: dir.to_owned() }
    }

    /// Returns the command line that precedes every start of a member.
    pub fn command_line(&self) -> Vec<String> {
        let mut words = with_file(&self.dir.join("resolv.conf"), "/etc/resolv.conf");
        words.extend([
            "env".to_owned(),
            format!("LD_PRELOAD={}", self.dir.join("preload.so").display()),
            format!("SLOW_DISK_FLAG={}", self.slow_disk_flag().display()),
        ]);
        words
    }

    /// Returns a command line that shows its program a new boot, and a wall clock that is off by `seconds`.
    pub fn reboot_with_clock(&self, seconds: i64) -> Vec<String> {
        let id = fs::read("/proc/sys/kernel/random/uuid").expect("a random ID");
        let path = self.dir.join("boot_id");
        fs::write(&path, id).expect("a boot ID");
        let mut words = with_file(&path, "/proc/sys/kernel/random/boot_id");
        words.extend(["env".to_owned(), format!("CLOCK_SHIFT_SECONDS={seconds}")]);
        words
    }

    /// Adds [`SYNC_DELAY`] to every sync of every member.
    pub fn slow_down_disks(&self) {
        fs::write(self.slow_disk_flag(), "").expect("the flag");
    }

    pub fn restore_disks(&self) {
        fs::remove_file(self.slow_disk_flag()).expect("the flag");
    }

    fn slow_disk_flag(&self) -> PathBuf {
        self.dir.join("slow-disk")
    }
}

/// Returns a command line whose program sees `file` in place of `target`. The program keeps the process ID.
fn with_file(file: &Path, target: &str) -> Vec<String> {
    let script = format!("mount --bind \"$0\" {target}; exec \"$@\"");
    let file = file.display().to_string();
    let words = ["unshare", "--mount", "--propagation=slave", "sh", "-ec", &script, &file];
    words.map(str::to_owned).to_vec()
}
