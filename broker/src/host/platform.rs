//! The system calls that only Linux has, and what takes their place elsewhere.

pub(crate) use self::calls::{
    BOOT_CLOCK, count_open_files, file_system_magic, has_group, lower_thread_priority, read_proc,
    set_send_timeout,
};

#[cfg(all(target_os = "linux", not(feature = "portable")))]
mod calls {
    use std::ffi::CString;
    use std::path::Path;
    use std::time::Duration;

    use nix::unistd::{Gid, User, getgrouplist};
    use reqwest::ClientBuilder;
    use rustix::time::ClockId;

    /// The clock that never goes back, and that runs while the machine is suspended.
    pub const BOOT_CLOCK: ClockId = ClockId::Boottime;

    /// Returns the text of a file under `/proc`, or an empty text if it cannot be read.
    pub fn read_proc(name: &str) -> String {
        std::fs::read_to_string(Path::new("/proc").join(name)).unwrap_or_default()
    }

    pub fn count_open_files() -> Option<usize> {
        // The listing includes its own descriptor.
        let entries = std::fs::read_dir("/proc/self/fd").ok()?;
        Some(entries.count().saturating_sub(1))
    }

    /// Returns the number by which `statfs` names the kind of file system that holds `directory`.
    pub fn file_system_magic(directory: &Path) -> Option<u32> {
        // The type of `f_type` depends on the architecture, but every magic number has 32 bits.
        Some(rustix::fs::statfs(directory).ok()?.f_type as u32)
    }

    /// Returns whether a login would give `group` to `user`.
    pub fn has_group(user: &User, group: Gid) -> bool {
        let name = CString::new(user.name.as_str()).unwrap_or_default();
        getgrouplist(&name, user.gid).is_ok_and(|groups| groups.contains(&group))
    }

    /// Sets the nice value of the calling thread, and of the threads that it starts.
    pub fn lower_thread_priority(niceness: i32) {
        let _ = rustix::process::setpriority_process(None, niceness);
    }

    /// Sets how long TCP waits for a peer that takes no more data.
    pub fn set_send_timeout(builder: ClientBuilder, timeout: Duration) -> ClientBuilder {
        builder.tcp_user_timeout(timeout)
    }
}

#[cfg(any(not(target_os = "linux"), feature = "portable"))]
mod calls {
    use std::path::Path;
    use std::time::Duration;

    use nix::unistd::{Gid, User};
    use reqwest::ClientBuilder;
    use rustix::time::ClockId;

    /// On macOS this clock also runs while the machine sleeps.
    pub const BOOT_CLOCK: ClockId = ClockId::Monotonic;

    pub fn read_proc(_: &str) -> String {
        String::new()
    }

    pub fn count_open_files() -> Option<usize> {
        None
    }

    pub fn file_system_magic(_: &Path) -> Option<u32> {
        None
    }

    pub fn has_group(user: &User, group: Gid) -> bool {
        user.gid == group
    }

    /// Does nothing, because `setpriority` would slow down the whole process.
    pub fn lower_thread_priority(_: i32) {}

    pub fn set_send_timeout(builder: ClientBuilder, _: Duration) -> ClientBuilder {
        builder
    }
}
