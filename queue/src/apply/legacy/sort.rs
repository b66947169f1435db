//! The limit on sorting within a publish below `Level::Accounting`.

/// The messages that one publish sorts, over all subscriptions, whether or not their filters match.
const MESSAGES_MAX: usize = 16_384;

/// Returns how many subscriptions may sort a publish of `count` messages. Those with the lowest ids do.
pub(in crate::apply) fn legacy_subscriptions_max(count: u32) -> usize {
    MESSAGES_MAX / count.max(1) as usize
}
