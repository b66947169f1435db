//! The requests that select and change unfinished messages and dead letters.

use bytes::Bytes;
use millpond_protocol::call::{self, EditAction, PendingState};
use millpond_protocol::control::{DeadReason, RedriveTarget};
use millpond_protocol::filter::Filter;
use millpond_protocol::{Offset, Timestamp, WireError, limits};

use crate::json::request::kinds::*;
use crate::json::request::request;

const MESSAGE_ACTIONS: &[EditAction] = &[
    EditAction::Cancel,
    EditAction::Reschedule,
    EditAction::RunNow,
    EditAction::DeadLetter,
    EditAction::RunAgain,
];
pub(super) const MESSAGE_JOB_ACTIONS: &[EditAction] =
    &[EditAction::Cancel, EditAction::Reschedule, EditAction::RunNow, EditAction::DeadLetter];
pub(super) const DEAD_LETTER_ACTIONS: &[EditAction] =
    &[EditAction::Redrive, EditAction::RedriveToTopic, EditAction::Purge];

request! {
    /// The conditions that messages must meet.
    pub struct Selection {
        /// `delayed` and `retrying` are not due yet; a `retrying` message has failed.
        state: Option<PendingState> = word();
        /// Why the message died.
        reason: Option<DeadReason> = word();
        /// The code of the last failure.
        code: Option<u32> = Count(0, u32::MAX);
        /// The error text of the last failure. Its first 256 bytes are compared.
        error: Option<String> = Text, where {"maxLength": limits::SEARCH_TEXT_BYTES_MAX};
        /// Text within the first 256 bytes of the last failure's error, in any letter case.
        error_contains: Option<String> = Text, where {"maxLength": limits::SEARCH_TEXT_BYTES_MAX};
        /// An error text or the `shape` of a group. It matches the errors that differ only in IDs, numbers and addresses.
        error_shape: Option<String> = Text, where {"maxLength": limits::SEARCH_TEXT_BYTES_MAX};
        /// Conditions on headers, or on `@key`: `NAME=A,B`, `NAME!=A,B`, `NAME^=PREFIX`, `NAME` or `!NAME`. Ambiguous
        /// text is refused, or gets a warning, unless it is quoted, as in `NAME=="A, B"`.
        filter: Filter = Conditions;
        /// Text within the key, a header or the first 256 KiB of the payload, in any letter case.
        search: Option<String> = Text, where {"maxLength": limits::SEARCH_TEXT_BYTES_MAX};
    }

    /// The arguments of an edit's action.
    pub struct EditArguments {
        /// For `reschedule`: the new due time, at most 366 days ahead. The past means now.
        at: Option<Timestamp> = Instant;
        /// For `reschedule`, instead of `at`: the time from now.
        delay_ms: Option<u64> = Duration(limits::LONG_DELAY_MS_MAX);
        /// For `cancel` and `dead_letter` in a subscription: also changes leased messages, whose consumers lose their leases.
        running: bool = Flag;
    }

    pub struct MessageEdit where {"required": ["action", "offsets"], "examples": [{"action": "run_now", "offsets": [0]}]} {
        /// `dead_letter` and `run_again` need a subscription.
        action: EditAction = Required(OneOf(MESSAGE_ACTIONS));
        offsets: Option<Vec<Offset>> = Offsets, where {"maxItems": limits::EDIT_OFFSETS_MAX};
        arguments: EditArguments = inline();
    }

    /// Everything about a bulk action but its action.
    pub struct JobOptions {
        arguments: EditArguments = inline();
        selection: Selection = inline();
        /// Changes at most this many, by rising offset.
        limit: Option<u64> = AtLeast(1);
        rate: Option<u64> = PerHour;
        /// The `counted` of the last preview. A bulk action then changes no other messages, and a preview with `from` adds to them.
        counted: Option<call::Counted> = CountedSet;
    }

    pub struct NewDelayedJob where {"examples": [{"action": "run_now"}]} {
        /// `dead_letter` needs a subscription.
        action: EditAction = Required(OneOf(MESSAGE_JOB_ACTIONS));
        options: JobOptions = inline();
    }

    /// A missing field keeps its original value. The given fields may take 1 MiB together.
    pub struct Resend where {"examples": [{"payload": "corrected"}]} {
        /// A string is stored as its text, and any other JSON value as it is written.
        payload: Option<Bytes> = Data, where {"type": null};
        /// At most 1 KiB.
        key: Option<Bytes> = Scalar(Data);
        /// At most 64 KiB.
        headers: Option<Vec<(String, Bytes)>> = Headers(limits::HEADERS_MAX);
        /// With `topic`, every subscription receives the copy.
        target: Option<RedriveTarget> = word();
    }
}

impl TryFrom<Selection> for call::Selection {
    type Error = WireError;

    fn try_from(given: Selection) -> Result<Self, WireError> {
        let mut selection = Self::all();
        // Without `..`, so that a new condition cannot be forgotten.
        Selection {
            state: selection.state,
            reason: selection.reason,
            code: selection.code,
            error: selection.error,
            error_contains: selection.error_contains,
            error_shape: selection.error_shape,
            filter: selection.filter,
            search: selection.search,
        } = given;
        selection.check().map(|()| selection)
    }
}

impl EditArguments {
    #[must_use]
    pub fn edit(self, action: EditAction) -> call::Edit {
        let mut edit = call::Edit::from(action);
        edit.at = self.at;
        edit.delay_ms = self.delay_ms;
        edit.running = self.running;
        edit
    }
}
