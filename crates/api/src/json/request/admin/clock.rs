//! The request that moves a manual clock.

use crate::json::request::kinds::*;
use crate::json::request::request;

/// The longest span of one request.
const SPAN_MS_MAX: u64 = 366 * 86_400_000;

request! {
    pub struct AdvanceClock where {"examples": [{"by": "1h"}]} {
        /// The span, at most 366 days.
        by_ms: u64 = Or(Duration(SPAN_MS_MAX), 0);
        /// Subscriptions, each as TOPIC/SUBSCRIPTION. The clock stops after the first timer at which one of them has a
        /// message ready.
        until_ready: Option<Vec<String>> = Texts;
    }
}
