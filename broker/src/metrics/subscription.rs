//! Counters per subscription. They are read for the subscriptions in a status, which bounds them.

use millpond_protocol::control::SubscriptionView;
use millpond_queue::SubscriptionCounters;

use super::Sample;

/// Returns the counters of one subscription.
pub(crate) fn of_subscription_counters(
    view: &SubscriptionView,
    counters: SubscriptionCounters,
) -> [Sample; 5] {
    let counter = |name, help, value| {
        Sample::counter(name, help, value)
            .with("topic", &view.topic)
            .with("subscription", &view.name)
    };
    [
        counter(
            "subscription_delivered",
            "Deliveries to consumers, including redeliveries",
            counters.delivered,
        ),
        counter(
            "subscription_acked",
            "Messages acknowledged, or committed in stream mode",
            counters.acked,
        ),
        counter(
            "subscription_failed",
            "Failed attempts, such as nacks, rejects and timeouts",
            counters.failed,
        ),
        counter(
            "subscription_dead",
            "Messages that became dead letters",
            counters.dead,
        ),
        counter(
            "subscription_breaker_openings",
            "Times that the circuit breaker has opened",
            counters.breaker_openings,
        ),
    ]
}
