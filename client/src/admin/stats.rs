//! Reads the statistics that the broker keeps of the last hour and the last day.

use millpond_protocol::call::{ShowStats, Stats, StatsSpan};

use crate::client::Client;
use crate::error::Error;

/// # Statistics
impl Client {
    /// Returns the rates, backlogs and times of a subscription, of a topic, or of all topics that the token may see.
    ///
    /// # Errors
    /// `Rejected` if there is no such topic or subscription, or a subscription comes without its topic.
    pub async fn stats(
        &self,
        topic: Option<&str>,
        subscription: Option<&str>,
        span: StatsSpan,
    ) -> Result<Stats, Error> {
        let call = ShowStats {
            topic: topic.map(str::to_owned),
            subscription: subscription.map(str::to_owned),
            span,
        };
        self.call(&call).await
    }
}
