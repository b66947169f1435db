//! Says why `receive` gets no messages although some may be waiting: a pause, or another active consumer.

use std::convert::Infallible;
use std::time::Duration;

use millpond_client::{Client, SubscriptionView};
use tokio::time::{sleep, timeout};

use super::ReceiveArgs;
use crate::output::{self, Format};

/// Warns once each time that the subscription is paused.
pub struct PauseNotice<'a> {
    args: &'a ReceiveArgs,
    client: &'a Client,
    format: Format,
    was_paused: bool,
}

impl<'a> PauseNotice<'a> {
    pub const fn new(args: &'a ReceiveArgs, client: &'a Client, format: Format) -> Self {
        Self { args, client, format, was_paused: false }
    }

    /// Checks the subscription at intervals, because a consumer is not notified of a pause.
    pub async fn watch(&mut self) -> Infallible {
        loop {
            sleep(CHECK_INTERVAL).await;
            self.check().await;
        }
    }

    /// Checks the subscription once. The consumer itself reports any error.
    pub async fn check(&mut self) {
        let view = self.client.subscription(&self.args.topic, &self.args.subscription);
        if let Ok(Ok(view)) = timeout(CHECK_TIMEOUT, view).await {
            self.observe(&view);
        }
    }

    pub fn observe(&mut self, view: &SubscriptionView) {
        let was_paused = std::mem::replace(&mut self.was_paused, view.paused);
        if view.paused && !was_paused {
            let name = format!("{}/{}", view.topic, view.name);
            let text = format!(
                "subscription {name} is paused, and delivers nothing until `millpond subscription resume {name}`"
            );
            output::warn(self.format, text);
        }
    }
}

/// Warns once each time that the consumer of a stream subscription goes on standby.
pub struct StandbyNotice<'a> {
    client: &'a Client,
    format: Format,
    was_on_standby: bool,
}

impl<'a> StandbyNotice<'a> {
    pub const fn new(client: &'a Client, format: Format) -> Self {
        Self { client, format, was_on_standby: false }
    }

    pub fn observe(&mut self, is_active: bool) {
        if is_active {
            self.was_on_standby = false;
        // A disconnected consumer is not active either, but an outage has its own warning.
        } else if self.client.is_connected() && !std::mem::replace(&mut self.was_on_standby, true) {
            output::warn(
                self.format,
                "on standby: a stream subscription has one active consumer, and this one gets no messages until the \
                 other has stopped, or has timed out after a crash",
            );
        }
    }
}

const CHECK_INTERVAL: Duration = Duration::from_secs(10);
const CHECK_TIMEOUT: Duration = Duration::from_secs(2);
