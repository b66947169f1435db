//! Calls that list unfinished messages and change them, by offset or as a bulk action.
//!
//! A call without a subscription concerns the topic's delayed messages that are not due yet.

use bytes::Bytes;

use super::counted::Counted;
use super::explain::OutageFailures;
use super::selection::{PendingState, Selection};
use crate::basics::ids::{Offset, Timestamp};
use crate::wire::control::{RedriveTarget, RedriveView};
use crate::wire::fields::{named, tagged};

named! {
    /// A change to messages or to dead letters.
    pub enum EditAction {
        /// Finishes messages without a delivery or a dead letter.
        Cancel = "cancel",
        /// Sets the due time of messages.
        Reschedule = "reschedule",
        /// Makes messages due.
        RunNow = "run_now",
        /// Dead-letters messages as `rejected`.
        DeadLetter = "dead_letter",
        /// Returns dead letters to the subscription in which they failed.
        Redrive = "redrive",
        /// Appends dead letters to their source topic, for every subscription.
        RedriveToTopic = "redrive_to_topic",
        /// Deletes dead letters.
        Purge = "purge",
        /// Delivers finished messages that the topic still has once more, in one subscription. Only by offset.
        RunAgain = "run_again",
    }
}

named! {
    /// The result of an edit for one offset.
    pub enum EditResult {
        /// The message was changed, or in a dry run would be.
        Changed = "changed",
        /// A consumer holds it.
        Leased = "leased",
        /// It is acknowledged, dead, cancelled or removed.
        Finished = "finished",
        /// It is due already, so there is no delay to end or move.
        NotDelayed = "not_delayed",
        /// The offset is not published yet, or precedes the subscription's start.
        NotFound = "not_found",
        /// It cannot be dead-lettered yet, because the broker has not read its key and headers.
        Unsorted = "unsorted",
        /// The dead letter, or the message that is to run again, would take its topic beyond its limit.
        NoRoom = "no_room",
        /// The subscriptions of its dead-letter topic have finished the dead letter, so it is not redriven.
        Handled = "handled",
        /// It cannot run again, because it is still waiting or running.
        Unfinished = "unfinished",
        /// It cannot run again, because it is a dead letter or has one. A redrive returns it.
        Dead = "dead",
        /// It cannot run again, because the topic no longer has it.
        NotRetained = "not_retained",
    }
    added {
        /// It is a follow-up that waits for its parts, and only their end makes it due.
        WaitsForParts = "waits_for_parts",
        /// It is a follow-up, and the action would reach parts in a topic that the caller may not administer.
        PartsForbidden = "parts_forbidden",
    }
}

named! {
    /// The state of a bulk action.
    pub enum BulkActionState {
        /// It has more to examine.
        Running = "running",
        /// It has reached the end of its range, or its limit.
        Finished = "finished",
        /// It was stopped. Its changes until then remain.
        Cancelled = "cancelled",
    }
}

tagged! {
    /// An action with its arguments.
    #[non_exhaustive]
    pub struct Edit {
        1 => action: EditAction,
        /// For `Reschedule`, the new due time: at most 366 days ahead. The past means now.
        2 => at: Option<Timestamp>,
        /// For `Reschedule`, instead of `at`: the time from the call's arrival.
        3 => delay_ms: Option<u64>,
        /// For `Cancel` and `DeadLetter` in a subscription: also changes leased messages, whose consumers lose their leases.
        4 => running: bool,
    }
}

tagged! {
    /// Lists unfinished messages by rising offset.
    pub struct ListMessages {
        1 => topic: String,
        2 => subscription: Option<String>,
        3 => selection: Selection,
        4 => from: Offset,
        /// From 1 to 1,000.
        5 => limit: u32,
    }
}

tagged! {
    /// The reply to [`ListMessages`]. The search is limited in time, so it may be short or empty although more follow.
    #[non_exhaustive]
    pub struct MessagePage {
        1 => messages: Vec<ListedMessage>,
        /// Where the next page starts, unless this is the last one.
        2 => next: Option<Offset>,
    }
}

tagged! {
    /// An unfinished message.
    #[non_exhaustive]
    pub struct ListedMessage {
        1 => offset: Offset,
        2 => state: PendingState,
        /// When its delay or backoff ends, if it has one.
        3 => due: Option<Timestamp>,
        4 => failures: u32,
        5 => deliveries: u32,
        /// The code of its last failure, if it has failed.
        6 => code: Option<u32>,
        /// The text of its last failure, at most 256 bytes.
        7 => error: String,
        /// `None` if the stored message is corrupt.
        8 => published_at: Option<Timestamp>,
        /// The encoded message, or empty if it is corrupt. Parse it with [`MessageView::split`](crate::MessageView::split).
        9 => message: Bytes,
        /// The UUID that consumers see.
        10 => id: String,
        /// The failures that cost it no attempt.
        11 => outage_failures: Option<OutageFailures>,
    }
}

tagged! {
    /// Changes up to 1,000 messages in one atomic step.
    pub struct EditMessages {
        1 => topic: String,
        2 => subscription: Option<String>,
        3 => edit: Edit,
        4 => offsets: Vec<Offset>,
        /// Only reports the results, and changes nothing. The action may then be one for dead letters.
        5 => dry_run: bool,
    }
}

tagged! {
    /// The reply to [`EditMessages`].
    pub struct Edited {
        /// One per distinct offset, by rising offset.
        1 => messages: Vec<EditedMessage>,
    }
}

tagged! {
    /// The result of an edit for one message.
    #[non_exhaustive]
    pub struct EditedMessage {
        1 => offset: Offset,
        2 => result: EditResult,
    }
}

tagged! {
    /// A change to every matching message or dead letter. As a call, it starts a bulk action that covers the offsets which
    /// exist at that moment.
    #[non_exhaustive]
    pub struct BulkEdit {
        1 => topic: String,
        2 => subscription: Option<String>,
        3 => edit: Edit,
        4 => selection: Selection,
        /// The maximum number to change, by rising offset.
        5 => limit: Option<u64>,
        6 => rate_per_s: Option<u32>,
        /// The rate if it is not a whole number per second.
        7 => rate_per_hour: Option<u64>,
        /// Replaces `rate_per_hour` if the rate is not a whole number per hour.
        8 => rate_per_day: Option<u64>,
    }
}

tagged! {
    /// Counts the matches of a bulk action from an offset on, without starting it. Its limit applies only to
    /// [`MatchCount::counted`]. To continue a count, put that set into the selection, where it is no condition.
    pub struct CountMatches {
        1 => job: BulkEdit,
        2 => from: Offset,
    }
}

tagged! {
    /// The reply to [`CountMatches`].
    #[non_exhaustive]
    pub struct MatchCount {
        /// The number that the bulk action would change.
        1 => matched: u64,
        /// Matches that it could not change: messages that are leased or would expire before their new due time, and dead
        /// letters that have been handled, or whose destination is deleted or full.
        2 => skipped: u64,
        /// Where to continue counting, unless the end is reached.
        3 => next: Option<Offset>,
        /// For a redrive that its topic's limit may cut short, about how many dead letters fit. `matched` is at most this,
        /// and so is the sum of `matched` that the bulk action would reach over all parts of the count.
        4 => room: Option<u64>,
        /// The matches of this part and of those before it. Brokers before 0.7.0 do not report them.
        5 => counted: Option<Counted>,
        /// The dead parts that a redrive of the matched follow-ups would retry, or the unfinished ones that a cancel would
        /// cancel. Some may be matches themselves. Brokers before 0.8.0 do not report them.
        6 => parts: u64,
    }
}

tagged! {
    /// Lists the running bulk actions and the latest finished ones, including all redrives.
    pub struct ListBulkActions {
        1 => topic: Option<String>,
        2 => subscription: Option<String>,
    }
}

tagged! {
    /// The reply to [`ListBulkActions`].
    pub struct BulkActionList {
        /// Oldest first.
        1 => jobs: Vec<BulkActionStatus>,
    }
}

tagged! {
    /// Asks for a bulk action's progress.
    pub struct ShowBulkAction {
        1 => job: u64,
    }
}

tagged! {
    /// Stops a bulk action.
    pub struct CancelBulkAction {
        1 => job: u64,
    }
}

tagged! {
    /// A bulk action and its progress.
    #[non_exhaustive]
    pub struct BulkActionStatus {
        /// The number by which the bulk action is queried and cancelled.
        1 => job: u64,
        2 => topic: String,
        3 => subscription: Option<String>,
        4 => edit: Edit,
        5 => selection: Selection,
        6 => rate_per_s: Option<u32>,
        7 => state: BulkActionState,
        8 => changed: u64,
        /// Matches that could not be changed. See [`MatchCount::skipped`].
        9 => skipped: u64,
        /// The part of its range that has been examined, from 0 to 100.
        10 => percent: u32,
        /// The rate if it is not a whole number per second.
        11 => rate_per_hour: Option<u64>,
        /// The matches known so far, up to the bulk action's limit. A redrive counts them at its start, except those
        /// that only reading the log can find.
        12 => total: u64,
        /// The rate if it is not a whole number per hour. `rate_per_hour` is then approximate.
        13 => rate_per_day: Option<u64>,
    }
}

impl EditAction {
    /// Returns whether it applies to dead letters, and not to unfinished messages.
    #[must_use]
    pub const fn is_for_dead_letters(self) -> bool {
        matches!(self, Self::Redrive | Self::RedriveToTopic | Self::Purge)
    }

    /// Returns where it sends dead letters, if it is a redrive.
    #[must_use]
    pub const fn redrive_target(self) -> Option<RedriveTarget> {
        match self {
            Self::Redrive => Some(RedriveTarget::Subscription),
            Self::RedriveToTopic => Some(RedriveTarget::Topic),
            _ => None,
        }
    }

    /// Returns the action that redrives to this target.
    #[must_use]
    pub const fn redrive_to(target: RedriveTarget) -> Self {
        match target {
            RedriveTarget::Subscription => Self::Redrive,
            RedriveTarget::Topic => Self::RedriveToTopic,
        }
    }
}

impl BulkActionStatus {
    /// Returns the progress as the redrives of protocol 1 report it.
    #[must_use]
    pub fn redrive_view(&self) -> RedriveView {
        RedriveView {
            job: self.job,
            total: self.total.max(self.changed),
            done: self.changed,
            finished: self.state != BulkActionState::Running,
            cancelled: self.state == BulkActionState::Cancelled,
        }
    }
}

impl Edit {
    /// Returns the edit that cancels messages even if a consumer holds them.
    #[must_use]
    pub fn cancel_running() -> Self {
        Self { running: true, ..EditAction::Cancel.into() }
    }

    /// Returns the edit that dead-letters messages even if a consumer holds them.
    #[must_use]
    pub fn dead_letter_running() -> Self {
        Self { running: true, ..EditAction::DeadLetter.into() }
    }

    /// Returns the edit that makes messages due at this time.
    #[must_use]
    pub fn reschedule_at(at: Timestamp) -> Self {
        Self { at: Some(at), ..EditAction::Reschedule.into() }
    }

    /// Returns the edit that makes messages due after this time.
    #[must_use]
    pub fn reschedule_in(delay: std::time::Duration) -> Self {
        Self {
            delay_ms: Some(delay.as_millis().try_into().unwrap_or(u64::MAX)),
            ..EditAction::Reschedule.into()
        }
    }
}

impl From<EditAction> for Edit {
    fn from(action: EditAction) -> Self {
        Self { action, ..Self::default() }
    }
}

impl BulkEdit {
    /// Describes a change to the selected messages or dead letters of a subscription, or without one to the topic's
    /// delayed messages.
    pub fn new(
        topic: &str,
        subscription: Option<&str>,
        edit: impl Into<Edit>,
        selection: Selection,
    ) -> Self {
        Self {
            topic: topic.to_owned(),
            subscription: subscription.map(str::to_owned),
            edit: edit.into(),
            selection,
            ..Self::default()
        }
    }

    /// Stops the bulk action after this many changes.
    #[must_use]
    pub fn limit(mut self, limit: u64) -> Self {
        self.limit = Some(limit);
        self
    }

    /// Limits the bulk action to the messages that its count has found, as far as they still match.
    #[must_use]
    pub fn only_counted(mut self, count: &MatchCount) -> Self {
        self.selection.counted.clone_from(&count.counted);
        if count.matched == 0 {
            // The broker refuses a limit of 0.
            self.selection = self.selection.only_offsets([]);
            return self;
        }
        self.limit(count.matched)
    }

    /// Limits the changes per second.
    #[must_use]
    pub fn rate_per_s(mut self, rate: u32) -> Self {
        self.rate_per_s = Some(rate);
        self.rate_per_hour = None;
        self.rate_per_day = None;
        self
    }

    /// Limits the changes per hour. They are spread evenly.
    #[must_use]
    pub fn rate_per_hour(mut self, rate: u64) -> Self {
        match u32::try_from(rate / 3_600) {
            Ok(per_s) if rate.is_multiple_of(3_600) => self.rate_per_s(per_s),
            _ => {
                self.rate_per_s = None;
                self.rate_per_hour = Some(rate);
                self.rate_per_day = None;
                self
            }
        }
    }

    /// Limits the changes per day. They are spread evenly.
    #[must_use]
    pub fn rate_per_day(mut self, rate: u64) -> Self {
        if rate.is_multiple_of(24) {
            return self.rate_per_hour(rate / 24);
        }
        self.rate_per_hour = (rate / 24).max(1).into();
        self.rate_per_day = Some(rate);
        self.rate_per_s = None;
        self
    }
}
