//! The `[push]` section of the configuration.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use hyper::HeaderMap;
use millpond_net::credentials::{pem, read_file};
use serde::{Deserialize, Serialize};

use super::ConfigError;
use super::headers_file::{self, HeaderLine};
use crate::outbound::Roots;
use crate::outbound::push::{Allowed, Origin, OriginSettings, Origins, OriginsError};

/// Maximum number of entries in `push.allow`, and in `push.origins`.
const ORIGINS_MAX: usize = 1_024;
/// Maximum size of the names and values in a `headers_file`. Many servers refuse a larger header.
const HEADER_BYTES_MAX: usize = 8 << 10;
/// A longer `push.allow` is compared by its checksum, because every report of a member carries it.
const SUMMARY_BYTES_MAX: usize = 512;
/// The headers that describe the connection or the message, which the broker sets itself.
const RESERVED: [&str; 13] = [
    "connection",
    "content-encoding",
    "content-length",
    "content-type",
    "expect",
    "host",
    "keep-alive",
    "te",
    "traceparent",
    "tracestate",
    "trailer",
    "transfer-encoding",
    "upgrade",
];
const RESERVED_PREFIXES: [&str; 2] = ["millpond-", "webhook-"];

/// The hosts to which the broker may push messages.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Serialize)]
#[serde(deny_unknown_fields, default)]
#[non_exhaustive]
pub struct PushConfig {
    /// The origins that a subscription's URL may have, such as `https://billing.example`. A listed origin may have a
    /// private address. `https://*` allows every `https` origin with a public address. At most 1,024. Default: none.
    pub allow: Vec<String>,
    /// The settings of single origins, by origin. `allow` must cover each of them.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub origins: BTreeMap<String, PushOriginConfig>,
}

/// The settings for pushing to one origin.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Serialize)]
#[serde(deny_unknown_fields, default)]
#[non_exhaustive]
pub struct PushOriginConfig {
    /// The certificates of the CAs to trust for this origin. Default: the system's.
    pub ca: Option<PathBuf>,
    /// A file with headers for this origin, such as `Authorization`: one `NAME=VALUE` on each line.
    pub headers_file: Option<PathBuf>,
}

impl PushConfig {
    pub(super) fn check(&self) -> Result<(), ConfigError> {
        self.allowed()?;
        self.by_origin().map(drop)
    }

    /// Reads the files that the settings name, without connecting.
    pub(crate) fn load(&self) -> Result<Origins, ConfigError> {
        let mut settings = BTreeMap::new();
        for (origin, config) in self.by_origin()? {
            let loaded = config.load(&origin)?;
            settings.insert(origin, loaded);
        }
        Origins::new(self.allowed()?, settings).map_err(|error| ConfigError::Value {
            key: match error {
                OriginsError::UnusedSettings(_) => "push.origins",
                OriginsError::Refused(_) | OriginsError::NoRoots(_) => "push.allow",
            },
            problem: error.to_string(),
        })
    }

    /// Parses `allow`.
    fn allowed(&self) -> Result<BTreeSet<Allowed>, ConfigError> {
        let key = "push.allow";
        check_count(key, self.allow.len())?;
        let parse = |(position, text): (usize, &String)| {
            Allowed::parse(text).map_err(|error| ConfigError::Value {
                key,
                problem: format!("has an invalid entry at position {position}: {error}"),
            })
        };
        (1..).zip(&self.allow).map(parse).collect()
    }

    /// Parses the keys of `origins`.
    fn by_origin(&self) -> Result<BTreeMap<Origin, &PushOriginConfig>, ConfigError> {
        let key = "push.origins";
        let invalid = |problem| ConfigError::Value { key, problem };
        check_count(key, self.origins.len())?;
        let mut parsed = BTreeMap::new();
        for (text, settings) in &self.origins {
            if text.contains('*') {
                let problem = "has a wildcard, but each of its tables must name one origin";
                return Err(invalid(problem.to_owned()));
            }
            let origin = Origin::parse(text)
                .map_err(|error| invalid(format!("has an invalid origin: {error}")))?;
            if settings.ca.is_some() && !origin.is_https() {
                let problem = format!("has a `ca` for {origin}, which does not use https");
                return Err(invalid(problem));
            }
            if parsed.insert(origin.clone(), settings).is_some() {
                return Err(invalid(format!("has two tables for {origin}; merge them")));
            }
        }
        Ok(parsed)
    }

    /// Rewrites `allow` for comparing it with another member's, so that order and spelling make no difference.
    pub(crate) fn summarize(&mut self) {
        let allowed = self.allowed().unwrap_or_default();
        self.allow = allowed.iter().map(Allowed::to_string).collect();
        let text = self.allow.join(",");
        if text.len() > SUMMARY_BYTES_MAX {
            let count = allowed.len();
            let checksum = crc32fast::hash(text.as_bytes());
            self.allow = vec![format!("{count} origins with the checksum {checksum:08x}")];
        }
    }
}

impl PushOriginConfig {
    fn load(&self, origin: &Origin) -> Result<OriginSettings, ConfigError> {
        let unusable = |key: &str, path: &Path, problem: String| ConfigError::Value {
            key: "push.origins",
            problem: format!(
                "has a `{key}` for {origin} that cannot be used: {}: {problem}",
                path.display()
            ),
        };
        let roots = (self.ca.as_deref())
            .map(|path| read_roots(path).map_err(|problem| unusable("ca", path, problem)));
        let headers = self.headers_file.as_deref().map(|path| {
            read_headers(path).map_err(|problem| unusable("headers_file", path, problem))
        });
        Ok(OriginSettings {
            roots: roots.transpose()?,
            headers: headers.transpose()?.unwrap_or_default(),
        })
    }
}

fn check_count(key: &'static str, count: usize) -> Result<(), ConfigError> {
    if count <= ORIGINS_MAX {
        return Ok(());
    }
    let problem = format!("has {count} origins, but may have at most {ORIGINS_MAX}");
    Err(ConfigError::Value { key, problem })
}

fn read_roots(path: &Path) -> Result<Roots, String> {
    let bytes = read_file(path).map_err(|error| error.to_string())?;
    let certificates = pem::certificates(&bytes).map_err(|error| error.to_string())?;
    let roots = Roots::new(Some(certificates));
    if roots.is_empty() { Err("it has no valid certificate".to_owned()) } else { Ok(roots) }
}

fn read_headers(path: &Path) -> Result<HeaderMap, String> {
    let mut headers = HeaderMap::new();
    let mut bytes = 0;
    for mut line in headers_file::read(path)? {
        if let Some(problem) = problem_of(&line, &headers) {
            return Err(format!("line {} {problem}", line.number));
        }
        bytes += line.name.as_str().len() + line.value.len();
        line.value.set_sensitive(true);
        headers.insert(line.name, line.value);
    }
    match bytes {
        0 => Err("it has no header; write one NAME=VALUE on each line".to_owned()),
        1..=HEADER_BYTES_MAX => Ok(headers),
        _ => {
            Err(format!("its headers have {bytes} bytes, but may have at most {HEADER_BYTES_MAX}"))
        }
    }
}

/// Finds the mistakes that would otherwise show only as a receiver's 400 or 401, at the cost of attempts.
fn problem_of(line: &HeaderLine, earlier: &HeaderMap) -> Option<&'static str> {
    let name = line.name.as_str();
    let value = line.value.as_bytes();
    let is_quoted = matches!(value, [b'"', .., b'"'] | [b'\'', .., b'\'']);
    if RESERVED.contains(&name) || RESERVED_PREFIXES.iter().any(|of| name.starts_with(of)) {
        Some("has a header that the broker sets itself; remove it")
    } else if earlier.contains_key(&line.name) {
        Some("repeats the name of an earlier line; keep one of them")
    } else if value.iter().all(|&byte| byte == b'=') {
        // A key in base64 that lacks a name looks like this too.
        Some("must be NAME=VALUE, with a value")
    } else if !value.is_ascii() {
        Some("has a character outside ASCII, such as a no-break space or a curly quote")
    } else if is_quoted && line.is_assignment {
        Some("has its value in quotes; remove them, or write `Name: \"value\"` to send them")
    } else {
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn headers(bytes: impl AsRef<[u8]>) -> Result<HeaderMap, String> {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), bytes).unwrap();
        read_headers(file.path())
    }

    #[test]
    fn a_headers_file_may_come_from_windows_and_its_values_are_never_printed() {
        let text =
            "\u{feff}# keys\r\nAuthorization: Bearer hunter= \r\n\r\nx-a = b:c\r\nx-b: \"c\"";
        let utf16: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
        let headers = headers(utf16).unwrap();
        assert_eq!(headers["authorization"], "Bearer hunter=");
        assert_eq!(headers["x-a"], "b:c");
        assert_eq!(headers["x-b"], "\"c\"");
        assert!(!format!("{headers:?}").contains("hunter"));
    }

    #[test]
    fn a_mistake_in_a_headers_file_is_named_without_its_value() {
        let long = format!("a={}", "hunter".repeat(2_000));
        for (text, cause) in [
            ("# none\n", "has no header"),
            ("a=b\nBearer hunter", "line 2 must be NAME=VALUE"),
            ("hunter==", "line 1 must be NAME=VALUE"),
            ("Authorization:", "with a value"),
            ("Host=hunter", "sets itself"),
            ("Webhook-Signature=hunter", "sets itself"),
            ("a=b\nA=hunter", "line 2 repeats"),
            ("a=Bearer\u{a0}hunter", "no-break space"),
            ("a=\"hunter\"", "in quotes"),
            (long.as_str(), "at most 8192"),
        ] {
            let error = headers(text).unwrap_err();
            assert!(error.contains(cause), "{error}");
            assert!(!error.contains("hunter"), "{error}");
        }
    }

    #[test]
    fn an_invalid_section_names_its_key_and_the_cause() {
        let many = format!("allow = {:?}", ["https://a"; ORIGINS_MAX + 1]);
        for (text, cause) in [
            ("allow = ['https://a', 'b']", "`push.allow` has an invalid entry at position 2"),
            (many.as_str(), "at most 1024"),
            ("[origins.'https://*']", "`push.origins` has a wildcard"),
            ("[origins.'https://a/b']", "write only https://a"),
            ("origins.'http://a'.ca = 'ca.pem'", "does not use https"),
            ("[origins.'https://a']\n[origins.'https://A/']", "two tables"),
        ] {
            let config: PushConfig = toml::from_str(text).unwrap();
            let error = config.check().unwrap_err().to_string();
            assert!(error.contains(cause), "{error}");
        }
    }

    #[test]
    fn the_summary_of_a_long_list_is_short_and_depends_on_every_origin() {
        let summary = |ports: std::ops::Range<u16>| {
            let mut config = PushConfig {
                allow: ports.map(|port| format!("https://a:{port}")).collect(),
                ..PushConfig::default()
            };
            config.summarize();
            config.allow.concat()
        };
        assert!(summary(1..1_001).starts_with("1000 origins with the checksum"));
        assert_ne!(summary(1..1_001), summary(2..1_002));
    }
}
