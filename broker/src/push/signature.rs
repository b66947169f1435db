//! Signs a request as the Standard Webhooks specification describes.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use ring::hmac;

/// The keys of a subscription's active secrets.
pub(super) struct Signer(Vec<hmac::Key>);

impl Signer {
    pub fn new(secrets: &[impl AsRef<[u8]>]) -> Self {
        let key = |secret: &[u8]| hmac::Key::new(hmac::HMAC_SHA256, secret);
        Self(secrets.iter().map(|secret| key(secret.as_ref())).collect())
    }

    /// Returns the value of `webhook-signature`, which has one signature for each secret.
    pub fn sign(&self, id: &str, timestamp: u64, body: &[u8]) -> String {
        let prefix = format!("{id}.{timestamp}.");
        let mut value = String::new();
        for key in &self.0 {
            let mut mac = hmac::Context::with_key(key);
            mac.update(prefix.as_bytes());
            mac.update(body);
            value.push_str(if value.is_empty() { "v1," } else { " v1," });
            STANDARD.encode_string(mac.sign(), &mut value);
        }
        value
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The example that the specification's reference libraries are tested with.
    const SECRET: &str = "MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw";
    const SIGNATURE: &str = "v1,g0hM9SsE+OTPJTGt/tmIKtSyZlE3uFJELVlNIOLJ1OE=";

    fn sign(secrets: &[Vec<u8>]) -> String {
        let body = br#"{"test": 2432232314}"#;
        Signer::new(secrets).sign("msg_p5jXN8AQM9LWM0D4loKWxJek", 1_614_265_330, body)
    }

    #[test]
    fn the_signature_matches_the_published_example() {
        assert_eq!(sign(&[STANDARD.decode(SECRET).unwrap()]), SIGNATURE);
    }

    #[test]
    fn each_secret_adds_a_signature() {
        let both = sign(&[vec![7; 32], STANDARD.decode(SECRET).unwrap()]);
        assert_eq!(both, format!("{} {SIGNATURE}", sign(&[vec![7; 32]])));
    }
}
