//! The rules of older levels for a lease that ends without an ack.

use millpond_protocol::error_text::prefix;

use crate::level::Level;
use crate::limits::ERROR_BYTES_MAX;
use crate::record::FailureKind;

/// The reasons that keep a dead letter at `Level::Outages`.
const KEEP_REASONS: [&str; 2] = ["the hook on_dead has run", "the hook onDead has run"];

/// Returns the error text that a failure stores at `Level::First`, where the text is only
/// truncated. Returns `None` at later levels.
pub(in crate::apply) fn legacy_kept_error(level: Level, error: &str) -> Option<&str> {
    (level == Level::First).then(|| prefix(error, ERROR_BYTES_MAX))
}

/// Returns whether a failure of this kind never leaves a message a suspect at this level.
pub(in crate::apply) fn legacy_never_suspects(level: Level, kind: FailureKind) -> bool {
    match kind {
        FailureKind::SessionLost => level < Level::Causes,
        _ => level < Level::Accounting,
    }
}

/// Returns whether a rejection with this reason text keeps a dead letter. Returns `None` from
/// `Level::Failures` on, where the rejection's code decides that.
pub(in crate::apply) fn legacy_keeps_by_reason(level: Level, reason: &str) -> Option<bool> {
    (level < Level::Failures).then(|| level == Level::Outages && KEEP_REASONS.contains(&reason))
}
