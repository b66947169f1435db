//! The `[api]` section of the configuration.

use std::net::SocketAddr;

use rustls::pki_types::ServerName;
use serde::{Deserialize, Serialize};

use super::{Config, ConfigError, check_range, values};

/// The settings of the listener for the HTTP API and the SQS API.
#[derive(Clone, Debug, PartialEq, Deserialize, Serialize)]
#[serde(deny_unknown_fields, default)]
#[non_exhaustive]
pub struct ApiConfig {
    /// The TCP address, or `None` (`"off"` in TOML). An address beyond loopback makes the whole broker require tokens.
    /// Default: `None`.
    #[serde(deserialize_with = "values::address_or_off")]
    #[serde(serialize_with = "values::serialize_address_or_off")]
    pub listen: Option<SocketAddr>,
    /// Whether the broker starts without the listener, and logs a warning, if `listen` cannot be bound. Default: false.
    #[serde(skip)]
    pub is_optional: bool,
    /// When the listener uses TLS. Default: [`ApiTls::Auto`].
    pub tls: ApiTls,
    /// The URL at which clients reach the listener, such as `https://queue.example.org`. SQS queue URLs start with it.
    /// Default: taken from each request's `Host` header.
    pub public_url: Option<String>,
    /// Host names that clients may use without a token, beside `localhost` and the loopback addresses. The listener for
    /// metrics accepts them too. At most 64.
    pub allowed_hosts: Vec<String>,
    /// The twelve digits of the account in SQS queue URLs and ARNs. Default: `123456789012`.
    pub sqs_account: String,
    /// The maximum number of connections. The memory budget and the limit on open files may allow fewer. Range: 1 to
    /// 1,000,000. Default: 10,000.
    #[serde(deserialize_with = "values::count")]
    pub max_connections: usize,
    /// The maximum size of a request's body, in bytes. Most routes have a lower limit of their own. Range: 64 KiB to 16
    /// MiB. Default: 16 MiB.
    #[serde(deserialize_with = "values::bytes")]
    pub max_body_bytes: u64,
    /// How long a connection stays open between two requests, in milliseconds. Range: 1 s to 1 h. Default: 75 s.
    #[serde(deserialize_with = "values::ms")]
    pub idle_timeout_ms: u64,
    /// How long a client may take to send a request's headers, and how long it may stall in a body or a response, in
    /// milliseconds. Range: 100 ms to 1 min. Default: 10 s.
    #[serde(deserialize_with = "values::ms")]
    pub stall_timeout_ms: u64,
}

/// When the API listener uses TLS.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum ApiTls {
    /// Unless it listens on a loopback address.
    #[default]
    Auto,
    /// On every address.
    Always,
    /// Never, because a proxy in front of it ends TLS. Tokens are then required by default on loopback too.
    Proxy,
    /// Never, because the network is private and trusted. Tokens and messages cross it unencrypted.
    Off,
}

impl Default for ApiConfig {
    fn default() -> Self {
        Self {
            listen: None,
            is_optional: false,
            tls: ApiTls::Auto,
            public_url: None,
            allowed_hosts: Vec::new(),
            sqs_account: "123456789012".to_owned(),
            max_connections: 10_000,
            max_body_bytes: 16 << 20,
            // Load balancers commonly close after 60 s. The side that reuses a connection must be the first to close it.
            idle_timeout_ms: 75_000,
            stall_timeout_ms: 10_000,
        }
    }
}

impl Config {
    /// Refuses an API listener that other machines could reach without a token.
    pub(crate) fn check_api_exposure(&self) -> Result<(), ConfigError> {
        match self.api.exposed_address() {
            Some(address) if self.require_tokens == Some(false) => Err(ConfigError::Value {
                key: "require_tokens",
                problem: format!(
                    "cannot be false while `api.listen` is {address}, which other machines can reach: \
                     remove it, or listen on 127.0.0.1"
                ),
            }),
            _ => Ok(()),
        }
    }

    /// Adds the settings that the API listener implies: the need for tokens, and names for the certificate.
    pub(crate) fn apply_api(&mut self) {
        if self.api.needs_tokens() {
            self.require_tokens.get_or_insert(true);
        }
        if self.api.uses_tls() && self.tls.cert.is_none() {
            let address = self.api.listen.filter(|at| !at.ip().is_unspecified());
            let names = &mut self.tls.names;
            names.extend(address.map(|at| at.ip().to_string()));
            names.extend(self.api.public_host().map(str::to_owned));
        }
    }
}

impl ApiConfig {
    pub(super) fn check(&self) -> Result<(), ConfigError> {
        let invalid = |key, problem| Err(ConfigError::Value { key, problem });
        if let Some(url) = &self.public_url
            && !self.public_host().is_some_and(is_host)
        {
            let problem =
                format!("is {url:?}, but must be a URL such as \"https://queue.example.org\"");
            return invalid("api.public_url", problem);
        }
        check_range("api.allowed_hosts", self.allowed_hosts.len(), 0..=64)?;
        if let Some(host) = self.allowed_hosts.iter().find(|host| !is_host(host)) {
            let problem = format!(
                "has {host:?}, which is neither a DNS name nor an IP address; leave out any scheme and port"
            );
            return invalid("api.allowed_hosts", problem);
        }
        let account = &self.sqs_account;
        if account.len() != 12 || !account.bytes().all(|byte| byte.is_ascii_digit()) {
            let problem = format!("is {account:?}, but must be twelve digits");
            return invalid("api.sqs_account", problem);
        }
        check_range("api.max_connections", self.max_connections, 1..=1_000_000)?;
        check_range("api.max_body_bytes", self.max_body_bytes, 64 << 10..=16 << 20)?;
        check_range("api.idle_timeout_ms", self.idle_timeout_ms, 1_000..=3_600_000)?;
        check_range("api.stall_timeout_ms", self.stall_timeout_ms, 100..=60_000)
    }

    /// Returns whether other machines can reach the listener, directly or through a proxy.
    pub(crate) fn needs_tokens(&self) -> bool {
        self.exposed_address().is_some() || self.listen.is_some() && self.tls == ApiTls::Proxy
    }

    /// Returns whether the listener itself ends TLS.
    pub(crate) fn uses_tls(&self) -> bool {
        match self.tls {
            ApiTls::Auto => self.exposed_address().is_some(),
            ApiTls::Always => self.listen.is_some(),
            ApiTls::Proxy | ApiTls::Off => false,
        }
    }

    /// Returns the host and the port of `public_url`, or `None` if it is unset or not a plain HTTP URL.
    pub(crate) fn public_authority(&self) -> Option<&str> {
        let is_plain = |c: char| c.is_ascii_alphanumeric() || "-._~:/[]".contains(c);
        let url = self.public_url.as_ref()?;
        let (scheme, rest) = url.split_once("://")?;
        let is_valid = matches!(scheme, "http" | "https") && rest.chars().all(is_plain);
        rest.split('/').next().filter(|_| is_valid)
    }

    /// Returns the host of `public_url`.
    pub(crate) fn public_host(&self) -> Option<&str> {
        self.public_authority().map(host_of)
    }

    fn exposed_address(&self) -> Option<SocketAddr> {
        self.listen.filter(|at| !at.ip().to_canonical().is_loopback())
    }
}

/// Returns the host of `HOST` or `HOST:PORT`, without the brackets of an IPv6 address.
pub(crate) fn host_of(authority: &str) -> &str {
    let host = match authority.rsplit_once(':') {
        Some((host, port)) if port.parse::<u16>().is_ok() => host,
        _ => authority,
    };
    let bare = host.strip_prefix('[').and_then(|ip| ip.strip_suffix(']'));
    bare.unwrap_or(host)
}

fn is_host(name: &str) -> bool {
    ServerName::try_from(name).is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> ApiConfig {
        toml::from_str(text).unwrap()
    }

    #[test]
    fn tls_and_tokens_follow_the_address() {
        for (text, uses_tls, needs_tokens) in [
            ("tls = 'proxy'", false, false),
            ("listen = 'localhost:1'", false, false),
            ("listen = '[::1]:1'\ntls = 'always'", true, false),
            ("listen = 'localhost:1'\ntls = 'proxy'", false, true),
            ("listen = ':1'", true, true),
            ("listen = ':1'\ntls = 'off'", false, true),
            ("listen = '10.0.0.1:1'\ntls = 'proxy'", false, true),
        ] {
            let mut config = Config { api: parse(text), ..Config::default() };
            config.apply_api();
            assert_eq!(config.api.uses_tls(), uses_tls, "{text}");
            assert_eq!(config.tokens_required(), needs_tokens, "{text}");
        }
    }

    #[test]
    fn tokens_can_be_turned_off_only_on_loopback() {
        let check = |api| {
            Config { api, require_tokens: Some(false), ..Config::default() }.check_api_exposure()
        };
        let local = parse("listen = 'localhost:1'\ntls = 'proxy'");
        check(local).unwrap();
        let exposed = parse("listen = ':1'\ntls = 'proxy'");
        let error = check(exposed).unwrap_err().to_string();
        assert!(error.contains("`api.listen` is 0.0.0.0:1"), "{error}");
    }

    #[test]
    fn the_certificate_names_the_address_and_the_public_host() {
        let api = parse("listen = '10.0.0.1:1'\npublic_url = 'https://q.example.org:8443/'");
        let mut config = Config { api, ..Config::default() };
        config.apply_api();
        assert_eq!(config.tls.names, ["10.0.0.1", "q.example.org"]);
    }

    #[test]
    fn bad_urls_hosts_and_accounts_are_refused() {
        for text in [
            "public_url = 'q.example.org'",
            "public_url = 'ftp://q.example.org'",
            "public_url = 'https://q.example.org/?a=<b>'",
            "public_url = 'https://q.example.org:99999'",
            "allowed_hosts = ['q.example.org:80']",
            "sqs_account = '12345'",
        ] {
            let key = text.split(' ').next().unwrap();
            let error = parse(text).check().unwrap_err().to_string();
            assert!(error.contains(&format!("`api.{key}`")), "{error}");
        }
        parse("public_url = 'http://[::1]:80/q'").check().unwrap();
    }
}
