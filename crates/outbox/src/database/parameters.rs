//! Gives the parameters of a URL their libpq names, and refuses those that the relay cannot honor.
//!
//! If several parameters of a URL set one protection, the strictest counts, whatever their order.

use std::collections::BTreeMap;

use super::url::{self, Pair, invalid};
use crate::error::Error;

/// Values by their libpq name. None is empty.
pub type Parameters = BTreeMap<&'static str, String>;

/// Parses `text`, and takes the parameters that it lacks from the variables that `environment` returns.
pub fn parse(
    text: &str,
    environment: impl Fn(&str) -> Option<String>,
) -> Result<Parameters, Error> {
    let mut parameters = Parameters::new();
    let mut needs_tls = false;
    let mut previous = "";
    for pair in &url::pairs(text)? {
        check_separated(&pair.name, &pair.value)?;
        let (name, value) = match (pair.name.as_str(), pair.value.as_str()) {
            // Prisma puts `schema=public` in every URL, and the default search path has that schema.
            (_, "")
            | ("gssencmode", "disable" | "prefer")
            | ("ssl", "false")
            | ("sslsni", "1")
            | ("ssl_min_protocol_version", "TLSv1" | "TLSv1.1" | "TLSv1.2")
            | ("schema" | "currentSchema" | "search_path", "public") => continue,
            (name @ ("schema" | "currentSchema" | "search_path"), _) => {
                return Err(invalid(&format!(
                    "remove the parameter {name}, and give the schema with --table SCHEMA.TABLE"
                )));
            }
            (name, _) if IGNORED.contains(&name) => continue,
            ("ssl", "true") | ("requiressl", "1") => {
                needs_tls = true;
                continue;
            }
            ("ssl", mode) if SSL_MODES.contains(&mode) => ("sslmode", mode),
            ("keepalives_count", count) => ("keepalives_retries", count),
            // The driver lacks `primary`, and a relay has no use for a primary that is read-only.
            ("target_session_attrs", "primary") => ("target_session_attrs", "read-write"),
            other => other,
        };
        previous = supported(name).ok_or_else(|| refusal(pair, previous))?;
        set(&mut parameters, previous, value)?;
    }
    for (name, variable) in SUPPORTED {
        if let Some(value) = variable.and_then(&environment).filter(|value| !value.is_empty()) {
            parameters.entry(*name).or_insert(value);
        }
    }
    let is = |name: &str, value: &str| parameters.get(name).is_some_and(|given| given == value);
    // With the system's roots, the mode is `verify-full` anyway.
    if (needs_tls || is("sslnegotiation", "direct")) && !is("sslrootcert", "system") {
        set(&mut parameters, "sslmode", "require")?;
    }
    if let Some(hosts) = parameters.get("host") {
        hosts.split(',').try_for_each(check_host)?;
    }
    Ok(parameters)
}

/// Sets a parameter. The last value wins, as in libpq, unless that would weaken a protection.
fn set(parameters: &mut Parameters, name: &'static str, value: &str) -> Result<(), Error> {
    let known = parameters.entry(name).or_insert_with(|| value.to_owned());
    let levels = match name {
        "sslmode" => SSL_MODES,
        "channel_binding" => &["disable", "prefer", "require"],
        "sslrootcert" if known.as_str() != value => {
            tracing::warn!(
                "the database URL has two values for sslrootcert, and only the last one counts"
            );
            &[]
        }
        _ => &[],
    };
    // A misspelled level ranks highest, so that it is refused later.
    let rank = |value: &str| levels.iter().position(|level| *level == value).unwrap_or(usize::MAX);
    if rank(value) >= rank(known) {
        value.clone_into(known);
    }
    Ok(())
}

/// Refuses a value that has swallowed a password, which our messages or the server's would then show.
fn check_separated(name: &str, value: &str) -> Result<(), Error> {
    let value = value.to_ascii_lowercase();
    if name == "password" {
        Ok(())
    } else if value.contains("://") {
        Err(invalid("give the URL alone, without a name and = before it"))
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

fn supported(name: &str) -> Option<&'static str> {
    let mut names = SUPPORTED.iter().map(|(name, _)| *name);
    names.find(|known| *known == name)
}

/// Refuses a parameter by its name, or by the `previous` one if that name may belong to the password.
fn refusal(pair: &Pair, previous: &str) -> Error {
    let name = pair.name.as_str();
    let is_word = name.len() <= NAME_BYTES_MAX
        && name.chars().all(|c| c.is_ascii_alphanumeric() || "_-.".contains(c));
    if WELL_KNOWN.contains(&name) {
        return invalid(&format!("the relay cannot honor its parameter {name}; remove it"));
    }
    let subject = match (is_word && !pair.may_be_secret, previous) {
        (true, _) => format!("its parameter {name}"),
        (false, "") => "its first parameter".to_owned(),
        (false, _) => {
            format!("the parameter after {previous}, which may be a part of the password,")
        }
    };
    let names: Vec<_> = SUPPORTED.iter().map(|(name, _)| *name).collect();
    invalid(&format!("{subject} is unknown; use only {}", names.join(", ")))
}

const NAME_BYTES_MAX: usize = 64;

/// From the weakest to the strictest.
const SSL_MODES: &[&str] = &["disable", "allow", "prefer", "require", "verify-ca", "verify-full"];

const SEPARATOR_ADVICE: &str = "write postgres://USER:PASSWORD@HOST:PORT/DATABASE?NAME=VALUE&NAME=VALUE, \
     or pairs with spaces between them, as in host=HOST user=USER password=PASSWORD dbname=DATABASE";

/// The parameters, each with the variable that supplies its default.
const SUPPORTED: &[(&str, Option<&str>)] = &[
    ("host", Some("PGHOST")),
    ("hostaddr", None),
    ("port", Some("PGPORT")),
    ("user", Some("PGUSER")),
    ("password", Some("PGPASSWORD")),
    ("passfile", Some("PGPASSFILE")),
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
    "ApplicationName",
    "charset",
    "default_query_exec_mode",
    "prepareThreshold",
    "prepared_statement_cache_size",
    "reWriteBatchedInserts",
    "serverVersion",
    "stringtype",
];

/// Other parameters of libpq and of applications' drivers. A message may name them wherever they stand.
const WELL_KNOWN: &[&str] = &[
    "connectTimeout",
    "gssdelegation",
    "gssencmode",
    "gsslib",
    "krbsrvname",
    "max_protocol_version",
    "min_protocol_version",
    "replication",
    "require_auth",
    "requirepeer",
    "requiressl",
    "service",
    "socketTimeout",
    "ssl",
    "ssl_max_protocol_version",
    "ssl_min_protocol_version",
    "sslaccept",
    "sslcertmode",
    "sslcrl",
    "sslcrldir",
    "sslfactory",
    "sslpassword",
    "sslsni",
    "targetServerType",
];

#[cfg(test)]
mod tests {
    use super::*;

    fn parsed(text: &str) -> String {
        let pairs = parse(text, |_| None).unwrap().into_iter();
        let pairs: Vec<_> = pairs.map(|(name, value)| format!("{name}={value}")).collect();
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
            ("postgres://h?target_session_attrs=primary", "host=h|target_session_attrs=read-write"),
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
    fn no_parameter_weakens_another() {
        for (first, second, expected) in [
            ("sslmode=verify-full", "ssl=true", "sslmode=verify-full"),
            ("sslmode=verify-ca", "ssl=false", "sslmode=verify-ca"),
            ("sslmode=verify-ca", "requiressl=1", "sslmode=verify-ca"),
            ("sslmode=disable", "ssl=true", "sslmode=require"),
            ("sslmode=prefer", "ssl=verify-ca", "sslmode=verify-ca"),
            ("sslmode=verify-full", "sslmode=require", "sslmode=verify-full"),
            ("sslmode=verify_full", "ssl=true", "sslmode=verify_full"),
            ("sslrootcert=system", "ssl=true", "sslrootcert=system"),
            ("channel_binding=require", "channel_binding=disable", "channel_binding=require"),
        ] {
            assert_eq!(parsed(&format!("{first} {second}")), expected);
            assert_eq!(parsed(&format!("{second} {first}")), expected);
        }
        let strict = |name: &str| (name == "PGSSLMODE").then(|| "verify-full".to_owned());
        assert_eq!(parse("ssl=true", strict).unwrap()["sslmode"], "verify-full");
        let twice = parse("sslrootcert=old.pem sslrootcert=new.pem", |_| None);
        assert_eq!(twice.unwrap()["sslrootcert"], "new.pem");
    }

    #[test]
    fn a_refused_parameter_is_named_unless_it_may_belong_to_the_password() {
        for (text, expected) in [
            ("postgres://u:p@h?colour=red", "parameter colour "),
            ("colour=red password=p", "parameter colour "),
            ("postgres://h?password=p&require_auth=md5", "require_auth"),
            ("postgres://h?ssl_min_protocol_version=TLSv1.3", "ssl_min_"),
            ("postgres://h?password=p&colour=red", "after password"),
        ] {
            let error = parse(text, |_| None).unwrap_err().to_string();
            assert!(error.contains(expected), "{text}: {error}");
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
