//! The values that a job saves under its lease, and that its later attempts find again.
//!
//! Each call is the first frame of a stream of its own, and gets a `Reply` frame. A broker that does not know it ends that
//! stream with `ErrorCode::Version`, so a save is never ignored.

use crate::basics::ids::Timestamp;
use crate::call::tagged;

/// The extra header that has the number of a job's saved values, in decimal. It is absent if the job has none.
pub const JOB_SAVED_HEADER: &str = "mp-job-saved";

tagged! {
    /// Stores values for a running job durably, all or none, and renews its lease.
    ///
    /// It fails with `LeaseLost` if the lease has ended, with `TooLarge` or `LimitReached` past a limit, and with a class
    /// that allows a retry while the broker has no room. Only `LeaseLost` means that the job is no longer the caller's.
    #[non_exhaustive]
    pub struct SaveValues {
        1 => topic: String,
        2 => subscription: String,
        3 => receipt: String,
        /// Of two with the same name, the later one counts.
        4 => values: Vec<SavedValue>,
    }
}

tagged! {
    /// Reads the values of a job whose delivery has [`JOB_SAVED_HEADER`]. It fails with `LeaseLost` if the lease has ended.
    #[non_exhaustive]
    pub struct ReadSavedValues {
        1 => topic: String,
        2 => subscription: String,
        3 => receipt: String,
    }
}

tagged! {
    /// The reply to [`ReadSavedValues`].
    #[non_exhaustive]
    pub struct SavedValueList {
        /// All of them, in the order in which their names were first saved.
        1 => values: Vec<SavedValue>,
    }
}

tagged! {
    /// A named value of one job.
    #[non_exhaustive]
    pub struct SavedValue {
        /// From 1 to 200 bytes.
        1 => name: String,
        /// The value as JSON text, at most 64 KiB.
        2 => json: String,
        /// It is the result of a step. Saving one under a new name restarts the job's clock for outages.
        3 => is_step: bool,
    }
}

tagged! {
    /// A saved value as an [`Explanation`](crate::call::Explanation) shows it.
    #[non_exhaustive]
    pub struct SavedValueSummary {
        /// It is a worker's text, so escape it for a terminal.
        1 => name: String,
        2 => is_step: bool,
        /// The size of its JSON text.
        3 => bytes: u32,
        /// When it was last saved.
        4 => at: Timestamp,
        /// Its JSON text, if that has at most 1 KiB.
        5 => json: Option<String>,
    }
}

impl SavedValue {
    /// Creates a value from its name and its JSON text.
    pub fn new(name: impl Into<String>, json: impl Into<String>) -> Self {
        Self { name: name.into(), json: json.into(), is_step: false }
    }

    /// Marks it as the result of a step.
    #[must_use]
    pub fn step(mut self) -> Self {
        self.is_step = true;
        self
    }
}
