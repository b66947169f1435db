//! File systems for the broker's data: ext4 on a loop device, whose power can be cut, and a small tmpfs. Both are
//! unmounted on drop.

use std::fs::{File, OpenOptions};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::time::{Duration, Instant};

use rustix::fs::{FallocateFlags, fallocate};
use rustix::ioctl::{Setter, ioctl, opcode};
use tempfile::TempDir;

/// `EXT4_IOC_SHUTDOWN`.
const SHUTDOWN: u32 = opcode::read::<u32>(b'X', 125);
/// `EXT4_GOING_FLAGS_NOLOGFLUSH`: neither data nor journal is written any more.
const NO_LOG_FLUSH: u32 = 2;

/// How long another test's child process, between its fork and its exec, may keep the mount busy.
const BUSY_MAX: Duration = Duration::from_secs(5);

/// Creates the directory for a disk image. It is in `/dev/shm` if possible, because syncs are faster there.
fn image_dir() -> TempDir {
    let shared = Path::new("/dev/shm");
    if shared.is_dir() { tempfile::tempdir_in(shared) } else { tempfile::tempdir() }
        .expect("a temporary directory")
}

/// Makes the unmounting of a disk reach the mount namespaces that are created later as slaves. Otherwise they would keep
/// a file system alive after its power is cut.
pub fn propagate_unmounts() {
    let dir = image_dir();
    let script = "mount --make-shared \"$(stat --format=%m \"$0\")\"";
    run(Command::new("sh").args(["-ec", script]).arg(dir.path()));
}

/// An ext4 file system in an image file.
pub struct LoopDisk {
    dir: TempDir,
    is_mounted: bool,
}

impl LoopDisk {
    pub fn new(mebibytes: u64) -> Self {
        needs_root();
        let dir = image_dir();
        let image = File::create(dir.path().join("image")).expect("an image");
        image.set_len(mebibytes << 20).expect("a sparse image");
        std::fs::create_dir(dir.path().join("mounted")).expect("a mount point");
        let mut disk = Self { dir, is_mounted: false };
        run(Command::new("mkfs.ext4").arg("-q").arg(disk.image()));
        disk.mount();
        disk
    }

    pub fn path(&self) -> PathBuf {
        self.dir.path().join("mounted")
    }

    /// Cuts the power: data that has not been submitted to the device is lost, and every later call fails.
    pub fn cut(&self) {
        let root = File::open(self.path()).expect("the mount point");
        power_off(&root);
    }

    /// Cuts the power if it is still on, then remounts the file system.
    pub fn cut_and_remount(&mut self) {
        // After a cut, the mount point cannot be opened.
        if let Ok(root) = File::open(self.path()) {
            power_off(&root);
        }
        self.remount();
    }

    /// Remounts the file system after a cut.
    pub fn remount(&mut self) {
        self.unmount();
        self.mount();
    }

    /// Allocates all free space, including the blocks that are reserved for root.
    pub fn fill(&self) {
        let filler = File::options().create(true).append(true).open(self.path().join("filler"));
        let filler = filler.expect("the filler");
        let mut step = 1 << 30;
        while step >= 4096 {
            let end = filler.metadata().expect("its length").len();
            if fallocate(&filler, FallocateFlags::empty(), end, step).is_err() {
                step /= 2;
            }
        }
    }

    /// Frees the space that `fill` used.
    pub fn free(&self) {
        std::fs::remove_file(self.path().join("filler")).expect("the filler");
    }

    /// Blocks every write until the result is dropped.
    pub fn freeze(&self) -> Frozen {
        let frozen = Frozen(self.path());
        run(Command::new("fsfreeze").arg("--freeze").arg(&frozen.0));
        frozen
    }

    fn image(&self) -> PathBuf {
        self.dir.path().join("image")
    }

    fn mount(&mut self) {
        run(Command::new("mount").args(["-o", "loop"]).arg(self.image()).arg(self.path()));
        self.is_mounted = true;
    }

    fn unmount(&mut self) {
        let mut unmount = Command::new("umount");
        unmount.arg(self.path());
        let deadline = Instant::now() + BUSY_MAX;
        while is_busy(&mut unmount) {
            assert!(Instant::now() < deadline, "the file system stays busy");
            std::thread::sleep(Duration::from_millis(5));
        }
        self.is_mounted = false;
    }
}

impl Drop for LoopDisk {
    fn drop(&mut self) {
        if self.is_mounted {
            // Unmount lazily, because a process of a failed test may still be using it.
            let _ = Command::new("umount").arg("-l").arg(self.path()).status();
        }
    }
}

/// A frozen file system. It must be dropped before its writers are killed, because they cannot exit until it thaws.
pub struct Frozen(PathBuf);

impl Drop for Frozen {
    fn drop(&mut self) {
        let _ = Command::new("fsfreeze").arg("--unfreeze").arg(&self.0).status();
    }
}

/// A small tmpfs that is easy to fill.
pub struct SmallDisk {
    dir: TempDir,
}

impl SmallDisk {
    pub fn new(mebibytes: u64) -> Self {
        needs_root();
        let dir = tempfile::tempdir().expect("a temporary directory");
        run(Command::new("mount")
            .args(["-t", "tmpfs", "-o", &format!("size={mebibytes}m"), "tmpfs"])
            .arg(dir.path()));
        Self { dir }
    }

    pub fn path(&self) -> PathBuf {
        self.dir.path().to_owned()
    }

    /// Takes all free space.
    pub fn fill(&self) {
        self.fill_while(|| true);
    }

    /// Takes one block after another, as long as `goes_on` returns true and there is space.
    pub fn fill_while(&self, goes_on: impl Fn() -> bool) {
        let mut filler =
            OpenOptions::new().append(true).create(true).open(self.filler()).expect("the filler");
        let chunk = [1; 4096];
        while goes_on() && filler.write_all(&chunk).is_ok() {}
    }

    /// Frees the space that `fill` used.
    pub fn free(&self) {
        std::fs::remove_file(self.filler()).expect("the filler");
    }

    /// Remounts the file system with `mode`, which is `ro` or `rw`.
    pub fn remount(&self, mode: &str) {
        run(Command::new("mount").args(["-o", &format!("remount,{mode}")]).arg(self.dir.path()));
    }

    pub fn free_bytes(&self) -> u64 {
        let found = rustix::fs::statvfs(self.dir.path()).expect("the file system");
        found.f_bavail * found.f_frsize
    }

    fn filler(&self) -> PathBuf {
        self.dir.path().join("filler")
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("-l").arg(self.dir.path()).status();
    }
}

#[expect(unsafe_code, reason = "an ioctl has no safe form")]
fn power_off(root: &File) {
    // SAFETY: `EXT4_IOC_SHUTDOWN` reads one u32, and that is what the setter holds.
    let done = unsafe { ioctl(root, Setter::<SHUTDOWN, u32>::new(NO_LOG_FLUSH)) };
    done.expect("ext4 takes the shutdown");
}

pub fn needs_root() {
    assert!(
        rustix::process::geteuid().is_root(),
        "these tests need root to mount file systems and trace processes"
    );
}

pub fn run(command: &mut Command) {
    let output = output(command);
    assert!(output.status.success(), "{command:?}: {output:?}");
}

/// Runs `command` and returns true if it failed with "target is busy". Panics on any other failure.
fn is_busy(command: &mut Command) -> bool {
    let output = output(command);
    let is_busy = String::from_utf8_lossy(&output.stderr).contains("target is busy");
    assert!(output.status.success() || is_busy, "{command:?}: {output:?}");
    is_busy
}

fn output(command: &mut Command) -> Output {
    let output = command.output();
    output.unwrap_or_else(|e| panic!("{command:?}: {e}"))
}
