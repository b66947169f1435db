//! The claims of send IDs, from `Level::Failures` on.
//!
//! A sender without a producer repeats its request after a lost response. The message's own key cannot tell that repeat from
//! another send, and a unique key may even be free again. So the send's ID, joined with the key, has a claim of its own.

use millpond_protocol::{MessageView, Timestamp};

use super::Claim;
use crate::state::topic::Topic;

/// How long a send's repeats are recognized. Replaying a log depends on this value.
const SEND_ID_MS: u64 = 3_600_000;

impl Topic {
    /// Returns the offset at which an earlier request of this message's send has stored it.
    pub fn stored_by_send(&self, message: &MessageView<'_>, now: Timestamp) -> Option<u64> {
        let claim = self.claim_on(&send_key(message)?)?;
        (claim.expires_at > now).then_some(claim.offset)
    }

    /// Claims the send ID of a message that has just been stored. Returns false if it has none.
    pub fn claim_send(&mut self, message: &MessageView<'_>, offset: u64, now: Timestamp) -> bool {
        let Some(key) = send_key(message) else {
            return false;
        };
        let claim =
            Claim { offset, expires_at: now.plus_ms(SEND_ID_MS), is_unique: false, overtime_ms: 0 };
        self.claim(&key, claim, u64::MAX);
        true
    }
}

/// Returns the key of a send's claim. The ID comes first, so that a UUID of version 7 gets an ordered digest.
#[inline]
fn send_key(message: &MessageView<'_>) -> Option<Vec<u8>> {
    Some([message.send_id()?, b"@\0", message.idempotency_key()?.bytes].concat())
}
