//! The parts of replies about push subscriptions that the shard cannot supply: the secrets, and a reason in `explain`.

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use millpond_protocol::call::{Explanation, PushSecrets, WaitReason};
use millpond_protocol::{ErrorCode, WireError};

use crate::service::Context;

impl Context {
    /// Returns one version of the key that signs a subscription's pushes. Returns `None` if the disk was too full at
    /// startup to save a first key.
    pub(crate) fn push_secret(&self, label: &str) -> Option<[u8; 32]> {
        Some(self.sqs_keys.key()?.push_secret(label))
    }
}

/// Replaces the label of each secret with its text, in the form of the Standard Webhooks specification.
pub(super) fn add_secrets(context: &Context, active: &mut PushSecrets) -> Result<(), WireError> {
    for one in &mut active.secrets {
        let bytes = context.push_secret(&one.secret);
        let bytes = bytes.ok_or_else(|| {
            let text = "the broker has no key for secrets, because its disk was full when it started; free space and restart it";
            WireError::new(ErrorCode::DiskLow, text)
        })?;
        one.secret = format!("whsec_{}", BASE64_STANDARD.encode(bytes));
    }
    Ok(())
}

/// Adds the refusal of the subscription's URL to the reasons of a waiting message, in place of the missing consumer.
pub(super) fn explain_refusal(explanation: &mut Explanation, refusal: String) {
    let reasons = &mut explanation.reasons;
    if reasons.is_empty() {
        return;
    }
    reasons.retain(|reason| reason.code != "no_consumer");
    let mut reason = WaitReason::default();
    reason.code = "push_forbidden".to_owned();
    reason.text = refusal;
    reasons.push(reason);
}

/// Rewrites the reasons that speak of workers, for a subscription whose consumer is the broker.
pub(super) fn explain_pushing(explanation: &mut Explanation) {
    let reasons = &mut explanation.reasons;
    if reasons.iter().any(|reason| reason.code == "paused") {
        reasons.retain(|reason| !matches!(reason.code.as_str(), "no_consumer" | "no_credit"));
    }
    for reason in reasons.iter_mut().filter(|it| it.code == "no_credit") {
        "the broker starts no further push for now: the endpoint has all the requests that it may have at once, \
         is being slowed down, or has stopped reading a body"
            .clone_into(&mut reason.text);
    }
}
