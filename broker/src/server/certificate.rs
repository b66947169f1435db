//! Keeps the certificate of a running broker valid.

use std::time::Duration;

use tokio::sync::watch;

use super::api::TlsUpdates;
use crate::config::Config;
use crate::health::Health;
use crate::host::clock::SystemClock;
use crate::quic::transport;
use crate::security::tls;

/// How often the certificate is checked. The system clock can be changed at any time, which may invalidate it.
const CERTIFICATE_CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// Renews the certificate when necessary. Established connections keep the old one.
///
/// A cluster member goes by the members' median clock. A certificate signed by a wrong clock would lock clients out
/// whenever this member leads.
pub(super) async fn renew_certificate(
    config: Config,
    endpoint: quinn::Endpoint,
    api: Option<TlsUpdates>,
    health: Health,
    wall_offset_us: Option<watch::Receiver<i64>>,
) {
    let offset_us = wall_offset_us.unwrap_or_else(|| watch::channel(0).1);
    let mut changes = offset_us.clone();
    let wall_us = || {
        crate::host::clock::Clock::wall_us(&SystemClock::new())
            .saturating_add_signed(*offset_us.borrow())
    };
    loop {
        tokio::select! {
            () = tokio::time::sleep(CERTIFICATE_CHECK_INTERVAL) => {}
            Ok(()) = changes.changed() => {}
        }
        let renewed = transport::server_config(&config, wall_us()).and_then(|server| {
            endpoint.set_server_config(Some(server));
            if let Some(api) = &api {
                api.send_replace(tls::api_config(&config, wall_us())?);
            }
            Ok(())
        });
        match renewed {
            Ok(()) => health.certificate_loaded(&config, wall_us()),
            Err(error) => health.certificate_failed(error.to_string()),
        }
    }
}
