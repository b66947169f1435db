//! The origin of a URL, and the entries of `push.allow`.
//!
//! All spellings of an origin are equal: the URL parser lowers the case, converts international names to punycode, and
//! drops the default port. No error quotes its input, which may hold a password or a key.

use std::fmt;

use url::{Host, Position, Url};

/// The entry that allows every public `https` origin.
const WILDCARD: &str = "https://*";
/// The longest name that DNS can hold, with its final dot.
const HOST_BYTES_MAX: usize = 254;

/// The scheme, host and port of an `http` or `https` URL. It holds no secret.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Origin {
    text: String,
    pub host: Host,
}

/// An entry of `push.allow`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Allowed {
    AnyPublic,
    Origin(Origin),
}

/// Why a text is not a usable URL or origin.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum OriginError {
    #[error("it must start with https:// or http://")]
    Scheme,
    #[error("it is not a URL: {0}")]
    Syntax(#[from] url::ParseError),
    #[error("it has a user name or password; put credentials in the origin's `headers_file`")]
    Credentials,
    #[error("its host is neither a DNS name nor an IP address")]
    Host,
    #[error("its port must be from 1 to 65535")]
    Port,
    #[error("it has a path, query or fragment; write only {0}")]
    Path(String),
    #[error("the only wildcard is {WILDCARD}; list other origins one by one")]
    Wildcard,
    #[error("it has a space, comma or semicolon; give each origin its own entry")]
    Several,
    #[error("its address would be read as {0}; write four decimal numbers without leading zeros")]
    Ambiguous(std::net::Ipv4Addr),
}

impl Origin {
    /// Returns the origin of a URL that the broker could post to.
    pub fn of(url: &Url) -> Result<Self, OriginError> {
        if !matches!(url.scheme(), "http" | "https") {
            return Err(OriginError::Scheme);
        }
        if !url.username().is_empty() || url.password().is_some() {
            return Err(OriginError::Credentials);
        }
        if url.port() == Some(0) {
            return Err(OriginError::Port);
        }
        let host = url.host().filter(is_host).ok_or(OriginError::Host)?;
        Ok(Self { text: url[..Position::BeforePath].to_owned(), host: host.to_owned() })
    }

    /// Parses an origin from the configuration. A path is refused, because it would look like a restriction.
    pub fn parse(text: &str) -> Result<Self, OriginError> {
        let text = text.trim();
        let (_, rest) = (text.split_once("://"))
            .filter(|(scheme, _)| scheme.bytes().all(|byte| byte.is_ascii_alphabetic()))
            .ok_or(OriginError::Scheme)?;
        if rest.contains(|c: char| c.is_whitespace() || c == ',' || c == ';') {
            return Err(OriginError::Several);
        }
        let authority = rest.split(['/', '?', '#']).next().unwrap_or_default();
        if authority.contains('*') {
            return Err(OriginError::Wildcard);
        }
        let url = Url::parse(text)?;
        let origin = Self::of(&url)?;
        // The URL standard reads `010.0.0.1` as 8.0.0.1, and `10.1` as 10.0.0.1.
        if let Host::Ipv4(address) = origin.host
            && authority.split(':').next() != Some(address.to_string().as_str())
        {
            return Err(OriginError::Ambiguous(address));
        }
        match &url[Position::BeforePath..] {
            "/" => Ok(origin),
            _ => Err(OriginError::Path(origin.text)),
        }
    }

    pub fn is_https(&self) -> bool {
        self.text.starts_with("https:")
    }
}

impl Allowed {
    pub fn parse(text: &str) -> Result<Self, OriginError> {
        let bare = text.trim().trim_end_matches('/');
        match bare {
            "*" => Err(OriginError::Wildcard),
            _ if bare.eq_ignore_ascii_case(WILDCARD) => Ok(Self::AnyPublic),
            _ => Origin::parse(text).map(Self::Origin),
        }
    }
}

impl fmt::Display for Origin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

impl fmt::Display for Allowed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::AnyPublic => f.write_str(WILDCARD),
            Self::Origin(origin) => write!(f, "{origin}"),
        }
    }
}

/// Returns whether a host could be resolved. The URL standard also allows names with `*`, `{` or `$`.
fn is_host(host: &Host<&str>) -> bool {
    let Host::Domain(name) = host else {
        return true;
    };
    let is_label = |label: &str| {
        let is_valid = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'-' || byte == b'_';
        !label.is_empty() && label.bytes().all(is_valid)
    };
    let mut labels = name.strip_suffix('.').unwrap_or(name).split('.');
    name.len() <= HOST_BYTES_MAX && labels.all(is_label)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_spelling_of_an_origin_gives_the_clean_one() {
        for (text, clean) in [
            ("https://billing.example/", "https://billing.example"),
            (" HTTPS://Billing.Example\r\n", "https://billing.example"),
            ("https://billing.example:443", "https://billing.example"),
            ("http://billing.example:80/", "http://billing.example"),
            ("http://billing.example:443", "http://billing.example:443"),
            ("http://my_service:09000", "http://my_service:9000"),
            ("http://10.0.0.7:9000/", "http://10.0.0.7:9000"),
            ("https://[FD00:0:0::0001]:443/", "https://[fd00::1]"),
            ("https://BÜCHER.example", "https://xn--bcher-kva.example"),
            ("HTTPS://*/", "https://*"),
        ] {
            assert_eq!(Allowed::parse(text).unwrap().to_string(), clean);
            assert_eq!(Allowed::parse(text), Allowed::parse(clean));
        }
    }

    #[test]
    fn a_mistake_is_named_without_quoting_a_secret() {
        for (text, cause) in [
            ("", "must start with https://"),
            ("billing.example", "must start with https://"),
            ("localhost:9000", "must start with https://"),
            ("ftp://a.example", "must start with https://"),
            ("\"https://a.example\"", "must start with https://"),
            ("https://a.example/hunter", "write only https://a.example"),
            ("https://a.example?hunter", "write only https://a.example"),
            ("https://a.example#hunter", "write only https://a.example"),
            ("https://a.example/*", "write only https://a.example"),
            ("https://me:hunter@a.example", "user name or password"),
            ("https://hunter@a.example", "user name or password"),
            ("https://a.example:65536", "invalid port"),
            ("https://a.example:0", "from 1 to 65535"),
            ("https://", "empty host"),
            ("https://.example", "neither a DNS name"),
            ("https://${HOST}", "neither a DNS name"),
            ("http://[fe80::1%25eth0]", "invalid IPv6"),
            ("https://a.example,https://b.example", "its own entry"),
            ("https://a.example https://b.example", "its own entry"),
            ("*", "the only wildcard"),
            ("http://*", "the only wildcard"),
            ("https://*.example", "the only wildcard"),
            ("https://*:8443", "the only wildcard"),
            ("http://localhost:*", "the only wildcard"),
            ("http://010.0.0.1", "read as 8.0.0.1"),
            ("http://10.1:9000", "read as 10.0.0.1"),
        ] {
            let error = Allowed::parse(text).unwrap_err().to_string();
            assert!(error.contains(cause), "{text}: {error}");
            assert!(!error.contains("hunter"), "{error}");
        }
    }
}
