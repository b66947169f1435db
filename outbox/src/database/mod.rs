//! Connections to PostgreSQL.
//!
//! A pooler such as PgBouncer may run each transaction on another server connection. So nothing here outlives a
//! transaction: statements have no names, and settings are local.

mod failure;
mod tls;
mod url;

use std::path::Path;
use std::time::Duration;

use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout};
use tokio_postgres::config::{SslMode, TargetSessionAttrs};
use tokio_postgres::types::{ToSql, Type};
use tokio_postgres::{Client, Config, Row};

use self::tls::Tls;
use self::url::{Parameters, invalid};
use crate::error::Error;
use crate::limits::{CONNECT_TIMEOUT, KEEPALIVE_IDLE, SILENCE_TIMEOUT};

/// The address of a database, and the credentials for it.
#[derive(Clone)]
pub struct Database {
    config: Config,
    tls: Tls,
    /// The hosts and ports, for messages.
    address: String,
}

impl Database {
    /// Parses a URL or a `key=value` string as libpq does, with defaults from the `PG` environment variables.
    ///
    /// # Errors
    /// [`Error::Url`] if the text is malformed, names no host, or has a parameter that is not supported.
    pub fn parse(text: &str) -> Result<Self, Error> {
        let parameters = url::parse(text, |name| std::env::var(name).ok())?;
        Self::new(parameters, std::env::home_dir().as_deref())
    }

    fn new(mut parameters: Parameters, home: Option<&Path>) -> Result<Self, Error> {
        let hosts = parameters
            .get("host")
            .or(parameters.get("hostaddr"))
            .cloned();
        let hosts = hosts.ok_or_else(|| {
            invalid("it names no host; for a Unix socket, give its directory, as in host=/var/run/postgresql")
        })?;
        // libpq never uses TLS on a Unix socket.
        if hosts.split(',').all(|host| host.starts_with('/')) {
            parameters.insert("sslmode", "disable".to_owned());
            parameters.remove("sslrootcert");
        }
        let tls = Tls::take(&mut parameters, home)?;
        // The driver needs a `host` for TLS, even with `hostaddr`.
        parameters.insert("host", hosts.clone());
        for (name, value) in [
            ("port", "5432".to_owned()),
            ("application_name", "millpond-outbox".to_owned()),
            ("keepalives_idle", KEEPALIVE_IDLE.as_secs().to_string()),
        ] {
            parameters.entry(name).or_insert(value);
        }
        let quoted = |(name, value): (&&str, &String)| {
            format!(
                "{name}='{}' ",
                value.replace('\\', r"\\").replace('\'', r"\'")
            )
        };
        let text: String = parameters.iter().map(quoted).collect();
        let mut config: Config = text
            .parse()
            .map_err(|error| Error::Url(failure::describe(&error)))?;
        if config.get_connect_timeout().is_none() {
            config.connect_timeout(CONNECT_TIMEOUT);
        }
        if hosts.contains(',') && !parameters.contains_key("target_session_attrs") {
            config.target_session_attrs(TargetSessionAttrs::ReadWrite);
        }
        let address = format!("{hosts} port {}", parameters["port"]);
        Ok(Self {
            config,
            tls,
            address,
        })
    }

    /// Connects, for statements that may take any time.
    pub(crate) async fn connect(&self) -> Result<Connection, Error> {
        // The driver's timeout covers only the TCP handshake with each host.
        let each = self
            .config
            .get_connect_timeout()
            .unwrap_or(&CONNECT_TIMEOUT);
        let limit = each.saturating_mul(self.config.get_hosts().len() as u32);
        let connected = timeout(limit, Box::pin(self.negotiate())).await;
        connected.unwrap_or_else(|_| Err(silent(&self.address, limit)))
    }

    /// Connects, for statements that fail if the database does not respond.
    pub(crate) async fn connect_with_timeout(&self) -> Result<Connection, Error> {
        let mut connection = self.connect().await?;
        connection.timeout = SILENCE_TIMEOUT;
        Ok(connection)
    }

    /// Tries with and without TLS, in the order that `sslmode` asks for.
    async fn negotiate(&self) -> Result<Connection, Error> {
        let connector = self.tls.connector()?;
        let attempt = |mode: SslMode| {
            let (mut config, connector) = (self.config.clone(), connector.clone());
            async move { config.ssl_mode(mode).connect(connector).await }
        };
        let (first, second) = self.tls.attempts();
        let connected = match (attempt(first).await, second) {
            (Err(error), Some(mode)) if failure::may_depend_on_tls(&error) => {
                // If the second attempt is rejected in the same way, or the server lacks TLS, the first says more.
                attempt(mode).await.map_err(|later| {
                    let got_further = later.code().is_some() && !failure::may_depend_on_tls(&later);
                    if got_further { later } else { error }
                })
            }
            (result, _) => result,
        };
        let (client, driver) =
            connected.map_err(|error| failure::convert(&self.address, &error))?;
        let driver = tokio::spawn(async move {
            if let Err(error) = driver.await {
                let error = failure::describe(&error);
                tracing::info!(error, "the database connection has ended");
            }
        });
        Ok(Connection {
            client,
            driver,
            address: self.address.clone(),
            timeout: Duration::MAX,
        })
    }
}

/// A statement's parameters with their types, which spare the driver a named statement.
pub type Arguments<'a> = &'a [(&'a (dyn ToSql + Sync), Type)];

/// An open connection. Dropping it closes the socket, which rolls back its transaction.
pub struct Connection {
    client: Client,
    driver: JoinHandle<()>,
    address: String,
    timeout: Duration,
}

impl Connection {
    /// Runs statements that have no parameters and no result.
    pub async fn run(&self, sql: &str) -> Result<(), Error> {
        self.finish(self.client.batch_execute(sql)).await
    }

    /// Runs a statement, and returns the number of rows that it changed.
    pub async fn execute(&self, sql: &str, arguments: Arguments<'_>) -> Result<u64, Error> {
        self.finish(self.client.execute_typed(sql, arguments)).await
    }

    /// Runs a query, and converts each row with `read`.
    pub async fn query<T>(
        &self,
        sql: &str,
        arguments: Arguments<'_>,
        read: fn(&Row) -> Result<T, tokio_postgres::Error>,
    ) -> Result<Vec<T>, Error> {
        self.finish(async {
            let rows = self.client.query_typed(sql, arguments).await?;
            rows.into_iter().map(|row| read(&row)).collect()
        })
        .await
    }

    async fn finish<T>(
        &self,
        statement: impl Future<Output = Result<T, tokio_postgres::Error>>,
    ) -> Result<T, Error> {
        let started = Instant::now();
        match timeout(self.timeout, statement).await {
            // A process that was frozen may find a response whose transaction the database has ended since.
            Ok(result) if started.elapsed() < self.timeout => {
                result.map_err(|error| failure::convert(&self.address, &error))
            }
            _ => Err(silent(&self.address, self.timeout)),
        }
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.driver.abort();
    }
}

fn silent(address: &str, limit: Duration) -> Error {
    Error::Unavailable {
        address: address.to_owned(),
        cause: format!("it did not respond within {} s", limit.as_secs()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn database(text: &str) -> Result<Database, Error> {
        Database::new(url::parse(text, |_| None)?, None)
    }

    #[test]
    fn a_password_reaches_the_driver_unchanged() {
        let database = database("postgres://u:a%27%20b%5C@h/db").unwrap();
        assert_eq!(database.config.get_password(), Some(&br"a' b\"[..]));
        assert_eq!(database.address, "h port 5432");
    }

    #[test]
    fn a_malformed_url_is_refused_without_showing_any_part_of_the_password() {
        for text in [
            "postgres://u:secret/secret@h/db",
            "postgres://u:123/secret@h/db",
            "postgres://u:123?secret@h/db",
            "postgres://u:123?secret=secret@h/db",
            "postgres://u:secret",
            "postgres://u:secret%ff@h",
            "postgres://u:secret@/db",
            "mysql://u:secret@h",
            "u:secret@h/db",
            "host=h password=a secret",
            "host=h password=a secret=secret",
            "host=h password='secret",
            "host=h;username=u;password=secret",
            "host=/run/pg;Pwd=secret",
            "host=u:secret@h",
            "host=h dbname=postgres://u:secret@h",
            "postgres://h/db&password=secret",
            "postgres://h/db?user=u;password=secret",
        ] {
            let error = database(text).err().unwrap_or_else(|| panic!("{text}"));
            assert!(matches!(error, Error::Url(_)), "{text}: {error}");
            assert!(!error.to_string().contains("secret"), "{text}: {error}");
        }
    }

    #[test]
    fn the_primary_is_chosen_among_several_hosts() {
        let wanted = |text| database(text).unwrap().config.get_target_session_attrs();
        assert_eq!(
            wanted("postgres://a,b:5433/db"),
            TargetSessionAttrs::ReadWrite
        );
        assert_eq!(wanted("postgres://a/db"), TargetSessionAttrs::Any);
    }

    #[test]
    fn a_unix_socket_uses_no_tls() {
        let database = database("host=/run/pg sslmode=verify-full").unwrap();
        assert_eq!(database.tls.attempts(), (SslMode::Disable, None));
    }
}
