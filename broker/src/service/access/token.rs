//! Generates and hashes API tokens. A token is shown once, and only its hash is stored.
//!
//! ```text
//! mp_ + 43 characters: 32 random bytes in base64url without padding
//! ```
//!
//! A token has 256 random bits, so it cannot be guessed and a fast hash is enough. Tokens are looked up by hash. A
//! caller cannot choose the hash's bytes, so the lookup's timing reveals nothing useful. The prefix lets secret
//! scanners find a token that was committed by mistake.

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use millpond_protocol::limits::TOKEN_BYTES;
use ring::digest;

/// Generates a token, and returns its text and its hash.
#[must_use]
pub fn new_token() -> (String, [u8; 32]) {
    let mut secret = [0; TOKEN_BYTES];
    getrandom::fill(&mut secret).expect("the kernel provides random numbers");
    (format!("{PREFIX}{}", URL_SAFE_NO_PAD.encode(secret)), hash_bytes(&secret))
}

/// Returns the hash of a token, or `None` if `text` is malformed.
#[must_use]
pub fn hash(text: &str) -> Option<[u8; 32]> {
    let text = text.strip_prefix(PREFIX)?;
    let mut secret = [0; TOKEN_BYTES];
    let length = URL_SAFE_NO_PAD.decode_slice(text, &mut secret).ok()?;
    (length == TOKEN_BYTES).then(|| hash_bytes(&secret))
}

/// Explains why `text`, for which [`hash`] returns `None`, is not a token. Never quotes it.
pub(crate) fn explain_malformed(text: &str) -> String {
    let length = TEXT_BYTES;
    let cause = match text.chars().count() {
        0 => "it is empty".to_owned(),
        _ if text.contains(['"', '\'']) => "it contains quotation marks".to_owned(),
        _ if text.contains(char::is_whitespace) => "it contains white space".to_owned(),
        _ if !text.starts_with(PREFIX) => format!("it does not start with {PREFIX}"),
        found if found != length => format!("it has {found} characters"),
        _ => "one of its characters is wrong".to_owned(),
    };
    format!(
        "the token is not known because it is malformed: {cause}; a token has {length} characters, starts with {PREFIX}, \
         and must be given exactly as `millpond token new` printed it"
    )
}

/// Replaces everything in `text` that has the form of a token.
pub(crate) fn redact(text: &str) -> String {
    let mut redacted = String::new();
    let mut rest = text;
    while let Some(start) = rest.find(PREFIX) {
        let end = start + PREFIX.len();
        redacted.push_str(&rest[..end]);
        rest = match rest.get(start..start + TEXT_BYTES).and_then(hash) {
            Some(_) => {
                redacted.push_str("***");
                &rest[start + TEXT_BYTES..]
            }
            None => &rest[end..],
        };
    }
    redacted + rest
}

fn hash_bytes(secret: &[u8; TOKEN_BYTES]) -> [u8; 32] {
    let digest = digest::digest(&digest::SHA256, secret);
    let mut out = [0; 32];
    out.copy_from_slice(digest.as_ref());
    out
}

const PREFIX: &str = "mp_";
/// The length of a token.
const TEXT_BYTES: usize = PREFIX.len() + (TOKEN_BYTES * 4).div_ceil(3);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_right_token_matches_the_stored_hash() {
        let (text, stored) = new_token();
        let (other, _) = new_token();
        assert_eq!(text.len(), 3 + 43);
        assert_eq!(hash(&text), Some(stored));
        assert_ne!(hash(&other), Some(stored));
    }

    #[test]
    fn a_malformed_token_has_no_hash() {
        let (text, _) = new_token();
        let longer = format!("{text}A");
        let other_prefix = text.replace("mp_", "xx_");
        for bad in ["", "mp_", "mp_short", &text[..45], &longer, &other_prefix] {
            assert_eq!(hash(bad), None, "{bad}");
        }
    }

    #[test]
    fn the_hash_is_sha_256_of_the_bytes() {
        let zeros = format!("mp_{}", "A".repeat(43));
        let expected = "66687aadf862bd776c8fc18b8e9f8e20089714856ee233b3902a591d0d5f2925";
        let bytes = hash(&zeros).unwrap();
        assert_eq!(hex::encode(bytes), expected);
    }
}
