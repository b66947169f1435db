//! The `[traces]` section of the configuration.

mod environment;

use std::collections::BTreeMap;
use std::fmt;
use std::path::PathBuf;

use hyper::Uri;
use hyper::header::{HeaderName, HeaderValue};
use serde::{Deserialize, Serialize};

use super::{ConfigError, check_range, headers_file, values};

/// The path at which OTLP receivers accept spans.
const TRACES_PATH: &str = "/v1/traces";

/// The settings for exporting OpenTelemetry spans.
#[derive(Clone, Debug, PartialEq, Deserialize, Serialize)]
#[serde(deny_unknown_fields, default)]
#[non_exhaustive]
pub struct TracesConfig {
    /// The URL of an OTLP/HTTP receiver, such as `http://localhost:4318`. Without a path, `/v1/traces` is used.
    /// Default: `None`, which exports nothing.
    pub endpoint: Option<String>,
    /// A file with headers for the receiver, such as an API key: one `NAME=VALUE` on each line.
    pub headers_file: Option<PathBuf>,
    /// The certificates of the CAs to trust for `https`. Default: the system's.
    pub ca: Option<PathBuf>,
    /// A client certificate chain for the receiver. Requires `key`.
    pub cert: Option<PathBuf>,
    /// The private key of `cert`.
    pub key: Option<PathBuf>,
    /// The `service.name` of the spans. Default: `millpond`.
    pub service_name: String,
    /// The share of messages without a trace context for which the broker starts a trace. Range: 0 to 1. Default: 0.
    pub sample_ratio: f64,
    /// The maximum number of spans that wait to be sent. Range: 1 to 1,000,000. Default: 16,384.
    #[serde(deserialize_with = "values::count")]
    pub buffer_spans: usize,
    /// The maximum number of spans in one request. Range: 1 to 8,192. Default: 512.
    #[serde(deserialize_with = "values::count")]
    pub batch_spans: usize,
    /// How long spans wait for a full batch, in milliseconds. Range: 1 ms to 1 min. Default: 1 s.
    #[serde(deserialize_with = "values::ms")]
    pub interval_ms: u64,
    /// The time limit for one request, in milliseconds. Range: 1 ms to 1 min. Default: 10 s.
    #[serde(deserialize_with = "values::ms")]
    pub timeout_ms: u64,
    /// Headers from the environment, which follow those of `headers_file`.
    #[serde(skip)]
    environment_headers: SecretHeaders,
    /// Resource attributes from the environment.
    #[serde(skip)]
    attributes: BTreeMap<String, String>,
}

/// Headers that may hold a key, which `Debug` must not show.
#[derive(Clone, Default, PartialEq)]
struct SecretHeaders(Vec<(HeaderName, HeaderValue)>);

impl fmt::Debug for SecretHeaders {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} headers", self.0.len())
    }
}

impl Default for TracesConfig {
    fn default() -> Self {
        Self {
            endpoint: None,
            headers_file: None,
            ca: None,
            cert: None,
            key: None,
            service_name: "millpond".to_owned(),
            sample_ratio: 0.0,
            buffer_spans: 16_384,
            batch_spans: 512,
            interval_ms: 1_000,
            timeout_ms: 10_000,
            environment_headers: SecretHeaders::default(),
            attributes: BTreeMap::new(),
        }
    }
}

impl TracesConfig {
    pub(super) fn check(&self) -> Result<(), ConfigError> {
        let invalid = |key, problem| Err(ConfigError::Value { key, problem });
        self.url()?;
        if !(0.0..=1.0).contains(&self.sample_ratio) {
            let problem = format!("is {}, but must be from 0 to 1", self.sample_ratio);
            return invalid("traces.sample_ratio", problem);
        }
        match (&self.cert, &self.key) {
            (Some(_), None) => return invalid("traces.cert", "needs `traces.key`".to_owned()),
            (None, Some(_)) => return invalid("traces.key", "needs `traces.cert`".to_owned()),
            _ => {}
        }
        check_range("traces.buffer_spans", self.buffer_spans, 1..=1_000_000)?;
        check_range("traces.batch_spans", self.batch_spans, 1..=8_192)?;
        check_range("traces.interval_ms", self.interval_ms, 1..=60_000)?;
        check_range("traces.timeout_ms", self.timeout_ms, 1..=60_000)
    }

    /// Returns the URL to which spans are sent, or `None` if tracing is off.
    pub(crate) fn url(&self) -> Result<Option<Uri>, ConfigError> {
        let Some(text) = self.endpoint.as_deref().map(str::trim) else {
            return Ok(None);
        };
        let rest = text.split_once("://").map_or(text, |(_, rest)| rest);
        let url = if rest.trim_end_matches('/').contains(['/', '?']) {
            text.parse::<Uri>()
        } else {
            format!("{}{TRACES_PATH}", text.trim_end_matches('/')).parse()
        };
        // The value is not quoted, because it may hold a key.
        let url = url.ok().filter(is_usable).ok_or_else(|| ConfigError::Value {
            key: "traces.endpoint",
            problem: "must be an http or https URL without a user name, such as \"http://localhost:4318\"".to_owned(),
        });
        url.map(Some)
    }

    /// Returns the headers for the receiver. A later one replaces an earlier one of the same name.
    pub(crate) fn headers(&self) -> Result<Vec<(HeaderName, HeaderValue)>, ConfigError> {
        let mut headers = Vec::new();
        if let Some(path) = &self.headers_file {
            let lines = headers_file::read(path)
                .map_err(|problem| ConfigError::file("traces.headers_file", path, &problem))?;
            headers.extend(lines.into_iter().map(|line| (line.name, line.value)));
        }
        headers.extend(self.environment_headers.0.iter().cloned());
        Ok(headers)
    }

    /// Returns the attributes that describe this broker.
    pub(crate) fn resource(&self) -> Vec<(String, String)> {
        let host = crate::host::platform::read_proc("sys/kernel/hostname");
        let defaults = [("service.version", env!("CARGO_PKG_VERSION")), ("host.name", host.trim())];
        let mut all = BTreeMap::from(defaults.map(|(key, value)| (key.into(), value.into())));
        all.extend(self.attributes.clone());
        all.insert("service.name".to_owned(), self.service_name.clone());
        all.into_iter().collect()
    }
}

fn is_usable(url: &Uri) -> bool {
    let authority = url.authority();
    let host = url.host().unwrap_or_default();
    // This excludes both a user name and a port that is not a number.
    let is_plain = authority.is_some_and(|authority| {
        let text = authority.as_str();
        !text.contains('@') && (text == host || authority.port_u16().is_some())
    });
    matches!(url.scheme_str(), Some("http" | "https")) && !host.is_empty() && is_plain
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_endpoint_without_a_path_gets_the_standard_one() {
        let url = |text: &str| {
            let config =
                TracesConfig { endpoint: Some(text.to_owned()), ..TracesConfig::default() };
            config.url().ok().flatten().map(|url| url.to_string())
        };
        assert_eq!(url("http://[::1]:4318/").unwrap(), "http://[::1]:4318/v1/traces");
        assert_eq!(url(" https://a/b?c=d ").unwrap(), "https://a/b?c=d");
        for text in ["", "a:4318", "grpc://a", "http://", "http://u:p@a", "http://a:99999"] {
            assert_eq!(url(text), None, "{text}");
        }
    }

    #[test]
    fn a_headers_file_may_come_from_windows_and_its_errors_show_no_value() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let config =
            TracesConfig { headers_file: Some(file.path().to_owned()), ..TracesConfig::default() };
        let text = "\u{feff}# keys\r\napi-key = a=b\r\n\r\nAuthorization: Basic c=\r\n";
        let utf16: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
        std::fs::write(file.path(), utf16).unwrap();
        let expected = [("api-key", "a=b"), ("authorization", "Basic c=")];
        let expected = expected.map(|(name, value)| headers_file::header(name, value).unwrap());
        assert_eq!(config.headers().unwrap(), expected);

        std::fs::write(file.path(), "a=b\nhunter2").unwrap();
        let error = config.headers().unwrap_err().to_string();
        assert!(error.contains("line 2") && !error.contains("hunter2"), "{error}");
    }
}
