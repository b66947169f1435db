//! The files that the settings name.

use std::path::Path;

use super::Config;

/// Returns the certificates, keys and secrets that `config` names.
pub fn named_files(config: &Config) -> impl Iterator<Item = &Path> {
    let Config { tls, alerts, cluster, traces, push, .. } = config;
    let of_origins = push.origins.values().flat_map(|it| [&it.ca, &it.headers_file]);
    [&tls.cert, &tls.key, &cluster.secret_file, &cluster.first_token_file]
        .into_iter()
        .chain([&alerts.ca, &alerts.webhook_url_file, &alerts.heartbeat_url_file])
        .chain([&traces.ca, &traces.cert, &traces.key, &traces.headers_file])
        .chain(of_origins)
        .filter_map(Option::as_deref)
}
