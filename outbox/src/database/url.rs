//! Parses libpq's URLs and `key=value` strings into parameters.
//!
//! The driver has a parser too, but it refuses the parameters for certificates. An error never quotes the input,
//! because any part of a malformed string may belong to the password.

use std::collections::BTreeMap;

use percent_encoding::percent_decode_str;

use crate::error::Error;

/// Values by their libpq name. None is empty.
pub type Parameters = BTreeMap<&'static str, String>;

/// Parses `text`, and takes the parameters that it lacks from the variables that `environment` returns.
pub fn parse(
    text: &str,
    environment: impl Fn(&str) -> Option<String>,
) -> Result<Parameters, Error> {
    let text = text.trim();
    let pairs = match text.split_once("://") {
        Some((scheme, rest)) if !scheme.contains('=') => url_pairs(scheme, rest)?,
        _ => keyword_pairs(text)?,
    };
    let mut parameters = Parameters::new();
    for (name, variable) in SUPPORTED {
        parameters.extend(variable.and_then(&environment).map(|value| (*name, value)));
    }
    for (name, value) in pairs {
        check_separated(&name, &value)?;
        let (name, value) = match (name.as_str(), value.as_str()) {
            // Prisma puts `schema=public` in every URL, and the default search path has that schema.
            (_, "")
            | ("gssencmode", "disable" | "prefer")
            | ("schema" | "currentSchema" | "search_path", "public") => continue,
            ("schema" | "currentSchema" | "search_path", _) => {
                return Err(invalid(&format!(
                    "remove the parameter {name}, and give the schema with --table SCHEMA.TABLE"
                )));
            }
            (name, _) if IGNORED.contains(&name) => continue,
            ("ssl", "true") => ("sslmode", "require"),
            ("keepalives_count", count) => ("keepalives_retries", count),
            // The driver lacks `primary`, and a relay has no use for a primary that is read-only.
            ("target_session_attrs", "primary") => ("target_session_attrs", "read-write"),
            pair => pair,
        };
        parameters.insert(supported(name)?, value.to_owned());
    }
    parameters.retain(|_, value| !value.is_empty());
    if let Some(hosts) = parameters.get("host") {
        hosts.split(',').try_for_each(check_host)?;
    }
    Ok(parameters)
}

/// Refuses a value that has swallowed a password, which our messages or the server's would then show.
fn check_separated(name: &str, value: &str) -> Result<(), Error> {
    let value = value.to_ascii_lowercase();
    if name == "password" {
        Ok(())
    } else if value.contains("://") {
        Err(invalid(
            "give the URL alone, without a name and = before it",
        ))
    } else if value.contains("password=") || value.contains("pwd=") {
        Err(invalid(SEPARATOR_ADVICE))
    } else {
        Ok(())
    }
}

/// Refuses a host that can never be resolved, which a relay would take for an outage and wait for.
fn check_host(host: &str) -> Result<(), Error> {
    let is_allowed = |c: char| c.is_alphanumeric() || ".-_:%".contains(c);
    if host.starts_with('/') || host.chars().all(is_allowed) {
        return Ok(());
    }
    Err(invalid(&format!(
        "its host is not a name, an IP address or a directory; {SEPARATOR_ADVICE}"
    )))
}

fn supported(name: &str) -> Result<&'static str, Error> {
    let names = || SUPPORTED.iter().map(|(name, _)| *name);
    names().find(|known| *known == name).ok_or_else(|| {
        let names: Vec<_> = names().collect();
        invalid(&format!(
            "it has a parameter that is not supported; use only {}",
            names.join(", ")
        ))
    })
}

/// Splits `[user[:password]@][host][:port][,...][/dbname][?name=value[&...]]`.
fn url_pairs(scheme: &str, rest: &str) -> Result<Vec<(String, String)>, Error> {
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
    let (hosts, ports) = (hosts.join(","), ports.join(","));
    let mut pairs = vec![
        ("user", user),
        ("password", password),
        ("host", &hosts),
        ("port", &ports),
        ("dbname", dbname),
    ];
    for pair in query.split('&').filter(|pair| !pair.is_empty()) {
        pairs.push(pair.split_once('=').ok_or_else(|| invalid(ESCAPE_ADVICE))?);
    }
    let decoded = |(name, value)| Ok((decode(name)?, decode(value)?));
    pairs.into_iter().map(decoded).collect()
}

fn host_and_port(address: &str) -> (&str, &str) {
    match address
        .strip_prefix('[')
        .and_then(|rest| rest.split_once(']'))
    {
        Some((host, rest)) => (host, rest.strip_prefix(':').unwrap_or(rest)),
        None => address.split_once(':').unwrap_or((address, "")),
    }
}

fn decode(text: &str) -> Result<String, Error> {
    let decoded = percent_decode_str(text).decode_utf8();
    Ok(decoded.map_err(|_| invalid(ESCAPE_ADVICE))?.into_owned())
}

/// Splits `name=value name = 'a value'`. A backslash escapes the next character.
fn keyword_pairs(mut text: &str) -> Result<Vec<(String, String)>, Error> {
    let mut pairs = Vec::new();
    while !text.is_empty() {
        let (name, rest) = text.split_once('=').ok_or_else(|| {
            invalid(
                "write postgres://USER:PASSWORD@HOST:PORT/DATABASE, or name=value pairs \
                 with single quotes around a value that has spaces",
            )
        })?;
        let (value, rest) = keyword_value(rest.trim_start())?;
        pairs.push((name.trim_end().to_owned(), value));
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

const SEPARATOR_ADVICE: &str = "write postgres://USER:PASSWORD@HOST:PORT/DATABASE?NAME=VALUE&NAME=VALUE, \
     or pairs with spaces between them, as in host=HOST user=USER password=PASSWORD dbname=DATABASE";

/// The parameters, each with the variable that supplies its default.
const SUPPORTED: &[(&str, Option<&str>)] = &[
    ("host", Some("PGHOST")),
    ("hostaddr", None),
    ("port", Some("PGPORT")),
    ("user", Some("PGUSER")),
    ("password", Some("PGPASSWORD")),
    ("dbname", Some("PGDATABASE")),
    ("options", Some("PGOPTIONS")),
    ("application_name", None),
    ("sslmode", Some("PGSSLMODE")),
    ("sslrootcert", Some("PGSSLROOTCERT")),
    ("sslcert", Some("PGSSLCERT")),
    ("sslkey", Some("PGSSLKEY")),
    ("sslnegotiation", None),
    ("channel_binding", Some("PGCHANNELBINDING")),
    ("connect_timeout", Some("PGCONNECT_TIMEOUT")),
    ("tcp_user_timeout", None),
    ("keepalives", None),
    ("keepalives_idle", None),
    ("keepalives_interval", None),
    ("keepalives_retries", None),
    ("target_session_attrs", None),
    ("load_balance_hosts", None),
];

/// Parameters of libpq, of applications' drivers and of hosting services that mean nothing to the relay.
const IGNORED: &[&str] = &[
    "client_encoding",
    "fallback_application_name",
    "sslcompression",
    "pgbouncer",
    "connection_limit",
    "pool_timeout",
    "pool_max_conns",
    "pool_min_conns",
    "statement_cache_size",
    "supa",
    "TimeZone",
    "timezone",
];

#[cfg(test)]
mod tests {
    use super::*;

    fn parsed(text: &str) -> String {
        let pairs = parse(text, |_| None).unwrap().into_iter();
        let pairs: Vec<_> = pairs
            .map(|(name, value)| format!("{name}={value}"))
            .collect();
        pairs.join("|")
    }

    #[test]
    fn urls_are_accepted_as_people_write_them() {
        for (text, expected) in [
            (
                " postgres://u:p%2Fw@d#+@h:1/db?sslmode=verify-full\n",
                "dbname=db|host=h|password=p/w@d#+|port=1|sslmode=verify-full|user=u",
            ),
            ("postgresql://[::1]:1,b/", "host=::1,b|port=1,"),
            ("postgresql:///db?host=/run/pg", "dbname=db|host=/run/pg"),
            ("postgresql+psycopg://%2Frun%2Fpg", "host=/run/pg"),
            (
                "jdbc:postgresql://h?user=a@b&ssl=true&pgbouncer=true",
                "host=h|sslmode=require|user=a@b",
            ),
            ("postgresql://h/db?schema=public", "dbname=db|host=h"),
            ("postgres://h?supa=base-pooler.x", "host=h"),
            ("host=h TimeZone=Asia/Tokyo", "host=h"),
            (
                "postgres://h?target_session_attrs=primary",
                "host=h|target_session_attrs=read-write",
            ),
            ("host=h password=pwd=://", "host=h|password=pwd=://"),
        ] {
            assert_eq!(parsed(text), expected);
        }
    }

    #[test]
    fn a_string_in_another_syntax_is_refused_with_the_remedy() {
        for (text, advice) in [
            ("postgres://h/db?schema=shop", "--table SCHEMA.TABLE"),
            ("DATABASE_URL=postgres://h/db", "the URL alone"),
            ("'postgres://h/db'", "no quote"),
            ("postgres://h/db\n# production", "a single line"),
            ("Host=h;Username=u;Password=p", "spaces between them"),
            ("host=h;port=1", "its host is not a name"),
        ] {
            let error = parse(text, |_| None).unwrap_err().to_string();
            assert!(error.contains(advice), "{text}: {error}");
        }
    }

    #[test]
    fn keyword_strings_have_the_quoting_of_libpq() {
        assert_eq!(
            parsed("host = h\npassword='a \\'b\\' ://' user=x\\ y dbname=''"),
            "host=h|password=a 'b' ://|user=x y"
        );
    }

    #[test]
    fn the_environment_fills_only_gaps() {
        let environment = |name: &str| ["PGHOST", "PGUSER"].contains(&name).then(|| "e".to_owned());
        let parameters = parse("postgres://h/db", environment).unwrap();
        assert_eq!((&*parameters["host"], &*parameters["user"]), ("h", "e"));
    }
}
