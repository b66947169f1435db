//! Access to the machine: the time, system calls, sockets and small files.

pub mod clock;
pub(crate) mod open_files;
pub(crate) mod platform;
pub(crate) mod small_file;
pub(crate) mod socket_owner;
pub(crate) mod udp;

/// Converts a size, which a 32-bit machine may have to lower.
pub(crate) fn as_usize(bytes: u64) -> usize {
    usize::try_from(bytes).unwrap_or(usize::MAX)
}

/// Returns a number that no other process or call chooses.
pub(crate) fn random_id() -> u64 {
    getrandom::u64().expect("the system has a source of randomness")
}
