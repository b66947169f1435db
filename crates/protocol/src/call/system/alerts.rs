//! The call that tests a broker's alert webhook and heartbeat.

use crate::call::tagged;

tagged! {
    /// Has the broker post a test to its alert webhook, and send a heartbeat.
    pub struct TestAlerts {}
}

tagged! {
    /// The reply to [`TestAlerts`].
    #[non_exhaustive]
    pub struct AlertsTested {
        /// One for each URL that the broker has.
        1 => requests: Vec<AlertRequest>,
    }
}

tagged! {
    /// The outcome of one request of a test. It has no part of the URL, which is a secret.
    #[non_exhaustive]
    pub struct AlertRequest {
        /// `webhook` or `heartbeat`.
        1 => target: String,
        /// The webhook's format, such as `slack`.
        2 => format: Option<String>,
        /// `None` if the receiver has accepted the request.
        3 => error: Option<String>,
        /// Whether a failed request may succeed later with the same settings.
        4 => is_retriable: bool,
    }
}
