//! Connections to PostgreSQL.
//!
//! A pooler such as PgBouncer may run each transaction on another server connection. So nothing here outlives a
//! transaction: statements have no names, and settings are local.

mod failure;
mod parameters;
mod passfile;
pub mod text;
mod tls;
mod url;

use std::fs::File;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Once;
use std::time::Duration;

use millpond_parse::text_file::{self, TextError};
use tokio::net::lookup_host;
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout};
use tokio_postgres::config::{Host, SslMode};
use tokio_postgres::types::{ToSql, Type};
use tokio_postgres::{Client, Config, Row};

use self::parameters::Parameters;
use self::passfile::Passfile;
use self::tls::Tls;
use self::url::invalid;
use crate::error::Error;
use crate::limits::{CONNECT_TIMEOUT, FILE_BYTES_MAX, KEEPALIVE_IDLE, SILENCE_TIMEOUT};

/// The address of a database, and the credentials for it.
#[derive(Clone)]
pub struct Database {
    /// The driver's settings for each host, in the order in which they are tried.
    hosts: Vec<Config>,
    tls: Tls,
    /// `None` if the URL or `PGPASSWORD` has the password.
    passfile: Option<Passfile>,
    /// The file that had the URL, if it can be read again.
    url_file: Option<PathBuf>,
    is_password_in_url_file: bool,
}

impl Database {
    /// Parses a URL or a `key=value` string as libpq does, with defaults from the `PG` environment variables.
    ///
    /// # Errors
    /// [`Error::Url`] if the text is malformed, names no host, or has a parameter that is not supported.
    pub fn parse(text: &str) -> Result<Self, Error> {
        let parameters = parameters::parse(text, |name| std::env::var(name).ok())?;
        Self::new(parameters, std::env::home_dir().as_deref())
    }

    /// Reads the URL from a file. Unless that is a pipe, each connection reads it again, and so gets a new password.
    pub fn from_file(path: &Path) -> Result<Self, Error> {
        let text = File::open(path)
            .map_err(TextError::Io)
            .and_then(|file| text_file::read(file, FILE_BYTES_MAX))
            .map_err(|error| Error::UrlFile { path: path.to_owned(), cause: error.to_string() })?;
        let url_file = path.is_file().then(|| path.to_owned());
        let has_password = |pair: &url::Pair| pair.name == "password" && !pair.value.is_empty();
        Ok(Self {
            is_password_in_url_file: url_file.is_some()
                && url::pairs(&text)?.iter().any(has_password),
            url_file,
            ..Self::parse(&text)?
        })
    }

    fn new(mut parameters: Parameters, home: Option<&Path>) -> Result<Self, Error> {
        // With `hostaddr` a connection uses TCP, even if `host` is a directory.
        let hosts = parameters
            .get("host")
            .filter(|host| !(host.starts_with('/') && parameters.contains_key("hostaddr")))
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
        let passfile = Passfile::take(&mut parameters, home);
        // The driver needs a `host` for TLS, even with `hostaddr`.
        parameters.insert("host", hosts.clone());
        for (name, value) in [
            ("port", "5432".to_owned()),
            ("application_name", "millpond-outbox".to_owned()),
            ("keepalives_idle", KEEPALIVE_IDLE.as_secs().to_string()),
        ] {
            parameters.entry(name).or_insert(value);
        }
        let count = hosts.split(',').count();
        if count > 1 {
            let wanted = parameters.entry("target_session_attrs");
            wanted.or_insert_with(|| "read-write".to_owned());
        }
        let configs = (0..count).map(|nth| host_config(&parameters, nth, count));
        Ok(Self {
            hosts: configs.collect::<Result<_, _>>()?,
            tls,
            passfile,
            url_file: None,
            is_password_in_url_file: false,
        })
    }

    /// Returns true if only a restart can change the password, because it came from no file.
    pub(crate) const fn has_fixed_password(&self) -> bool {
        self.passfile.is_none() && !self.is_password_in_url_file
    }

    /// Connects to the first suitable host, for statements that may take any time.
    pub(crate) async fn connect(&self) -> Result<Connection, Error> {
        let reread = self.url_file.as_deref().map(Self::from_file).transpose();
        let reread = reread.unwrap_or_else(|error| {
            tracing::warn!("{error}; using the URL that the file had at the start");
            None
        });
        let current = reread.as_ref().unwrap_or(self);
        let mut errors = Vec::new();
        for config in &current.hosts {
            let targets = resolve(config).await.unwrap_or_else(|error| {
                errors.push(error);
                Vec::new()
            });
            for target in targets {
                match current.connect_to(target).await {
                    Ok(connection) => return Ok(connection),
                    Err(error) => errors.push(error),
                }
            }
        }
        Err(failure::of_all_hosts(errors))
    }

    /// The driver's own timeout covers only the TCP handshake, so a server that then hangs would hide the later ones.
    async fn connect_to(&self, target: Target) -> Result<Connection, Error> {
        let Target { mut config, address } = target;
        let note = self.passfile.as_ref().map(|file| file.supply(&mut config));
        let limit = connect_timeout(&config);
        let connecting = Box::pin(self.negotiate(&config, &address, note.as_deref()));
        let connected = timeout(limit, connecting).await;
        connected.unwrap_or_else(|_| Err(silent(&address, limit)))
    }

    /// Connects, for statements that fail if the database does not respond.
    pub(crate) async fn connect_with_timeout(&self) -> Result<Connection, Error> {
        let mut connection = self.connect().await?;
        connection.timeout = SILENCE_TIMEOUT;
        Ok(connection)
    }

    /// Tries with and without TLS, in the order that `sslmode` asks for. `password_note` explains a refused password.
    async fn negotiate(
        &self,
        config: &Config,
        address: &str,
        password_note: Option<&str>,
    ) -> Result<Connection, Error> {
        let connector = self.tls.connector()?;
        let attempt = |mode: SslMode| {
            let mut config = config.clone();
            let connector = connector.clone();
            async move { config.ssl_mode(mode).connect(connector).await }
        };
        let (first, second) = self.tls.attempts();
        let connected = match (attempt(first).await, second) {
            (Err(error), Some(mode)) if failure::may_depend_on_tls(&error) => {
                attempt(mode).await.map_err(|later| (error, Some((mode, later))))
            }
            (result, _) => result.map_err(|error| (error, None)),
        };
        let (client, driver) = connected
            .map_err(|(first, second)| failure::of_host(address, first, second, password_note))?;
        let driver = tokio::spawn(async move {
            if let Err(error) = driver.await {
                let error = failure::describe(&error);
                tracing::info!(error, "the database connection has ended");
            }
        });
        let (host, port) = url::endpoint(config);
        let name = config.get_dbname().or(config.get_user()).unwrap_or_default();
        Ok(Connection {
            client,
            driver,
            address: address.to_owned(),
            database: format!("{host}:{port}/{name}"),
            timeout: Duration::MAX,
            warned: Once::new(),
        })
    }
}

/// One address of a host.
struct Target {
    config: Config,
    /// Names it in errors.
    address: String,
}

/// Returns a target for each address of a host, so that each has its own timeout, as in libpq. There is at least one.
async fn resolve(config: &Config) -> Result<Vec<Target>, Error> {
    let (host, port) = url::endpoint(config);
    let address = format!("{host} port {port}");
    if !matches!(config.get_hosts(), [Host::Tcp(_)]) || !config.get_hostaddrs().is_empty() {
        return Ok(vec![Target { config: config.clone(), address }]);
    }
    let limit = connect_timeout(config);
    let unresolved = |problem: String| Error::Unavailable {
        address: address.clone(),
        cause: format!("cannot resolve its name: {problem}"),
    };
    let ips: Vec<IpAddr> = timeout(limit, lookup_host((host.as_str(), port)))
        .await
        .map_err(|_| unresolved(format!("DNS did not respond within {} s", limit.as_secs())))?
        .map_err(|error| unresolved(error.to_string()))?
        .map(|found| found.ip())
        .collect();
    let target = |ip: &IpAddr| {
        let mut config = config.clone();
        config.hostaddr(*ip);
        let address = match ips.len() {
            1 => address.clone(),
            _ => format!("{host} ({ip}) port {port}"),
        };
        Target { config, address }
    };
    if ips.is_empty() {
        Err(unresolved("it has no address".to_owned()))
    } else {
        Ok(ips.iter().map(target).collect())
    }
}

fn connect_timeout(config: &Config) -> Duration {
    *config.get_connect_timeout().unwrap_or(&CONNECT_TIMEOUT)
}

/// Returns the driver's settings for the `nth` of `count` hosts. A single port applies to all of them.
fn host_config(parameters: &Parameters, nth: usize, count: usize) -> Result<Config, Error> {
    let mut text = String::new();
    for (&name, value) in parameters {
        let value = match (name, value.split(',').count()) {
            ("host" | "hostaddr" | "port", items) if items == count => {
                value.split(',').nth(nth).unwrap_or_default()
            }
            ("hostaddr", _) | ("port", 2..) => {
                return Err(invalid("its lists of hosts, addresses and ports differ in length"));
            }
            _ => value.as_str(),
        };
        let value = value.replace('\\', r"\\").replace('\'', r"\'");
        text += &format!("{name}='{value}' ");
    }
    text.parse().map_err(|error| Error::Url(failure::describe(&error)))
}

/// A statement's parameters with their types, which spare the driver a named statement.
pub type Arguments<'a> = &'a [(&'a (dyn ToSql + Sync), Type)];

/// An open connection. Dropping it closes the socket, which rolls back its transaction.
pub struct Connection {
    client: Client,
    driver: JoinHandle<()>,
    address: String,
    /// The host, the port and the name of the database, as the URL has them.
    pub database: String,
    timeout: Duration,
    warned: Once,
}

impl Connection {
    /// Logs a warning, unless this connection has had one.
    pub fn warn_once(&self, warning: &str) {
        self.warned.call_once(|| tracing::warn!("{warning}"));
    }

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
        read: impl Fn(&Row) -> Result<T, tokio_postgres::Error>,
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
    use tokio_postgres::config::TargetSessionAttrs;

    use super::*;

    fn database(text: &str) -> Result<Database, Error> {
        Database::new(parameters::parse(text, |_| None)?, None)
    }

    #[test]
    fn a_password_reaches_the_driver_unchanged() {
        let database = database("postgres://u:a%27%20b%5C@h/db").unwrap();
        assert_eq!(database.hosts[0].get_password(), Some(&br"a' b\"[..]));
        assert!(database.has_fixed_password());
    }

    #[test]
    fn a_malformed_url_is_refused_without_showing_any_part_of_the_password() {
        for text in [
            "postgres://u:secret/secret@h/db",
            "postgres://u:123/secret@h/db",
            "postgres://u:123?secret@h/db",
            "postgres://u:123?secret=secret@h/db",
            "postgres://u:secret",
            "postgres://u:1?secret=a&b=c@h/db",
            "postgres://h?password=a&secret=b",
            "postgres://h?password=a&port=1&secret=b",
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
        let wanted = |text| database(text).unwrap().hosts[0].get_target_session_attrs();
        assert_eq!(wanted("postgres://a,b:5433/db"), TargetSessionAttrs::ReadWrite);
        assert_eq!(wanted("postgres://a/db"), TargetSessionAttrs::Any);
    }

    #[test]
    fn each_host_gets_its_own_port_or_the_common_one() {
        let ports = |text| {
            let hosts = database(text).map(|database| database.hosts);
            hosts.map(|hosts| Vec::from_iter(hosts.iter().map(|it| it.get_ports().to_vec())))
        };
        assert_eq!(ports("postgres://a,b:1/db").unwrap(), [[5432], [1]]);
        assert_eq!(ports("host=a,b port=1").unwrap(), [[1], [1]]);
        assert!(ports("host=a,b port=1,2,3").is_err());
        assert!(ports("host=a,b hostaddr=127.0.0.1").is_err());
    }

    #[test]
    fn an_address_beside_a_socket_directory_keeps_tls() {
        let database = database("host=/run/pg hostaddr=127.0.0.1 sslmode=require").unwrap();
        assert_eq!(database.tls.attempts(), (SslMode::Require, None));
    }

    #[test]
    fn a_unix_socket_uses_no_tls() {
        let database = database("host=/run/pg sslmode=verify-full").unwrap();
        assert_eq!(database.tls.attempts(), (SslMode::Disable, None));
    }
}
