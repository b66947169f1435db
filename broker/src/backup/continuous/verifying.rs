//! Reads the continuous backup back, and reports a backup that would not restore.

use std::cell::Cell;
use std::time::Duration;

use tokio::sync::{Mutex, Notify};
use tokio::time::sleep;

use crate::backup::{BackupError, Repository, Verifier};
use crate::observe::metrics::BackupStep;
use crate::service::Context;

/// The verification of one leader epoch, which the writer and the pruner share.
pub(super) struct Verifying<'a> {
    context: &'a Context,
    verifier: Mutex<Verifier<'a>>,
    /// Says that the location is this broker's, and may have a new backup.
    pub checked: Notify,
    has_failed: Cell<bool>,
    /// Asks the writer for a backup even if the log has not changed, because that one fills the gaps or starts afresh.
    pub wants_backup: Cell<bool>,
}

impl<'a> Verifying<'a> {
    pub fn new(context: &'a Context, repository: &'a Repository) -> Self {
        Self {
            context,
            verifier: Mutex::new(Verifier::new(repository)),
            checked: Notify::new(),
            has_failed: Cell::new(false),
            wants_backup: Cell::new(false),
        }
    }

    /// Verifies the newest backup after each notification of `checked`, with this pause in between. Never returns.
    pub async fn run(&self, pause: Duration) {
        let metrics = &self.context.metrics.backup;
        loop {
            self.checked.notified().await;
            let mut verifier = self.verifier.lock().await;
            match verifier.verify_newest(&|_, _| ()).await {
                Ok(()) => self.report(&verifier),
                Err(error) => {
                    if metrics.failure(BackupStep::Verify).is_none() {
                        tracing::warn!(%error, "the newest backup could not be read back");
                    }
                    metrics.failed(BackupStep::Verify, &error);
                    self.checked.notify_one();
                }
            }
            drop(verifier);
            sleep(pause).await;
        }
    }

    /// Returns the backup that pruning must keep.
    pub async fn newest_verified(&self) -> Result<Option<u64>, BackupError> {
        let mut verifier = self.verifier.lock().await;
        let number = verifier.newest_verified(&|_, _| ()).await?;
        self.report(&verifier);
        Ok(number)
    }

    fn report(&self, verifier: &Verifier<'_>) {
        self.context.metrics.backup.succeeded(BackupStep::Verify);
        let had_failed = self.has_failed.replace(verifier.failure().is_some());
        let Some(failure) = verifier.failure() else {
            return self.context.health.backup_verified();
        };
        self.context.health.backup_unverified(failure.number, &failure.problem);
        if !had_failed {
            let number = failure.number;
            tracing::error!(number, problem = failure.problem, "a backup cannot be restored");
            self.wants_backup.set(true);
        }
    }
}
