//! The calls that show and replace the secrets with which a subscription's pushes are signed.

use crate::wire::fields::tagged;

tagged! {
    /// Asks for the active secrets of a queue subscription, whether or not it has a URL yet.
    pub struct ShowPushSecrets {
        1 => topic: String,
        2 => subscription: String,
    }
}

tagged! {
    /// Adds a new secret beside the only active one.
    pub struct RotatePushSecret {
        1 => topic: String,
        2 => subscription: String,
    }
}

tagged! {
    /// Drops the older of two active secrets.
    pub struct RetirePushSecret {
        1 => topic: String,
        2 => subscription: String,
    }
}

tagged! {
    /// The active secrets of a subscription. Each request has a signature by each of them.
    #[non_exhaustive]
    pub struct PushSecrets {
        1 => topic: String,
        2 => subscription: String,
        /// Newest first.
        3 => secrets: Vec<PushSecret>,
    }
}

tagged! {
    /// A secret for signatures by the Standard Webhooks specification.
    #[non_exhaustive]
    pub struct PushSecret {
        /// Starts at 1, and rises with each rotation.
        1 => version: u32,
        /// `whsec_` and 32 bytes in base64.
        2 => secret: String,
    }
}
