//! Checks every object that some backups need, and that a restore accepts the logs in them.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::pin::pin;

use futures_util::{StreamExt, stream};

use super::record::{Backup, Part};
use super::repository::{DOWNLOADS_MAX, LATEST, backup_name};
use super::trial::{Scratch, Trials, continues};
use super::{BackupError, LostMessages, Progress, Repository};

/// The most problems, and the most warnings, that are described. Further problems are only counted.
const PROBLEMS_MAX: usize = 1_000;

/// The result of verifying.
#[derive(Debug, Default)]
pub struct Verified {
    pub backups: u64,
    pub objects: u64,
    pub bytes: u64,
    /// The backups that were restored. Each of the others is an earlier state of one of them, or has a problem.
    pub restored: u64,
    pub problem_count: usize,
    /// Each names an object that is missing, truncated or corrupt, or a backup that a restore refuses.
    pub problems: Vec<String>,
    /// The losses of messages that were accepted.
    pub warnings: Vec<String>,
}

/// The work that some backups need.
#[derive(Default)]
struct Survey {
    needed: BTreeMap<String, Needed>,
    /// Runs of backups in which each continues the one before it.
    runs: Vec<RangeInclusive<u64>>,
}

/// A part with the furthest end that any backup needs, and the first and last backups that have it.
struct Needed {
    part: Part,
    first: u64,
    last: u64,
}

impl Repository {
    /// Checks only the objects of one backup, or of all. An error means that the store could not be read, and says
    /// nothing of them.
    pub async fn verify(
        &self,
        only: Option<u64>,
        progress: Progress<'_>,
    ) -> Result<Verified, BackupError> {
        let mut verified = Verified::default();
        let survey = self.survey(only, &mut verified).await?;
        self.check_objects(&survey, &Trials::new(self), &mut verified, progress).await?;
        Ok(verified)
    }

    /// Like [`Self::verify`], but also restores the backups in `scratch`.
    pub(crate) async fn verify_by_restoring(
        &self,
        only: Option<u64>,
        scratch: &impl Scratch,
        lost: LostMessages,
        progress: Progress<'_>,
    ) -> Result<Verified, BackupError> {
        let mut verified = Verified::default();
        let survey = self.survey(only, &mut verified).await?;
        let total = survey.bytes();
        let advance = |done: u64| progress(done, total);
        let mut trials = Trials::new(self);
        let mut bad_object = None;
        for run in &survey.runs {
            let number = *run.end();
            let tried = match self.backup(number).await {
                Ok(backup) => trials.run(&backup, scratch, &advance).await,
                Err(error) => Err(error),
            };
            let role = format!(" (in {})", name_backups(*run.start(), number));
            match tried.and_then(|losses| lost.judge(losses)) {
                Ok(losses) => {
                    verified.restored += 1;
                    let room = PROBLEMS_MAX - verified.warnings.len();
                    let warnings = losses.into_iter().take(room).map(|loss| loss + role.as_str());
                    verified.warnings.extend(warnings);
                }
                Err(error @ (BackupError::LostMessages(_) | BackupError::UnusableLog(_))) => {
                    verified.note::<()>(Err(error), &role)?;
                }
                Err(error) if !error.is_corruption() => return Err(error),
                Err(_) if self.is_pruned(number).await? => {}
                Err(error) => bad_object = Some((error, role)),
            }
        }
        // A trial stops at its first bad object, and this names all of them. An object that fails only at times counts too.
        let count = verified.problem_count;
        self.check_objects(&survey, &trials, &mut verified, progress).await?;
        if let Some((error, role)) = bad_object.filter(|_| verified.problem_count == count) {
            verified.note::<()>(Err(error), &role)?;
        }
        Ok(verified)
    }

    /// Reads the backups' own objects.
    async fn survey(
        &self,
        only: Option<u64>,
        verified: &mut Verified,
    ) -> Result<Survey, BackupError> {
        let numbers = match only {
            Some(number) => vec![self.check_exists(number).await?],
            None => self.check_sequence(verified).await?,
        };
        let mut survey = Survey::default();
        let mut previous: Option<Backup> = None;
        let mut backups = pin!(self.backups(&numbers));
        while let Some(backup) = backups.next().await {
            verified.backups += 1;
            let Some(backup) = verified.note(backup, "")? else {
                continue;
            };
            let number = backup.number;
            for part in &backup.parts {
                let known = survey.needed.entry(part.key.clone());
                let known = known.or_insert_with(|| Needed {
                    part: part.clone(),
                    first: number,
                    last: number,
                });
                known.part.range.end = known.part.range.end.max(part.range.end);
                known.last = number;
            }
            let is_continued = previous.is_some_and(|previous| continues(&backup, &previous));
            let run = survey.runs.pop_if(|_| is_continued);
            survey.runs.push(run.map_or(number, |run| *run.start())..=number);
            previous = Some(backup);
        }
        Ok(survey)
    }

    /// Counts the needed objects, and downloads and checks those that no trial has found intact.
    async fn check_objects(
        &self,
        survey: &Survey,
        trials: &Trials<'_>,
        verified: &mut Verified,
        progress: Progress<'_>,
    ) -> Result<(), BackupError> {
        let mut done = trials.intact_bytes;
        let total = survey.bytes();
        for Needed { part, first, last } in survey.needed.values() {
            let tiles = self.tiles(&part.key, part.range.clone()).await?;
            if trials.intact.get(&part.key) >= Some(&part.range.end) {
                verified.objects += tiles.len() as u64;
                verified.bytes += part.bytes();
                continue;
            }
            let role = format!(" ({} in {})", part.file, name_backups(*first, *last));
            let mut reads = stream::iter(tiles)
                .map(|tile| self.read_tile(&part.key, tile))
                .buffered(DOWNLOADS_MAX);
            while let Some(read) = reads.next().await {
                if read.is_err() && self.is_pruned(*last).await? {
                    break;
                }
                if let Some((_, bytes)) = verified.note(read, &role)? {
                    verified.objects += 1;
                    verified.bytes += bytes.len() as u64;
                    done += bytes.len() as u64;
                    progress(done.min(total), total);
                }
            }
        }
        Ok(())
    }

    /// Returns whether a backup that was read earlier has been deleted since.
    pub(super) async fn is_pruned(&self, number: u64) -> Result<bool, BackupError> {
        match self.backup(number).await {
            Err(BackupError::Missing { .. }) => Ok(true),
            Err(error) if !error.is_corruption() => Err(error),
            _ => Ok(false),
        }
    }

    /// Returns the numbers of all backups, and notes those that are missing after the first.
    async fn check_sequence(&self, verified: &mut Verified) -> Result<Vec<u64>, BackupError> {
        // This is read first, because a running writer raises it.
        let latest = self.read::<u64>(LATEST).await;
        let numbers = match latest {
            Ok(_) => self.numbers().await?,
            Err(_) => self.some_numbers().await?,
        };
        let latest = verified.note(latest, "")?.unwrap_or(0);
        let mut expected = numbers.first().copied().unwrap_or(latest);
        for number in numbers.iter().copied().chain([latest + 1]) {
            if expected < number && !self.is_spared(expected.saturating_sub(1)).await {
                let object = self.url(&backup_name(expected));
                let others = match number - expected - 1 {
                    0 => String::new(),
                    count => format!(", and so are the next {count}"),
                };
                verified.note::<()>(Err(BackupError::Missing { object }), &others)?;
            }
            expected = number + 1;
        }
        Ok(numbers)
    }
}

impl Survey {
    fn bytes(&self) -> u64 {
        self.needed.values().map(|needed| needed.part.bytes()).sum()
    }
}

impl Verified {
    /// Records a corrupt object as a problem, and passes other errors on.
    fn note<T>(
        &mut self,
        result: Result<T, BackupError>,
        detail: &str,
    ) -> Result<Option<T>, BackupError> {
        match result {
            Err(error) if error.is_corruption() => {
                self.problem_count += 1;
                if self.problems.len() < PROBLEMS_MAX {
                    self.problems.push(format!("{error}{detail}"));
                }
                Ok(None)
            }
            other => other.map(Some),
        }
    }
}

fn name_backups(first: u64, last: u64) -> String {
    if first == last { format!("backup {first}") } else { format!("backups {first} to {last}") }
}
