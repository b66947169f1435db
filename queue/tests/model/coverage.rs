//! The rules that the generated operations must reach, so that no property holds only because its case never arises.

macro_rules! rules {
    ($($(#[$doc:meta])* $name:ident,)*) => {
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub enum Rule {
            $($(#[$doc])* $name,)*
        }

        impl Rule {
            pub const ALL: &[Self] = &[$(Self::$name,)*];
        }
    };
}

rules! {
    Appended,
    TakeBesideSession,
    /// A message changed between the proposal of a take and its record.
    TakeOvertaken,
    TakeAwaitsTimeout,
    TakeCancelled,
    TakeEndedByDelete,
    NothingToTake,
    GivenBack,
    DeadLetterTaken,

    NativeSettled,
    Extended,
    TooLong,
    DeleteCurrent,
    DeleteWaiting,
    DeleteLater,
    DeleteFinished,
    DeleteRefused,
    HideCurrent,
    HideZero,
    HideWaiting,
    HideLater,
    HideRefused,

    NativeTimedOut,
    VisibilityTimedOut,
    TimedOutAcrossRestart,
    /// A lease was extended between the proposal of its timeout and that record.
    TimeoutOvertaken,

    LabelsRefused,
    CycleRefused,
    TargetDeleted,
    LinkRestored,
    /// A dead letter failed again and went on to the next topic of a chain.
    DeadLetterChained,
    ExpiredDropped,

    MovedBack,
    MovedToDestination,
    MoveCancelled,
    MoveFailed,

    OpenedByCode,
    OpenedByCount,
    /// A message failed again with the code by which it had opened the breaker.
    OpenerCharged,
    /// The breaker opened between the proposal of a lease and its record.
    LeaseBarred,
    ProbeFailed,
    ProbeCharged,
    /// A visibility timeout that a late receipt had restored ended in an outage.
    RestoredLeaseSpared,
    ClosedByOneProbe,
    ClosedByThreeProbes,
    ClosedByResume,
    BreakerRemoved,
    WaitsForBreaker,
    WaitsForRate,
    WaitsForRetries,
    RetryOvertakenInSweep,
    /// Several settlements shared their reason and their history in the log.
    SettlementsGrouped,

    Cancelled,
    CancelledRunning,
    RanAgain,
    Rescheduled,
    RunNow,
    DeadLetteredByOperator,
    DelayCancelled,
    DelayMoved,
    EditOfLeased,
    /// A message was edited between the proposal of its lease and that record.
    EditOvertakesLease,
    /// A message stopped matching between its selection and the bulk action's step.
    LeftSelection,
    StepRepeated,
    BulkActionLimited,
    BulkActionCancelled,
    BulkActionFinishedAfterRestart,
    RedrivenByBulkAction,
    PurgedByBulkAction,
}
