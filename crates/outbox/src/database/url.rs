//! Splits libpq's URLs and `key=value` strings into names and values.
//!
//! The driver has a parser too, but it refuses the parameters for certificates. An error never quotes the input,
//! because any part of a malformed string may belong to the password.

use percent_encoding::percent_decode_str;
use tokio_postgres::Config;
use tokio_postgres::config::Host;

use crate::error::Error;

/// A parameter as it was written.
pub struct Pair {
    pub name: String,
    pub value: String,
    /// True if it could be a piece of a password that lacks quotes or escapes.
    pub may_be_secret: bool,
}

/// Splits `text` into its parameters, in their order.
pub fn pairs(text: &str) -> Result<Vec<Pair>, Error> {
    let text = text.trim();
    match text.split_once("://") {
        Some((scheme, rest)) if !scheme.contains('=') => url_pairs(scheme, rest),
        _ => keyword_pairs(text),
    }
}

/// Returns the host and the port of the driver's settings for one host.
pub fn endpoint(config: &Config) -> (String, u16) {
    let host = match config.get_hosts().first() {
        Some(Host::Tcp(name)) => name.clone(),
        Some(Host::Unix(directory)) => directory.display().to_string(),
        None => String::new(),
    };
    (host, config.get_ports().first().copied().unwrap_or(5432))
}

/// Splits `[user[:password]@][host][:port][,...][/dbname][?name=value[&...]]`.
fn url_pairs(scheme: &str, rest: &str) -> Result<Vec<Pair>, Error> {
    // JDBC writes `jdbc:postgresql`, and SQLAlchemy `postgresql+psycopg`.
    let scheme = scheme.trim_start_matches("jdbc:").split('+').next();
    if !matches!(scheme, Some("postgres" | "postgresql")) {
        return Err(invalid(
            "it must start with postgres:// or postgresql://, with no quote, command or comment before it",
        ));
    }
    if rest.contains(['\r', '\n']) {
        return Err(invalid("it must be a single line"));
    }
    let (rest, query) = rest.split_once('?').unwrap_or((rest, ""));
    let (authority, dbname) = rest.split_once('/').unwrap_or((rest, ""));
    if dbname.contains('@') {
        return Err(invalid(ESCAPE_ADVICE));
    }
    let (account, addresses) = authority.rsplit_once('@').unwrap_or(("", authority));
    let (user, password) = account.split_once(':').unwrap_or((account, ""));
    let (hosts, ports): (Vec<&str>, Vec<&str>) = addresses.split(',').map(host_and_port).unzip();
    let hosts = hosts.join(",");
    let ports = ports.join(",");
    let pair = |name, value, may_be_secret| -> Result<Pair, Error> {
        Ok(Pair { name: decode(name)?, value: decode(value)?, may_be_secret })
    };
    let mut pairs = vec![
        pair("user", user, false)?,
        pair("password", password, false)?,
        pair("host", &hosts, false)?,
        pair("port", &ports, false)?,
        pair("dbname", dbname, false)?,
    ];
    // A password with a question mark continues in the query, up to an @.
    let mut may_be_secret = query.contains('@') && authority.contains(':');
    for text in query.split('&').filter(|text| !text.is_empty()) {
        let (name, value) = text.split_once('=').ok_or_else(|| invalid(ESCAPE_ADVICE))?;
        pairs.push(pair(name, value, may_be_secret)?);
        may_be_secret |= name == "password";
    }
    Ok(pairs)
}

fn host_and_port(address: &str) -> (&str, &str) {
    match address.strip_prefix('[').and_then(|rest| rest.split_once(']')) {
        Some((host, rest)) => (host, rest.strip_prefix(':').unwrap_or(rest)),
        None => address.split_once(':').unwrap_or((address, "")),
    }
}

fn decode(text: &str) -> Result<String, Error> {
    let decoded = percent_decode_str(text).decode_utf8();
    Ok(decoded.map_err(|_| invalid(ESCAPE_ADVICE))?.into_owned())
}

/// Splits `name=value name = 'a value'`. A backslash escapes the next character.
fn keyword_pairs(mut text: &str) -> Result<Vec<Pair>, Error> {
    let mut pairs = Vec::new();
    let mut may_be_secret = false;
    while !text.is_empty() {
        let (name, rest) = text.split_once('=').ok_or_else(|| {
            invalid(
                "write postgres://USER:PASSWORD@HOST:PORT/DATABASE, or name=value pairs \
                 with single quotes around a value that has spaces",
            )
        })?;
        let (value, rest) = keyword_value(rest.trim_start())?;
        let name = name.trim_end();
        pairs.push(Pair { name: name.to_owned(), value, may_be_secret });
        may_be_secret |= name == "password";
        text = rest.trim_start();
    }
    Ok(pairs)
}

/// Returns the value that `text` starts with, and the text after it.
fn keyword_value(text: &str) -> Result<(String, &str), Error> {
    let quoted = text.strip_prefix('\'');
    let mut chars = quoted.unwrap_or(text).chars();
    let mut value = String::new();
    loop {
        match (chars.next(), quoted) {
            (Some('\\'), _) => value.extend(chars.next()),
            (None, Some(_)) => return Err(invalid("a quoted value has no closing quote")),
            (Some('\''), Some(_)) | (None, None) => break,
            (Some(space), None) if space.is_ascii_whitespace() => break,
            (Some(other), _) => value.push(other),
        }
    }
    Ok((value, chars.as_str()))
}

pub fn invalid(reason: &str) -> Error {
    Error::Url(reason.to_owned())
}

const ESCAPE_ADVICE: &str = "write a special character in a name or password as %XX, \
     such as %2F for a slash, %3F for a question mark, %40 for @ and %25 for %";
