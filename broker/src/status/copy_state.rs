//! The state of a copy of the log that a cluster member needs, as its health reports it.

use std::fmt;

const MIB: u64 = 1 << 20;

/// How far a member is with a copy. It is displayed as a clause whose subject is the member.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum CopyState {
    /// The copy is arriving, is interrupted, or is being verified.
    Receiving { received_bytes: u64, total_bytes: u64 },
    /// The rest of the copy does not fit. Under a quota, `free_bytes` can exceed `needed_bytes`.
    NoSpace { needed_bytes: u64, free_bytes: u64 },
}

impl fmt::Display for CopyState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Self::Receiving { received_bytes, total_bytes } => write!(
                f,
                "is receiving a copy of the log, and has {} of {} MiB",
                received_bytes.div_ceil(MIB),
                total_bytes.div_ceil(MIB)
            ),
            Self::NoSpace { needed_bytes, free_bytes } => {
                write!(
                    f,
                    "has no space for a copy of the log, which needs {} MiB more, ",
                    needed_bytes.div_ceil(MIB)
                )?;
                if free_bytes < needed_bytes {
                    write!(f, "with {} MiB free", free_bytes / MIB)?
                } else {
                    f.write_str("more than its quota allows")?
                }
                f.write_str("; free or add space, or replace the member with an empty one")
            }
        }
    }
}
