//! The requests that start a bulk action.

use millpond_parse::rate;
use millpond_protocol::call::{self, EditAction};
use millpond_protocol::control::RedriveTarget;
use millpond_protocol::{Offset, Timestamp, WireError};

use super::edits::{DEAD_LETTER_ACTIONS, MESSAGE_JOB_ACTIONS};
use crate::json::request::kinds::*;
use crate::json::request::{Fields, JobOptions, Request, Selection, request};

/// A request with [`JobOptions`], and its rate per day. The options would read it per hour, and are left without one.
pub struct WithRate<T>(pub T, pub Option<u64>);

impl<T: Request> Request for WithRate<T> {
    fn read(fields: &mut Fields) -> Result<Self, WireError> {
        let from_per_s = |per_s| u64::from(per_s) * 86_400;
        let per_day = read_rate(fields, "rate_per_s", rate::parse_per_day, from_per_s)?;
        Ok(Self(T::read(fields)?, per_day))
    }
}

request! {
    pub struct FailingFor {
        /// Only the jobs that have been failing for at least this long.
        failing_for_ms: Option<u64> = Duration(millpond_protocol::limits::LONG_DELAY_MS_MAX);
    }

    pub struct Period {
        /// Only those from this time on. It is the time of a dead letter's death, of a finished job's end, and of any other
        /// message's publish.
        since: Option<Timestamp> = Instant;
        /// Only those before this time.
        until: Option<Timestamp> = Instant;
    }

    pub struct NewMessageJob where {"examples": [{"action": "run_now"}]} {
        /// `dead_letter` needs a subscription.
        action: EditAction = Required(OneOf(MESSAGE_JOB_ACTIONS));
        options: JobOptions = inline();
        period: Period = inline();
        failing: FailingFor = inline();
    }

    pub struct NewDeadLetterJob where {"examples": [{"action": "redrive", "code": 503}]} {
        action: EditAction = Required(OneOf(DEAD_LETTER_ACTIONS));
        /// Offsets in the dead-letter topic.
        offsets: Option<Vec<Offset>> = Offsets, where {"maxItems": millpond_protocol::limits::DEAD_OFFSETS_MAX};
        options: JobOptions = inline();
        period: Period = inline();
    }

    /// Without a condition, it selects all dead letters.
    pub struct DeadLetterFilter {
        /// Offsets in the dead-letter topic.
        offsets: Option<Vec<Offset>> = Offsets, where {"maxItems": millpond_protocol::limits::DEAD_OFFSETS_MAX};
        selection: Selection = inline();
        period: Period = inline();
        /// At most this many, oldest first.
        limit: Option<u64> = AtLeast(1);
    }

    /// Without a condition, it selects all dead letters.
    pub struct NewRedrive {
        /// Offsets in the dead-letter topic.
        offsets: Option<Vec<Offset>> = Offsets, where {"maxItems": millpond_protocol::limits::DEAD_OFFSETS_MAX};
        options: JobOptions = inline();
        period: Period = inline();
        /// With `topic`, every subscription receives them as new messages.
        target: Option<RedriveTarget> = word();
    }
}

impl Period {
    /// Adds these conditions to a selection.
    pub fn narrow(&self, selection: &mut call::Selection) {
        selection.since = self.since;
        selection.until = self.until;
    }
}
