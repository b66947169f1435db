//! A copy of the push subscriptions, which the shard thread keeps current for `crate::push`.
//!
//! The copy is replaced before the responses of a round are sent. So a pusher that gets a message can already see
//! every change that preceded its lease.

use std::collections::BTreeMap;
use std::sync::Arc;

use millpond_protocol::{SubscriptionId, Timestamp};
use millpond_queue::{PushSubscription, Queue};
use tokio::sync::watch;

pub type PushList = Arc<BTreeMap<SubscriptionId, PushSettings>>;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PushSettings {
    pub subscription: PushSubscription,
    pub secret_labels: Vec<(u32, String)>,
    /// The time from which messages have a hash in their `webhook-id`.
    pub causes_since: Timestamp,
}

#[derive(Default)]
pub(super) struct PushMirror {
    list: watch::Sender<PushList>,
    /// The recovery epoch and the revision of the copy. A queue that is installed from a snapshot counts anew.
    copied: Option<(u32, u64)>,
}

impl PushMirror {
    /// Replaces the copy if the push subscriptions have changed.
    pub fn update(&mut self, queue: &Queue) {
        let version = Some((queue.recovery_epoch(), queue.push_revision()));
        if std::mem::replace(&mut self.copied, version) == version {
            return;
        }
        let all = queue.push_subscriptions().into_iter();
        let all = all.map(|subscription| PushSettings {
            secret_labels: queue.push_secret_labels(subscription.id),
            causes_since: queue.causes_since(subscription.id).unwrap_or_default(),
            subscription,
        });
        let list: PushList = Arc::new(all.map(|push| (push.subscription.id, push)).collect());
        if *self.list.borrow() != list {
            self.list.send_replace(list);
        }
    }

    pub fn subscribe(&self) -> watch::Receiver<PushList> {
        self.list.subscribe()
    }
}
