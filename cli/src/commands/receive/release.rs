//! Releases messages, and warns when a release makes a message a dead letter.
//!
//! Every delivery counts towards the subscription's `max_deliveries`, including one that ends in a release.

use std::sync::atomic::{AtomicU64, Ordering};

use millpond_client::{Delivery, SettleReceipt, SubscriptionConfig};

use super::ReceiveArgs;
use crate::output::{self, Format};

/// Counts the released messages that have reached the delivery limit.
pub struct Releases<'a> {
    args: &'a ReceiveArgs,
    max_deliveries: u32,
    format: Format,
    exhausted: AtomicU64,
}

impl<'a> Releases<'a> {
    pub const fn new(args: &'a ReceiveArgs, config: &SubscriptionConfig, format: Format) -> Self {
        Self { args, max_deliveries: config.max_deliveries, format, exhausted: AtomicU64::new(0) }
    }

    pub fn release(&self, delivery: Delivery) -> SettleReceipt {
        // After a seek the delivery number is higher than the count, so the warning is not certain.
        let is_exhausted = delivery.delivery() >= self.max_deliveries;
        self.exhausted.fetch_add(is_exhausted.into(), Ordering::Relaxed);
        delivery.release(None)
    }

    pub fn warn_if_exhausted(&self) {
        let count = self.exhausted.load(Ordering::Relaxed);
        if count == 0 {
            return;
        }
        let topic = &self.args.topic;
        let subscription = &self.args.subscription;
        let text = format!(
            "{count} released messages had reached the subscription's limit of {} deliveries and are probably dead \
             letters now; to get them back, run `millpond dead-letters redrive {topic} {subscription} \
             --reason max_deliveries`",
            self.max_deliveries
        );
        output::warn(self.format, text);
    }
}
