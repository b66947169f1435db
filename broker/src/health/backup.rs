//! Decides the findings about the continuous backup, from what its thread has seen.

use std::ops::RangeInclusive;
use std::time::{Duration, Instant};

use millpond_api::timestamp::rfc3339;

use super::Health;
use crate::observe::metrics::BackupStep;
use crate::status::cluster_state::BackupId;
use crate::status::finding::{Finding, Kind};

/// A backup with a very short target is behind only after this time.
const BACKUP_LAG_MIN: Duration = Duration::from_secs(10);
/// How long lost and replaced backups are reported. They never return, so nothing else would end the finding.
const LOSS_REPORTED_FOR: Duration = Duration::from_secs(3600);

/// Returns the notice for a bucket with versioning. Its lifecycle rules cannot be read, so it stays once the rule exists.
#[must_use]
pub fn versioned_bucket() -> Finding {
    Kind::BackupVersioned.finding(
        "the bucket of the backups has versioning, so it keeps pruned data, and the removed jobs in it, as old versions",
        r#"unless it has one, give it the lifecycle rule {"Status": "Enabled", "Filter": {"Prefix": "PREFIX/"}, "NoncurrentVersionExpiration": {"NoncurrentDays": 1}, "Expiration": {"ExpiredObjectDeleteMarker": true}}"#,
    )
}

/// The state of the location of the backups.
#[derive(Default)]
pub(super) struct Backups {
    /// The newest backup of this leader epoch, while the location has it.
    pub newest: Option<BackupId>,
    /// The numbers of the backups that last disappeared, and when that was noticed.
    lost: Option<(RangeInclusive<u64>, Instant)>,
    /// The finding that the location has the backups of data that this broker lacks.
    data_lost: Option<Finding>,
    /// The findings about backups that are kept because of a loss.
    held: Vec<Finding>,
    /// Why this follower cannot read its leader's backup.
    unshared: Option<String>,
    is_versioned: bool,
    unverified: Option<FailedBackup>,
    /// The backup that has outlasted its period, because no later one is verified.
    spared: Option<u64>,
}

/// The last backup that has failed its verification.
struct FailedBackup {
    number: u64,
    problem: String,
    /// When a later one first passed.
    replaced_at: Option<Instant>,
}

impl Health {
    /// Sets the backup that the followers should find at their own `backup.to`.
    pub(crate) fn set_newest_backup(&self, backup: Option<BackupId>) {
        self.inner.observed.lock().backups.newest = backup;
    }

    /// Ends the findings that only a leader can keep up to date.
    pub(crate) fn stop_leading_backups(&self) {
        let backups = &mut self.inner.observed.lock().backups;
        *backups = Backups { lost: backups.lost.take(), ..Backups::default() };
        self.metrics.backup.succeeded(BackupStep::Verify);
    }

    /// Reports that `location` has this backup, from which the broker's log does not descend.
    pub(crate) fn data_lost(&self, location: &str, BackupId { number, time }: BackupId) {
        let finding = Kind::DataLost.finding(
            &format!(
                "this broker has started on an empty or outdated data directory: it lacks jobs that are in backup {number} of {} at {location}, and its own are not backed up",
                rfc3339(time)
            ),
            &format!(
                "if the right volume is not mounted, mount it; if it is lost, run `millpond backup restore --from {location} --data NEW_DIR` and start on that directory with a new prefix in `backup.to`, or without a shell, start with `--restore-from {location}`, a new data directory and a new prefix; to go on without those jobs, or if they are another broker's or a copy's, only set a new prefix"
            ),
        );
        self.inner.observed.lock().backups.data_lost = Some(finding);
    }

    /// Reports that the newest backup at `location` is of another copy of the data directory, which is at `place`.
    pub(crate) fn backups_taken_over(&self, location: &str, backup: BackupId, place: &str) {
        let finding = Kind::DataLost.finding(
            &format!(
                "backup {} of {} at {location} was written by another copy of this data directory, at {place}; the two differ, and this broker's jobs are not backed up",
                backup.number,
                rfc3339(backup.time)
            ),
            "if this broker is the original, keep its directory and set a new prefix in `backup.to`, because the newest backups there are the copy's; if the other is the original, this directory is outdated, so stop this broker and see \"The volume is lost\" in the manual",
        );
        self.inner.observed.lock().backups.data_lost = Some(finding);
    }

    pub(crate) fn end_data_lost(&self) {
        self.inner.observed.lock().backups.data_lost = None;
    }

    /// Reports that the newest backup has failed its verification.
    pub(crate) fn backup_unverified(&self, number: u64, problem: &str) {
        let failed = FailedBackup { number, problem: problem.to_owned(), replaced_at: None };
        self.inner.observed.lock().backups.unverified = Some(failed);
    }

    /// Notes that the newest backup has passed its verification.
    pub(crate) fn backup_verified(&self) {
        if let Some(failed) = &mut self.inner.observed.lock().backups.unverified {
            failed.replaced_at.get_or_insert_with(Instant::now);
        }
    }

    /// Notes that only the `spared` backup is left before `first_kept`.
    pub(crate) fn backups_pruned(&self, first_kept: u64, spared: Option<u64>) {
        let backups = &mut self.inner.observed.lock().backups;
        backups.spared = spared;
        backups.unverified.take_if(|it| it.replaced_at.is_some() && it.number < first_kept);
    }

    pub(crate) fn set_backups_held(&self, findings: Vec<Finding>) {
        self.inner.observed.lock().backups.held = findings;
    }

    pub(crate) fn set_backup_versioned(&self, is_versioned: bool) {
        self.inner.observed.lock().backups.is_versioned = is_versioned;
    }

    pub(crate) fn backups_lost(&self, numbers: RangeInclusive<u64>) {
        self.inner.observed.lock().backups.lost = Some((numbers, Instant::now()));
    }

    /// Returns the newest backup that another member has written as the leader.
    pub(crate) fn leaders_backup(&self) -> Option<BackupId> {
        let member = self.inner.member.get()?.borrow();
        member.leaders_report()?.backup
    }

    /// Sets why this member cannot read that backup, or `None` if it can.
    pub(crate) fn set_backup_unshared(&self, error: Option<String>) {
        self.inner.observed.lock().backups.unshared = error;
    }

    pub(super) fn check_backup(&self, found: &mut Vec<Finding>) {
        self.inner.observed.lock().backups.check(found);
        let backup = &self.metrics.backup;
        let Some((lag, target)) = backup.lag_and_target() else {
            return;
        };
        let seconds = lag.as_secs();
        if let Some(error) = backup.failure(BackupStep::Write) {
            found.push(Kind::BackupFailing.finding(
                &format!("the continuous backup is failing, and is {seconds} s behind ({error})"),
                "fix the cause, and the backup catches up by itself",
            ));
        } else if lag > BACKUP_LAG_MIN.max(2 * target) {
            found.push(Kind::BackupBehind.finding(
                &format!("the continuous backup is {seconds} s behind, which is more than twice `backup.lag_ms`"),
                "unless this is its first upload, check the store and the bandwidth to it",
            ));
        }
        found.extend(backup.failure(BackupStep::Verify).map(|error| {
            Kind::BackupFailing.finding(
                &format!("the newest backup could not be read back ({error})"),
                "fix the cause, because nothing is pruned without that check",
            )
        }));
        found.extend(backup.failure(BackupStep::Prune).map(|error| {
            Kind::BackupFailing.finding(
                &format!("old backups could not be pruned ({error})"),
                "fix the cause, or the store keeps growing",
            )
        }));
    }
}

impl Backups {
    fn check(&self, found: &mut Vec<Finding>) {
        found.extend(self.data_lost.clone());
        found.extend(self.held.iter().cloned());
        found.extend(self.unverified.as_ref().and_then(FailedBackup::finding));
        found.extend(self.spared.map(|number| {
            Kind::ErasureOverdue.finding(
                &format!("removed messages may be in backup {number} beyond backup.keep_ms, because no later backup is known to restore"),
                "see the finding backup_failing; the first prune after a verified backup deletes it",
            )
        }));
        found.extend(self.is_versioned.then(versioned_bucket));
        if let Some((numbers, at)) = &self.lost
            && at.elapsed() < LOSS_REPORTED_FOR
        {
            let first = numbers.start();
            let last = numbers.end();
            found.push(Kind::BackupsLost.finding(
                &format!("backups {first} to {last} have disappeared from `backup.to`, and a new one was written"),
                "find out what deleted them, or whether a file system was unmounted",
            ));
        }
        found.extend(self.unshared.as_ref().map(|error| {
            Kind::BackupNotShared.finding(
                &format!("this member does not find its leader's backups at `backup.to`, so it could not continue them ({error})"),
                "give all members one bucket, or one directory on a file system that they share",
            )
        }));
    }
}

impl FailedBackup {
    fn finding(&self) -> Option<Finding> {
        let Self { number, problem, replaced_at } = self;
        let remedy = match replaced_at {
            None => {
                "check the store; the backup uploads what is missing, or starts afresh at most once an hour, and the newest verified one is kept"
            }
            Some(at) if at.elapsed() < LOSS_REPORTED_FOR => {
                "a later backup is intact; check the store, and run `millpond backup verify` to see whether the earlier ones are"
            }
            Some(_) => return None,
        };
        let problem = format!("backup {number} has failed its verification ({problem})");
        Some(Kind::BackupFailing.finding(&problem, remedy))
    }
}
