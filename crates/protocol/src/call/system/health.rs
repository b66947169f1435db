//! The call that checks the health of a broker or cluster, and the refusals of `Hello` that report a cause.

use std::fmt;

use crate::basics::ids::Timestamp;
use crate::wire::fields::named;
use crate::wire::fields::tagged;

/// Starts the message with which a leader or a single broker refuses `Hello` while it cannot commit. The code is
/// `Recovering`; `ErrorCode` can gain no variant.
pub const STALLED_PREFIX: &str = "commits are stalled";
/// Starts the message with which a follower that has a leader refuses a token. The code is `Recovering`, because the
/// follower may not have applied a new token yet.
pub const TOKEN_REFUSED_PREFIX: &str = "authentication failed on a follower";

tagged! {
    /// Measures the disks, and reads the problems of the broker or of all members of its cluster.
    pub struct CheckHealth {}
}

tagged! {
    /// The reply to [`CheckHealth`].
    #[non_exhaustive]
    pub struct HealthReport {
        /// If all is well, it has only notices.
        1 => findings: Vec<Finding>,
        /// The broker that responds, followed by the other members of its cluster.
        2 => brokers: Vec<BrokerFigures>,
    }
}

tagged! {
    /// A problem and its remedy.
    #[non_exhaustive]
    pub struct Finding {
        /// Names the kind of problem, such as `disk_low`. Later releases may add codes.
        1 => code: String,
        2 => severity: Severity,
        /// The client address of the member concerned, unless that is the responding broker or the whole cluster.
        3 => member: Option<String>,
        4 => problem: String,
        5 => remedy: String,
    }
}

named! {
    /// How urgent a [`Finding`] is.
    pub enum Severity {
        /// The broker is not ready.
        Critical = "critical",
        Warning = "warning",
        /// A lasting limit of the installation, which is no fault.
        Notice = "notice",
    }
}

tagged! {
    /// The measurements of one broker. A value is absent if it is unknown or does not apply.
    #[non_exhaustive]
    pub struct BrokerFigures {
        /// The member's client address. A single broker advertises none.
        1 => address: Option<String>,
        2 => version: String,
        /// The duration of its last small write and sync, in microseconds.
        3 => sync_us: Option<u64>,
        /// The shortest recent round trip from the leader to it, in microseconds.
        4 => round_trip_us: Option<u64>,
        /// How far its system clock is from the leader's, in milliseconds.
        5 => clock_difference_ms: Option<u64>,
        /// When its certificate for clients expires.
        6 => certificate_expires_at: Option<Timestamp>,
        /// How its program was built, such as `1a2b3c4d, optimized`. Only the responding broker reports it.
        7 => build: Option<String>,
    }
}

impl Finding {
    /// Creates a finding about the responding broker or the whole cluster.
    #[must_use]
    pub fn new(code: &str, severity: Severity, problem: &str, remedy: &str) -> Self {
        Self {
            code: code.to_owned(),
            severity,
            member: None,
            problem: problem.to_owned(),
            remedy: remedy.to_owned(),
        }
    }

    /// Names the member that this finding concerns.
    #[must_use]
    pub fn about(mut self, member: &str) -> Self {
        self.member = Some(member.to_owned());
        self
    }
}

/// Writes the finding as the status and the log show it.
impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.remedy.is_empty() {
            f.write_str(&self.problem)
        } else {
            write!(f, "{}; {}", self.problem, self.remedy)
        }
    }
}
