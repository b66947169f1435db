//! The URL to which a subscription's messages are pushed: its form, and the part of it that any token may see.
//!
//! A URL's path and query often hold a credential, so no error here quotes the URL. Whether the broker may contact the
//! host is a matter of its configuration.

/// The maximum length of a push URL, in bytes.
pub const PUSH_URL_BYTES_MAX: usize = 2_048;
/// The time that an endpoint has to respond unless the subscription sets another, in milliseconds.
pub const PUSH_TIMEOUT_MS_DEFAULT: u64 = 30_000;
/// The longest such time.
pub const PUSH_TIMEOUT_MS_MAX: u64 = 900_000;
/// The number of requests in flight unless the subscription sets another.
pub const PUSH_CONCURRENCY_DEFAULT: u32 = 16;
/// The breaker codes that come with a URL: failures of DNS, of the connection and of TLS, and the statuses 502 and 503.
/// With exactly these codes, the broker opens the breaker only once several messages have failed.
pub const PUSH_BREAKER_CODES: [u32; 5] = [1, 2, 3, 502, 503];
/// The maximum number of secrets with which a request is signed.
pub const PUSH_SECRETS_MAX: usize = 2;

/// Takes the place of a URL's path and query.
const HIDDEN: &str = "/<hidden>";

/// Checks the form of a URL, and returns its origin. The error continues a sentence that starts with the URL's name.
///
/// It refuses the spellings in which a lenient parser would find another host than the one that is shown.
pub fn origin(url: &str) -> Result<&str, &'static str> {
    let rest = url.strip_prefix("https://");
    let rest = rest
        .or_else(|| url.strip_prefix("http://"))
        .ok_or("must start with https:// or http://")?;
    let (authority, tail) = rest.split_at(rest.find(['/', '?']).unwrap_or(rest.len()));
    if !url.bytes().all(|b| b.is_ascii_graphic() && b != b'\\') {
        Err(
            "may have only ASCII characters, and no spaces or backslashes; percent-encode the others",
        )
    } else if url.contains('#') {
        Err("cannot have a fragment, which is never sent; remove the # and what follows it")
    } else if authority.contains('@') {
        Err(
            "cannot have a user or a password; put credentials in the origin's headers_file, in the broker's configuration",
        )
    } else if authority.is_empty() {
        Err("has no host")
    } else {
        Ok(&url[..url.len() - tail.len()])
    }
}

/// Returns a URL without its path and query, as a token without `admin` sees it. Nothing is left of a malformed one.
#[must_use]
pub fn hidden(url: &str) -> String {
    format!("{}{HIDDEN}", origin(url).unwrap_or_default())
}

/// Returns whether a URL is a result of [`hidden`].
#[must_use]
pub fn is_hidden(url: &str) -> bool {
    url.ends_with(HIDDEN)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_origin_of_a_url_is_shown() {
        for (url, shown) in [
            ("https://a.example/key?key", "https://a.example/<hidden>"),
            ("http://[::1]:80?key=/@", "http://[::1]:80/<hidden>"),
            ("https://a.example", "https://a.example/<hidden>"),
            ("https://user:key@a.example/", "/<hidden>"),
        ] {
            assert_eq!(hidden(url), shown);
            assert!(is_hidden(shown) && !is_hidden(url));
        }
    }

    #[test]
    fn a_url_whose_host_is_in_doubt_is_refused() {
        for (url, problem) in [
            ("a.example/hook", "must start with"),
            ("https:///a.example", "no host"),
            ("https://a.example\\key", "backslashes"),
            ("https://a.\texample/", "spaces"),
            ("https://ä.example/", "ASCII"),
            ("https://a.example#key", "fragment"),
            ("https://a.example@b.example/", "user"),
        ] {
            assert!(origin(url).unwrap_err().contains(problem), "{url}");
        }
    }
}
