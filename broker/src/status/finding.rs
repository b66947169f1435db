//! The kinds of problem that a broker reports about itself and its cluster. `docs/operate/troubleshooting.md` lists them.
//!
//! `health` decides when each applies. A broker is ready exactly while it has no critical finding.

pub use millpond_protocol::call::{Finding, Severity};

macro_rules! kinds {
    ($($name:ident = $code:literal, $severity:ident;)*) => {
        #[derive(Copy, Clone, Debug, PartialEq, Eq)]
        pub enum Kind {
            $($name,)*
        }

        impl Kind {
            pub const ALL: &[Self] = &[$(Self::$name,)*];

            /// Returns the name in JSON and in metrics, which must never change.
            pub const fn code(self) -> &'static str {
                match self {
                    $(Self::$name => $code,)*
                }
            }

            pub(crate) const fn severity(self) -> Severity {
                match self {
                    $(Self::$name => Severity::$severity,)*
                }
            }
        }
    };
}

kinds! {
    Starting = "starting", Critical;
    Stopping = "stopping", Critical;
    EndpointClosed = "endpoint_closed", Critical;
    LogCorrupt = "log_corrupt", Critical;
    DiskFull = "disk_full", Critical;
    DiskHung = "disk_hung", Critical;
    NoLeader = "no_leader", Critical;
    CommitsStalled = "commits_stalled", Critical;
    CatchingUp = "catching_up", Critical;
    CopyNoSpace = "copy_no_space", Critical;
    PublishesRefused = "publishes_refused", Warning;
    DiskLow = "disk_low", Warning;
    HistoryShortened = "history_shortened", Warning;
    CopyRoomLow = "copy_room_low", Warning;
    ErasureOverdue = "erasure_overdue", Warning;
    DiskUnreadable = "disk_unreadable", Warning;
    DiskSlow = "disk_slow", Warning;
    MemoryLow = "memory_low", Warning;
    TooManyQueues = "too_many_queues", Warning;
    OpenFilesLow = "open_files_low", Warning;
    ConnectionsLow = "connections_low", Warning;
    ClockWrong = "clock_wrong", Warning;
    ClockStepped = "clock_stepped", Warning;
    Certificate = "certificate", Warning;
    TokenExpiring = "token_expiring", Warning;
    DataLost = "data_lost", Warning;
    BackupFailing = "backup_failing", Warning;
    BackupBehind = "backup_behind", Warning;
    BackupMissing = "backup_missing", Warning;
    BackupNotShared = "backup_not_shared", Warning;
    BackupsLost = "backups_lost", Warning;
    PushFailing = "push_failing", Warning;
    MemberDown = "member_down", Warning;
    MemberBehind = "member_behind", Warning;
    MemberCorrupt = "member_corrupt", Warning;
    LeaderSlow = "leader_slow", Warning;
    MemberCloned = "member_cloned", Warning;
    StateDiverged = "state_diverged", Warning;
    StateDisputed = "state_disputed", Warning;
    KeysDiffer = "keys_differ", Warning;
    LinkBroken = "link_broken", Warning;
    LinkSlow = "link_slow", Warning;
    LinkLossy = "link_lossy", Warning;
    ClocksDiffer = "clocks_differ", Warning;
    SettingsDiffer = "settings_differ", Warning;
    VersionsDiffer = "versions_differ", Warning;
    UpgradePending = "upgrade_pending", Warning;
    TooFewVoters = "too_few_voters", Warning;
    FrequentElections = "frequent_elections", Warning;
    DataInMemory = "data_in_memory", Warning;
    FileSystem = "file_system", Notice;
    AlertsFailing = "alerts_failing", Notice;
    BackupVersioned = "backup_versioned", Notice;
}

impl Kind {
    pub fn finding(self, problem: &str, remedy: &str) -> Finding {
        Finding::new(self.code(), self.severity(), problem, remedy)
    }

    /// Makes a finding of a component's own warning, which is worded as "problem; remedy".
    pub fn worded(self, warning: &str) -> Finding {
        let (problem, remedy) = warning.split_once("; ").unwrap_or((warning, ""));
        self.finding(problem, remedy)
    }

    pub fn is(self, finding: &Finding) -> bool {
        finding.code == self.code()
    }
}

pub fn is_critical(finding: &Finding) -> bool {
    finding.severity == Severity::Critical
}
