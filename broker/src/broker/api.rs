//! Starts the listener for the HTTP and SQS APIs.

use std::net::SocketAddr;
use std::sync::Arc;

use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::task::JoinSet;

use super::Store;
use crate::config::{ApiConfig, Config, ConfigError};
use crate::http::server::{self, ApiServer};
use crate::service::Context;
use crate::start_error::StartError;
use crate::tls;

/// Replaces the listener's TLS settings.
pub(super) type TlsUpdates = watch::Sender<Arc<rustls::ServerConfig>>;

/// The APIs of a broker that is starting.
pub(super) struct StartingApi {
    config: ApiConfig,
    listener: Option<(TcpListener, SocketAddr)>,
}

impl StartingApi {
    /// Binds the listener, so that a port conflict is reported before recovery.
    pub(super) fn bind(config: ApiConfig) -> Result<Self, StartError> {
        let listener = server::bind(&config)?;
        Ok(Self { config, listener })
    }

    /// Returns the listener's address, and whether it uses TLS.
    pub(super) fn address(&self) -> Option<(SocketAddr, bool)> {
        let (_, address) = self.listener.as_ref()?;
        Some((*address, self.config.uses_tls()))
    }

    /// Names the listener in the error of a broker that has no token, if the listener is why it needs one.
    pub(super) fn explain(&self, error: StartError) -> StartError {
        match (error, self.config.listen) {
            (StartError::NoRequiredToken, Some(address)) if self.config.needs_tokens() => {
                let problem = format!(
                    "is {address}, which other machines can reach directly or through a proxy, and there is no \
                     token: start once with `--first-token NAME`, which prints a new token"
                );
                let key = "api.listen";
                ConfigError::Value { key, problem }.into()
            }
            (error, _) => error,
        }
    }

    /// Loads the certificate, if the listener uses TLS.
    pub(super) fn load_tls(
        &self,
        config: &Config,
        wall_us: u64,
    ) -> Result<Option<TlsUpdates>, StartError> {
        let load = || tls::api_config(config, wall_us).map(watch::Sender::new);
        self.config.uses_tls().then(load).transpose()
    }

    /// Starts serving clients, and the requests that other members forward.
    pub(super) fn start(
        self,
        context: Arc<Context<Store>>,
        tls: Option<&TlsUpdates>,
        tasks: &mut JoinSet<()>,
    ) {
        let server = ApiServer::new(context, self.config);
        tasks.spawn(server.clone().serve_members());
        if let Some((listener, _)) = self.listener {
            tasks.spawn(server.serve(listener, tls.map(TlsUpdates::subscribe)));
        }
    }
}
