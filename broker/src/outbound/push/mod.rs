//! The hosts that push delivery may contact, and the clients that reach them.
//!
//! A [`Destination`] exists only for a URL that `push.allow` covers. An address in the URL is checked here, because the
//! client does not resolve it. The addresses of a name are checked for each connection, by the resolver. No proxy is
//! used, because it would resolve the name itself.

mod address;
mod failure;
mod origin;
mod resolver;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::time::Duration;

use hyper::HeaderMap;
use reqwest::{Client, RequestBuilder};
use rustls::ClientConfig;
use tokio::time::Instant;
use url::{Host, Url};

use self::address::Reach;
pub(crate) use self::failure::{Failure, FailureKind, classify};
use self::origin::OriginError;
pub(crate) use self::origin::{Allowed, Origin};
use self::resolver::Resolver;
use super::{CONNECT_TIMEOUT, Roots, Route};
use crate::host::platform::set_send_timeout;

/// TCP waits this much longer than a request may take, so that the request's own timeout comes first.
const SEND_TIMEOUT_MARGIN: Duration = Duration::from_secs(5);

/// The origins that the broker may push to, with their certificates and headers. The default allows none.
#[derive(Clone, Default)]
pub(crate) struct Origins(Arc<Rules>);

#[derive(Default)]
struct Rules {
    allowed: BTreeSet<Allowed>,
    headers: BTreeMap<Origin, HeaderMap>,
    /// The TLS settings of the origins that have a `ca`.
    own_tls: BTreeMap<Origin, ClientConfig>,
    /// The TLS settings with the system's certificates, if any origin needs them.
    system_tls: Option<ClientConfig>,
}

/// The certificates and headers of one origin.
pub(crate) struct OriginSettings {
    /// `None` stands for the system's certificates.
    pub roots: Option<Roots>,
    pub headers: HeaderMap,
}

/// Why the configured origins cannot be used. The text follows the name of a setting.
#[derive(Debug, thiserror::Error)]
pub(crate) enum OriginsError {
    #[error("cannot be used: {0}")]
    Refused(String),
    #[error("has a table that would have no effect: {0}")]
    UnusedSettings(String),
    #[error(
        "has {0}, but this system has no root certificates; install them, or list each origin and give it a `ca` in \
         `push.origins`"
    )]
    NoRoots(Allowed),
}

/// One URL, and the settings of the connections to it.
pub(crate) struct Destination {
    url: Url,
    /// The origin's headers, which every request has.
    pub headers: HeaderMap,
    tls: ClientConfig,
    resolver: Resolver,
    timeout: Duration,
}

/// One connection to a destination, for one request at a time. It connects when a request needs that, and closes when it is
/// dropped.
///
/// It is an HTTP client of its own, because a shared pool can neither close a chosen connection nor limit its age.
pub(crate) struct Connection {
    client: Client,
    pub created_at: Instant,
}

impl Origins {
    /// Checks the allowed origins, and loads the system's certificates if one of them needs those.
    pub fn new(
        allowed: BTreeSet<Allowed>,
        settings: BTreeMap<Origin, OriginSettings>,
    ) -> Result<Self, OriginsError> {
        let mut rules = Rules { allowed, ..Rules::default() };
        for allowed in &rules.allowed {
            if let Allowed::Origin(origin) = allowed {
                rules.reach(origin).map_err(OriginsError::Refused)?;
            }
        }
        for (origin, own) in settings {
            rules.reach(&origin).map_err(OriginsError::UnusedSettings)?;
            if let Some(roots) = own.roots {
                rules.own_tls.insert(origin.clone(), tls(roots));
            }
            rules.headers.insert(origin, own.headers);
        }
        rules.system_tls = rules.load_system_tls()?;
        Ok(Self(Arc::new(rules)))
    }

    /// Checks a URL without resolving its host. The error has neither the path nor the query, which may hold a key.
    pub fn check(&self, url: &str) -> Result<(), String> {
        let (_, origin) = parse(url)?;
        self.0.reach(&origin).map(drop)
    }

    /// Returns the destination for a URL that passes [`Self::check`]. `timeout` is the longest time for which the caller
    /// waits for a request.
    pub fn destination(&self, url: &str, timeout: Duration) -> Result<Destination, String> {
        let (url, origin) = parse(url)?;
        let rules = &self.0;
        let resolver = Resolver::new(rules.reach(&origin)?);
        let trusted = rules.own_tls.get(&origin).or(rules.system_tls.as_ref());
        // Only an `http` origin can have neither, and it needs no certificate.
        let trusted = trusted.map_or_else(|| tls(Roots::new(Some(Vec::new()))), Clone::clone);
        let headers = rules.headers.get(&origin).cloned().unwrap_or_default();
        Ok(Destination { url, headers, tls: trusted, resolver, timeout })
    }
}

impl Destination {
    pub fn connection(&self) -> Connection {
        let builder = super::builder(self.tls.clone(), Route::Direct)
            .dns_resolver(self.resolver.clone())
            // This ends before the request's own timeout, so that the failure shows that nothing was sent.
            .connect_timeout(CONNECT_TIMEOUT.min(self.timeout * 9 / 10))
            .default_headers(self.headers.clone())
            .pool_max_idle_per_host(1);
        // The client's default would end a request whose body is not read for 30 s.
        let client = super::build(set_send_timeout(builder, self.timeout + SEND_TIMEOUT_MARGIN));
        Connection { client, created_at: Instant::now() }
    }

    /// Starts a request on one of this destination's connections. It has the origin's headers.
    pub fn post(&self, connection: &Connection) -> RequestBuilder {
        connection.client.post(self.url.clone())
    }
}

impl Rules {
    /// Returns the addresses that an origin may have, or the reason why it is refused.
    fn reach(&self, origin: &Origin) -> Result<Reach, String> {
        let has_wildcard = self.allowed.contains(&Allowed::AnyPublic);
        let reach = if self.allowed.contains(&Allowed::Origin(origin.clone())) {
            Reach::Listed
        } else if has_wildcard && origin.is_https() {
            Reach::Public
        } else {
            return Err(format!(
                "the origin {origin} is not in the broker's `push.allow`; add it there, or to `serve --push-allow`"
            ));
        };
        let checked = known_address(&origin.host).map_or(Ok(()), |address| reach.check(address));
        checked.map_err(|problem| format!("the origin {origin} has {problem}"))?;
        Ok(reach)
    }

    fn load_system_tls(&self) -> Result<Option<ClientConfig>, OriginsError> {
        let needs_them = |allowed: &&Allowed| match allowed {
            Allowed::AnyPublic => true,
            Allowed::Origin(origin) => origin.is_https() && !self.own_tls.contains_key(origin),
        };
        let Some(allowed) = self.allowed.iter().find(needs_them) else {
            return Ok(None);
        };
        let roots = Roots::new(None);
        if roots.is_empty() {
            return Err(OriginsError::NoRoots(allowed.clone()));
        }
        Ok(Some(tls(roots)))
    }
}

/// Parses a URL. Requests use this result and never the text, so the host that was checked is the one contacted.
fn parse(url: &str) -> Result<(Url, Origin), String> {
    let unusable = |error: OriginError| format!("the push URL cannot be used: {error}");
    let url = Url::parse(url).map_err(|error| unusable(error.into()))?;
    let origin = Origin::of(&url).map_err(unusable)?;
    Ok((url, origin))
}

/// Returns a host's address if it is known without a look-up.
fn known_address(host: &Host) -> Option<IpAddr> {
    match host {
        Host::Ipv4(address) => Some((*address).into()),
        Host::Ipv6(address) => Some((*address).into()),
        Host::Domain(name) => {
            let last_label = name.trim_end_matches('.').rsplit('.').next();
            (last_label == Some("localhost")).then_some(Ipv4Addr::LOCALHOST.into())
        }
    }
}

fn tls(roots: Roots) -> ClientConfig {
    roots.into_tls().with_no_client_auth()
}

#[cfg(test)]
mod tests;
