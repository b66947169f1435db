//! Lets the takes in progress finish before a planned handover.
//!
//! A lease that commits after its leader has stopped serving reaches no client, and the next leader cannot tell. The
//! message would stay hidden until the lease runs out, and lose an attempt.

use tokio::sync::watch;

/// Counts the takes in progress, and admits no more while it is closed.
#[derive(Default)]
pub struct TakeGate {
    is_closed: watch::Sender<bool>,
    /// Has a receiver for each pass.
    passes: watch::Sender<()>,
}

/// Delays a planned handover, for a limited time, until it is dropped.
pub(in crate::service) struct Pass {
    _counted: watch::Receiver<()>,
}

impl TakeGate {
    /// Closes the gate, and waits until all passes have been dropped.
    pub async fn close(&self) {
        self.is_closed.send_replace(true);
        self.passes.closed().await;
    }

    pub fn open(&self) {
        self.is_closed.send_replace(false);
    }

    pub(in crate::service) fn try_enter(&self) -> Option<Pass> {
        // The flag stays locked meanwhile, so `close` cannot miss this pass.
        let is_closed = self.is_closed.borrow();
        (!*is_closed).then(|| Pass { _counted: self.passes.subscribe() })
    }

    pub(in crate::service) async fn enter(&self) -> Pass {
        loop {
            if let Some(pass) = self.try_enter() {
                return pass;
            }
            self.wait_until(false).await;
        }
    }

    /// Completes when a handover waits for the takes in progress.
    pub(in crate::service) async fn closing(&self) {
        self.wait_until(true).await;
    }

    async fn wait_until(&self, is_closed: bool) {
        // Boxed, because every waiting take of a single broker would otherwise hold space for the waiter.
        let mut flag = self.is_closed.subscribe();
        let _ = Box::pin(flag.wait_for(|now| *now == is_closed)).await;
    }
}
