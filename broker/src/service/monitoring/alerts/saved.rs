//! Keeps the open alerts in a file, so that their ends are posted after a restart.
//!
//! The file is only a hint, and no post waits for it. If it is lost or stale, an end is missing or repeated.

use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio::sync::watch;

use crate::host::small_file::{self, Readers};
use crate::status::cluster_state::OpenAlert;

const FILE: &str = "alerts.json";
/// How soon a failed write, as on a full disk, is repeated.
const RETRY: Duration = Duration::from_secs(5);

/// Returns the alerts that were open when the broker last ran.
pub(super) fn load(data: &Path) -> Vec<OpenAlert> {
    let bytes = millpond_net::credentials::read_file(&data.join(FILE)).unwrap_or_default();
    serde_json::from_slice(&bytes).unwrap_or_default()
}

/// Writes each change to the file.
pub(super) async fn keep(data: PathBuf, mut open: watch::Receiver<Vec<OpenAlert>>) {
    while open.changed().await.is_ok() {
        let path = data.join(FILE);
        let alerts = open.borrow_and_update().clone();
        let written = tokio::task::spawn_blocking(move || {
            if alerts.is_empty() {
                small_file::remove_if_exists(&path)
            } else {
                small_file::replace(&path, &serde_json::to_vec(&alerts)?, Readers::Owner)
            }
        });
        if !matches!(written.await, Ok(Ok(()))) {
            tokio::time::sleep(RETRY).await;
            open.mark_changed();
        }
    }
}
