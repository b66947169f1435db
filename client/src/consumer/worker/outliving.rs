//! Keeps the lease of a handler that has been dropped, until the work that outlives it has stopped.
//!
//! Otherwise the broker would start the job's retry, or the next job of its key, beside that work.

use tokio_util::task::TaskTracker;

use crate::consumer::delivery::Lease;
use crate::consumer::job::{OutlivingWork, SharedOutputs};
use crate::consumer::session::Session;

/// The lease of a running handler. If its task is aborted, the I/O thread releases it after the work.
pub(super) struct LeaseGuard<'a> {
    /// `None` once it has been returned.
    lease: Option<Lease>,
    outputs: &'a SharedOutputs,
    session: &'a Session,
    releases: &'a TaskTracker,
}

impl<'a> LeaseGuard<'a> {
    pub fn new(
        lease: Lease,
        outputs: &'a SharedOutputs,
        session: &'a Session,
        releases: &'a TaskTracker,
    ) -> Self {
        Self { lease: Some(lease), outputs, session, releases }
    }

    pub fn lease(&self) -> &Lease {
        self.lease.as_ref().expect("only into_lease and drop take the lease")
    }

    pub fn into_lease(mut self) -> Lease {
        self.lease.take().expect("only into_lease and drop take the lease")
    }

    /// Returns the lease of a cancelled handler, once its work has stopped.
    pub async fn into_lease_after_work(self) -> Lease {
        if let Some(work) = self.running_work() {
            work.wait().await;
        }
        self.into_lease()
    }

    fn running_work(&self) -> Option<OutlivingWork> {
        self.outputs.lock().work.clone().filter(|work| !work.tracker.is_empty())
    }
}

impl Drop for LeaseGuard<'_> {
    fn drop(&mut self) {
        if let Some(lease) = self.lease.take()
            && let Some(work) = self.running_work()
            && let Some(shared) = self.session.origin.shared.upgrade()
        {
            shared.io.spawn(self.releases.track_future(async move {
                work.wait().await;
                drop(lease);
            }));
        }
    }
}
