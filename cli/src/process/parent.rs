//! Ties the life of this process to that of its parent.

use std::io;

use rustix::process::{Pid, getppid};

use crate::failure::Failure;
use crate::process::platform;

/// Has this process killed when its parent ends. Fails if `parent` has ended already. Call it on the main thread.
pub fn die_with(parent: i32) -> Result<(), Failure> {
    let failed = |error| Failure::System { what: "cannot watch the parent process", error };
    platform::watch_parent(parent).map_err(failed)?;
    if Pid::as_raw(getppid()) == parent {
        Ok(())
    } else {
        Err(failed(io::Error::other("it has ended")))
    }
}
