//! Parses `MILLPOND_URL`, which holds a broker's address and a token: `SCHEME://[[USER:]TOKEN@]HOST[:PORT][,...][/PATH]`.
//!
//! The Python and TypeScript libraries follow the same rules. No error quotes any part of the value.

use percent_encoding::percent_decode_str;
use url::Url;

use super::address::Address;

/// The parts of the value. It has no `Debug`, because of the token.
pub struct BrokerUrl {
    /// The URL of each host without the token, separated by commas.
    pub server: String,
    /// The token for these hosts, and for no other.
    pub token: Option<String>,
}

impl BrokerUrl {
    /// The error is the reason why the text is invalid.
    pub(crate) fn parse(text: &str) -> Result<Self, &'static str> {
        // Some readers of `.env` files keep the quotes.
        let text = text.trim().trim_matches(['"', '\'']);
        let (scheme, rest) = text.split_once("://").ok_or(FORM)?;
        let scheme = scheme.to_ascii_lowercase();
        if rest.contains("://") {
            return Err("list a cluster's members in one URL, as in https://TOKEN@a:7480,b:7480");
        }
        // The `@` is found first, because a generated token may have a `/`, and would then be taken for the host.
        let (credentials, place) = rest.split_once('@').unwrap_or(("", rest));
        // It would go to a name server as the host, and appear in messages.
        if has_token(place) {
            return Err(
                "it has a token in its address; give it in the form https://TOKEN@HOST:PORT",
            );
        }
        if place.contains(['@', '?', '#', '\\']) || place.contains(char::is_whitespace) {
            return Err(FORM);
        }
        let (hosts, path) = place.split_at(place.find('/').unwrap_or(place.len()));
        let mut urls = Vec::new();
        for host in hosts.split(',') {
            let url = format!("{scheme}://{host}{}", path.trim_end_matches('/'));
            let is_valid = match &*scheme {
                "http" | "https" => Url::parse(&url).is_ok(),
                _ => Address::parse(&url).is_ok(),
            };
            if host.is_empty() || path.contains(',') || !is_valid {
                return Err(FORM);
            }
            urls.push(url);
        }
        Ok(Self { server: urls.join(","), token: token_in(credentials)? })
    }
}

/// Returns whether the text has `mp_` before 32 bytes in base64url.
fn has_token(text: &str) -> bool {
    text.as_bytes().windows(46).any(|window| {
        window.starts_with(b"mp_")
            && window
                .iter()
                .all(|&byte| byte.is_ascii_alphanumeric() || matches!(byte, b'_' | b'-'))
    })
}

fn token_in(credentials: &str) -> Result<Option<String>, &'static str> {
    let encoded = match credentials.split_once(':') {
        Some((token, "") | (_, token)) => token,
        None => credentials,
    };
    let token = percent_decode_str(encoded).decode_utf8_lossy();
    let token = token.trim();
    if token.bytes().all(|byte| byte.is_ascii_graphic()) {
        Ok((!token.is_empty()).then(|| token.to_owned()))
    } else {
        Err("its token has a space or a character that is not printable ASCII")
    }
}

const FORM: &str = "it must have the form https://TOKEN@HOST:PORT, with http:// for plain HTTP or millpond:// for QUIC; \
                    put an IPv6 address in brackets, and write an @ in the token as %40";
